"""The syncs of file data, and the stored record of those that failed (see `storage.strict.failed_syncs`).

Each file has an empty marker, named by its gfid, so that the record needs no data block on the failing disk. If a
marker cannot be stored, the brick is suspect from its next start. The syncs may run on any thread.
"""

import errno
import mmap
import os
import stat
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager, suppress

from volgraph.graph import Gfid
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.strict.failed_syncs import FailedSyncs
from volgraph.translators.storage.strict.watch_table import WatchTable

from .handles import handle_name, sync_directory
from .lockfile import BrickOwner
from .paths import Where, list_directory, touch

log = get_logger("posix")

DIRECTORY = b"volgraph.failed-syncs.1"
"""Below `.glusterfs`. The name ends with the version of the format."""
COARSE_NS = 2 * 10**9
"""The maximum amount by which a ctime may lag the clock."""
NOT_ATTEMPTED = (errno.EBADF, errno.EINVAL)
"""The errors of a sync that has not tried to write."""
FOLIO_BYTES_MAX = 512 * mmap.PAGESIZE
"""The page cache evicts only whole folios, which are aligned to their size."""


class DiskFailedSyncs(FailedSyncs):
    """`fd` is the brick's `.glusterfs` directory. `has_handles` is false on a file system without hard links."""

    def __init__(self, disk: Disk, fd: int, owner: BrickOwner, has_handles: bool, watches: WatchTable[Where]) -> None:
        super().__init__()
        self._disk, self._fd, self._owner, self._has_handles = disk, fd, owner, has_handles
        self._watches = watches
        self._error_is_pending = False
        """Whether the next syncfs will report the error of an fsync again."""
        self.last_error: OSError | None = None
        """That of the last syncfs that may have dropped changes."""
        self._renewed: dict[Gfid, set[int]] = {}
        """The offsets at which `renew_cache` has run since each file's last failure."""
        with suppress(FileNotFoundError):
            self.files.update(self._gfids_in(DIRECTORY))

    def add(self, gfid: Gfid) -> None:
        self._renewed.pop(gfid, None)
        super().add(gfid)

    def discard(self, gfid: Gfid) -> None:
        if gfid in self.files:
            self._renewed.pop(gfid, None)
            with best_effort(log):  # a marker that stays costs another rewrite
                self._disk.unlink(_marker(gfid), dir_fd=self._fd)
            super().discard(gfid)

    def existing(self, exists: Callable[[Gfid], bool], unlinked: Collection[Gfid]) -> list[Gfid]:
        """Return the files that a heal must rewrite, and forget those that are gone. The `unlinked` are still open."""
        for gfid in self.files.difference(unlinked):
            with best_effort(log):  # the file stays listed
                if not exists(gfid):
                    self.discard(gfid)
        return sorted(self.files.difference(unlinked))

    # --- syncing -----------------------------------------------------------------------------------------------------

    def fsync(self, descriptor: int, gfid: Gfid, datasync: int = 0) -> None:
        try:
            (self._disk.fdatasync if datasync else self._disk.fsync)(descriptor)
        except OSError as error:
            if error.errno not in NOT_ATTEMPTED and self._may_have_data(descriptor):
                self._error_is_pending = True
                self._watches.forget(gfid)
                self._record([gfid], error)
            raise

    def syncfs(self) -> None:
        with self.syncing_all():
            self._disk.syncfs(self._fd)

    @contextmanager
    def syncing_all(self) -> Iterator[None]:
        """Bracket a syncfs. Its error names no file, so it covers all that have changed since the last good one."""
        began, self._error_is_pending = time.time_ns(), False
        try:
            yield
        except OSError as error:
            if error.errno not in NOT_ATTEMPTED:
                self.last_error = error
                self._watches.clear()
                self._record_since(min(self._owner.synced_ns, began) - COARSE_NS, error)
            raise
        self._owner.synced_ns = began

    def settle(self) -> None:
        """Make every file either durable or recorded. An error is raised only if the disk still fails."""
        try:
            self.syncfs()
        except OSError as error:
            log_ignored(log, error)
            self.syncfs()

    def before_rewrite(self) -> None:
        """Collect a pending error now. Reported later, it would cover the rewritten file again."""
        if self._error_is_pending:
            self.settle()

    def renew_cache(self, descriptor: int, gfid: Gfid, start: int, end: int) -> None:
        """Replace the cached pages around a range that is about to be rewritten, and keep their contents.

        ext4 may take a page whose writeback has failed for one with a written extent. Whatever is written to that page
        later is synced without an error, and reads as zeros from the disk.
        """
        disk, renewed = self._disk, self._renewed.setdefault(gfid, set())
        for offset in range(start - start % FOLIO_BYTES_MAX, end, FOLIO_BYTES_MAX):
            if offset not in renewed:
                self.fsync(descriptor, gfid, datasync=True)  # a dirty page is not evicted
                cached = memoryview(disk.pread(descriptor, FOLIO_BYTES_MAX, offset))
                disk.posix_fadvise(descriptor, offset, FOLIO_BYTES_MAX, os.POSIX_FADV_DONTNEED)
                done = 0
                with ignoring(log, errno.EIO):  # a write may repair a bad sector
                    done = len(cached) if disk.pread(descriptor, FOLIO_BYTES_MAX, offset) == cached else 0
                while done < len(cached):
                    done += disk.pwrite(descriptor, cached[done:], offset + done)
                renewed.add(offset)

    def _may_have_data(self, descriptor: int) -> bool:
        with best_effort(log):
            return _has_data(self._disk.fstat(descriptor))
        return True

    # --- the stored record -------------------------------------------------------------------------------------------

    def _record(self, gfids: Collection[Gfid], cause: OSError) -> None:
        new = sorted(set(gfids) - self.files)
        for gfid in gfids:
            self.add(gfid)
        if not new:
            return
        log.warning("a sync failed (%s); files whose data may not be on the disk: %d", cause.strerror, len(self.files))
        disk = self._disk
        try:
            with suppress(FileExistsError):
                disk.mkdir(DIRECTORY, 0o700, dir_fd=self._fd)
            for gfid in new:
                touch(disk, _marker(gfid), self._fd)
            sync_directory(disk, self._fd, DIRECTORY)
            disk.fsync(self._fd)
        except OSError as error:
            self._distrust(error)

    def _record_since(self, time_ns: int, cause: OSError) -> None:
        changed = []
        try:
            for gfid in self._handles():
                with suppress(FileNotFoundError):
                    st = self._disk.stat(handle_name(gfid), dir_fd=self._fd, follow_symlinks=False)
                    if _has_data(st) and st.st_ctime_ns >= time_ns:
                        changed.append(gfid)
        except OSError as error:
            self._distrust(error)
        self._record(changed, cause)
        if not self._has_handles:
            self._distrust(cause)

    def _distrust(self, error: OSError) -> None:
        log.warning("cannot record a failed sync (%s); the brick is suspect from its next start", error.strerror)
        with best_effort(log):  # the flag stays in memory, and no clean shutdown is recorded without it
            self._owner.distrust()

    def _handles(self) -> Iterator[Gfid]:
        for outer in list_directory(self._disk, self._fd, b"."):
            for inner in list_directory(self._disk, self._fd, outer) if len(outer) == 2 else ():
                yield from self._gfids_in(outer + b"/" + inner)

    def _gfids_in(self, directory: bytes) -> Iterator[Gfid]:
        for name in list_directory(self._disk, self._fd, directory):
            with suppress(ValueError):
                yield Gfid.from_text(os.fsdecode(name))


def _marker(gfid: Gfid) -> bytes:
    return DIRECTORY + b"/" + gfid.text.encode()


def _has_data(st: os.stat_result) -> bool:
    return stat.S_ISREG(st.st_mode) and st.st_size > 0
