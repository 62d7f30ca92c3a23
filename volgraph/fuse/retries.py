"""System calls that the kernel repeats because another client has replaced their file.

The kernel resolves a path first, and then sends requests for the object that it found. After ESTALE it starts over, but
only once. So during that second attempt, the thread's lookup *pins* what it finds: it opens a file, or reads a symlink,
and looks the name up again if that is too late. The remaining requests then work as they do for any unlinked open file.

Other calls pay nothing. The kernel does not report the end of a system call, so a pin that no open follows expires.
"""

import asyncio
import errno
import os
from collections.abc import Awaitable, Callable

from attrs import define, field

from volgraph.graph import NULL_GFID, Fd, Gfid, Iatt, Loc, Translator
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import NO_OBJECT
from volgraph.graph.logs import get_logger, ignoring, log_ignored

from . import abi
from .credentials import Caller, Callers
from .inodes import Node, Nodes, OpenFile, Place

log = get_logger("mount")

RETRY_SECONDS = 5.0
"""How long a second attempt may take from the ESTALE to its lookup, and from there to its last request."""


@define(eq=False)
class Retry:
    """The second attempt of one thread."""

    timer: asyncio.TimerHandle | None = None
    place: Place | None = None
    """The entry of its file, once that has been looked up. The kernel may look it up several times."""
    file: OpenFile | None = None
    symlinks: dict[Place, tuple[Iatt, bytes]] = field(factory=dict)
    """The attributes and target of each symlink in its path."""


@define(eq=False)
class Retries:
    top: Translator
    nodes: Nodes
    callers: Callers
    _by_thread: dict[int, Retry] = field(init=False, factory=dict)

    def expect(self, thread: int) -> None:
        """Note that a request of this thread has failed with ESTALE."""
        self.end(thread)
        self._prolong(thread)

    def is_expected(self, caller: Caller) -> bool:
        return caller.full.pid in self._by_thread

    def end(self, thread: int) -> None:
        if (retry := self._by_thread.pop(thread, None)) is not None:
            assert retry.timer is not None
            retry.timer.cancel()
            self._unpin(retry)

    def stop(self) -> None:
        for thread in list(self._by_thread):
            self.end(thread)

    async def look_up(self, caller: Caller, parent: Node, name: bytes, fetch: Callable[[], Awaitable[Iatt]]) -> Iatt:
        """Return the result of `fetch`, and pin it. Only a further replacement of the object causes a further try."""
        missed = NULL_GFID
        while (iatt := await fetch()) is not NO_OBJECT and iatt.gfid != missed:
            try:
                await self._pin(caller, parent, name, iatt)
                break
            except OSError as error:
                if error.errno not in ABSENT:  # the request that needs the object reports it
                    log_ignored(log, error)
                    break
            missed = iatt.gfid
            await asyncio.sleep(0)
        return iatt

    def symlink(self, caller: Caller, node: Node) -> tuple[Iatt, bytes] | None:
        """Return the attributes and target of a symlink that the caller has pinned."""
        if (retry := self._by_thread.get(caller.full.pid)) is None:
            return None
        return next((each for each in retry.symlinks.values() if each[0].gfid == node.gfid), None)

    def is_pin_of_other(self, caller: Caller, file: OpenFile) -> bool:
        return any(retry.file is file for thread, retry in self._by_thread.items() if thread != caller.full.pid)

    async def _pin(self, caller: Caller, parent: Node, name: bytes, iatt: Iatt) -> None:
        thread, place = caller.full.pid, (parent.number, name)
        if iatt.is_symlink:
            target = (await self.top.readlink(caller.brief, Loc(iatt.gfid), abi.TARGET_BYTES_MAX)).target
            if (retry := self._by_thread.get(thread)) is not None:
                retry.symlinks[place] = iatt, target
        if not iatt.is_file or (retry := self._by_thread.get(thread)) is None:
            return
        if retry.place not in (None, place):  # the thread has gone on to another file
            self.end(thread)
            return
        fd = await self._open(caller, iatt.gfid)
        retry = self._by_thread.get(thread)
        if retry is None or retry.place is None:  # only once, or a thread that polls the file would pin it for ever
            retry = self._prolong(thread)
        self._unpin(retry)
        node = self.nodes.found(iatt, parent, name)
        retry.place, retry.file = place, self.nodes.opened(node, fd)
        self.nodes.forgotten(node.number, 1)  # only the reply counts as a lookup

    async def _open(self, caller: Caller, gfid: Gfid) -> Fd:
        """Open a file with all the access that the caller has, since a lookup does not show what it will ask for."""
        entitled = self.callers.privileged(caller) or caller
        for flags in os.O_RDWR, os.O_RDONLY, os.O_WRONLY:
            with ignoring(log, errno.EACCES, errno.EPERM, errno.EROFS):
                return await self._open_as(entitled, gfid, flags)
        return await self._open_as(self.callers.root_for(caller), gfid, os.O_RDONLY)  # for a stat or an exec

    async def _open_as(self, caller: Caller, gfid: Gfid, flags: int) -> Fd:
        fd = Fd(gfid, flags)
        await self.top.open(caller.brief, Loc(gfid), flags, fd)
        return fd

    def _prolong(self, thread: int) -> Retry:
        retry = self._by_thread.setdefault(thread, Retry())
        if retry.timer is not None:
            retry.timer.cancel()
        retry.timer = asyncio.get_running_loop().call_later(RETRY_SECONDS, self.end, thread)
        return retry

    def _unpin(self, retry: Retry) -> None:
        file, retry.file = retry.file, None
        if file is not None:
            for fd in self.nodes.closed(file):
                self.top.release(fd)
