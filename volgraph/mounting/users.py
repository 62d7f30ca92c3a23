"""Discovery of the processes that use a directory."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress


def users_of(directory: str) -> Iterator[str]:
    """Yield the processes with an open file or working directory in `directory`, as far as this user can see."""
    inside = directory.rstrip("/") + "/"
    for process in sorted({*filter(str.isdecimal, os.listdir("/proc"))} - {str(os.getpid())}, key=int):
        with suppress(OSError):
            links = [f"/proc/{process}/cwd", *(f"/proc/{process}/fd/{fd}" for fd in os.listdir(f"/proc/{process}/fd"))]
            if any(f"{_link(each)}/".startswith(inside) for each in links):
                with open(f"/proc/{process}/comm") as name:
                    yield f"{name.read().strip()} (pid {process})"


def _link(path: str) -> str:
    try:
        return os.readlink(path)
    except OSError:
        return ""
