"""A brick's own records. Each test checks the bytes that a release has stored, and has the current code act on them."""

import errno
import os
import re
import shutil
import signal
from hashlib import blake2s
from uuid import UUID

import anyio
import pytest

import volgraph
from tests.support.cluster.marks import lose_power_on_disk
from tests.support.partitions.cluster import mirror_spec
from tests.support.releases.checkouts import COMMITS, CURRENT
from tests.support.releases.client import CRASH_STATUS
from tests.support.releases.volumes import (
    MIRROR,
    as_root,
    finding_codes,
    first_and_last,
    free_ports,
    owner_file,
    owner_record,
    serving,
)
from volgraph.graph import Call, Gfid, Loc

NO_HEALER = "self-heal-daemon off"


@pytest.fixture
def pair(release, tmp_path):
    """The spec of a mirror of `a` and `b`, to which the release has written `/f`."""
    spec = MIRROR.create(tmp_path, "auto")
    release.play((str(spec), (), [("write_bytes", "/f", b"data")]))
    return str(spec)


def gfid_of(path):
    return UUID(bytes=os.getxattr(path, "trusted.gfid"))


# --- tombstones -------------------------------------------------------------------------------------------------------


UNLINK = """
import errno, sys, volgraph
from volgraph.graph.runtime.syscalls import Disk

def no_space(*args, **kwargs):
    raise OSError(errno.ENOSPC, "injected")

with volgraph.open_sync(sys.argv[1]) as vol:
    if sys.argv[2] == "overflow":
        Disk.symlink = no_space
    vol.unlink("/f")
"""


@first_and_last("0.4.0")
@as_root
@pytest.mark.parametrize("place", ["index", "overflow"])
def test_released_tombstone_hides_removed_file_until_healed(release, pair, place, tmp_path):
    gfid, state = gfid_of(tmp_path / "a/f"), tmp_path / "a/.glusterfs"
    tombstone = UUID(bytes=blake2s(gfid.bytes, digest_size=16, person=b"removed1").digest())

    def is_stored():
        if place == "overflow":
            return tombstone.hex in (state / "volgraph.journal-overflow.1").read_text()
        return (state / f"indices/volgraph-contents/{tombstone}").is_symlink()

    async def look_up_and_heal():
        async with volgraph.open(pair) as vol:
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ESTALE):
                await vol.graph.node("mirror").lookup(Call(), Loc(Gfid(gfid.bytes)))
            assert (tmp_path / "b/f").exists()
            assert (await vol.heal()).clean

    (tmp_path / "b").rename(tmp_path / "offline")
    release.python(UNLINK, pair, place)
    (tmp_path / "offline").rename(tmp_path / "b")
    assert is_stored()

    anyio.run(look_up_and_heal)

    assert not any(tmp_path.glob("[ab]/f*"))
    assert not is_stored()


# --- sync and run records ---------------------------------------------------------------------------------------------


