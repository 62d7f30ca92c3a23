"""The stored formats that 0.4.0 introduced, each in version 1. `test_released_records.py` has those of 0.5.0.

Each test lets that release write a record, checks the stored bytes, and then has the current code act on it. Keys and
paths are spelled out, so that they do not follow a change of the source.
"""

import errno
import gzip
import json
import os
import re
import shutil
import signal
import time
from contextlib import ExitStack
from hashlib import blake2s
from uuid import UUID

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.gluster.real_gluster import free_port
from tests.support.gluster.volfiles import volume
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.partitions.cluster import Cluster, active_replicas, mirror_spec
from tests.support.partitions.relay import Relay
from tests.support.releases.checkouts import CURRENT
from tests.support.releases.client import CRASH_STATUS
from tests.support.waiting import wait_until
from volgraph.graph import Call, Gfid, Loc
from volgraph.translators.features.follow import store

NO_HEALER = "self-heal-daemon off"
DAY = 86400

as_root = pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: root, for trusted attributes")


@pytest.fixture
def release(releases):
    return releases("0.4.0")


@pytest.fixture
def pair(release, tmp_path):
    """The spec of a mirror of `a` and `b`, to which the release has written `/f`."""
    bricks, spec = [tmp_path / name for name in "ab"], tmp_path / "pair.vol"
    for brick in bricks:
        brick.mkdir()
    spec.write_text(mirror_volfile(*bricks, options=[NO_HEALER]))
    release.play((str(spec), (), [("write_bytes", "/f", b"data")]))
    return str(spec)


def gfid_of(path):
    return UUID(bytes=os.getxattr(path, "trusted.gfid"))


def finding_codes(vol):
    return {finding.code for finding in vol.health().findings}


# --- receipts ---------------------------------------------------------------------------------------------------------

PAUSED_APPEND = """
import os, sys, anyio, volgraph
from volgraph.translators.cluster.afr.strict.changes import Change
spec, resume = sys.argv[1:]
confirm = Change._confirm

async def confirm_later(change, sent):
    while not (os.path.exists(resume) and sent.hold.is_majority(sent.hold.afr.replicas.up)):
        await anyio.sleep(0.01)
    return await confirm(change, sent)

Change._confirm = confirm_later
with volgraph.open_sync(spec, wait=60) as vol, vol.open("/f", "a") as file:
    file.write(b"interrupted")
"""


@as_root
def test_recovery_prefers_and_renews_released_receipt(release, tmp_path):
    """The release's append reaches only `b`. It succeeds if the recovery takes that copy with its receipt."""
    key, options = "trusted.glusterfs.volgraph.receipt", [*recommended_lines(), NO_HEALER]
    with Cluster(tmp_path) as servers:
        with servers.client(*options) as vol:
            vol.write_bytes("/f", b"")
        links = {name: servers.relay(name) for name in "abc"}
        for name in "ac":
            links[name].cut_on(b"interrupted")
        spec = mirror_spec({name: link.port for name, link in links.items()}, *options)

        with release.running(PAUSED_APPEND, spec, tmp_path / "resume") as client:
            wait_until(lambda: key in os.listxattr(tmp_path / "b/f") or client.has_exited(), "the receipt")
            receipt = os.getxattr(tmp_path / "b/f", key)
            assert receipt[:4] == bytes([1, 1, 0, 1]), "version 1, preferred, from the second replica"
            assert (tmp_path / "a/f").read_bytes() == b""

            with servers.client(*options) as vol:
                servers.reach(vol, "ab")
                vol.chmod("/f", 0o600)
            assert (tmp_path / "a/f").read_bytes() == b"interrupted"
            assert os.getxattr(tmp_path / "a/f", key)[-16:] == receipt[-16:], "the id of the hold"

            links["a"].restore()
            (tmp_path / "resume").touch()
            client.result()
        assert servers.client(*options).read_bytes("/f") == b"interrupted"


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


def owner_file(brick):
    return brick / ".glusterfs/volgraph.owner"


def owner_record(brick):
    return dict(line.split(" ", 1) for line in owner_file(brick).read_text().splitlines())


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


@as_root
@pytest.mark.parametrize("version", ["0.4.0", "0.5.0"])
def test_fsync_reports_write_that_released_heal_has_superseded(releases, version, tmp_path):
    """`a` loses the write with its power. The release changes the file there, and overwrites the intact copy on `b`."""
    release, ports = releases(version), {name: free_port() for name in "ab"}
    with ExitStack() as stack:

        def serve(name):
            return stack.enter_context(release.serve_brick(tmp_path / name, ports[name], name))

        a, b = serve("a"), serve("b")
        links = {name: stack.enter_context(Relay(port)) for name, port in ports.items()}
        relayed = mirror_spec({name: link.port for name, link in links.items()}, NO_HEALER)
        vol = stack.enter_context(volgraph.open_sync(relayed, wait=60))
        vol.write_bytes("/f", b"unsynced")
        wait_until(lambda: vol.pending().clean, "the end of the write")
        for link in links.values():
            link.cut()
        wait_until(lambda: not active_replicas(vol), "the client to notice the cut")
        b.process.stop()
        a.process.stop(signal.SIGKILL)
        owner = owner_file(tmp_path / "a")
        owner.write_text(owner.read_text().replace("\nboot ", "\nboot before-"))
        serve("a")
        release.play((mirror_spec(ports, NO_HEALER), (), [("write_bytes", "/f", b"other")]))
        serve("b")
        release.play((mirror_spec(ports, NO_HEALER), (), [("heal",)]))
        stored = os.getxattr(tmp_path / "b/f", "trusted.glusterfs.volgraph-superseded.1")
        assert stored.hex() == owner_record(tmp_path / "a")["verifier-1"]

        for link in links.values():
            link.restore()
        wait_until(lambda: active_replicas(vol) == {"a", "b"}, "the client to reconnect")
        with vol.open("/f", "r+") as file, pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            file.fsync()


