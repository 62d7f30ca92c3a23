"""Undo records for what a transaction removes or moves. A removed entry is hidden in its directory until the end."""

from __future__ import annotations

import errno
import os
from contextlib import suppress
from stat import S_ISDIR

from volgraph.graph.errors import CopiesDiffer

from .fsspec_files import Held, hidden_beside
from .fsspec_volumes import SharedVolume
from .volume_sync import VolumeSync


class Removed:
    """A removed file, or a removed directory with its contents."""

    def __init__(self, shared: SharedVolume, volume: VolumeSync, path: str, is_directory: bool) -> None:
        self.shared, self.volume, self.path, self.is_directory = shared, volume, path, is_directory
        self.temp = hidden_beside(path, ".removed")
        self.leave = shared.in_use_by(self)
        self.is_hidden = True
        self.written: list[Held] = []
        """The transaction's earlier writes there. They apply again if only the removal is rolled back."""
        self.displaced: dict[str, str] = {}
        """What cannot be restored because its name is taken, as a map from current to original path."""

    def commit(self) -> None:
        """Delete the hidden entry.

        Raise EIO if a file is in conflict. The entry then gets its name back if that is free, because the operator must
        see it to resolve it.
        """
        try:
            is_dir = S_ISDIR(self.volume.lstat(self.temp).st_mode)
            (self.volume.rmtree if is_dir else self.volume.unlink)(self.temp)
        except FileNotFoundError:
            pass  # removed along with its parent
        except CopiesDiffer:
            if self._found(self.path) is None:
                self.volume.rename(self.temp, self.path)
                self.is_hidden = False
                self.leave()
            raise
        self.leave()

    def discard(self) -> None:
        """Restore the entry. Raise EEXIST if anything is `displaced`."""
        while self.written:
            self.written.pop().is_whole = True
        self.displaced.clear()
        self._put_back(self.temp, self.path)
        self.is_hidden = False
        self.leave()
        for path in self.displaced.values():
            raise FileExistsError(errno.EEXIST, os.strerror(errno.EEXIST), path)

    def _put_back(self, old: str, new: str) -> None:
        """Move `old` back to `new`, merging if a directory has been created there since."""
        before, now = self._found(old), self._found(new)
        if before is None:
            return
        if now is None:
            self.volume.rename(old, new)
        elif os.path.samestat(before, now):  # it was saved as a hard link, and never replaced
            self.volume.unlink(old)
        elif S_ISDIR(before.st_mode) and S_ISDIR(now.st_mode):
            for name in self.volume.listdir(old):
                self._put_back(os.path.join(old, name), os.path.join(new, name))
            with suppress(OSError):
                self.volume.rmdir(old)
        else:
            self.displaced[old] = new

    def _found(self, path: str) -> os.stat_result | None:
        try:
            return self.volume.lstat(path)
        except (FileNotFoundError, NotADirectoryError):
            return None


class Moved(Removed):
    """A rename. Like a removal it is undone by renaming `temp`, here the destination, back to `path`."""

    def __init__(self, shared: SharedVolume, volume: VolumeSync, old: str, new: str, source: os.stat_result) -> None:
        super().__init__(shared, volume, old, S_ISDIR(source.st_mode))
        self.temp, self._source = new, source

    def commit(self) -> None:
        self.leave()

    def _put_back(self, old: str, new: str) -> None:
        """Leave the destination alone unless it is the moved object: the rename may have failed, or another client may
        have replaced it since."""
        found = self._found(old)
        if old != self.temp or (found is not None and os.path.samestat(found, self._source)):
            super()._put_back(old, new)
