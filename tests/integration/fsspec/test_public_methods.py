"""Every public method and alias of `AbstractFileSystem`, compared with fsspec's local file system."""

import os
from contextlib import closing
from datetime import datetime
from inspect import isroutine

import fsspec
import pytest
from fsspec import AbstractFileSystem
from fsspec.implementations.local import LocalFileSystem

from tests.support.mirror_kinds import RECOMMENDED

FILES = {"a.txt": b"one\ntwo\nthree\n", "d/b.txt": b"bee", "d/e/c.bin": b"\0\1"}


def entries(listing):
    """Return what two file systems must agree on. The sizes of directories differ."""
    return sorted((each["name"], each["type"], each["type"] == "file" and each["size"]) for each in listing)


def opened(fs, at, local):
    with fs.open(at("new/f"), "w") as file:
        file.write("text")
    with fs.open(at("a.txt")) as file:
        return file.read()


def changes_with_file(method):
    def call(fs, at, local):
        first, again = method(fs)(at("a.txt")), method(fs)(at("a.txt"))
        fs.pipe_file(at("a.txt"), b"other")
        return first == again != method(fs)(at("a.txt"))

    return call


def in_transaction(fs, at, local):
    fs.start_transaction()
    with fs.open(at("new"), "wb") as file:
        file.write(b"data")
    hidden = fs.exists(at("new"))
    fs.end_transaction()
    return hidden


def copies(name):
    def call(fs, at, local):
        getattr(fs, name)(at("a.txt"), at("d/b.txt"))
        getattr(fs, name)(at("d"), at("new/tree"), recursive=True)

    return call


def downloads(name):
    return lambda fs, at, local: getattr(fs, name)(at("d"), str(local / "copy"), recursive=True)


def uploads(name):
    return lambda fs, at, local: getattr(fs, name)(f"{local}/", at("d"), recursive=True)


def removes(name):
    return lambda fs, at, local: [getattr(fs, name)(at("a.txt")), getattr(fs, name)(at("d"), recursive=True)]


def on(path, *args, then=lambda result: result, **kwargs):
    """Return the case of a method that takes one path."""
    return lambda name: lambda fs, at, local: then(getattr(fs, name)(at(path), *args, **kwargs))


def nothing(result):
    return None


def each(make, *names):
    return {name: make(name) for name in names}


CASES = {
    **each(on("a.txt", 1, 5), "cat_file", "read_bytes", "read_block"),
    **each(on("a.txt", 5), "head", "tail"),
    **each(on("a.txt"), "exists", "lexists", "isfile", "size", "read_text"),
    **each(on("d"), "isdir", "du", "disk_usage", "find"),
    **each(on("d/**/*.*"), "glob", "expand_path", "cat"),
    **each(on("d", detail=True, then=entries), "ls", "listdir"),
    **each(on("a.txt", then=lambda found: entries([found])), "info", "stat"),
    **each(on("a.txt", then=lambda time: isinstance(time, datetime) and time.utcoffset()), "created", "modified"),
    **each(on("d", then=list), "walk"),
    **each(on("d", then=lambda text: text.splitlines()[1:]), "tree"),
    **each(on("d", then=dict), "get_mapper"),
    **each(on("d", then=nothing), "invalidate_cache"),
    **each(on("new/dir"), "mkdir", "makedir", "makedirs", "mkdirs"),
    **each(on("empty"), "rmdir"),
    **each(on("a.txt"), "rm_file", "touch", "sign"),
    **each(on("a.txt", b"new", then=nothing), "pipe", "pipe_file", "write_bytes"),
    **each(on("a.txt", "néw\n", encoding="utf-8"), "write_text"),
    **each(copies, "copy", "cp", "mv", "move", "rename"),
    **each(downloads, "get", "download"),
    **each(uploads, "put", "upload"),
    **each(removes, "rm", "delete"),
    "cp_file": lambda fs, at, local: fs.cp_file(at("a.txt"), at("new/f")),
    "get_file": lambda fs, at, local: fs.get_file(at("a.txt"), str(local / "f")),
    "put_file": lambda fs, at, local: fs.put_file(str(local / "own"), at("a.txt")),
    "cat_ranges": lambda fs, at, local: fs.cat_ranges([at("a.txt"), at("d/b.txt")], [0, 1], [3, 2]),
    "sizes": lambda fs, at, local: fs.sizes([at("a.txt"), at("d/b.txt")]),
    "open": opened,
    "checksum": changes_with_file(lambda fs: fs.checksum),
    "ukey": changes_with_file(lambda fs: fs.ukey),
    "unstrip_protocol": lambda fs, at, local: fsspec.open(fs.unstrip_protocol(at("a.txt"))).open().read(),
    **each(lambda name: in_transaction, "start_transaction", "end_transaction"),
    **each(lambda name: lambda fs, at, _: fs.from_dict(fs.to_dict()).cat(at("a.txt")), "to_dict", "from_dict"),
    **each(lambda name: lambda fs, at, _: fs.from_json(fs.to_json()).cat(at("a.txt")), "to_json", "from_json"),
    "current": lambda fs, at, local: type(fs.current()) is type(fs),
    "clear_instance_cache": lambda fs, at, local: (fs.clear_instance_cache(), fs.cat(at("a.txt"))),
}
UNSUPPORTED = {"sign"}


