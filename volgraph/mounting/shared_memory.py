"""Protection for files that are used as shared memory: only one mount at a time may open them for writing.

SQLite in WAL mode maps `NAME-shm` with mmap, and LMDB maps `lock.mdb`. Processes on one mount see each other's changes
immediately, but a process on another machine does not. It would overwrite committed rows or crash with SIGBUS. So
opening such a file for writing fails while another mount has it open for writing. A mount that only reads the file
cannot map it, because it uses direct I/O, for which the kernel refuses shared mappings.
"""

from __future__ import annotations

import asyncio
import errno
import logging
import os

import attrs

from volgraph.graph import Fd, Flock, LockCommand, LockType, fail
from volgraph.graph.lazy_attrs import define, field
from volgraph.volspec.errors import printable

from . import kernel
from .callers import Caller
from .nodes import Node, OpenFile
from .session import Session

log = logging.getLogger("volgraph.mount")

ENDINGS = (b"-shm", b"lock.mdb")
GUARD = Flock(LockType.WRITE, kernel.OFFSET_MAX - 1, 1)
"""The lock held by the mount that may map the file. No application locks a byte at so high an offset."""
GRACE_SECONDS = 0.5
"""How long to wait for another mount to release the lock after its last close of the file."""
PAUSE_SECONDS = 0.02


@define(eq=False)
class SharedMemory:
    session: Session
    _one_at_a_time: asyncio.Lock = field(init=False, factory=asyncio.Lock)

    async def opened(self, caller: Caller, node: Node, fd: Fd) -> bytes:
        """Register an opened file and return the reply. Raise EBUSY if another mount holds the file's lock."""
        file = self.session.nodes.opened(node, fd)
        for _, name in node.places:
            if name.endswith(ENDINGS):
                break
        else:
            return self.session.opened(file)
        if file.writable:
            try:
                await self._guard(caller, file)
            except BaseException:
                self.closed(file)
                raise
        return self.session.opened(file, direct=node.guard is None)

    def closed(self, file: OpenFile) -> set[Fd]:
        """Close an open file, release the fds that are no longer used and return them."""
        unused = self.session.nodes.closed(file)
        for fd in unused:
            self.session.top.release(fd)
        return unused

    async def _guard(self, caller: Caller, file: OpenFile) -> None:
        """Take the lock through the first writable fd, which stays open until the file's last handle is closed."""
        clock, node = self.session.graph.seams.clock, file.node
        flock = attrs.evolve(GUARD, owner=caller.brief.lk_owner)
        async with self._one_at_a_time:
            until = clock.monotonic() + GRACE_SECONDS
            while node.guard is None:
                try:
                    await self.session.top.lk(caller.brief, file.fd, LockCommand.SET, flock)
                    node.guard = file.fd
                except OSError as error:
                    if error.errno != errno.EAGAIN:
                        raise
                    if clock.monotonic() > until:
                        raise self._refused(node) from error
                    await clock.sleep(PAUSE_SECONDS)

    def _refused(self, node: Node) -> OSError:
        """Log the cause and a remedy, because applications report only an I/O error. Return the EBUSY to raise."""
        name = printable(os.fsdecode(node.places[-1][1])) if node.places else "a file"
        why = "another mount has it open, and programs on two mounts cannot share memory"
        log.warning("%s: %s (SQLite works on both after PRAGMA journal_mode=delete)", name, why)
        return fail(errno.EBUSY, name)
