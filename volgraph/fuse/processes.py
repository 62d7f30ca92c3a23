"""What `/proc` knows about a calling process and a FUSE request omits: groups, capabilities, signals, open files.

Nothing is known about a process that has exited, or that runs outside the mount's PID namespace.
"""

import os
from functools import cache

from volgraph.graph import host

FILE_CAPABILITIES = sum(1 << number for number in (0, 1, 2, 3, 21, 27, 31))
"""CAP_CHOWN, CAP_DAC_OVERRIDE, CAP_DAC_READ_SEARCH, CAP_FOWNER, CAP_SYS_ADMIN, CAP_MKNOD and CAP_SETFCAP."""
NONFATAL_SIGNALS = sum(
    1 << number - 1 for number in host.signals("CHLD", "CONT", "STOP", "TSTP", "TTIN", "TTOU", "URG", "WINCH")
)
"""The signals whose default action does not terminate the process."""
FIRST_FDS = (0, *range(3, 12))
"""Standard input, and the descriptors at which a copying tool has its source."""


def groups_of(pid: int) -> tuple[int, ...] | None:
    """Return a process's supplementary groups, or None if they are unknown."""
    status = _read(pid, "status")
    return tuple(map(int, _field(status, b"Groups").split())) if status else None


def has_file_capabilities(pid: int) -> bool:
    """Return whether a process has a capability that overrides a permission check on files.

    Capabilities in another user namespace do not count, because any user can create one.
    """
    capable = _mask(_read(pid, "status"), b"CapEff") & FILE_CAPABILITIES
    return bool(capable) and _read(pid, "uid_map") == _read("self", "uid_map")


def has_fatal_signal(pid: int) -> bool:
    """Return whether a pending signal will terminate the process as soon as its system call returns."""
    status = _read(pid, "status")
    pending = _mask(status, b"SigPnd") | _mask(status, b"ShdPnd")
    survived = _mask(status, b"SigBlk") | _mask(status, b"SigIgn") | _mask(status, b"SigCgt") | NONFATAL_SIGNALS
    return bool(pending & ~survived)


def is_exiting(pid: int) -> bool:
    """Return whether a process is closing its files at exit. It has given up its memory by then, and gets no signal."""
    return _read(pid, "statm").startswith(b"0 ")


def first_open_files(pid: int) -> list[tuple[int, bytes]]:
    """Return the number and path of a process's `FIRST_FDS`, so that the cost is bounded however many it has.

    The search ends at the first unused number above 0, since open(2) always takes the lowest.
    """
    found = []
    for fd in FIRST_FDS:
        if path := _path_of(pid, fd):
            found.append((fd, path))
        elif fd:
            break
    return found


def is_unread_input(pid: int, fd: int) -> bool:
    """Return whether a process's descriptor is read-only, and still at offset 0."""
    info = b"\n" + _read(pid, f"fdinfo/{fd}")
    return _field(info, b"pos").strip() == b"0" and not int(_field(info, b"flags"), 8) & (os.O_ACCMODE | os.O_PATH)


def has_open_below(pid: int, prefix: bytes) -> bool:
    """Return whether a process has a file open whose path starts with `prefix`."""
    try:
        return any(_path_of(pid, int(fd)).startswith(prefix) for fd in os.listdir(f"/proc/{pid}/fd"))
    except OSError:
        return False


def _path_of(pid: int, fd: int) -> bytes:
    try:
        return os.readlink(b"/proc/%d/fd/%d" % (pid, fd))
    except OSError:
        return b""


@cache
def _proc_has_our_pids() -> bool:
    """After `unshare --pid` without `--mount-proc`, the same numbers in `/proc` belong to other processes."""
    with open("/proc/self/status", "rb") as file:
        return len(_field(file.read(), b"NSpid").split()) <= 1


def _read(pid: int | str, name: str) -> bytes:
    try:
        if not _proc_has_our_pids():
            return b""
        with open(f"/proc/{pid}/{name}", "rb") as file:
            return file.read()
    except OSError:
        return b""


def _field(status: bytes, key: bytes) -> bytes:
    return status.partition(b"\n%b:" % key)[2].partition(b"\n")[0]


def _mask(status: bytes, key: bytes) -> int:
    return int(_field(status, key) or b"0", 16)
