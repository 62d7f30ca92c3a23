"""The rows of the sweep. A workload is a function of an interface and the inputs.

The same function runs on a mirror and on a plain directory, which is both the floor and the expected result.
"""

import io
import pickle
import posixpath
import tarfile
import zipfile
from collections.abc import Callable, Iterable, Iterator
from operator import attrgetter
from random import Random
from typing import Any

import attrs

from benchmarks.sweep import inputs
from benchmarks.sweep.inputs import FILE, MIB, TREE, Entry, Inputs

COPY = "/copy"
MODE, TIMES, XATTR = 0o600, (1_000_000_000, 1_000_000_000), "user.sweep"

type Run = Callable[[Any, Inputs], object]
type Call = Callable[[Any, Entry], Any]


def store(volume: Any, given: Inputs) -> None:
    volume.copy_in(given.source, TREE)


@attrs.frozen
class Workload:
    name: str
    run: Run
    interface: str = "blocking"
    """The method of a subject that provides the first argument of `run`."""
    reads: bool = False
    """Whether it changes nothing. If so, its result is checked; otherwise the files are."""
    generate: Callable[[Random, int], Inputs] = inputs.tree
    scale: float = 1
    """Its items, as a multiple of `--items`. There is always at least one."""
    floor: Run | None = None
    """What replaces `run` on a plain directory."""
    layer: str = ""
    """A translator to add: trash, cipher or offsite."""
    prepare: Run = store
    """Fills the volume, through a client that is closed afterwards."""
    is_warm: bool = False
    """Whether the client has run it once before."""
    has_new_disk: bool = False
    """Whether the last brick is erased first."""

    def count(self, items: int) -> int:
        return max(round(items * self.scale), 1)


def _group(title: str, workloads: Iterable[Workload], **shared: Any) -> list[Workload]:
    return [attrs.evolve(each, name=f"{title}: {each.name}", **shared) for each in workloads]


def _each(call: Call, order: str = "entries") -> Run:
    """Return a workload that makes one call for each file."""
    return lambda target, given: [call(target, entry) for entry in getattr(given, order)]


def _basenames(paths: Iterable[object]) -> list[str]:
    return sorted(posixpath.basename(str(path)) for path in paths)


# --- the volume -------------------------------------------------------------------------------------------------------


def _awaited(name: str, call: Call, order: str = "entries", **options: Any) -> Workload:
    async def run(volume: Any, given: Inputs) -> object:
        return [await call(volume, entry) for entry in getattr(given, order)]

    return Workload(name, run, "awaitable", floor=_each(call, order), **options)


def _stat(volume: Any, entry: Entry) -> Any:
    return volume.stat(entry.path)


def _read_bytes(volume: Any, entry: Entry) -> Any:
    return volume.read_bytes(entry.path)


def _overwrite(volume: Any, entry: Entry) -> Any:
    return volume.write_bytes(entry.path, entry.data)


def _put(volume: Any, entry: Entry) -> Any:
    return volume.put(entry.path, entry.data)


def _chmod(volume: Any, entry: Entry) -> Any:
    return volume.chmod(entry.path, MODE)


def _move(volume: Any, entry: Entry) -> Any:
    return volume.rename(entry.path, entry.target)


ASYNC = [
    _awaited("stat", _stat, reads=True),
    _awaited("stat, scattered", _stat, "scattered", reads=True),
    _awaited("stat, warm", _stat, reads=True, is_warm=True),
    _awaited("read_bytes", _read_bytes, reads=True),
    _awaited("read_bytes, warm", _read_bytes, reads=True, is_warm=True),
    _awaited("write_bytes, new", lambda volume, entry: volume.write_bytes(f"{entry.path}.new", entry.data)),
    _awaited("overwrite", _overwrite),
    _awaited("put", _put),
    _awaited("chmod", _chmod),
    _awaited("rename", lambda volume, entry: volume.rename(entry.path, f"{entry.path}.new")),
    _awaited("move", _move),
    _awaited("move, scattered", _move, "scattered"),
    _awaited("unlink", lambda volume, entry: volume.unlink(entry.path)),
    _awaited("mkdir", lambda volume, entry: volume.mkdir(f"{entry.path}.new")),
]


def _open_and_read(target: Any, entry: Entry) -> bytes:
    with target.open(entry.path, "rb") as file:
        return file.read()


def _open_and_write(mode: str, suffix: str = "") -> Run:
    def call(volume: Any, entry: Entry) -> None:
        with volume.open(entry.path + suffix, mode) as file:
            file.write(entry.data)

    return _each(call)


