"""Files that are open and have no name survive a reload."""

import errno
import random

import anyio
import pytest

import volgraph
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import PAIR, RECOMMENDED
from tests.support.partitions.cluster import Cluster, clients_spec
from tests.support.rules import BLAME, STRICT
from volgraph.graph import Call, fail
from volgraph.reloading import reloadable
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Posix

DATA = random.Random(1).randbytes(300_000)
LOCKS = "volume reloaded\n type features/locks\n subvolumes top\nend-volume\n"
"""Appended to a spec, this replaces all nodes."""


def mirror(kind, name="top"):
    return volume(name, "cluster/afr", STRICT if kind.is_recommended else BLAME, *"abc")


STACKS = {
    "recommended": mirror(RECOMMENDED),
    "blame": mirror(PAIR),
    "pool": volume("top", "cluster/unify", {"namespace": "a"}, "b", "c"),
    "cipher": mirror(RECOMMENDED, "mirror") + volume("top", "features/cipher", {"key-file": "KEY"}, "mirror"),
    "write-behind": mirror(PAIR, "mirror") + volume("top", "performance/write-behind", {"active": "on"}, "mirror"),
}


def disks(directory):
    for name in "abc":
        (directory / name).mkdir()
    return "".join(volume(name, "storage/posix", {"directory": str(directory / name)}) for name in "abc")


@pytest.fixture
def local(tmp_path):
    return disks(tmp_path) + STACKS["recommended"]


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as cluster:
        yield cluster


def errno_of(call, *args):
    with pytest.raises(OSError) as caught:
        call(*args)
    return caught.value.errno


def unlinked(vol, data=b"", mode="r+b"):
    vol.write_bytes("/scratch", data)
    file = vol.open("/scratch", mode, buffering=0)
    vol.unlink("/scratch")
    return file


def take(file):
    with file.lock(wait=False):
        pass


@pytest.mark.parametrize("stack", STACKS)
def test_scratch_file_keeps_its_contents_and_attributes(tmp_path, stack):
    (key_file := tmp_path / "key").touch(0o600)
    key_file.write_text(bytes(range(32)).hex())
    spec = disks(tmp_path) + STACKS[stack].replace("KEY", str(key_file))
    with volgraph.open_sync(spec, reloadable=True) as vol:
        with vol.open("/scratch", "w+b", buffering=0) as file, vol.open("/scratch", "ab", buffering=0) as appender:
            vol.chmod("/scratch", 0o640)
            vol.unlink("/scratch")
            file.write(DATA)
            before = file.stat()
            vol.reconfigure(spec + LOCKS)
            after = file.stat()
            for key in ("ino", "mode", "uid", "gid", "size", "mtime_ns", "nlink"):
                assert getattr(after, f"st_{key}") == getattr(before, f"st_{key}"), key
            appender.write(b"appended")
            file.pwrite(b"changed", 0)
            file.fsync()
            vol.reconfigure(spec)
            assert file.pread(2 * len(DATA), 0) == b"changed" + DATA[7:] + b"appended"
        assert vol.listdir("/") == []
    assert not list(tmp_path.glob("*/.glusterfs/unlink/*"))


@pytest.mark.parametrize("kind", [RECOMMENDED, PAIR], ids=str)
def test_reader_keeps_the_version_that_another_client_has_replaced(cluster, kind, caplog):
    spec = clients_spec(cluster.ports, 42) + mirror(kind)
    with volgraph.open_sync(spec, reloadable=True) as vol, volgraph.open_sync(spec) as other:
        other.put("/page", DATA)
        with vol.open("/page", "rb", buffering=0) as reader:
            start = reader.read(1000)
            other.put("/page", b"new")
            vol.reconfigure(spec + LOCKS)
            assert start + reader.read() == DATA
            assert vol.read_bytes("/page") == b"new"
    assert "no longer share its changes" in caplog.text


@pytest.mark.parametrize("kind", [RECOMMENDED, PAIR], ids=str)
def test_file_that_is_removed_during_the_reload_does_not_refuse_it(cluster, kind, monkeypatch):
    spec, start = clients_spec(cluster.ports, 42) + mirror(kind), reloadable.Generation.start

    async def remove_and_start(generation, owner):
        monkeypatch.undo()
        with volgraph.open_sync(spec) as other:
            other.unlink("/page")
        await start(generation, owner)

    with volgraph.open_sync(spec, reloadable=True) as vol:
        vol.put("/page", DATA)
        reader = vol.open("/page", "rb", buffering=0)
        monkeypatch.setattr(reloadable.Generation, "start", remove_and_start)
        vol.reconfigure(spec + LOCKS)
        assert vol.graph.top.name == "reloaded"
        with reader:
            assert errno_of(reader.read, 1) == errno.ESTALE


def test_unlinked_file_survives_a_rollback(local):
    with volgraph.open_sync(local, reloadable=True) as vol, unlinked(vol, DATA) as file:
        assert errno_of(lambda: vol.reconfigure(local.replace("directory ", "directory /missing"), anyway=True))
        assert file.read() == DATA


def test_writer_that_cannot_read_continues_at_its_offset(local):
    with volgraph.open_sync(local, reloadable=True) as vol, unlinked(vol, b"one", "ab") as file:
        vol.reconfigure(local + LOCKS)
        file.write(b"two")
        assert file.stat().st_size == 6


