"""The test harness for contracts: helpers that call the fops of the translator under test and check the replies."""

from __future__ import annotations

import errno
import os
import random
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import Any, TypeVar

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Entry, Fd, Gfid, Iatt, Loc, ReplyFuture, Translator, started
from volgraph.graph.fops import FOPS
from volgraph.graph.in_full import read_in_full, write_in_full

from .failing_disks import FailingDisks

R = TypeVar("R")

OWNER = b"conformance"
OTHER = b"another owner"


class Broken(AssertionError):
    """A contract was violated. The message describes the mismatch."""


def same(found: object, wanted: object, what: str) -> None:
    if found != wanted:
        raise Broken(f"{what}: found {found!r}, wanted {wanted!r}")


def holds(truth: object, what: str) -> None:
    if not truth:
        raise Broken(what)


class FopBench:
    """Helpers that call the translator under test. Fds that a contract leaves open are closed when it finishes."""

    def __init__(self, top: Translator) -> None:
        self.top = top
        self.disks = FailingDisks()
        self._random = random.Random(7)
        self._fds: list[Fd] = []

    # --- callers -----------------------------------------------------------------------------------------------------

    def call(self, owner: bytes = OWNER, **fields: Any) -> Call:
        return Call(lk_owner=owner, **fields)

    def asking(self, *keys: str) -> Call:
        """Return a `Call` whose xdata requests these keys in the reply."""
        return self.call(xdata=dict.fromkeys(keys, 1))

    def making(self, gfid: Gfid | None = None, xattrs: Mapping[str, bytes] | None = None) -> Call:
        """Return a `Call` for creating an object with this gfid (by default a new one) and these xattrs."""
        return self.call(xdata={"gfid-req": gfid or self.new_gfid(), **(xattrs or {})})

    def new_gfid(self) -> Gfid:
        return Gfid(self._random.getrandbits(128).to_bytes(16, "big"))

    # --- objects -----------------------------------------------------------------------------------------------------

    async def file(self, name: bytes = b"file", data: bytes = b"", parent: Gfid = ROOT_GFID, mode: int = 0o644) -> Gfid:
        """Create a file that contains `data`, close it, and return its gfid."""
        fd = await self.created(name, os.O_RDWR, parent, mode)
        if data:
            same((await write_in_full(self.top, self.call(), fd, data, 0)).count, len(data), "bytes written")
        self.close(fd)
        return fd.gfid

    async def created(
        self, name: bytes = b"file", flags: int = os.O_RDWR, parent: Gfid = ROOT_GFID, mode: int = 0o644
    ) -> Fd:
        """Create a file and return the open fd."""
        fd = self.new_fd(flags=flags)
        made = await self.top.create(self.making(), at(parent, name), flags | os.O_CREAT | os.O_EXCL, mode, 0, fd)
        fd.gfid = made.iatt.gfid
        return fd

    async def directory(self, name: bytes = b"directory", parent: Gfid = ROOT_GFID) -> Gfid:
        return (await self.top.mkdir(self.making(), at(parent, name), 0o755, 0)).iatt.gfid

    async def symlink(self, name: bytes = b"symlink", target: bytes = b"TARGET", parent: Gfid = ROOT_GFID) -> Gfid:
        return (await self.top.symlink(self.making(), target, at(parent, name), 0)).iatt.gfid

    # --- fds ---------------------------------------------------------------------------------------------------------

    def new_fd(self, gfid: Gfid = NULL_GFID, flags: int = os.O_RDWR, is_dir: bool = False) -> Fd:
        fd = Fd(gfid, flags, is_dir)
        self._fds.append(fd)
        return fd

    async def opened(self, gfid: Gfid, flags: int = os.O_RDWR) -> Fd:
        fd = self.new_fd(gfid, flags)
        await self.top.open(self.call(), Loc(gfid), flags, fd)
        return fd

    async def opened_directory(self, gfid: Gfid = ROOT_GFID) -> Fd:
        fd = self.new_fd(gfid, os.O_RDONLY, is_dir=True)
        await self.top.opendir(self.call(), Loc(gfid), fd)
        return fd

    def close(self, fd: Fd) -> None:
        self._fds.remove(fd)
        self.top.release(fd)

    def close_all(self) -> None:
        for fd in list(self._fds):
            self.close(fd)

    # --- reading state -----------------------------------------------------------------------------------------------

    async def contents(self, gfid: Gfid) -> bytes:
        fd = await self.opened(gfid, os.O_RDONLY)
        data = bytes(await read_in_full(self.top, self.call(), fd, 1 << 20, 0))
        self.close(fd)
        return data

    async def iatt(self, gfid: Gfid) -> Iatt:
        return (await self.top.stat(self.call(), Loc(gfid))).iatt

    async def found(self, name: bytes, parent: Gfid = ROOT_GFID) -> Gfid | None:
        """Return the gfid of the entry `name`, or None if it does not exist."""
        try:
            return (await self.top.lookup(self.call(), at(parent, name))).iatt.gfid
        except FileNotFoundError:
            return None

    async def listed(self, gfid: Gfid = ROOT_GFID, size: int = 4096, plus: bool = False) -> list[Entry]:
        """Return all entries of a directory, read in batches of `size` bytes."""
        fd = await self.opened_directory(gfid)
        entries = await self.listed_through(fd, size, plus)
        self.close(fd)
        return entries

    async def listed_through(self, fd: Fd, size: int = 4096, plus: bool = False) -> list[Entry]:
        """Return all entries of an open directory, starting at offset 0.

        A batch may hold fewer entries than would fit, because a cluster lists one child at a time.
        """
        list_piece = self.top.readdirp if plus else self.top.readdir
        entries: list[Entry] = []
        offset, end = 0, False
        while not end:
            reply = await list_piece(self.call(), fd, size, offset)
            holds(reply.end or reply.entries, "a piece of a listing is empty, and not the last")
            entries += reply.entries
            end = reply.end
            offset = entries[-1].offset if entries else 0
        return entries

    async def names(self, gfid: Gfid = ROOT_GFID) -> list[bytes]:
        return sorted(entry.name for entry in await self.listed(gfid))

    # --- errors and waiting ------------------------------------------------------------------------------------------

    async def refuses(self, code: int | Iterable[int], fop: Callable[..., Awaitable[object]], *args: object) -> None:
        """Call the fop and require it to fail with the errno `code`, or with one of several."""
        codes = (code,) if isinstance(code, int) else tuple(code)
        names = " or ".join(errno.errorcode[each] for each in codes)
        try:
            reply = await fop(*args)
        except OSError as error:
            if error.errno == errno.EOPNOTSUPP and errno.EOPNOTSUPP not in codes:
                raise  # the fop is unsupported; `Contract` decides whether that is allowed
            if error.errno not in codes:
                raise Broken(f"{self._name_of(fop)}: {error!r}, wanted {names}") from error
        else:
            raise Broken(f"{self._name_of(fop)}: answered {reply!r}, wanted {names}")

    def _name_of(self, fop: object) -> str:
        """Find the fop's name on the translator, since a graph wraps plugin fops in objects without a `__name__`."""
        return next((name for name in FOPS if getattr(self.top, name) == fop), getattr(fop, "__name__", "the fop"))

    def start(self, answer: Awaitable[R]) -> ReplyFuture[R]:
        """Start a fop without waiting for its reply."""
        under_way = started(answer, self.top.tasks)
        if isinstance(under_way, ReplyFuture):
            return under_way

        async def wait() -> R:
            return await under_way

        return self.top.tasks.start(wait())


def at(parent: Gfid, name: bytes) -> Loc:
    return Loc(parent=parent, name=name)
