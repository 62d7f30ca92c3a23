"""Syncs of a directory for the sake of one file: immediately for `put`, and otherwise on a later `fsync`."""

import errno
import os
from collections.abc import Collection
from functools import partial

import attrs
from attrs import define, field

from volgraph.graph import Fd, Gfid, host
from volgraph.graph.helpers import INTERNAL_PID
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.xdata import SYNC_FOR_KEY

from ..errors import duplicate
from .client import Caller
from .resolver import Place

log = get_logger()

UNSUPPORTED = (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL)
ENTRIES_MAX = 1 << 14


async def sync_directories(caller: Caller, gfids: Collection[Gfid], file: Gfid, retry: bool = False) -> None:
    """Sync directories for the sake of one file. `retry` passes over the report of an earlier loss."""
    call = caller.call.with_xdata({SYNC_FOR_KEY: bytes(file)})

    async def sync(gfid: Gfid, retry: bool) -> None:
        fd = Fd(gfid, os.O_RDONLY | host.O_DIRECTORY, is_dir=True)
        try:
            with ignoring(log, *UNSUPPORTED):  # some network file systems cannot sync a directory
                try:
                    await caller.wind(caller.top.fsyncdir, call, fd)
                except PermissionError:  # storing a file needs no permission to list its directories
                    await caller.wind(caller.top.fsyncdir, attrs.evolve(call, uid=0, pid=INTERNAL_PID), fd)
        except OSError as error:
            if error.errno == errno.EIO:
                caller.failed_syncs[gfid] = duplicate(error)
            if error.errno != errno.EIO or not retry:
                raise
            await sync(gfid, False)

    await run_concurrently(partial(sync, retry=retry), list(dict.fromkeys(gfids)))


@define(eq=False)
class _Replacement:
    earlier_loss: OSError | None
    """The directory's entry in `Caller.failed_syncs` at the rename. Any other may concern this rename."""


@define(eq=False)
class UnsyncedEntries:
    """The entries that a volume has replaced without syncing their directories.

    To the application, `write_bytes` has written to an existing file, so an `fsync` of that file must be enough.
    """

    _caller: Caller
    _entries: dict[tuple[Gfid, bytes], _Replacement] = field(init=False, factory=dict)
    _has_overflowed: bool = field(init=False, default=False)
    """Entries have been dropped, so any entry may be unsynced."""

    def add(self, place: Place) -> None:
        self._entries[place.parent, place.name] = _Replacement(self._caller.failed_syncs.get(place.parent))
        if len(self._entries) > ENTRIES_MAX:
            self._entries.clear()
            self._has_overflowed = True

    def __contains__(self, place: Place) -> bool:
        return self._has_overflowed or (place.parent, place.name) in self._entries

    async def sync(self, place: Place) -> None:
        """Sync an entry unless that has been done. Raise EIO once if a power loss may have undone its replacement."""
        if place not in self:
            return
        key = place.parent, place.name
        replacement = self._entries.get(key)
        # A directory reports a loss once, perhaps to the sync for another file. `failed_syncs` keeps it for all.
        with ignoring(log, *(() if replacement is None else (errno.EIO,))):
            await sync_directories(self._caller, [place.parent], place.found.gfid)
        if replacement is None:
            return
        if self._entries.get(key) is replacement:  # it has not been replaced again during the sync
            del self._entries[key]
        loss = self._caller.failed_syncs.get(place.parent)
        if loss is not None and loss is not replacement.earlier_loss:
            raise duplicate(loss)