# --- grants -----------------------------------------------------------------------------------------------------------


@as_root
def test_released_grant_lets_only_the_last_replica_serve_alone(release, tmp_path):
    ports, spec = {name: free_port() for name in "ab"}, tmp_path / "client.vol"
    spec.write_text(mirror_spec(ports, "wait-for-peer on"))

    def serve(checkout, name):
        return checkout.serve_brick(tmp_path / name, ports[name], name)

    with serve(release, "a"):
        with serve(release, "b"):
            release.play((str(spec), (), [("write_bytes", "/f", b"old")]))
            release.command("heal", "--until-healthy", 60, spec)
        release.play((str(spec), (), [("write_bytes", "/f", b"new")]))
    grants = [os.getxattr(tmp_path / name, "trusted.glusterfs.volgraph-grant.top") for name in "ab"]
    assert [tuple(grant[:2]) for grant in grants] == [(1, 2), (1, 1)], "version 1; last and paired"

    with serve(CURRENT, "b"):
        refused = command("cat", "--wait", "1", f"{spec}:/f")
        assert (refused.returncode, refused.stdout) == (1, "")
    with serve(CURRENT, "a"):
        assert command("cat", f"{spec}:/f").stdout == "new"


# --- rescued files ----------------------------------------------------------------------------------------------------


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


# --- off-site clocks and index cache ----------------------------------------------------------------------------------

SHIFTED_ROUND = """
import sys, time, volgraph
from volgraph.graph.runtime.seams import Clock, Seams
spec, days, text = sys.argv[1:]

class Shifted(Clock):
    def time_ns(self):
        return time.time_ns() + int(days) * 86400 * 10**9

with volgraph.open_sync(spec, seams=Seams(clock=Shifted())) as vol:
    vol.write_text("/f", text)
    assert vol.heal().clean
"""

CACHE_INDEX = """
import os, sys, volgraph
from volgraph.translators.features.follow import cache, store
os.environ["VOLGRAPH_CACHE_DIR"] = sys.argv[2]
store.UNCACHED_ROWS_MAX = cache.FREE_BYTES_MIN = 0
with volgraph.open_sync(sys.argv[1]) as vol:
    vol.list_offsite()
"""


def offsite_spec(directory, options=None):
    text = ""
    for name in ("near", "far"):
        (directory / name).mkdir()
        text += volume(name, "storage/posix", {"directory": directory / name})
    return text + volume("offsite", "features/follow", {"target": "far", "delay": "1hr", **(options or {})}, "near")


def test_released_clock_fields_date_and_retain_offsite_history(release, tmp_path):
    """Without these fields, the last state would be dated 400 days ahead, and the first would expire."""
    spec, days = offsite_spec(tmp_path), {"first": -2, "ahead": 400, "corrected": -1}
    for text, day in days.items():
        release.python(SHIFTED_ROUND, spec, day, text)
    segments = sorted(tmp_path.glob("far/.volgraph/meta/index-*"))
    headers = [json.loads(gzip.decompress(path.read_bytes()).splitlines()[0]) for path in segments]
    assert {header["clocks"] for header in headers} == {1}
    assert {"wall", "age", "skew"} <= headers[-1].keys()

    found = {}
    with volgraph.open_sync(spec) as vol:
        vol.write_text("/f", "upgraded")
        assert vol.heal().clean
        for number, point in enumerate(vol.list_offsite("/f")):
            assert vol.restore_offsite("/f", as_of=point.time, to=f"/{number}").is_whole
            found[vol.read_text(f"/{number}/f")] = round((point.time - time.time()) / DAY)

    assert found == days | {"upgraded": 0}


@pytest.mark.parametrize("is_encrypted", [False, True], ids=["plain", "encrypted"])
def test_released_index_cache_replaces_parsing(release, is_encrypted, tmp_path, monkeypatch):
    if is_encrypted:
        release.command("keygen", tmp_path / "key")
    spec = offsite_spec(tmp_path, {"key-file": tmp_path / "key"} if is_encrypted else {})
    release.play((spec, (), [("write_bytes", "/f", b"data"), ("heal",)]))
    release.python(CACHE_INDEX, spec, tmp_path / "cache")
    (cache,) = tmp_path.glob("cache/offsite/*.index")
    assert cache.read_bytes().startswith(b"volgraph index cache 1\n")

    parsed, decode = [], store._decode_row
    monkeypatch.setattr(store, "_decode_row", lambda fields: parsed.append(fields) or decode(fields))
    monkeypatch.setenv("VOLGRAPH_CACHE_DIR", str(tmp_path / "cache"))
    with volgraph.open_sync(spec) as vol:
        assert vol.restore_offsite("/f", to="/restored").is_whole
        assert vol.read_bytes("/restored/f") == b"data"
        assert parsed == []