def _write_open_files(volume: Any, given: Inputs) -> None:
    files = [(volume.open(f"{entry.path}.new", "wb"), entry.data) for entry in given.entries]
    for file, data in files * 3:
        file.write(data)
    for file, _ in files:
        file.close()


def _walk(volume: Any, given: Inputs) -> list[str]:
    return sorted(name for _, _, names in volume.walk(TREE) for name in names)


def _scandir(volume: Any, given: Inputs) -> object:
    return [entry.stat() for entry in sorted(volume.scandir(TREE), key=attrgetter("name"))]


def _copy_in(volume: Any, given: Inputs) -> None:
    volume.copy_in(given.source, COPY)


def _copy_out(volume: Any, given: Inputs) -> None:
    volume.copy_out(TREE, given.out / "tree")


def _rmtree(volume: Any, given: Inputs) -> None:
    volume.rmtree(TREE)


def _makedirs_again(volume: Any, entry: Entry) -> None:
    volume.makedirs(posixpath.dirname(entry.path), exist_ok=True)


FLAT = {"generate": inputs.one_directory, "scale": 5}
DEEP = {"generate": inputs.deep_path, "scale": 0.15}
STREAM = {"generate": inputs.blocks, "scale": 0.2}
BLOCKING = [
    Workload("stat", _each(_stat), reads=True),
    Workload("exists, absent", _each(lambda volume, entry: volume.exists(entry.target)), reads=True),
    Workload("open, read, close", _each(_open_and_read), reads=True),
    Workload("listxattr", _each(lambda volume, entry: XATTR in volume.listxattr(entry.path)), reads=True),
    Workload("statvfs", _each(lambda volume, entry: volume.statvfs(entry.path).f_blocks > 0), reads=True),
    Workload("makedirs, existing", _each(_makedirs_again), reads=True),
    Workload("walk", _walk, reads=True),
    Workload("open, append, close", _open_and_write("ab")),
    Workload("open new, write, close", _open_and_write("wb", ".new")),
    Workload("many open files", _write_open_files),
    Workload("utime", _each(lambda volume, entry: volume.utime(entry.path, TIMES))),
    Workload("setxattr", _each(lambda volume, entry: volume.setxattr(entry.path, XATTR, entry.data[:32]))),
    Workload("link", _each(lambda volume, entry: volume.link(entry.path, f"{entry.path}.new"))),
    Workload("symlink", _each(lambda volume, entry: volume.symlink(entry.target, f"{entry.path}.new"))),
    Workload("copy_in", _copy_in),
    Workload("copy_in, unchanged", store),
    Workload("copy_out", _copy_out),
    Workload("rmtree", _rmtree),
    Workload("listdir, per entry", lambda volume, given: sorted(volume.listdir(TREE)), reads=True, **FLAT),
    Workload("scandir, per entry", _scandir, reads=True, **FLAT),
    Workload("deep stat, per level", lambda volume, given: volume.stat(*given.files), reads=True, **DEEP),
    Workload("makedirs, per level", lambda volume, given: volume.makedirs(COPY + given.directories[-1]), **DEEP),
    Workload("read_bytes, per MiB", lambda volume, given: volume.read_bytes(FILE), reads=True, **STREAM),
    Workload("copy_in, per MiB", _copy_in, **STREAM),
    Workload("copy_out, per MiB", _copy_out, **STREAM),
]

# --- file objects -----------------------------------------------------------------------------------------------------


def _on_file(name: str, mode: str, use: Run, generate: Any = inputs.lines, scale: float = 5, **options: Any) -> Any:
    """Return a workload that opens FILE, uses it, and closes it."""

    def run(volume: Any, given: Inputs) -> object:
        with volume.open(FILE, mode) as file:
            return use(file, given)

    return Workload(name, run, reads=mode.startswith("r"), generate=generate, scale=scale, **options)


def _read_chunks(file: Any, given: Inputs) -> list[bytes]:
    return [file.read(len(chunk)) for chunk in given.chunks]


def _read_stream(file: Any, given: Inputs) -> list[bytes]:
    """Keep little of each block, since allocating fresh memory would dominate."""
    return [file.read(MIB)[-16:] for _ in given.chunks]


def _write_chunks(file: Any, given: Inputs) -> None:
    for chunk in given.chunks:
        file.write(chunk)


def _seek_and_read(file: Any, given: Inputs) -> Iterator[bytes]:
    for offset, chunk in zip(given.offsets, given.chunks, strict=True):
        file.seek(offset)
        yield file.read(len(chunk))


def _log(file: Any, given: Inputs) -> None:
    for line in given.chunks:
        file.write(line.decode())
        file.flush()


