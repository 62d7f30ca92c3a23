"""What a workload runs on: a mirror, or a plain directory. Both have a method for each interface."""

import io
import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, redirect_stdout
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import fsspec
from fsspec.implementations.dirfs import DirFileSystem
from fsspec.implementations.local import LocalFileSystem
from upath import UPath

import volgraph
from benchmarks.sweep.processes import Processes
from tests.support.releases.fork_server import command_line

MIRROR_OPTIONS = {"plain": {}, "recommended": {"strict-writes": "on", "strict-reads": "on"}}
NEVER = 10**9  # seconds; only a heal sends files off site


class Session(NamedTuple):
    """An open interface."""

    target: Any
    """The first argument of a workload."""
    settle: Callable[[], object] = lambda: None
    """Waits for the work that volgraph defers: unlocks, and the destruction of removed files."""
    call: Callable[..., object] = lambda function, *arguments: function(*arguments)


def _output(arguments: list[str], directory: Path | None = None) -> str:
    return subprocess.run(arguments, cwd=directory, stdout=subprocess.PIPE, text=True, check=True).stdout


def _shell(directory: Path, script: str) -> str:
    return _output(["sh", "-c", script], directory)


def _python(spec: Path, arguments: str) -> str:
    return _output([sys.executable, "-P", *shlex.split(arguments.replace("SPEC", str(spec)))])


# --- a plain directory ------------------------------------------------------------------------------------------------


class PlainFile(io.BufferedWriter):
    def fsync(self) -> None:
        self.flush()
        os.fsync(self.fileno())


class PlainVolume:
    """The methods of a blocking volume, as system calls in one directory."""

    def __init__(self, root: Path) -> None:
        self._root = root = str(root)

        def below_root(function: Callable[..., Any]) -> Callable[..., Any]:
            return lambda path, *arguments, **options: function(root + path, *arguments, **options)

        names = "chmod listdir listxattr makedirs mkdir scandir setxattr stat statvfs unlink utime walk"
        for name in names.split():
            setattr(self, name, below_root(getattr(os, name)))
        self.exists, self.rmtree = below_root(os.path.exists), below_root(shutil.rmtree)

    def open(self, path: str, mode: str) -> Any:
        return PlainFile(io.FileIO(self._root + path, "w")) if mode == "wb" else open(self._root + path, mode)

    def read_bytes(self, path: str) -> bytes:
        with self.open(path, "rb") as file:
            return file.read()

    def write_bytes(self, path: str, data: bytes) -> None:
        with self.open(path, "wb") as file:
            file.write(data)

    def put(self, path: str, data: bytes) -> None:
        with self.open(temporary := f"{path}.tmp", "wb") as file:
            file.write(data)
            file.fsync()
        self.rename(temporary, path)
        os.fsync(directory := os.open(os.path.dirname(self._root + path), os.O_RDONLY))
        os.close(directory)

    def rename(self, old: str, new: str) -> None:
        os.rename(self._root + old, self._root + new)

    def link(self, old: str, new: str) -> None:
        os.link(self._root + old, self._root + new)

    def symlink(self, target: str, path: str) -> None:
        os.symlink(target, self._root + path)

    def copy_in(self, source: Path, path: str) -> None:
        shutil.copytree(source, self._root + path, dirs_exist_ok=True)

    def copy_out(self, path: str, target: Path) -> None:
        shutil.copytree(self._root + path, target)


class Plain:
    def __init__(self, directory: Path, source: Path) -> None:
        self.root, self.out = directory / "root", directory / "out"
        shutil.copytree(source, self.root / source.name)
        self.out.mkdir()

    def blocking(self, stack: ExitStack) -> Session:
        return Session(PlainVolume(self.root))

    awaitable = blocking

    def filesystem(self, stack: ExitStack) -> Session:
        return Session(DirFileSystem(str(self.root), LocalFileSystem(), skip_instance_cache=True))

    def path(self, stack: ExitStack) -> Session:
        return Session(self.root)

    def mount(self, stack: ExitStack) -> Session:
        return Session(partial(_shell, self.root))

    command = mount

    def python(self, stack: ExitStack) -> Session:
        return Session(partial(_python, self.root))


# --- a mirror ---------------------------------------------------------------------------------------------------------


def _node(name: str, kind: str, options: dict[str, object], *children: str) -> str:
    """Return one volume of a spec."""
    lines = [f"volume {name}", f"type {kind}", *(f"option {key} {value}" for key, value in options.items())]
    if children:
        lines.append(f"subvolumes {' '.join(children)}")
    return "\n".join([*lines, "end-volume\n"])


def _brick(name: str, directory: Path) -> str:
    return _node(name, "storage/posix", {"directory": directory, "auto-format": "on"})


