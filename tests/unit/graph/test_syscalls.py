"""The system calls that not every Python offers, and the package in a Python without them."""

import ctypes
import errno
import subprocess
import sys
from pathlib import Path

import pytest

from volgraph.graph.runtime import syscalls
from volgraph.graph.runtime.syscalls import Disk

pytestmark = pytest.mark.linux

AS_CONDAS_PYTHON = """
import asyncio, os, sys
for name in ("copy_file_range", "RWF_NOWAIT"):
    vars(os).pop(name, None)
real = os.preadv
def preadv(fd, buffers, offset, flags=0):
    if flags:
        raise NotImplementedError
    return real(fd, buffers, offset)
os.preadv = preadv
import volgraph
from volgraph.graph import ROOT_GFID, Call, Fd, Loc
from volgraph.translators import Posix

async def main():
    async with volgraph.open(Posix("brick", directory=sys.argv[1])) as vol:
        top, fds = vol.graph.top, []
        for name, data in (("old", b"0123456789"), ("new", b"")):
            await vol.write_bytes("/" + name, data)
            fds.append(Fd((await top.lookup(Call(), Loc(parent=ROOT_GFID, name=name.encode()))).iatt.gfid, os.O_RDWR))
        await top.copy_file_range(Call(), fds[0], 2, fds[1], 0, 5)
        print(await vol.read_bytes("/new"))

asyncio.run(main())
"""


@pytest.mark.slow
def test_copy_file_range_works_without_os_module_support(tmp_path: Path) -> None:
    command = [sys.executable, "-c", AS_CONDAS_PYTHON, tmp_path]
    assert subprocess.run(command, check=True, stdout=subprocess.PIPE).stdout == b"b'23456'\n"


def test_libc_copy_file_range_honours_offsets_and_raises_errno(tmp_path: Path) -> None:
    (tmp_path / "old").write_bytes(b"0123456789")
    with open(tmp_path / "old", "rb") as old, open(tmp_path / "new", "wb") as new:
        assert syscalls.copy_file_range(old.fileno(), new.fileno(), 4, 3, 1) == 4
        assert syscalls.copy_file_range(old.fileno(), new.fileno(), 100, 8) == 2  # at the current position of `new`
        with pytest.raises(OSError) as refused:
            syscalls.copy_file_range(old.fileno(), -1, 4)
    assert refused.value.errno == errno.EBADF
    assert (tmp_path / "new").read_bytes() == b"89456"


def test_fallocate_is_retried_after_eintr(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python itself retries the calls that it makes; this one is made through the C library."""
    codes = [errno.EINTR, errno.EINTR, 0]

    class Library:
        @staticmethod
        def fallocate64(*_: int) -> int:
            ctypes.set_errno(code := codes.pop(0))
            return -1 if code else 0

    monkeypatch.setattr(ctypes, "CDLL", lambda *_, **__: Library)
    syscalls._library.cache_clear()
    try:
        Disk().fallocate(0, 0, 0, 1)
    finally:
        syscalls._library.cache_clear()
    assert codes == []
