"""A strict mirror of three served replicas, with a second outage before the first is healed."""

import errno

import pytest

from tests.support.partitions.cluster import cluster  # noqa: F401
from volgraph.testing.in_place import write_in_place

# ruff: noqa: F811

STRICT = "strict-writes on", "self-heal-daemon off"
PLAIN = ("self-heal-daemon off",)


def test_acknowledged_write_is_complete_on_a_majority(cluster):
    vol = cluster.client(*STRICT)
    vol.write_bytes("/f", b"0000")
    for reached, offset in (("ab", 0), ("bc", 2)):
        cluster.reach(vol, reached)
        with vol.open("/f", "r+") as file:
            file.pwrite(b"11", offset)
    assert [(cluster.root / name / "f").read_bytes() for name in "abc"] == [b"1100", b"1111", b"1111"]


@pytest.mark.parametrize("options", [STRICT, PLAIN], ids=["strict-writes", "plain"])
def test_file_moved_back_during_rolling_outage_keeps_one_name(cluster, options):
    vol = cluster.client(*options)
    vol.mkdir("/new")
    vol.mkdir("/cur")
    vol.write_bytes("/new/job", b"job")
    cluster.reach(vol, "bc")
    vol.rename("/new/job", "/cur/job")
    cluster.reach(vol, "ac")
    assert vol.read_bytes("/cur/job") == b"job"
    vol.rename("/cur/job", "/new/job")
    cluster.reach(vol, "ab")
    assert (vol.listdir("/new"), vol.listdir("/cur")) == (["job"], [])


def test_majority_with_one_current_copy_serves_it(cluster):
    vol = cluster.client(*STRICT)
    for reached, data in (("abc", b"0"), ("bc", b"1"), ("ac", b"2")):
        cluster.reach(vol, reached)
        write_in_place(vol, "/f", data)
    cluster.reach(vol, "ab")
    assert vol.read_bytes("/f") == b"2"


def test_removed_file_closes_without_error_after_rolling_outages(cluster):
    """PostgreSQL keeps old WAL segments open, and panics if it cannot close one."""
    vol = cluster.client(*STRICT)
    with vol.open("/f", "w+") as file:
        file.pwrite(b"data", 0)
        vol.unlink("/f")
        vol.heal()
        for reached in ("bc", "ac", "ab"):
            cluster.reach(vol, reached)
    assert vol.listdir("/") == []


def test_removed_file_that_is_open_on_a_minority_fails_with_estale(cluster):
    reader, remover = cluster.client(*STRICT), cluster.client(*STRICT)
    remover.write_bytes("/f", b"x")
    cluster.reach(reader, "ab")
    with reader.open("/f") as file:
        remover.unlink("/f")
        remover.heal()
        cluster.reach(reader, "ac")
        with pytest.raises(OSError, match=f"Errno {errno.ESTALE}"):
            file.pread(1, 0)
