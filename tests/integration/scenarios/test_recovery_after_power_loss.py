"""What a strict mirror does after a power loss: it heals the recent changes.

On disks, a power loss is a SIGKILL and another boot id in a brick's record.
"""

import os
import signal
import subprocess
import sys
from unittest import mock

import pytest

import volgraph
from tests.support.cluster.marks import lose_power_on_disk
from tests.support.commands import command
from tests.support.gluster.volfiles import volume
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.rules import BLAME
from tests.support.waiting import HANG_SECONDS
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators.storage.strict.marks import _place
lazy from volgraph.translators.storage.posix.disk.marks import FILE_NAME, decode

FILES = 120
KILLED = """
import os, signal, sys, volgraph
vol = volgraph.connect_sync(sys.argv[1])
vol.put("/d0/recent", b"recent")
vol.write_bytes("/d1/f1", b"new")
os.kill(os.getpid(), signal.SIGKILL)
"""


def crashed_mirror(directory, names, above=""):
    """Return the spec of a mirror of old files, in which these bricks have lost power and the last write."""
    RECOMMENDED.make_directories(directory)
    text = RECOMMENDED.disk_volfile(f"{directory}/")
    spec = directory / "m.vol"
    spec.write_text(
        text.replace("option strict-writes on", "option strict-writes on\noption self-heal-daemon off") + above
    )
    with volgraph.open_sync(spec) as vol:
        for number in range(FILES):
            vol.makedirs(f"/d{number % 4}", exist_ok=True)
            vol.write_bytes(f"/d{number % 4}/f{number}", b"old")
    assert subprocess.run([sys.executable, "-c", KILLED, spec], timeout=HANG_SECONDS).returncode == -signal.SIGKILL
    for name in names:
        lose_power_on_disk(directory / name)
    (directory / "c/d1/f1").write_bytes(b"old")
    return spec


def unmarked_file(brick):
    """Return an old file that no heal compares. Gfids are random, so some share the mark of a recent change."""
    marks = decode((brick / ".glusterfs" / os.fsdecode(FILE_NAME)).read_bytes())
    for path in sorted(brick.glob("d2/*")):
        word, bit = _place(os.getxattr(path, "trusted.gfid"))
        if not marks.get(word, 0) & bit:
            return path
    raise AssertionError("every old file is marked")


@pytest.mark.linux
@pytest.mark.parametrize("names", ["c", "abc"])
def test_host_crash_does_not_recover_every_old_file(tmp_path, monkeypatch, names):
    spec = crashed_mirror(tmp_path, names)
    syncs = {name: mock.Mock(wraps=getattr(Disk(), name)) for name in ("fsync", "fdatasync", "syncfs")}
    for name, sync in syncs.items():
        monkeypatch.setattr(Disk, name, sync)

    with volgraph.open_sync(spec) as vol:
        vol.heal()
        assert vol.health().verdict == "healthy"

    assert [(tmp_path / name / "d1/f1").read_bytes() for name in "abc"] == [b"new"] * 3
    assert 0 < sum(sync.call_count for sync in syncs.values()) < 3 * FILES


@pytest.mark.linux
def test_until_healthy_only_heals(tmp_path):
    spec = str(crashed_mirror(tmp_path, "c"))
    rotten = unmarked_file(tmp_path / "c")
    before = rotten.stat()
    rotten.write_bytes(b"rot")  # only a scrub finds this
    os.utime(rotten, ns=(before.st_atime_ns, before.st_mtime_ns))

    healed = command("heal", "--until-healthy", "60", spec)
    assert healed.returncode == 0
    assert [(tmp_path / "c/d1/f1").read_bytes(), rotten.read_bytes()] == [b"new", b"rot"]
    assert command("status", spec).returncode == 0


@pytest.mark.linux
@pytest.mark.nightly
def test_until_healthy_scrubs_for_a_mirror_above(tmp_path):
    (tmp_path / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": tmp_path / "far"})
    above = far + volume("outer", "cluster/afr", {**BLAME, "self-heal-daemon": "off"}, "mirror", "far")

    assert command("heal", "--until-healthy", "60", str(crashed_mirror(tmp_path, "abc", above))).returncode == 0
    assert {(tmp_path / name / "d1/f1").read_bytes() for name in ("a", "b", "c", "far")} == {b"new"}


@pytest.mark.linux
def test_scrub_trusts_a_brick_without_a_replica(tmp_path):
    (tmp_path / "a/d0").mkdir(parents=True)
    (tmp_path / "a/d1").mkdir()
    (spec := tmp_path / "a.vol").write_text(volume("a", "storage/posix", {"directory": tmp_path / "a"}))
    assert subprocess.run([sys.executable, "-c", KILLED, spec], timeout=HANG_SECONDS).returncode == -signal.SIGKILL
    lose_power_on_disk(tmp_path / "a")

    with volgraph.open_sync(spec) as vol:
        assert vol.health().verdict == "degraded"
        assert vol.scrub().clean
        assert vol.health().verdict == "healthy"


@pytest.mark.linux
def test_scrub_does_not_trust_a_replica_that_is_opened_without_its_mirror(tmp_path):
    with volgraph.open_sync(crashed_mirror(tmp_path, "c"), top="c") as vol:
        vol.scrub()
        assert vol.graph.node("c").suspect
