"""Files that programs share memory through: only one mount at a time has them open for writing.

SQLite in WAL mode maps `NAME-shm` into memory (mmap), and LMDB `lock.mdb`. What one program changes there, the others
on its mount see at once; a program on another machine does not. It would overwrite rows that were committed, or die of
a bus error. So an open for writing is refused while another mount has the file open for that. A mount that only reads
the file cannot map it: the kernel refuses shared mappings of a file with direct I/O.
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
"""The mount that may map the file has this lock. No program locks a byte so far behind the end."""
GRACE_SECONDS = 0.5
"""So long the mount where the last program has just closed the file may take to give it back."""
PAUSE_SECONDS = 0.02


@define(eq=False)
class SharedMemory:
    session: Session
    _one_at_a_time: asyncio.Lock = field(init=False, factory=asyncio.Lock)

    async def opened(self, caller: Caller, node: Node, fd: Fd) -> bytes:
        """The answer for a file that was opened. EBUSY."""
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
        """Returns the fds that are closed with it."""
        unused = self.session.nodes.closed(file)
        for fd in unused:
            self.session.top.release(fd)
        return unused

    async def _guard(self, caller: Caller, file: OpenFile) -> None:
        """Take the lock through the first file that is open for writing. Its fd stays until the last one is closed."""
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
        """Programs tell only that the disk has failed, so the log says what helps."""
        name = printable(os.fsdecode(node.places[-1][1])) if node.places else "a file"
        why = "another mount has it open, and programs on two mounts cannot share memory"
        log.warning("%s: %s (SQLite works on both after PRAGMA journal_mode=delete)", name, why)
        return fail(errno.EBUSY, name)