def _write_and_sync(file: Any, given: Inputs) -> None:
    for record in given.chunks:
        file.write(record)
        file.fsync()


def _write_zip(file: Any, given: Inputs) -> None:
    with zipfile.ZipFile(file, "w") as archive:
        for number, record in enumerate(given.chunks):
            archive.writestr(zipfile.ZipInfo(str(number), (2000, 1, 1, 0, 0, 0)), record)


def _write_tar(file: Any, given: Inputs) -> None:
    with tarfile.open(fileobj=file, mode="w") as archive:
        for number, record in enumerate(given.chunks):
            member = tarfile.TarInfo(str(number))
            member.size = len(record)
            archive.addfile(member, io.BytesIO(record))


FILE_OBJECTS = [
    _on_file("iterate, binary", "rb", lambda file, given: [*file], scale=100),
    _on_file("iterate, text", "rt", lambda file, given: [*file], scale=100),
    _on_file("readlines", "rb", lambda file, given: file.readlines(), scale=100),
    _on_file("readline", "rb", lambda file, given: [file.readline() for _ in given.chunks]),
    _on_file("small read", "rb", _read_chunks),
    _on_file("seek and read", "rb", lambda file, given: [*_seek_and_read(file, given)]),
    _on_file("small write", "wb", _write_chunks),
    _on_file("writelines", "wb", lambda file, given: file.writelines(given.chunks)),
    _on_file("append and flush", "at", _log),
    _on_file("pickle.load", "rb", lambda file, given: [pickle.load(file) for _ in given.chunks], inputs.pickles),
    _on_file("write and fsync", "wb", _write_and_sync, inputs.records, 1),
    _on_file("write a zip", "wb", _write_zip, inputs.records, 1),
    _on_file("write a tar", "wb", _write_tar, inputs.records, 1),
    _on_file("read, per MiB", "rb", _read_stream, **STREAM),
    _on_file("write, per MiB", "wb", _write_chunks, **STREAM),
]

# --- fsspec and path objects ------------------------------------------------------------------------------------------


def _glob_one_directory(fs: Any, given: Inputs) -> list[str]:
    return _basenames(fs.glob(f"{TREE}/*/{posixpath.basename(given.directories[2])}/*"))


def _move_all(fs: Any, given: Inputs) -> None:
    fs.mkdir(COPY)
    fs.mv([*given.files], f"{COPY}/")


def _move_each(fs: Any, given: Inputs) -> None:
    """fsspec's local file system takes no list."""
    fs.mkdir(COPY)
    for path in given.files:
        fs.mv(path, f"{COPY}/{posixpath.basename(path)}")


FSSPEC = [
    Workload("find", lambda fs, given: _basenames(fs.find(TREE)), reads=True),
    Workload("glob **", lambda fs, given: _basenames(fs.glob(f"{TREE}/**/*.txt")), reads=True),
    Workload("glob of one directory", _glob_one_directory, reads=True),
    Workload("du", lambda fs, given: fs.du(TREE), reads=True),
    Workload("cat", lambda fs, given: sorted(fs.cat([*given.files]).values()), reads=True),
    Workload("cat_ranges", lambda fs, given: fs.cat_ranges([*given.files], 0, 100), reads=True),
    Workload("open, read, close", _each(_open_and_read), reads=True),
    Workload("pipe, existing", lambda fs, given: fs.pipe({entry.path: entry.data for entry in given.entries})),
    Workload("put", lambda fs, given: fs.put(str(given.source), COPY, recursive=True)),
    Workload("get", lambda fs, given: fs.get(TREE, str(given.out / "tree"), recursive=True)),
    Workload("cp", lambda fs, given: fs.cp(TREE, COPY, recursive=True)),
    Workload("mv", _move_all, floor=_move_each),
    Workload("rm", lambda fs, given: fs.rm(TREE, recursive=True)),
]
PATHS = [
    Workload("rglob", lambda root, given: _basenames(root.rglob("*.txt")), reads=True),
    Workload("rglob and stat", lambda root, given: [path.stat() for path in sorted(root.rglob("*_*"))], reads=True),
    Workload("read_bytes", _each(lambda root, entry: (root / entry.path[1:]).read_bytes()), reads=True),
    Workload("write_bytes, new", _each(lambda root, entry: (root / entry.target[1:]).write_bytes(entry.data))),
]

# --- commands and the mount -------------------------------------------------------------------------------------------


