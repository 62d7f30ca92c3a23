"""Two mounts of three servers with `strict-writes`, which reach different majorities and do not wait for heals."""

import errno
import fcntl
import os
import sqlite3
from contextlib import ExitStack, closing

import pytest

from tests.support.gluster.mounts import RECOMMENDED, errno_of, mounted, prepare_workdir, volgraph
from tests.support.partitions.cluster import cluster as cluster
from tests.support.partitions.cluster import mirror_spec
from tests.support.scenarios.unfilled import lose_majority
from tests.support.waiting import wait_until
from volgraph.translators.storage.strict.terms import DIRTY_KEY

pytestmark = pytest.mark.usefixtures("on_tmpfs")

OPTIONS = "strict-writes on", "self-heal-daemon off"


class Client:
    """A mount with its own link to each server."""

    def __init__(self, cluster, name):
        self._links, self._lost = {each: cluster.relay(each) for each in cluster.ports}, None
        (cluster.root / name).mkdir()
        spec = mirror_spec({each: link.port for each, link in self._links.items()}, *OPTIONS)
        self._mount = cluster.enter_context(mounted(cluster.root / name, spec=spec))
        self.path = self._mount.path

    def restore(self):
        if self._lost:
            self._change(self._links[self._lost].restore, f"replica {self._lost} is back online")
        self._lost = None

    def lose(self, name):
        self.restore()
        self._change(self._links[name].cut, f"replica {name} went offline")
        self._lost = name

    def _change(self, action, message):
        before = self._mount.log.count(message)
        action()
        wait_until(lambda: self._mount.log.count(message) > before, message)


@pytest.fixture
def clients(cluster):
    return [Client(cluster, name) for name in ("one", "two")]


def test_sqlite_loses_no_transaction_during_rolling_outages(clients):
    with ExitStack() as stack:
        clients[0].lose("c")
        databases = [stack.enter_context(closing(sqlite3.connect(each.path / "db", timeout=60))) for each in clients]
        databases[0].execute("create table t(n integer, padding blob)")
        for turn, lost in enumerate("abcbacab"):
            clients[turn % 2].lose(lost)
            for database in databases:
                with database:
                    database.execute("insert into t select count(*), randomblob(3000) from t")
        for database in databases:
            assert [n for (n,) in database.execute("select n from t")] == list(range(16))
            assert database.execute("pragma integrity_check").fetchone() == ("ok",)


def test_lock_excludes_other_mount_through_rolling_outages(clients):
    one, two = clients
    with open(one.path / "f", "w+b", buffering=0) as held, open(two.path / "f", "r+b", buffering=0) as other:
        fcntl.lockf(held, fcntl.LOCK_EX)
        for ours, theirs in ("ab", "bc", "ca"):
            one.lose(ours)
            two.lose(theirs)
            held.write(ours.encode())
            assert errno_of(fcntl.lockf, other, fcntl.LOCK_EX | fcntl.LOCK_NB) == errno.EAGAIN
            one.restore()
            os.fsync(held)  # this takes the lock again on the replica that has returned
        fcntl.lockf(held, fcntl.LOCK_UN)
        fcntl.lockf(other, fcntl.LOCK_EX)
        assert other.read() == b"abc"


def test_reads_do_not_wait_for_the_locks_of_a_silent_writer(cluster):
    writer = cluster.client(*OPTIONS, "post-op-delay-secs 600")
    root = Client(cluster, "reader").path
    writer.mkdir("/d")
    writer.write_bytes("/d/f", b"text")
    writer.symlink("f", "/d/link")
    for name in cluster.ports:
        cluster.link(writer, name).silence()
    assert (root / "d/link").read_bytes() == b"text"
    assert {each.name: each.stat().st_size for each in (root / "d").iterdir()} == {"f": 4, "link": 4}
    assert errno_of(os.getxattr, root / "d", "user.absent") == errno.ENODATA
    assert not (root / "absent").exists()
    for directory in ("a", "a/d"):  # a reader that had got the lock would have recovered them
        assert any(os.getxattr(cluster.root / directory, DIRTY_KEY))


def test_mount_without_a_majority_of_filled_replicas_is_down(tmp_path):
    lose_majority(prepare_workdir(tmp_path, RECOMMENDED) / "mirror.vol")
    (tmp_path / "unplugged").rename(tmp_path / "b")
    with mounted(tmp_path, spec=RECOMMENDED.replace("subvolumes", "option self-heal-daemon off\nsubvolumes")) as mount:
        assert volgraph("status", mount.path).returncode == 0
        mount.lose_b()
        wait_until(lambda: "mirror is down" in mount.log, "the event")
        status, listed = volgraph("status", mount.path), volgraph("status")
        assert (status.returncode, status.stdout.split(":")[0]) == (1, "down")
        assert listed.returncode == 1
