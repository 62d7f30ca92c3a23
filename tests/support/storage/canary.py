"""A tree outside of a brick that no fop may touch, and programs that swap names inside the brick."""

import ctypes
import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

CANARY = b"CANARY"
AT_FDCWD, RENAME_EXCHANGE = -100, 2

_renameat2 = ctypes.CDLL(None, use_errno=True).renameat2


def exchange(one: Path, other: Path) -> None:
    """Swap two directory entries atomically."""
    if _renameat2(AT_FDCWD, os.fsencode(one), AT_FDCWD, os.fsencode(other), RENAME_EXCHANGE):
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()), str(one))


def make_canary(parent: Path) -> Path:
    """Create a tree outside the brick, with the same names as the one inside and recognizable contents."""
    canary = parent / "outside"
    for directory in (canary, canary / "s"):
        directory.mkdir()
        for name in ("f", "g", "CANARY-name"):
            (directory / name).write_bytes(CANARY)
            (directory / name).chmod(0o666)
    os.symlink("CANARY", canary / "link")
    (canary / "empty").mkdir()
    for path in [canary, *canary.rglob("*")]:
        os.utime(path, (1, 1), follow_symlinks=False)
    return canary


def snapshot_canary(canary: Path) -> dict[str, Any]:
    """Return everything in the tree that a fop could change."""
    seen = {}
    for path in sorted([canary, *canary.rglob("*")]):
        st = path.lstat()
        content = path.read_bytes() if stat.S_ISREG(st.st_mode) else b""
        keys = {key: os.getxattr(path, key, follow_symlinks=False) for key in os.listxattr(path, follow_symlinks=False)}
        seen[str(path)] = st.st_mode, st.st_nlink, st.st_uid, st.st_gid, st.st_size, st.st_mtime_ns, content, keys
    return seen


SWAP_BY_EXCHANGE = """
import ctypes, os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print(count)))
swap, count = ctypes.CDLL(None).renameat2, 0
names = [os.fsencode(name) for name in sys.argv[1:]]
print("ready", flush=True)
while True:
    for one, other in zip(names[::2], names[1::2]):
        count += not swap(-100, one, -100, other, 2)
"""
"""A script that swaps pairs of entries in a loop. On SIGTERM it prints the number of swaps."""

SWAP_BY_RENAMES = """
import os, signal, sys
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print(count)))
count = 0
print("ready", flush=True)
while True:
    for one, other in zip(sys.argv[1::2], sys.argv[2::2]):
        for old, new in ((one, one + ".away"), (other, one), (one, other), (one + ".away", one)):
            try:
                os.rename(old, new)
                count += 1
            except OSError:
                pass
"""
"""The same with plain renames, so that an entry is sometimes missing."""


@contextmanager
def swapping(program: str, *paths: Path) -> Iterator[list[int]]:
    """Run a swap script during the block. Afterwards, the yielded list holds the number of swaps."""
    swaps: list[int] = []
    with subprocess.Popen(
        [sys.executable, "-c", program, *map(str, paths)], stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True
    ) as running:
        assert running.stdout is not None
        assert running.stdout.readline() == "ready\n"
        try:
            yield swaps
        finally:
            running.terminate()
            swaps.append(int(running.stdout.read().split()[-1]))
