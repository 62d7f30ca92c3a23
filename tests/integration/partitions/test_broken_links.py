"""Scripted link failures between several clients and three served replicas, under the blame rules."""

import errno

import pytest

from tests.support.partitions.cluster import cluster  # noqa: F401
from tests.support.waiting import wait_until

# ruff: noqa: F811

BLAME = "strict-writes off"
NO_HEALER = "self-heal-daemon off"  # stands for a healer that has not reached the file yet
MIRROR_LOCK_REQUEST = b"\0\0\0\3top\0"  # the lock domain, in XDR


def increment(file):
    with file.lock():
        file.pwrite(b"%4d" % (int(file.pread(4, 0)) + 1), 0)


def test_lock_holder_sees_the_previous_holders_writes(cluster):
    one, two = cluster.client(BLAME), cluster.client(BLAME, "read-subvolume a")
    one.write_bytes("/counter", b"   0")
    wait_until(lambda: one.heal().clean)
    with one.open("/counter", "r+") as first, two.open("/counter", "r+") as second:
        assert second.pread(4, 0) == b"   0"
        cluster.reach(one, "bc")
        for _ in range(5):
            increment(first)
        increment(second)
    assert int(one.read_bytes("/counter")) == 6


@pytest.mark.parametrize("reads", ["strict-reads off", "strict-reads on"])
@pytest.mark.parametrize("missed", ["ab", "ac", "bc"])
def test_interrupted_append_is_whole_or_absent_after_the_next_append(cluster, missed, reads):
    one, two = cluster.client(BLAME), cluster.client(BLAME, reads)
    interrupted = b"the record of the client that is cut off\n"
    one.write_bytes("/log", b"first\n")
    with two.open("/log", "a") as second:
        for name in missed:
            cluster.link(one, name).cut_on(interrupted)
        with pytest.raises(OSError), one.open("/log", "a") as first:
            first.write(interrupted)
        cluster.reach(one, "")
        second.write(b"last\n")
    two.heal()
    assert two.read_bytes("/log") in (b"first\nlast\n", b"first\n" + interrupted + b"last\n")


def test_strict_read_after_overlapping_outages_returns_data_or_eio(cluster):
    vol = cluster.client(BLAME, NO_HEALER, "strict-reads on")
    vol.mkdir("/new")
    vol.mkdir("/cur")
    vol.write_bytes("/new/job", b"job")
    cluster.reach(vol, "bc")
    vol.rename("/new/job", "/cur/job")
    cluster.reach(vol, "ac")
    assert vol.read_bytes("/cur/job") == b"job"
    vol.rename("/cur/job", "/new/job")
    cluster.reach(vol, "ab")
    try:
        outcome = vol.read_bytes("/new/job")
    except OSError as error:
        outcome = error.errno
    assert outcome in (b"job", errno.EIO)


def test_strict_read_survives_the_loss_of_one_link(cluster):
    one, two = cluster.client(BLAME, "post-op-delay-secs 60"), cluster.client(BLAME, "strict-reads on")
    one.write_bytes("/f", b"old")
    with one.open("/f", "r+") as first, two.open("/f") as second:
        first.write(b"new")  # leaves the file dirty, so the reader must lock it
        cluster.link(two, "a").cut_on(MIRROR_LOCK_REQUEST)
        assert second.read() == b"new"
        assert cluster.link(two, "a").triggered


def test_reader_never_sees_hole_in_replica_that_missed_append(cluster):
    one, two = cluster.client(BLAME, NO_HEALER), cluster.client(BLAME, NO_HEALER)
    reader = cluster.client(BLAME, NO_HEALER, "read-subvolume a")
    one.write_bytes("/log", b"first\n")
    wait_until(lambda: one.heal().clean)
    with one.open("/log", "a") as first, two.open("/log", "a") as second, reader.open("/log") as file:
        assert file.pread(99, 0) == b"first\n"
        cluster.reach(one, "bc")
        first.write(b"missed\n")
        second.write(b"last\n")
        assert file.pread(99, 0) in (b"first\n", b"first\nmissed\n", b"first\nmissed\nlast\n")
