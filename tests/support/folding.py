"""A local directory that takes several spellings for one name."""

import builtins
import os
import unicodedata
from pathlib import Path

from volgraph.graph import host

PATH_ARGUMENTS = {
    **{
        name: {0: "dir_fd"} for name in ("chmod", "chown", "lstat", "mkdir", "mknod", "open", "stat", "unlink", "utime")
    },
    **{name: {0: "src_dir_fd", 1: "dst_dir_fd"} for name in ("link", "rename")},
    "symlink": {1: "dir_fd"},
}


def fold_names(monkeypatch, root):
    """Make Linux ignore case and Unicode form below `root`, as APFS does, and drop trailing dots, as vfat does.

    Other systems are left alone, since their own file systems ignore case.
    """
    if not host.IS_LINUX:
        return
    root, listdir = os.path.realpath(root), os.listdir

    def key(name):
        return unicodedata.normalize("NFD", name).casefold()

    def stored(given, dir_fd):
        if isinstance(given, int):
            return given
        path = os.path.join(os.getcwd() if dir_fd is None else f"/proc/self/fd/{dir_fd}", os.fsdecode(given))
        if path.startswith("/proc/self/fd/") and path.count("/") > 4:
            *link, rest = path.split("/", 5)
            path = f"{os.readlink('/'.join(link))}/{rest}"
        if not path.startswith(f"{root}/"):
            return given
        found = root
        for name in path.removeprefix(f"{root}/").split("/"):
            short = name.rstrip(".") or name
            found += "/" + next((each for each in listdir(found) if key(each) == key(short)), short)
        return found

    def folding(call, positions):
        def folded(*args, **keywords):
            args = [stored(arg, keywords.get(positions[at])) if at in positions else arg for at, arg in enumerate(args)]
            return call(*args, **keywords)

        return folded

    for name, positions in PATH_ARGUMENTS.items():
        monkeypatch.setattr(os, name, folding(getattr(os, name), positions))
    monkeypatch.setattr(builtins, "open", folding(open, {0: None}))


def files_in(root):
    """Return the text of each file below a directory, by its listed path."""
    return {
        path.relative_to(root).as_posix(): path.read_text("utf-8") for path in Path(root).rglob("*") if path.is_file()
    }