def _script(text: str) -> Run:
    """Return a workload that runs a command line, and returns the names of stored files in its output."""

    def run(execute: Callable[[str], str], given: Inputs) -> list[str]:
        words = execute(text.format(source=given.source)).replace("/", " ").replace(":", " ").split()
        return sorted(set(words).intersection(_basenames(given.files)))

    return run


def _command(name: str, arguments: str, floor: str, **options: Any) -> Workload:
    return Workload(name, _script(arguments), floor=_script(floor), **options)


COMMANDS = [
    _command("tree", "tree SPEC:/tree", "find tree", reads=True),
    _command("status", "status SPEC", "true", reads=True),
    _command("cp -r, in", "cp -r {source} SPEC:/copy", "cp -r {source} copy"),
    _command("cp -r, within", "cp -r SPEC:/tree SPEC:/copy", "cp -r tree copy"),
    _command("rm -r", "rm -r SPEC:/tree", "rm -r tree"),
    _command("scrub", "scrub SPEC", "find tree -type f -exec cksum '{{}}' +"),
]
START = [
    _command("import", "-c 'import volgraph; volgraph.open'", "-c pass", reads=True),
    _command("--help", "-m volgraph --help", "-c pass", reads=True),
    _command("ls", "-m volgraph ls SPEC:/", "-c pass", reads=True),
]
MOUNT = [
    Workload("ls -lR", _script("ls -lR tree"), reads=True),
    Workload("grep -r", _script("grep -rac . tree"), reads=True),
    Workload("du", _script("du -a tree"), reads=True),
    Workload("cp -a", _script("cp -a tree copy")),
    Workload("chmod -R", _script("chmod -R g+w tree")),
    Workload("mv", _script("mkdir copy && find tree -type f -exec mv -t copy '{{}}' +")),
    Workload("rm -r", _script("rm -r tree")),
]

# --- repair and other translators -------------------------------------------------------------------------------------


def _heal(**options: Any) -> Run:
    def run(volume: Any, given: Inputs) -> None:
        report = volume.heal(**options)
        assert report.clean, report

    return run


def _trashed_files(items: Iterable[Any]) -> list[str]:
    return _basenames(item.path for item in items if not item.is_dir)


def _store_and_remove(volume: Any, given: Inputs) -> None:
    store(volume, given)
    volume.rmtree(TREE)


def _empty_trash(volume: Any, given: Inputs) -> None:
    assert _trashed_files(volume.empty_trash()) == _basenames(given.files), "not all files were in the trash"


def _store_and_send(volume: Any, given: Inputs) -> None:
    store(volume, given)
    volume.mkdir(COPY)
    _heal()(volume, given)


REPAIR = [
    Workload("scrub", _heal(verify=True), floor=_each(_read_bytes)),
    Workload("new disk", _heal(accept="last"), floor=store, has_new_disk=True),
]
TRASHED = {"prepare": _store_and_remove}
TRASH = [
    Workload("overwrite", _each(_overwrite)),
    Workload("put", _each(_put)),
    Workload("rmtree", _rmtree),
    Workload("list", lambda volume, given: _trashed_files(volume.list_trash()), reads=True, floor=_walk, **TRASHED),
    Workload("restore", lambda volume, given: volume.restore_trash(TREE), floor=store, **TRASHED),
    Workload("empty", _empty_trash, floor=_rmtree, **TRASHED),
]
CIPHER = [
    Workload("walk", _walk, reads=True),
    Workload("read_bytes", _each(_read_bytes), reads=True),
    Workload("copy_in", _copy_in),
    _on_file("read, per MiB", "rb", _read_stream, **STREAM),
    _on_file("write, per MiB", "wb", _write_chunks, **STREAM),
]
OFFSITE = [
    Workload("first copy", _heal(), floor=_copy_out),
    Workload(
        "restore",
        lambda volume, given: volume.restore_offsite(TREE, to=COPY),
        floor=lambda plain, given: plain.copy_in(given.source, COPY + TREE),
        prepare=_store_and_send,
    ),
]

WORKLOADS = {
    workload.name: workload
    for workload in (
        *_group("async", ASYNC),
        *_group("blocking", BLOCKING),
        *_group("file", FILE_OBJECTS),
        *_group("fsspec", FSSPEC, interface="filesystem"),
        *_group("path", PATHS, interface="path"),
        *_group("command", COMMANDS, interface="command"),
        *_group("start", START, interface="python", scale=0),
        *_group("mount", MOUNT, interface="mount"),
        *_group("repair", REPAIR),
        *_group("trash", TRASH, layer="trash"),
        *_group("cipher", CIPHER, layer="cipher"),
        *_group("off-site", OFFSITE, layer="offsite"),
    )
}
