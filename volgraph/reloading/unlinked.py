"""Open files without a name, which a reload keeps as copies in memory."""

import errno
import os
from collections.abc import Awaitable, Collection, Mapping

import attrs
from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    Locked,
    LockType,
    ParentUp,
    children_first,
    fail,
    host,
)
from volgraph.graph.graph import Warn
from volgraph.graph.helpers import attributes_to_copy, copy_attributes
from volgraph.graph.logs import get_logger, ignoring, log_ignored
from volgraph.graph.sparse import copy_sparse
from volgraph.translators.base.exchange import ONE_TIME_FLAGS, Gate
from volgraph.translators.storage.memory import Memory

log = get_logger()

COPIES_BYTES_MAX = 256 * 1024 * 1024
"""The memory for the copies of unlinked files, per gate."""

_COPYING = Call(pid=-1)


@attrs.define(eq=False)
class _SharedCopies(Memory):
    """Holds copies of files that other clients of the servers may have open. A lock here would not exclude those."""

    def lk(self, call: Call, fd: Fd, command: LockCommand, flock: Flock) -> Awaitable[Locked]:
        if flock.type is not LockType.UNLOCK:
            raise fail(errno.ENOLCK, "the file was unlinked before a reload")
        return super().lk(call, fd, command, flock)


@define(eq=False)
class UnlinkedCopies:
    """Keeps a gate's open files that have no name in memory, as no later generation can open them.

    Such a file does not outlast its process anyway. A copy is used only if the file had no links, and the next
    generation then fails to open it, so that no write to a file that has a name can end up here.
    """

    gate: Gate
    _store: Memory | None = field(init=False, default=None)
    _prepared: list[Fd] = field(init=False, factory=list)
    """The fds that are open on their copies, but not yet served from them."""
    _failures: dict[Gfid, str] = field(init=False, factory=dict)

    async def prepare(self, linked: set[Fd]) -> None:
        """Copy the files, smallest first. The gate must be holding its calls."""
        opened: dict[Gfid, dict[Fd, int]] = {}
        for fd, flags in self.gate.usable_files().items():
            if fd not in linked:
                opened.setdefault(fd.gfid, {})[fd] = flags
        unlinked, self._failures = list[Iatt](), {}
        for gfid, fds in opened.items():
            try:
                iatt = (await self.gate.child.fstat(_COPYING, next(iter(fds)))).iatt
            except OSError as error:  # without a copy, the fd is reopened or reported as lost
                self._failures[gfid] = f"its attributes cannot be read ({error.strerror})"
                continue
            if iatt.is_file and not iatt.nlink:
                unlinked.append(iatt)
        self._failures |= {iatt.gfid: "copying it takes too long" for iatt in unlinked}
        for iatt in sorted(unlinked, key=lambda each: each.size):
            try:
                await self._copy(iatt, opened[iatt.gfid])
                del self._failures[iatt.gfid]
            except OSError as error:
                self._failures[iatt.gfid] = f"it cannot be copied to memory ({error.strerror})"

    async def _copy(self, iatt: Iatt, fds: Mapping[Fd, int]) -> None:
        source, store = self.gate.child, self._opened_store()
        readable = next((fd for fd, flags in fds.items() if flags & host.O_ACCMODE != os.O_WRONLY), None)
        if readable is not None and iatt.size > COPIES_BYTES_MAX:
            raise fail(errno.EFBIG)
        xattrs: Mapping[str, bytes] = {}
        with ignoring(log, errno.ENODATA, errno.EOPNOTSUPP):
            xattrs = (await source.fgetxattr(_COPYING, next(iter(fds)), None)).values
        name, loc, copy = Loc(parent=ROOT_GFID, name=b"copy"), Loc(iatt.gfid), Fd(iatt.gfid, os.O_RDWR)
        await store.create(_COPYING.with_xdata({"gfid-req": iatt.gfid}), name, os.O_RDWR | os.O_EXCL, 0o600, 0, copy)
        try:
            if readable is None:  # no caller can ever read the contents
                await store.ftruncate(_COPYING, copy, iatt.size)
            elif not await copy_sparse(source, store, _COPYING, readable, copy, iatt.size):
                raise OSError(errno.EIO, "another client is truncating it")
            await copy_attributes(store, _COPYING, loc, attributes_to_copy(iatt), xattrs)
            for fd, flags in fds.items():
                await store.open(_COPYING, loc, flags & ~ONE_TIME_FLAGS, fd)
                self._prepared.append(fd)
        finally:
            store.release(copy)
            await store.unlink(_COPYING, name)  # this never suspends, so a cancellation does not prevent it

    def _opened_store(self) -> Memory:
        """Return the store for the present nodes. An earlier one lasts as long as its files are open."""
        kind = _SharedCopies if any(node.remote for node in children_first(self.gate.child)) else Memory
        if type(self._store) is not kind:
            self._store = kind("unlinked", size_limit=COPIES_BYTES_MAX)
            self._store._graph = self.gate.graph
            self._store.notify(ParentUp(self.gate))
        return self._store

    async def adopt(self, lost: Collection[Fd], stale: Mapping[Fd, int], warn: Warn) -> None:
        """Serve the `lost` fds from their copies. Report the newly `stale` ones, which map to the pid of the opener."""
        served = set[Fd]()
        for fd in [each for each in self._prepared if each in lost]:
            try:
                assert self._store is not None
                await self.gate.serve_from_copy(fd, self._store)
            except OSError as error:
                log_ignored(log, error)
                self._failures[fd.gfid] = "it is locked"
            else:
                served.add(fd)
                self._prepared.remove(fd)
        for fd, pid in stale.items():
            file = f"an unlinked file that {f'pid {pid}' if pid > 0 else 'a client'} opened (inode {fd.gfid.ino})"
            if fd not in served:
                reason = f", since {self._failures[fd.gfid]}" if fd.gfid in self._failures else ""
                warn(f"{file} is lost{reason}; it now fails with ESTALE")
            elif isinstance(self._store, _SharedCopies):
                warn(f"{file} is now a copy in memory; other clients that have it open no longer share its changes")
            else:
                log.info("%s is now kept in memory", file)

    def discard_unused(self) -> None:
        while self._store is not None and self._prepared:
            self._store.release(self._prepared.pop())
