"""Clients that are suspended or busy, over real sockets."""

import errno
import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.partitions.cluster import MIRROR, Cluster, mirror_spec, volume_block
from tests.support.sharing.client_processes import client_process, write_mirror_spec
from tests.support.waiting import HANG_SECONDS

LEASE = 2
BEYOND_LEASE = 2 * LEASE
BLAME = "strict-writes off"
EAGER = "post-op-delay-secs 60"


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, lock_grace=LEASE) as cluster:
        yield cluster


@contextmanager
def suspended(process):
    process.send_signal(signal.SIGSTOP)
    try:
        assert os.WIFSTOPPED(os.waitpid(process.pid, os.WUNTRACED)[1])
        yield
    finally:
        process.send_signal(signal.SIGCONT)


def append_locked(vol, data):
    with vol.open("/log", "ab") as file, file.lock():
        file.write(data)
        file.flush()


@pytest.mark.expires_leases
def test_suspended_client_does_not_block_a_directory(cluster):
    vol = cluster.client(BLAME)
    with ThreadPoolExecutor() as pool, client_process(mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE)) as other:
        other.evaluate("vol.write_bytes('/one', b'1')")
        with suspended(other.process):
            pool.submit(vol.write_bytes, "/two", b"2").result(HANG_SECONDS)
        assert other.evaluate("vol.read_bytes('/two')") == "b'2'"
    assert (vol.read_bytes("/one"), vol.read_bytes("/two")) == (b"1", b"2")


@pytest.mark.nightly
def test_busy_sync_client_keeps_contended_lock(cluster):
    busy, other = cluster.client(BLAME, ping=LEASE), cluster.client(BLAME)
    with ThreadPoolExecutor() as pool, busy.open("/log", "ab") as file, file.lock():
        waiter = pool.submit(append_locked, other, b"second")
        deadline = time.monotonic() + BEYOND_LEASE
        while time.monotonic() < deadline:
            sum(range(1000))
        file.write(b"first ")
        file.flush()
    waiter.result()
    assert other.read_bytes("/log") == b"first second"


@pytest.mark.nightly
@pytest.mark.anyio
async def test_blocked_event_loop_keeps_uncontended_locks_and_pending_calls(cluster):
    spec = mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE)
    async with volgraph.open(spec, wait=HANG_SECONDS) as vol, vol.open("/log", "ab") as file, file.lock():
        await file.write(b"1")
        in_flight = vol.graph.tasks.start(file.write(b"2"))
        time.sleep(BEYOND_LEASE)  # noqa: ASYNC251
        await in_flight
        await file.write(b"3")
        assert await vol.read_bytes("/log") == b"123"


@pytest.mark.parametrize("loop", ["asyncio", nightly("uvloop"), nightly("trio")])
@pytest.mark.expires_leases
def test_blocked_event_loop_continues_after_losing_an_eager_lock(cluster, loop):
    pytest.importorskip(loop)
    other = cluster.client(BLAME)
    spec = mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE).replace(
        "reconnect-interval 0.1", "reconnect-interval 600"
    )

    async def main():
        async with volgraph.open(spec, wait=HANG_SECONDS) as vol, vol.open("/log", "a+b") as file:
            await file.write(b"1")
            pool.submit(append_locked, other, b"2").result(HANG_SECONDS)
            await file.write(b"3")
            await file.fsync()
            assert await file.pread(9, 0) == b"123"
            await vol.mkdir("/new")

    with ThreadPoolExecutor() as pool:
        options = {"use_uvloop": True} if loop == "uvloop" else {}
        anyio.run(main, backend="trio" if loop == "trio" else "asyncio", backend_options=options)
    assert [(cluster.root / name / "log").read_bytes() for name in cluster.ports] == [b"123"] * 3


@pytest.mark.anyio
@pytest.mark.expires_leases
async def test_blocked_client_of_a_strict_mirror_loses_its_short_lease_without_an_error(cluster, caplog):
    other = cluster.client(EAGER)
    with ThreadPoolExecutor() as pool:
        async with volgraph.open(mirror_spec(cluster.ports, EAGER, ping=None), wait=HANG_SECONDS) as vol:
            async with vol.open("/log", "a+b") as file:
                await file.write(b"1")
                pool.submit(append_locked, other, b"2").result(HANG_SECONDS)
                await file.write(b"3")
                await file.fsync()
            await vol.put("/new", b"")
    assert other.read_bytes("/log") == b"123"
    assert "silent for 3 s" in caplog.text


@pytest.mark.anyio
@pytest.mark.expires_leases
async def test_blocked_event_loop_cannot_write_under_a_lost_fcntl_lock(cluster):
    other = cluster.client(BLAME)
    with ThreadPoolExecutor() as pool:
        async with volgraph.open(mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE), wait=HANG_SECONDS) as vol:
            file = await vol.open("/log", "ab")
            await file.lock().__aenter__()
            await file.write(b"1")
            pool.submit(append_locked, other, b"2").result(HANG_SECONDS)
            with pytest.raises(OSError, check=lambda error: error.errno == errno.EBADFD):
                await file.write(b"3")
            file.drop()
            assert await vol.read_bytes("/log") == b"12"


@pytest.mark.anyio
@pytest.mark.expires_leases
async def test_deferred_writes_survive_the_loss_of_an_eager_lock(cluster):
    other = cluster.client(BLAME)
    buffered = volume_block("buffered", "performance/write-behind", ["active on"], [MIRROR])
    spec = mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE) + buffered
    with ThreadPoolExecutor() as pool:
        async with volgraph.open(spec, wait=HANG_SECONDS) as vol, vol.open("/file", "wb") as file:
            for byte in range(30):
                await file.write(bytes([byte]))
            pool.submit(other.mkdir, "/new").result(HANG_SECONDS)
    assert other.read_bytes("/file") == bytes(range(30))


@pytest.mark.anyio
@pytest.mark.expires_leases
async def test_deferred_writes_are_not_repeated_after_a_lock_file_is_lost(cluster):
    def overwrite_locked():
        with other.open("/lock", "r+b") as lock, lock.lock():
            other.write_bytes("/file", b"next holder")

    other = cluster.client(BLAME)
    buffered = volume_block("buffered", "performance/write-behind", ["active on"], [MIRROR])
    with ThreadPoolExecutor() as pool:
        async with volgraph.open(
            mirror_spec(cluster.ports, BLAME, EAGER, ping=LEASE) + buffered, wait=HANG_SECONDS
        ) as vol:
            lock, file = await vol.open("/lock", "wb"), await vol.open("/file", "wb")
            await lock.lock().__aenter__()
            for _ in range(3):
                await file.pwrite(b"late", 0)
            pool.submit(overwrite_locked).result(HANG_SECONDS)
            with pytest.raises(OSError):
                await file.close()
            lock.drop()
    assert other.read_bytes("/file") == b"next holder"


@pytest.mark.expires_leases
def test_suspended_process_loses_contended_lock_on_shared_volume(tmp_path):
    spec = write_mirror_spec(tmp_path)
    shorten_lease = "from volgraph.translators.protocol.client import client; client.LEASE_SECONDS = 1"
    with ThreadPoolExecutor() as pool, volgraph.open_sync(spec) as owner, client_process(spec, shorten_lease) as other:
        (control_server,) = owner.graph.top.parents
        control_server.lock_grace = 1
        other.evaluate("(lock := (file := vol.open('/log', 'ab')).lock()).__enter__()")
        with suspended(other.process):
            pool.submit(append_locked, owner, b"owner").result(HANG_SECONDS)
        assert other.evaluate("vol.read_bytes('/log')") == "b'owner'"
        other.kill()
