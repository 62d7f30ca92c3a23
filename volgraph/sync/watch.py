"""`ChangesSync`: the blocking iterator of `VolumeSync.watch`."""

from typing import AnyStr, Self

from ..vfs.watch import Changes
from .connection import Connection


class ChangesSync[AnyStr: (str, bytes)]:
    """The changes that `VolumeSync.watch` reports: `for paths in changes`. Any thread may iterate."""

    def __init__(self, changes: Changes[AnyStr], volume: Connection) -> None:
        self._changes: Changes[AnyStr] = changes
        self._volume = volume

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> set[AnyStr]:
        if paths := self.get():
            return paths
        raise StopIteration

    def get(self, timeout: float | None = None) -> set[AnyStr]:
        """Wait for the next set of paths. It is empty after `timeout` seconds, or once the block has been left."""
        return self._volume._wait(self._volume.portal.idling, self._changes.get, timeout)