FAILED_SYNC = """
import errno, os, sys, volgraph
from volgraph.graph.runtime.syscalls import Disk

def fail_once(*args):
    Disk.fsync = Disk.fdatasync = staticmethod(os.fstat)
    raise OSError(errno.EIO, "injected")

with volgraph.open_sync(sys.argv[1], top="a") as vol, vol.open("/f", "r+") as file:
    Disk.fsync = Disk.fdatasync = fail_once
    try:
        file.fsync()
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


@first_and_last("0.4.0")
@as_root
def test_file_with_released_failed_sync_is_rewritten(release, pair, tmp_path):
    """The sync bypasses the mirror, so that no blame leads the heal to the file."""
    file = tmp_path / "a/f"
    record = tmp_path / f"a/.glusterfs/volgraph.failed-syncs.1/{gfid_of(file)}"
    assert release.python(FAILED_SYNC, pair) == "EIO\n"
    assert record.exists()
    before = file.stat()
    file.write_bytes(bytes(before.st_size))  # the kernel evicts the pages that it could not write
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    with volgraph.open_sync(pair) as vol:
        assert vol.heal().clean

    assert [path.read_bytes() for path in tmp_path.glob("[ab]/f*")] == [b"data", b"data"]
    assert not record.exists()


@first_and_last("0.4.0")
@pytest.mark.parametrize(("event", "is_suspect"), [("kill", False), ("copy", True), ("rollback", True)])
def test_released_run_record_distinguishes_kill_from_snapshot(release, pair, event, is_suspect, tmp_path):
    brick = tmp_path / "a"
    release.play((pair, (), [("crash",)]), status=CRASH_STATUS)
    record = owner_record(brick)
    assert re.fullmatch("[0-9a-f]{32} .+", record["run-1"])
    assert re.fullmatch("[0-9a-f]{16}", record["verifier-1"])
    assert record["file-1"]
    assert int(record["synced-1"]) > 0
    if event == "copy":  # only the identity of this file matters
        shutil.copy(owner_file(brick), tmp_path / "copy")
        (tmp_path / "copy").replace(owner_file(brick))
    elif event == "rollback":
        snapshot = owner_file(brick).read_bytes()
        release.play((pair, (), []))
        owner_file(brick).write_bytes(snapshot)

    with volgraph.open_sync(pair, top="a") as vol:
        assert vol.graph.node("a").suspect == is_suspect

    assert (owner_record(brick)["verifier-1"] != record["verifier-1"]) == is_suspect


@pytest.mark.parametrize("version", COMMITS)
@pytest.mark.parametrize("event", ["stop", "kill", "power loss"])
def test_released_owner_lines_make_a_brick_suspect_only_after_a_power_loss(release, pair, event, tmp_path):
    brick = tmp_path / "a"
    if event != "stop":
        release.play((pair, (), [("crash",)]), status=CRASH_STATUS)
    if event == "power loss":
        lose_power_on_disk(brick)
    assert owner_record(brick)["clean"] == ("1" if event == "stop" else "0")
    may_be_remounted = event == "kill" and "mounting" not in owner_record(brick)  # 0.1.0 lacks the line

    with volgraph.open_sync(pair, top="a") as vol:
        assert vol.graph.node("a").suspect == (event == "power loss" or may_be_remounted)
        assert vol.read_bytes("/f") == b"data"


@as_root
@first_and_last("0.4.0")
def test_write_that_released_heal_has_superseded_fails_no_later_fsync(release, tmp_path):
    """`a` loses power. The release changes the file there, and overwrites the intact copy on `b`."""
    ports = free_ports("ab")
    spec = mirror_spec(ports, NO_HEALER)
    with serving(release, tmp_path, ports) as servers:
        release.play((spec, (), [("write_bytes", "/f", b"unsynced")]))
        servers["a"].process.stop(signal.SIGKILL)
    lose_power_on_disk(tmp_path / "a")
    with serving(release, tmp_path, {"a": ports["a"]}):
        release.play((spec, (), [("write_bytes", "/f", b"other")]))
        with serving(release, tmp_path, {"b": ports["b"]}):
            release.play((spec, (), [("heal",)]))
    stored = os.getxattr(tmp_path / "b/f", "trusted.glusterfs.volgraph-superseded.1")
    assert stored.hex() == owner_record(tmp_path / "a")["verifier-1"]

    with serving(CURRENT, tmp_path, ports), volgraph.open_sync(spec) as vol:
        with vol.open("/f", "a") as file:
            file.write(b", later")
            file.fsync()
        assert vol.heal(verify=True).clean
    assert [path.read_bytes() for path in tmp_path.glob("[ab]/f*")] == [b"other, later"] * 2


# --- rescued files ----------------------------------------------------------------------------------------------------


@first_and_last("0.4.0")
def test_released_rescue_is_reported_and_discovery_stays_protected(release, pair, tmp_path):
    state = tmp_path / "a/.glusterfs"

    def rescued():
        return {path.name: path.read_text() for path in state.glob("volgraph.rescued.1/*/*")}

    for name in ("removed", "found"):
        (tmp_path / "a" / name).write_text(name)
    release.play((pair, (), [("stat", "/found"), ("stat", "/removed"), ("unlink", "/removed")]))
    assert rescued() == {"removed": "removed"}
    assert (state / "volgraph.discovered.1").stat().st_size

    with volgraph.open_sync(pair) as vol:
        assert "rescued" in finding_codes(vol)
        vol.unlink("/found")

    assert rescued() == {"removed": "removed", "found": "found"}
