"""Create, change and snapshot a tree that has every kind of file system object.

On a mount these functions run in a child process, which can time out:

    in_child(fill, mount.path)
    assert in_child(local_snapshot, mount.path) == local_snapshot(plain)
"""

import hashlib
import json
import os
import stat
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import closing
from pathlib import Path
from typing import Any, Protocol

from tests.support.paths import ROOT

LONG = "n" * 255
DEEP = 60
"""More levels than the 40 symlinks that the kernel follows, since a directory's handle links to its parent's."""
ODD_NAMES = ("a\nb", os.fsdecode(b"\xff\xfe\x80"), "-rf", " ", "\u00fc\u4e2d", "back\\slash", LONG)
SPARSE_BYTES = 8 << 20
ATIME = 2 * 10**18
"""In 2033, because reading a file does not update an atime in the future."""
MTIME = 10**18 + 123_456_789

type Tree = dict[str, dict[str, Any]]


# --- filling ---------------------------------------------------------------------------------------------------------


def fill(root: Path) -> None:
    files(root)
    special_files(root)
    directories(root)
    attributes(root)
    set_times(root)


def fill_shallow(root: Path) -> None:
    """Like `fill`, without the deep directories, which are slow on an uncached mount."""
    files(root)
    special_files(root)
    attributes(root)
    set_times(root)


