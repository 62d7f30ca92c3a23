"""Diagnosis of an unresponsive owner from its process state."""

from __future__ import annotations


def why_unresponsive(pid: int) -> str:
    """Return the likely cause and its remedy. `pid` is 0 if the process is in another container."""
    if is_stopped(pid):
        return f"it is suspended; to resume it, run: kill -CONT {pid}"
    return (
        "it may be healing, or waiting for a disk; if it is your own process and blocks its event loop,"
        " start volgraph keep before it"
    )


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal or a debugger. `pid` is 0 if unknown."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            return stat.read().rpartition(b") ")[2][:1] in (b"T", b"t")
    except OSError:
        return False
