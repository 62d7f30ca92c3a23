"""A disk whose file system reports corruption for chosen paths."""

import errno
import os
from pathlib import Path
from typing import Any

from tests.proofs.power_loss.failing_disk import SickDisk

PLACES = (("dir_fd", "src_dir_fd"), ("dst_dir_fd",))
"""How the calls of a `Disk` say in which directory their first and second path is."""


class DamagedDisk(SickDisk):
    """Refuses every call on a path that leads to one of the damaged objects."""

    def __init__(self, code: int = errno.EBADMSG) -> None:
        self._code = code
        self._damaged = set[int]()
        self._with_bad_sector = 0

    def damage(self, path: Path) -> None:
        self._damaged.add(path.stat().st_ino)

    def spoil_bytes(self, path: Path) -> None:
        """The bytes of a file cannot be read until they are written anew."""
        self._with_bad_sector = path.stat().st_ino

    def fsck(self) -> None:
        self._damaged.clear()

    def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
        for path, places in zip(args, PLACES, strict=False) if self._damaged and name != "pwrite" else ():
            if isinstance(path, bytes | str) and self._leads_to_damage(
                path, next(filter(None, map(more.get, places)), None)
            ):
                raise OSError(self._code, os.strerror(self._code))
        if name in ("pread", "preadv", "pwrite") and os.fstat(args[0]).st_ino == self._with_bad_sector:
            if name != "pwrite":
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self._with_bad_sector = 0
        return call(*args, **more)

    def _leads_to_damage(self, path: bytes | str, above: int | None) -> bool:
        parts = os.fsencode(path).split(b"/")
        for depth in range(1, len(parts) + 1):
            try:
                there = os.stat(b"/".join(parts[:depth]) or b"/", dir_fd=above, follow_symlinks=False)
            except OSError:
                return False
            if there.st_ino in self._damaged:
                return True
        return False