def _settle(volume: Any) -> None:
    async def rest() -> None:
        for node in volume.graph.nodes:
            if node.type_name == "cluster/afr":
                await node.rest()

    volume._portal.call(rest)
    volume.statvfs("/")  # it waits for the sweep


def _volgraph(spec: Path, arguments: str) -> str:
    """Run a command in this process, and return its output."""
    with redirect_stdout(output := io.TextIOWrapper(io.BytesIO())):
        status = command_line().main(shlex.split(arguments.replace("SPEC", str(spec))))
    output.seek(0)
    assert status == 0, f"volgraph {arguments} exited with {status}: {output.read()}"
    return output.read()


class Mirror:
    """The bricks and the spec of a mirror. Every interface opens a new graph, which has seen no file."""

    def __init__(self, directory: Path, processes: Processes, kind: str, replicas: int, layer: str) -> None:
        self.directory, self._processes, self._kind, self._layer = directory, processes, kind, layer
        self._names = ["first", "second", "last"] if replicas == 3 else ["first", "last"]
        self._spec, self.out = directory / "mirror.vol", directory / "out"
        self.bricks = [directory / name for name in self._names]
        for each in (*self.bricks, self.out):
            each.mkdir()
        if layer == "cipher":
            (directory / "key").touch(0o600)
            (directory / "key").write_text(os.urandom(32).hex())
        self._write_spec(_brick)

    def _write_spec(self, leaf: Callable[[str, Path], str]) -> None:
        text = ""
        for name, brick in zip(self._names, self.bricks, strict=True):
            if self._layer == "cipher":
                text += leaf(f"{name}-disk", brick)
                text += _node(name, "features/cipher", {"key-file": self.directory / "key"}, f"{name}-disk")
            else:
                text += leaf(name, brick)
        text += _node("mirror", "cluster/afr", MIRROR_OPTIONS[self._kind], *self._names)
        if self._layer == "trash":
            text += _node("trash", "features/trash", {}, "mirror")
        elif self._layer == "offsite":
            text += _brick("far", self.out)
            text += _node("offsite", "features/follow", {"target": "far", "delay": NEVER}, "mirror")
        self._spec.write_text(text)

    @contextmanager
    def served(self) -> Iterator[None]:
        """Start a server on loopback for each brick, and let the spec refer to those."""
        servers, stack = iter(self._processes.servers), ExitStack()

        def serve(name: str, brick: Path) -> str:
            options = {"bind-address": "127.0.0.1", "listen-port": 0, f"auth.addr.{name}.allow": "127.0.0.1"}
            spec = brick.with_suffix(".vol")
            spec.write_text(_brick(name, brick) + _node("server", "protocol/server", options, name))
            port = int(stack.enter_context(next(servers).running("serve", spec)).rpartition(":")[2])
            address = {"remote-host": "127.0.0.1", "remote-port": port, "remote-subvolume": name}
            return _node(name, "protocol/client", address)

        with stack:
            self._write_spec(serve)
            yield
        self._write_spec(_brick)

    def erase_last_brick(self) -> None:
        shutil.rmtree(self.bricks[-1])
        self.bricks[-1].mkdir()

    def copies(self) -> list[Path]:
        """Return the local directories that hold the volume's files. Encrypted ones are copied out first."""
        if self._layer != "cipher":
            return self.bricks
        with volgraph.open_sync(self._spec) as volume:
            volume.copy_out("/", decrypted := self.directory / "decrypted")
        return [decrypted]

    def blocking(self, stack: ExitStack) -> Session:
        volume = stack.enter_context(volgraph.open_sync(self._spec))
        return Session(volume, partial(_settle, volume))

    def awaitable(self, stack: ExitStack) -> Session:
        volume, settle, _ = self.blocking(stack)
        return Session(volume._wrapped, settle, volume._portal.call)

    def filesystem(self, stack: ExitStack) -> Session:
        fs = fsspec.filesystem("volgraph", spec=str(self._spec))
        stack.callback(fs.close)
        return Session(fs, partial(_settle, fs.volume))

    def path(self, stack: ExitStack) -> Session:
        return self.filesystem(stack)._replace(target=UPath(f"volgraph://{self._spec}:/"))

    def command(self, stack: ExitStack) -> Session:
        return Session(partial(_volgraph, self._spec))

    def python(self, stack: ExitStack) -> Session:
        return Session(partial(_python, self._spec))

    def mount(self, stack: ExitStack) -> Session:
        point = Path("mnt").resolve()  # the table unmounts it if the worker fails
        stack.enter_context(self._processes.mount.running("mount", self._spec, point))
        return Session(partial(_shell, point), partial(os.statvfs, point))
