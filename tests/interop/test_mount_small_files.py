"""A mount that fills a directory on servers: its messages, and the names that others add meanwhile."""

import errno
import os

import pytest

from tests.support.gluster.mounts import abort, errno_of, require_fuse
from tests.support.partitions.cluster import REPLICAS
from tests.support.partitions.cluster import cluster as cluster
from volgraph.translators.cluster.afr.mirror import absence, lazy_close
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.wire.extensions import CHAIN, RELEASES

pytestmark = pytest.mark.usefixtures("on_tmpfs")

FILES = 32


@pytest.fixture
def mount(cluster, monkeypatch):
    """A function that mounts the cluster. No timer expires during a test, however slow the machine is."""
    require_fuse()
    for name in ("CONFIRMED_SECONDS", "PRESUMED_SECONDS", "RECORD_SECONDS"):
        monkeypatch.setattr(absence, name, 3600)
    monkeypatch.setattr(lazy_close, "DELAY_SECONDS", 3600)

    def mount(name, strict="off", cache=600, **options):
        (path := cluster.root / name).mkdir()
        vol = cluster.client(f"strict-writes {strict}", "self-heal-daemon off", "post-op-delay-secs 600")
        cluster.callback(abort, path)
        cluster.enter_context(vol.mounted(path, cache=cache, **options))
        return path

    return mount


def fill(directory):
    directory.mkdir()
    for name in "123":
        (directory / name).write_bytes(b"x")
    return directory


@pytest.mark.parametrize(("strict", "bound"), [("off", 7), ("on", 5.5)])
def test_small_file_is_stored_immediately_with_few_messages_per_replica(cluster, mount, strict, bound, monkeypatch):
    ours, theirs = mount("ours", strict), mount("theirs", strict)
    (theirs / "other").write_bytes(b"x")
    (ours / "d").mkdir()
    sent, send = [], Calls._send_request

    def counted(self, pending, procedure, call, *rest):
        if not call.internal or procedure in (CHAIN, RELEASES):  # the others store generation numbers, by a timer
            sent.append(procedure)
        send(self, pending, procedure, call, *rest)

    monkeypatch.setattr(Calls, "_send_request", counted)
    for number in range(FILES):
        copies = [cluster.root / name / f"d/{number}" for name in REPLICAS]
        with open(ours / f"d/{number}", "wb", buffering=0) as file:
            assert all(copy.exists() for copy in copies)
            file.write(bytes(4096))
            assert all(copy.read_bytes() == bytes(4096) for copy in copies)
    assert len(sent) < bound * FILES * len(REPLICAS)
    assert not (ours / "d/late").exists()
    (theirs / "d/late").write_bytes(b"x")
    assert (ours / "d/late").read_bytes() == b"x"


@pytest.mark.parametrize("nocto", [False, True])
def test_open_finds_a_file_that_was_presumed_absent(cluster, mount, nocto):
    directory = fill(mount("ours", nocto=nocto) / "d")

    def unseen(name):
        for replica in REPLICAS:
            (cluster.root / replica / "d" / name).write_bytes(b"theirs")
        assert not (directory / name).exists()
        return directory / name

    assert errno_of(os.open, unseen("exclusive"), os.O_CREAT | os.O_EXCL) == errno.EEXIST
    assert not (directory / "relisted").exists()
    with unseen("log").open("ab") as file:
        file.write(b", ours")
    assert [(directory / name).read_bytes() for name in ("exclusive", "log")] == [b"theirs", b"theirs, ours"]


def test_mount_without_a_cache_presumes_nothing(cluster, mount):
    directory = fill(mount("ours", cache=0) / "d")
    (cluster.root / "a/d/late").write_bytes(b"x")
    assert (directory / "late").exists()
