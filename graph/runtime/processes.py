"""The state of other processes on this host, which only Linux reports."""

import os
from contextlib import suppress

from ..host import IS_LINUX


def why_unresponsive(pid: int) -> str:
    """Return the likely cause and its remedy. `pid` is 0 if the process is in another container."""
    if is_stopped(pid):
        return f"it is suspended; to resume it, run: kill -CONT {pid}"
    if pid == os.getpid():
        return "that is this process; if a coroutine waits for this call, run the call with asyncio.to_thread"
    return (
        "it may be healing, or waiting for a disk; if it is your own process and blocks its event loop,"
        " start volgraph keep before it"
    )


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal or a debugger. `pid` is 0 if unknown."""
    try:
        return _state(pid) in (b"T", b"t")
    except OSError:
        return False


def may_be_running(pid: str) -> bool:
    """Return False if a process of this user is known to be stopped or to have exited."""
    if not IS_LINUX:
        return True
    with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
        return _state(pid) not in (b"T", b"t", b"Z")
    return False


def _state(pid: int | str) -> bytes:
    """Return the state letter of proc(5)."""
    with open(f"/proc/{pid}/stat", "rb") as stat:
        return stat.read().rpartition(b") ")[2][:1]
