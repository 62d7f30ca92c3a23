"""The key-value store that a scene tests: its interface, the one that uses files, and the values that it gets."""

import errno
import random
from collections import ChainMap, Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from inspect import isawaitable
from itertools import accumulate
from types import NoneType
from typing import Protocol

from volgraph.graph import fail
from volgraph.vfs.file import File
from volgraph.volume import Volume

from ..payloads import ALPHABET
from .outcomes import Done
from .scene import UNLINKED, WRITES, Line

HOLE_BYTES_MIN = 512


class Store(Protocol):
    """The key-value store that a scene tests. It may also have `async remove(key)`.

    It is built from one `Volume` per disk, or from the single `Volume` over a translator. It rejects an operation by
    raising `OSError`.
    """

    async def put(self, key: str, value: bytes) -> None: ...
    async def get(self, key: str) -> bytes | None: ...


type MakesStore = Callable[[list[Volume]], Store]


class Files:
    """A store that keeps each key in a file. A change returns once both the data and the path are durable."""

    def __init__(self, volumes: Sequence[Volume]) -> None:
        (self.volume,) = volumes
        self._unlinked: dict[str, tuple[File, int]] = {}
        """The removed files that are open, each with its size."""

    async def get(self, key: str) -> bytes | None:
        if key.startswith(UNLINKED):
            return await self._get_unlinked(key)
        try:
            return await self.volume.read_bytes(key) or None
        except FileNotFoundError:
            return None

    async def put(self, key: str, value: bytes) -> None:
        if key.startswith(UNLINKED):
            await self._put_unlinked(key, value)
            return
        await self._make_parents(key)
        await self._write(await self._opened(key), value)
        await self._sync_parents(key)

    async def append(self, key: str, value: bytes) -> None:
        await self._make_parents(key)
        await self._write(await self.volume.open(key, "ab"), value)
        await self._sync_parents(key)

    async def replace(self, key: str, value: bytes) -> None:
        """Rename a new file over the key. It starts in the root, and has a hole in place of final zeros."""
        temporary, head = _temporary_name(), value[:-1].rstrip(b"\0")
        async with await self.volume.open(temporary, "xb") as file:
            if len(value) - len(head) < HOLE_BYTES_MIN:
                await file.write(value)
            else:
                await file.write(head)
                await file.pwrite(value[-1:], len(value) - 1)
            await file.fsync()
        await self._make_parents(key)
        await self.volume.rename(temporary, key)
        await self._sync_parents(key)

    async def truncate(self, key: str) -> None:
        async with await self.volume.open(key, "r+b") as file:
            await file.truncate(0)
            await file.fsync()
        await self._sync_parents(key)

    async def remove(self, key: str) -> None:
        """Unlink the file, and remove the directories that this leaves empty."""
        await self.volume.unlink(key)
        await self._sync_parents(key)
        for directory in reversed(_parents(key)):
            try:
                await self.volume.rmdir(directory)
            except OSError as error:
                if error.errno != errno.ENOTEMPTY:
                    raise

    def drop_unlinked(self) -> None:
        """Release the removed files, as the exit of the process does."""
        while self._unlinked:
            _, (file, _) = self._unlinked.popitem()
            file.drop()

    async def _get_unlinked(self, key: str) -> bytes | None:
        if key not in self._unlinked:
            raise fail(errno.EBADF, f"this process has not put {key}")
        file, size = self._unlinked[key]
        return await file.pread(size, 0) or None

    async def _put_unlinked(self, key: str, value: bytes) -> None:
        """The first put creates the file and removes its name. Later ones overwrite it in place."""
        if key in self._unlinked:
            file, _ = self._unlinked[key]
            await file.pwrite(value, 0)
            await file.fsync()
            return
        name = _temporary_name()
        await self._write(await self.volume.open(name, "xb"), value)
        file = await self.volume.open(name, "r+b")
        self._unlinked[key] = file, len(value)
        await self.volume.unlink(name)

    async def _opened(self, key: str) -> File:
        """Open or create the file. Mode `wb` could truncate away another client's acknowledged put."""
        with suppress(FileNotFoundError):
            return await self.volume.open(key, "r+b")
        with suppress(FileExistsError):
            return await self.volume.open(key, "xb")
        return await self.volume.open(key, "r+b")

    async def _write(self, file: File, value: bytes) -> None:
        async with file:
            await file.write(value)
            await file.fsync()

    async def _make_parents(self, key: str) -> None:
        for directory in _parents(key):
            if not await self.volume.exists(directory):
                with suppress(FileExistsError):
                    await self.volume.mkdir(directory)

    async def _sync_parents(self, key: str) -> None:
        for directory in (*reversed(_parents(key)), "/"):
            await self.volume.fsync(directory)


def _temporary_name() -> str:
    return f"new.{random.getrandbits(32):08x}"


def _parents(key: str) -> list[str]:
    """Return the directories that lead to a key, outermost first."""
    return [*accumulate(f"/{name}" for name in key.split("/")[:-1])]


class Values:
    """The values that a scene writes. Each has its name, then every byte value, then as many KiB as asked for.

    The writes of x are called x1, x2 and so on, in scene order. With ten or more they are x01, x02 and so on, because
    a put must overwrite all of the previous value.
    """

    def __init__(self, scene: Sequence[Line]) -> None:
        self.names: dict[int, str] = {}
        """The name for the index of each line that writes."""
        self._bytes: dict[str, dict[str, bytes]] = {}
        """The values of each key, by name."""
        totals = Counter(line.what for line in scene if line.does in WRITES)
        for index, line in enumerate(scene):
            if line.does in WRITES:
                self.names[index] = self.add(line, digits=len(str(totals[line.what])))

    def add(self, line: Line, digits: int) -> str:
        """Make the value of a write, and return its name."""
        own, size = self._bytes.setdefault(line.what, {}), line.kib << 10
        name = line.what + str(len(own) + 1).zfill(digits)
        own[name] = start_of(name) + (bytes(size) if line.zeros else random.Random(name).randbytes(size))
        return name

    async def call(self, store: Store, operation: Done) -> None:
        """Call the store's method for an operation, and record what a get has read."""
        own = self._bytes.get(operation.key, {})
        arguments = [own[operation.value]] if operation.value else []
        answer = getattr(store, operation.does)(operation.key, *arguments)
        if not isawaitable(answer):
            raise TypeError(f"{operation.does}() must be async: write `async def {operation.does}`")
        data = await answer
        if operation.does != "get":
            return
        if not isinstance(data, (bytes, bytearray, NoneType)):
            raise TypeError(f"get() must return the bytes that were put, or None, not {data!r}")
        if data is None:
            return
        names, is_whole = _split(bytes(data), ChainMap(own, *self._bytes.values()))
        if is_whole:
            operation.earlier, operation.value = tuple(names[:-1]), names[-1] if names else ""
        else:
            operation.earlier, operation.value, operation.is_corrupt = tuple(names), f"{len(data)} corrupt bytes", True


def _split(data: bytes, values: Mapping[str, bytes]) -> tuple[list[str], bool]:
    """Return the names of the values with which the data begins, and whether it has nothing else."""
    names, at = [], 0
    while at < len(data):
        name = data[at : data.find(ALPHABET, at)].decode(errors="replace")
        if name not in values or not data.startswith(values[name], at):
            break
        names.append(name)
        at += len(values[name])
    return names, at == len(data)


def start_of(name: str) -> bytes:
    """Return the first bytes of the value `name`, or all of a value without a size."""
    return name.encode() + ALPHABET
