"""A disk whose file system reports corruption for chosen paths."""

import errno
import os
from pathlib import Path
from typing import Any

from tests.proofs.power_loss.failing_disk import InterceptingDisk

DIR_FD_KEYWORDS = (("dir_fd", "src_dir_fd"), ("dst_dir_fd",))
"""The keywords that give the directory fd for the first and the second path of a `Disk` call."""


class DamagedDisk(InterceptingDisk):
    """Fails every call whose path passes through a damaged object."""

    def __init__(self, code: int = errno.EBADMSG) -> None:
        self._code = code
        self._damaged = set[int]()
        self._with_bad_sector = 0

    def damage(self, path: Path) -> None:
        self._damaged.add(path.stat().st_ino)

    def add_bad_sector(self, path: Path) -> None:
        """Simulate a bad sector: reading the file fails until it is written again."""
        self._with_bad_sector = path.stat().st_ino

    def fsck(self) -> None:
        self._damaged.clear()

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        for path, keywords in zip(args, DIR_FD_KEYWORDS, strict=False) if self._damaged and name != "pwrite" else ():
            if isinstance(path, bytes | str) and self._leads_to_damage(
                path, next(filter(None, map(kwargs.get, keywords)), None)
            ):
                raise OSError(self._code, os.strerror(self._code))
        if name in ("pread", "preadv", "pwrite") and os.fstat(args[0]).st_ino == self._with_bad_sector:
            if name != "pwrite":
                raise OSError(errno.EIO, os.strerror(errno.EIO))
            self._with_bad_sector = 0
        return call(*args, **kwargs)

    def _leads_to_damage(self, path: bytes | str, dir_fd: int | None) -> bool:
        parts = os.fsencode(path).split(b"/")
        for depth in range(1, len(parts) + 1):
            try:
                st = os.stat(b"/".join(parts[:depth]) or b"/", dir_fd=dir_fd, follow_symlinks=False)
            except OSError:
                return False
            if st.st_ino in self._damaged:
                return True
        return False