def files(root: Path) -> None:
    (root / "plain").write_bytes(bytes(range(256)) * 1200)
    (root / "empty").touch()
    with (root / "sparse").open("wb") as file:
        file.truncate(SPARSE_BYTES)
        file.seek(SPARSE_BYTES // 2)
        file.write(b"in the middle")
    (root / "odd").mkdir()
    for name in ODD_NAMES:
        (root / "odd" / name).write_text(f"the contents of {name!r}", errors="surrogateescape")
    (root / "d" / "e").mkdir(parents=True)
    (root / "linked").write_text("one file, three names")
    for other in ("d/linked", "d/e/third"):
        os.link(root / "linked", root / other)
    (root / "came").write_text("renamed")
    (root / "gone").write_text("replaced")
    os.rename(root / "came", root / "gone")
    (root / "removed").write_text("x")
    os.unlink(root / "removed")
    os.rename(root / "d/linked", root / "d/e/moved link")
    os.link(root / "gone", root / "second")
    os.unlink(root / "second")


def special_files(root: Path) -> None:
    directory = root / "special"
    directory.mkdir()
    os.mkfifo(directory / "fifo", 0o640)
    os.mknod(directory / "socket", stat.S_IFSOCK | 0o600)
    os.mknod(directory / "character", stat.S_IFCHR | 0o666, os.makedev(1, 3))
    os.mknod(directory / "block", stat.S_IFBLK | 0o660, os.makedev(7, 99))
    os.symlink("../plain", directory / "relative")
    os.symlink("/nowhere/" + "x" * 1000, directory / "dangling")
    os.symlink(os.fsdecode(b"\xff\n"), directory / "no text")
    os.symlink("../d", directory / "to a directory")
    os.link(directory / "dangling", directory / "dangling too", follow_symlinks=False)


def directories(root: Path) -> None:
    (root / "from" / "inner").mkdir(parents=True)
    (root / "from" / "inner" / "file").write_text("moved with its directory")
    (root / "to" / "replaced").mkdir(parents=True)
    os.rename(root / "from" / "inner", root / "to" / "replaced")
    (root / "to be removed").mkdir()
    os.rmdir(root / "to be removed")
    deep = root
    for level in range(DEEP):
        deep /= f"level-{level}"
        deep.mkdir()
    (deep / "bottom").write_text("far down")


def attributes(root: Path) -> None:
    for name, mode in (("4755", 0o4755), ("2750", 0o2750), ("0000", 0o000), ("0444", 0o444), ("1666", 0o1666)):
        file = root / f"mode {name}"
        file.write_text(name)
        os.chown(file, 12, 34)
        os.chmod(file, mode)
    for name, mode in (("1777", 0o1777), ("2775", 0o2775), ("0000", 0o000)):
        directory = root / f"directory {name}"
        directory.mkdir()
        os.chown(directory, 56, 78)
        os.chmod(directory, mode)
    (root / "directory 2775" / "inherits the group").touch()
    os.chown(root / "special" / "dangling", 12, 34, follow_symlinks=False)
    for path in (root / "plain", root / "d"):
        os.setxattr(path, "user.binary", bytes(range(200)))
        os.setxattr(path, "user.ümlaut", b"value")
        os.setxattr(path, "user.removed", b"x")
        os.removexattr(path, "user.removed")


def set_times(root: Path) -> None:
    """Give each inode a distinct, reproducible mtime with nanosecond precision."""
    inodes: dict[int, int] = {}
    with closing(LocalReader(root)) as tree:
        for number, path in enumerate(sorted(all_paths(tree))):
            mtime = inodes.setdefault(tree.lstat(path).st_ino, MTIME + number * 1_000_000_007)
            os.utime(tree.at(path), ns=(ATIME, mtime), follow_symlinks=False)


def change(root: Path) -> None:
    """Change hard links, non-empty directories, contents and a mode."""
    os.rename(root / "linked", root / "d" / "linked again")
    os.unlink(root / "d/e/third")
    os.link(root / "plain", root / "odd" / "plain too")
    os.rename(root / "to", root / "d" / "e" / "went")
    os.rename(root / "special" / "fifo", root / "fifo")
    os.unlink(root / "special" / "dangling")
    with (root / "plain").open("ab") as file:
        file.write(b"appended")
    with (root / "sparse").open("r+b") as file:
        file.truncate(SPARSE_BYTES // 4)
    os.chmod(root / "mode 0444", 0o400)
    set_times(root)


def hold_and_remove(root: Path) -> None:
    """Unlink an open file, print `held`, and keep the file open until stdin closes."""
    with (root / "held").open("wb") as file:
        file.write(b"nobody else can see this")
        os.unlink(root / "held")
        print("held", flush=True)
        sys.stdin.read()


# --- snapshots -------------------------------------------------------------------------------------------------------


class TreeReader(Protocol):
    """The calls that a snapshot needs. Paths are relative, with "" for the root."""

    def listdir(self, path: str) -> list[str]: ...
    def lstat(self, path: str) -> os.stat_result: ...
    def readlink(self, path: str) -> str: ...
    def read(self, path: str) -> bytes: ...
    def xattrs(self, path: str) -> dict[str, bytes]: ...


class LocalReader:
    """Reads a local tree. Directories stay open, because an uncached mount needs a round trip per component."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._open: dict[str, int] = {}

    def at(self, path: str) -> str:
        """Return a path that reaches the entry through its open parent directory."""
        if not path:
            return str(self.root)
        directory, _, name = path.rpartition("/")
        if directory not in self._open:
            self._open[directory] = os.open(self.at(directory), os.O_PATH | os.O_DIRECTORY)
        return f"/proc/self/fd/{self._open[directory]}/{name}"

    def close(self) -> None:
        while self._open:
            os.close(self._open.popitem()[1])

    def listdir(self, path: str) -> list[str]:
        return os.listdir(self.at(path))

    def lstat(self, path: str) -> os.stat_result:
        return os.lstat(self.at(path))

    def readlink(self, path: str) -> str:
        return os.readlink(self.at(path))

    def read(self, path: str) -> bytes:
        return Path(self.at(path)).read_bytes()

    def xattrs(self, path: str) -> dict[str, bytes]:
        at = self.at(path)
        return {name: os.getxattr(at, name, follow_symlinks=False) for name in os.listxattr(at, follow_symlinks=False)}


def local_snapshot(root: Path) -> Tree:
    with closing(LocalReader(root)) as tree:
        return snapshot_tree(tree)


def all_paths(tree: TreeReader) -> Iterator[str]:
    """Yield all paths, parents first, except for a brick's `.glusterfs`."""
    todo = [""]
    while todo:
        path = todo.pop()
        yield path
        if stat.S_ISDIR(tree.lstat(path).st_mode):
            todo += [f"{path}/{name}".lstrip("/") for name in tree.listdir(path) if path or name != ".glusterfs"]


def snapshot_tree(tree: TreeReader) -> Tree:
    """Describe every object by path. Omit ctimes, which cannot be set, and the link counts of directories."""
    return {path: _describe(tree, path) for path in all_paths(tree)}


def _describe(tree: TreeReader, path: str) -> dict[str, Any]:
    st = tree.lstat(path)
    fields: dict[str, Any] = {"uid": st.st_uid, "gid": st.st_gid, "mode": f"{st.st_mode:o}"}
    fields["mtime"], fields["atime"] = st.st_mtime_ns, st.st_atime_ns
    fields["xattrs"] = {key: value.hex() for key, value in tree.xattrs(path).items() if key.startswith("user.")}
    if not stat.S_ISDIR(st.st_mode):
        fields["nlink"] = st.st_nlink
    if stat.S_ISREG(st.st_mode):
        fields["size"], fields["contents"] = st.st_size, hashlib.sha256(tree.read(path)).hexdigest()
        fields["holes"] = st.st_blocks * 512 < st.st_size // 2
    elif stat.S_ISLNK(st.st_mode):
        fields["target"] = tree.readlink(path)
    elif stat.S_ISCHR(st.st_mode) or stat.S_ISBLK(st.st_mode):
        fields["device"] = st.st_rdev
    return fields


def all_times(root: Path) -> dict[str, list[int]]:
    """Return the ctime, mtime and atime of each object."""
    with closing(LocalReader(root)) as tree:
        stats = {path: tree.lstat(path) for path in all_paths(tree)}
    return {path: [st.st_ctime_ns, st.st_mtime_ns, st.st_atime_ns] for path, st in stats.items()}


# --- child processes -------------------------------------------------------------------------------------------------


def in_child(work: Callable[[Path], Any], root: Path) -> Any:
    """Return the JSON-serializable result of `work(root)`, run in a child process for at most five minutes."""
    child = subprocess.run(child_command(work, root), cwd=ROOT, capture_output=True, text=True, timeout=300)
    if child.returncode:
        raise RuntimeError(f"{work.__name__} {root}: {child.stderr}")
    return json.loads(child.stdout)


def child_command(work: Callable[[Path], Any], root: Path) -> list[str]:
    return [sys.executable, "-m", "tests.support.gluster.trees", work.__name__, str(root)]


if __name__ == "__main__":
    os.umask(0o022)
    result = globals()[sys.argv[1]](Path(sys.argv[2]))
    if sys.argv[1] != hold_and_remove.__name__:
        print(json.dumps(result))
