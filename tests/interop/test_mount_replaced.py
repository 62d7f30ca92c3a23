"""A mount reaches a file that always exists, however often another client replaces it."""

import asyncio
import errno
import json
import os
import sys
import threading
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.gluster.mounts import mounted, recommended_volume, require_fuse, served
from tests.support.waiting import until
from volgraph.fuse import mount, retries
from volgraph.fuse.channel import Device
from volgraph.graph import Graph
from volgraph.translators import Afr, Memory

pytestmark = pytest.mark.anyio

CALLS = """
import json, os, sys
os.chdir(sys.argv[1])
if uid := int(sys.argv[2]):
    os.setgroups([]), os.setgid(uid), os.setuid(uid)

def use(flags, path="f"):
    fd = os.open(path, flags)
    try:
        os.fstat(fd)
        return os.write(fd, b"x") if flags & os.O_WRONLY else os.read(fd, 10).decode()
    finally:
        os.close(fd)

calls = {
    "read": lambda: use(os.O_RDONLY),
    "update": lambda: use(os.O_RDWR),
    "write": lambda: use(os.O_WRONLY),
    "create": lambda: use(os.O_WRONLY | os.O_CREAT),
    "truncate": lambda: use(os.O_RDWR | os.O_CREAT | os.O_TRUNC),
    "through symlink": lambda: use(os.O_RDONLY, "link"),
    "lstat": lambda: os.lstat("link").st_size,
    "access": lambda: os.access("f", os.R_OK),
    "listxattr": lambda: os.listxattr("f"),
    "stat": lambda: os.stat("f").st_size,
}
results = {}
for name, call in calls.items():
    try:
        results[name] = call()
    except OSError as error:
        results[name] = -error.errno
print(json.dumps(results))
"""
READS = {"read": "data", "through symlink": "data", "lstat": 1, "access": True, "listxattr": [], "stat": 4}
WRITES = {"update": "data", "write": 1, "create": 1, "truncate": ""}


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


@asynccontextmanager
async def replacing_mount(path, monkeypatch, replicas, cache, mode):
    """Mount a mirror whose file and symlink are replaced before each request. Yield the mount's session."""
    require_fuse()
    answer, lock, sessions = Device._answer, asyncio.Lock(), []

    async def replace():
        async with lock:
            await other.write_bytes("/new", b"data")
            await other.chmod("/new", mode)
            await other.rename("/new", "/f")
            await other.symlink("f", "/new")
            await other.rename("/new", "/link")

    async def replace_and_answer(device, *args):
        sessions[:] = [device.session]
        await replace()
        await answer(device, *args)

    async with Graph(Afr("mirror", [Memory(name) for name in replicas])) as graph:
        other = volgraph.Volume(graph)
        await replace()
        monkeypatch.setattr(Device, "_answer", replace_and_answer)
        async with mount.mounted(graph, str(path), cache=cache, allow_other=True):
            await anyio.to_thread.run_sync(os.statvfs, path)
            yield sessions[0]


@pytest.mark.parametrize(
    ("replicas", "cache", "uid", "mode"),
    [("abc", 60, 0, 0o644), ("ab", 60, 61001, 0o666), ("abc", 0, 61001, 0o644)],
)
async def test_calls_succeed_if_the_file_is_replaced_before_each_request(
    tmp_path, monkeypatch, replicas, cache, uid, mode
):
    async with replacing_mount(tmp_path, monkeypatch, replicas, cache, mode) as session:
        done = await anyio.run_process([sys.executable, "-Ic", CALLS, str(tmp_path), str(uid)])
        may_write = not uid or mode & 0o002
        assert json.loads(done.stdout) == READS | (WRITES if may_write else dict.fromkeys(WRITES, -errno.EACCES))

        monkeypatch.setattr(retries, "RETRY_SECONDS", 0)
        for thread in list(session.retries._by_thread):  # no open has followed the last stat
            session.retries._prolong(thread)
        await until(lambda: not session.nodes.fds)


def test_open_succeeds_while_a_real_client_keeps_replacing_the_file(tmp_path):
    (tmp_path / "server").mkdir()
    with (
        served(tmp_path / "server", "abc") as clients,
        mounted(tmp_path, spec=clients + recommended_volume()) as directory,
        volgraph.open_sync(str(directory.spec)) as other,
    ):
        other.put("/f", b"data")
        writer = threading.Thread(target=lambda: [other.put("/f", b"data") for _ in range(25)])
        writer.start()
        try:
            while writer.is_alive():
                os.stat(directory.path / "f")
                for flags in os.O_RDONLY, os.O_WRONLY | os.O_CREAT:
                    os.close(os.open(directory.path / "f", flags))
        finally:
            writer.join()

        assert (directory.path / "f").read_bytes() == b"data"
