"""Diagnosis of an unresponsive owner from its process state."""

from __future__ import annotations


def why_silent(pid: int) -> str:
    """Return the likely cause and its remedy. `pid` is 0 if the process is in another container."""
    if is_stopped(pid):
        return f"it was stopped, and `kill -CONT {pid}` lets it go on"
    return (
        "it is busy, perhaps with a heal, or waits for a disk. If it is a program of yours that computes, let"
        " `volgraph keep` have the disks: start that before the programs"
    )


def is_stopped(pid: int) -> bool:
    """Return whether a process is stopped by a signal or a debugger. `pid` is 0 if unknown."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            return stat.read().rpartition(b") ")[2][:1] in (b"T", b"t")
    except OSError:
        return False