def contents(fs, top):
    found = fs.find(top, withdirs=True, detail=True)
    return {path: info["type"] == "file" and fs.cat_file(path) for path, info in found.items()}


def outcome(name, fs, top, prefix, local):
    """Run a case in a new tree. Return its result, the tree, and the local files."""
    fs.pipe({f"{top}/{path}": data for path, data in FILES.items()})
    fs.mkdir(f"{top}/empty")
    local.mkdir()
    (local / "own").write_bytes(b"local")
    try:
        result = CASES[name](fs, lambda path: f"{prefix}{top}/{path}", local)
    except NotImplementedError:
        assert name in UNSUPPORTED
        result = NotImplemented
    files = {path.relative_to(local): path.is_file() and path.read_bytes() for path in local.rglob("*")}
    return result, contents(fs, top), files


def test_every_public_method_has_a_case():
    members = {name: getattr(AbstractFileSystem, name) for name in dir(AbstractFileSystem) if name[0] != "_"}
    assert {name for name, member in members.items() if isroutine(member)} <= CASES.keys()


@pytest.mark.parametrize("by_url", [False, True], ids=["path", "url"])
@pytest.mark.parametrize("name", sorted(CASES))
def test_method_agrees_with_local_file_system(name, by_url, tmp_path):
    """The tree has the same path in both, so that the results need no mapping."""
    top, spec = os.fspath(tmp_path / "tree"), tmp_path / "mirror.vol"
    spec.write_text(RECOMMENDED.memory_volfile())
    expected = outcome(name, LocalFileSystem(auto_mkdir=True), top, "", tmp_path / "one")
    with closing(fsspec.filesystem("volgraph", spec=str(spec))) as fs:
        assert outcome(name, fs, top, f"volgraph://{spec}:" * by_url, tmp_path / "two") == expected


def test_rename_has_the_checks_of_mv():
    with closing(fsspec.filesystem("volgraph", spec=RECOMMENDED.memory_volfile())) as fs:
        fs.pipe({"/f": b"data", "/state.tmp": b"left over"})
        fs.symlink("/f", "/link")
        with pytest.raises(OSError, match="link"):
            fs.rename("/link", "/f")
        with pytest.raises(OSError, match="transaction commits"), fs.transaction:
            fs.pipe("/state.tmp", b"new")
            fs.rename("/state.tmp", "/state")
        assert (fs.cat("/f"), fs.exists("/state")) == (b"data", False)
