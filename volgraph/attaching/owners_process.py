"""What the owner's process does while it does not answer, as the kernel tells it, and what helps."""

from __future__ import annotations


def why_silent(pid: int) -> str:
    """`pid`: 0 if the process is in another container."""
    if is_stopped(pid):
        return f"it was stopped, and `kill -CONT {pid}` lets it go on"
    return (
        "it is busy, perhaps with a heal, or waits for a disk. If it is a program of yours that computes, let"
        " `volgraph keep` have the disks: start that before the programs"
    )


def is_stopped(pid: int) -> bool:
    """By a signal or a debugger. `pid`: 0 if it is not known."""
    try:
        with open(f"/proc/{pid}/stat", "rb") as stat:
            return stat.read().rpartition(b") ")[2][:1] in b"Tt"
    except OSError:
        return False
