"""The built-in `open` for a watched file: the usual buffer and text layers over a raw file that reports its writes."""

from __future__ import annotations

import io
import os
from collections.abc import Callable
from typing import Any, Protocol


class Disk(Protocol):
    """The functions of `os` that a watched file uses."""

    def open(self, path: Any, flags: int, mode: int = 0o777) -> int: ...
    def write(self, fd: int, data: Any) -> int: ...
    def ftruncate(self, fd: int, length: int) -> None: ...


class RawFile(io.FileIO):
    def __init__(
        self, disk: Disk, file: Any, mode: str, closefd: bool, opener: Callable[[str, int], int] | None
    ) -> None:
        self._disk = disk
        super().__init__(file, mode, closefd, opener or (lambda path, flags: disk.open(path, flags, 0o666)))

    def write(self, data: Any, /) -> int:
        return self._disk.write(self.fileno(), data)

    def truncate(self, size: int | None = None, /) -> int:
        length = self.tell() if size is None else size
        self._disk.ftruncate(self.fileno(), length)
        return length


def watched_open(
    disk: Disk,
    plain_open: Callable[..., Any],
    file: Any,
    mode: str,
    buffering: int,
    encoding: str | None,
    errors: str | None,
    newline: str | None,
    closefd: bool,
    opener: Callable[[str, int], int] | None,
) -> Any:
    """Open a file like the built-in `open`, with its changes going through `disk`. `mode` must be a writing mode."""
    # Let the real `open` reject invalid argument combinations, with its own error messages.
    plain_open(os.devnull, mode, buffering, encoding, errors, newline, True, _devnull).close()
    raw = RawFile(disk, file, mode.replace("b", "").replace("t", ""), closefd, opener)
    if buffering == 0:
        return raw
    try:
        size = buffering if buffering > 1 else max(os.fstat(raw.fileno()).st_blksize, io.DEFAULT_BUFFER_SIZE)
        buffer = io.BufferedRandom(raw, size) if "+" in mode else io.BufferedWriter(raw, size)
        if "b" in mode:
            return buffer
        text = io.TextIOWrapper(buffer, io.text_encoding(encoding), errors, newline, line_buffering=buffering == 1)
    except BaseException:
        raw.close()
        raise
    text.mode = mode  # type: ignore[misc]  # as `open` does
    return text


def _devnull(_path: str, _flags: int) -> int:
    return os.open(os.devnull, os.O_RDWR)