def test_lock_on_local_disks_still_excludes_the_other_readers(local):
    with volgraph.open_sync(local, reloadable=True) as vol:
        vol.write_bytes("/lock", b"")
        with vol.open("/lock", "r+b", buffering=0) as holder, vol.open("/lock", "r+b", buffering=0) as other:
            with holder.lock():
                vol.unlink("/lock")
                vol.reconfigure(local + LOCKS)
                assert errno_of(take, other) == errno.EAGAIN
            take(other)


def test_copy_of_a_file_on_servers_holds_no_lock(cluster, caplog):
    """It would not exclude another client that has the file open."""
    spec = clients_spec(cluster.ports, 42) + mirror(RECOMMENDED)
    with volgraph.open_sync(spec, reloadable=True) as vol, unlinked(vol) as free:
        locked = unlinked(vol)
        (lock := locked.lock()).__enter__()
        vol.reconfigure(spec + LOCKS)
        assert errno_of(take, free) == errno.ENOLCK
        assert errno_of(locked.write, b"x") == errno_of(lock.__exit__, None, None, None) == errno.ESTALE
        assert errno_of(locked.close) == errno.ESTALE
    assert "since it is locked" in caplog.text


def test_files_beyond_the_limit_are_reported_once_and_refuse_no_reload(local, monkeypatch, caplog):
    monkeypatch.setattr("volgraph.reloading.unlinked.COPIES_BYTES_MAX", len(DATA) + 50_000)
    with volgraph.open_sync(local, reloadable=True) as vol:
        files = [unlinked(vol, data) for data in (DATA * 2, DATA, DATA[:100_000])]
        inodes = [file.stat().st_ino for file in files]
        vol.reconfigure(local + LOCKS)
        vol.reconfigure(local)
        assert [caplog.text.count(f"(inode {inode}) is lost") for inode in inodes] == [1, 1, 0]
        with files.pop() as smallest:
            assert smallest.read() == DATA[:100_000]
        for file in files:
            assert errno_of(file.read, 1) == errno_of(file.close) == errno.ESTALE
        with unlinked(vol, DATA) as file:  # closing a copy has freed its memory
            vol.reconfigure(local + LOCKS)
            assert file.read() == DATA


def test_file_that_cannot_be_read_is_lost_rather_than_partly_kept(tmp_path, monkeypatch):
    spec, readv = disks(tmp_path) + STACKS["blame"], Posix.readv

    def failing(self, call, fd, size, offset, flags=0):
        if offset + size > 1000:
            raise fail(errno.EIO)
        return readv(self, call, fd, size, offset, flags)

    monkeypatch.setattr(Posix, "readv", failing)
    with volgraph.open_sync(spec, reloadable=True) as vol:
        file = unlinked(vol, DATA)
        vol.reconfigure(spec + LOCKS)
        assert errno_of(file.read, 1) == errno_of(file.close) == errno.ESTALE


def test_file_in_a_trash_stays_on_its_disks(local, tmp_path):
    spec = local + volume("trash", "features/trash", {}, "top")
    with volgraph.open_sync(spec, reloadable=True) as vol, unlinked(vol, b"one", "ab") as file:
        vol.reconfigure(spec + volume("reloaded", "features/locks", {}, "trash"))
        file.write(b"two")
    assert [path.read_bytes() for path in (tmp_path / "a").rglob("scratch*")] == [b"onetwo"]


def server_spec(**options):
    access = {"transport.socket.bind-address": "127.0.0.1", "transport.socket.listen-port": "0"}
    access |= {f"auth.addr.{name}.allow": "127.0.0.1" for name in "abc"}
    return volume("server", "protocol/server", access | options, *"abc")


def test_direct_client_keeps_its_file_when_the_server_replaces_its_nodes(tmp_path):
    spec = disks(tmp_path) + server_spec()
    with volgraph.open_sync(spec, reloadable=True) as server:
        client = clients_spec({"a": server.graph.top.port}, 42)
        with volgraph.open_sync(client) as vol, unlinked(vol, DATA) as file:
            server.reconfigure(spec.replace("storage/posix", "storage/posix\n option health-check-interval 0"))
            assert file.read() == DATA


def test_mirror_keeps_its_file_when_only_the_options_of_the_server_change(tmp_path):
    bricks = disks(tmp_path)
    with volgraph.open_sync(bricks + server_spec(), reloadable=True) as server:
        spec = clients_spec(dict.fromkeys("abc", server.graph.top.port), 42) + mirror(RECOMMENDED)
        with volgraph.open_sync(spec) as vol, unlinked(vol, DATA) as file:
            server.reconfigure(bricks + server_spec(**{"lock-grace": "60"}))
            assert file.read() == DATA


def test_copy_file_range_from_a_copy_asks_the_caller_to_read_and_write(local):
    async def main():
        async with volgraph.open(local, reloadable=True) as vol, vol.open("/out", "wb") as target:
            await write_in_place(vol, "/scratch", DATA)
            async with vol.open("/scratch", "rb") as source:
                await vol.unlink("/scratch")
                await vol.reconfigure(local + LOCKS)
                with pytest.raises(OSError, check=lambda error: error.errno == errno.EXDEV):
                    await vol.graph.front.copy_file_range(Call(), source._fd, 0, target._fd, 0, len(DATA))

    anyio.run(main)
