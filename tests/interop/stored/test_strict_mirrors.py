"""Mirrors with strict-writes that a release has left after an outage, a crash or a power loss."""

import json
import os
import re
import signal
import struct
import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.cluster.marks import lose_power_on_disk
from tests.support.commands import command
from tests.support.gluster.real_gluster import free_port
from tests.support.gluster.volfiles import client_volume, volume
from tests.support.listings import raw_listdir_sync
from tests.support.partitions.cluster import mirror_spec
from tests.support.partitions.relay import Relay
from tests.support.releases.checkouts import CURRENT, since
from tests.support.releases.client import CRASH_STATUS
from tests.support.releases.volumes import (
    AFTER,
    BEFORE,
    NEW_FILES,
    OLD_FILES,
    RECOMMENDED,
    RECOMMENDED_LINES,
    Layout,
    as_root,
    assert_clean,
    assert_same_files,
    assert_whole,
    files_in_volume,
    files_on_bricks,
    finding_codes,
    first_and_last,
    free_ports,
    owner_record,
    serving,
    session,
    succeed,
    writes,
)
from tests.support.waiting import wait_until
from volgraph.fsspec import VolumeFileSystem

STRICT = Layout(volume("mirror", "cluster/afr", RECOMMENDED, *"abc"), ("a", "b", "c"), "a")
TERM_RECORD = struct.Struct(">BBHQQ")  # version, partial, holders, ballot, term; an intent may follow


def term_record(path):
    key = "trusted.volgraph.term"
    return os.getxattr(path, key) if key in os.listxattr(path) else TERM_RECORD.pack(1, 0, 0, 0, 0)


def terms(directory, path):
    """Return the term of each replica's copy, read from the bricks."""
    return [TERM_RECORD.unpack_from(term_record(directory / name / path))[-1] for name in "abc"]


def parked(directory):
    return list(directory.glob("?/.glusterfs/volgraph.parked/*"))


@pytest.mark.parametrize("version", since("0.3.0"))
@pytest.mark.parametrize("metadata", ["xattr", "sidecar"])
def test_outage_and_crash_of_release_are_healed(release, metadata, tmp_path, run):
    """The replica a misses the changes, and their client dies before it has swept what it removed."""
    spec = STRICT.create(tmp_path, metadata)
    last = [("write_bytes", "/t/last", b"parked"), ("unlink", "/t/last"), ("crash",)]
    release.play(session(spec, BEFORE), session(spec, AFTER + last, "a"), status=CRASH_STATUS)
    assert files_on_bricks(tmp_path, "a")["a b/é1"] == OLD_FILES["a b/é1"]
    assert b"parked" in [path.read_bytes() for path in parked(tmp_path) if path.is_file()]
    if metadata == "xattr":
        stale, *current = terms(tmp_path, "t/a b/é1")
        assert stale < current[0] == current[1]
    old, new = (json.loads(each.command("status", "--format", "json", spec)) for each in (release, CURRENT))
    assert new["pending"] == old["pending"] > 0

    (tmp_path / "c").rename(tmp_path / "offline")  # leaves one stale and one current copy, so the terms must decide
    assert CURRENT.command("cat", f"{spec}:/t/a b/é1") == "new bytes"
    CURRENT.command("cat", f"{spec}:/t/a b/removed1", status=1)
    (tmp_path / "offline").rename(tmp_path / "c")
    CURRENT.command("heal", spec)

    assert parked(tmp_path) == []
    if metadata == "xattr":
        assert len(set(terms(tmp_path, "t/a b/é1"))) == 1
    assert_same_files(files_on_bricks(tmp_path, "a"), NEW_FILES)
    assert_whole(spec)
    assert_clean(run, spec, STRICT.replicas)


@pytest.mark.parametrize("version", since("0.3.0"))
@pytest.mark.parametrize("moved_on", ["", "a", "ab"], ids=["none", "minority", "majority"])
def test_move_interrupted_under_release_is_settled(release, moved_on, tmp_path, run):
    """The client exits when only the bricks `moved_on` have the rename, which leaves an intent on both directories."""

    def has_intent():
        return {len(term_record(path)) > TERM_RECORD.size for path in tmp_path.glob("?/t/*")}

    spec, crashing = STRICT.create(tmp_path, "xattr"), tmp_path / "crashing.vol"
    files, moved = ({f"{parent}/f": b"moves", "new/other": b"stays"} for parent in ("old", "new"))
    release.play(session(spec, writes(files)))
    bricks = spec.read_text().removesuffix(STRICT.volumes)
    for name in "abc".removeprefix(moved_on):
        bricks = bricks.replace(f"volume {name}\n", f"volume disk-{name}\n")
        bricks += volume(name, "debug/crash-on-rename", {}, f"disk-{name}")
    crashing.write_text(bricks + STRICT.volumes)
    release.play(session(crashing, [("rename", "/t/old/f", "/t/new/f")]), status=CRASH_STATUS)
    assert has_intent() == {True}
    assert [name for name in "abc" if (tmp_path / name / "t/new/f").exists()] == list(moved_on)

    succeed(run, "heal", spec)

    assert has_intent() == {False}
    assert files_on_bricks(tmp_path, "a") in ([files, moved] if moved_on else [files])
    assert_clean(run, spec, STRICT.replicas)


@pytest.mark.parametrize("version", since("0.3.0"))
def test_released_mirror_is_converted_back(release, tmp_path, run):
    spec = STRICT.create(tmp_path, "xattr")
    release.play(session(spec, writes({"f": b"old"})), session(spec, writes({"f": b"new"}), "a"))
    spec.write_text(spec.read_text().replace("strict-writes on", "strict-writes off"))
    CURRENT.command("cat", f"{spec}:/t/f", status=1)

    CURRENT.command("convert", spec)

    assert terms(tmp_path, "t/f") == [0, 0, 0]
    assert CURRENT.command("cat", f"{spec}:/t/f") == "new"
    assert_clean(run, spec, STRICT.replicas)


@first_and_last("0.5.0")
def test_released_tie_is_not_decided_by_counting(release, tmp_path):
    """`a` rots while `c` is stale. The release's heal gives `c` one of the versions, which then has two votes."""
    spec, rotten = str(STRICT.create(tmp_path, "auto")), tmp_path / "a/f"
    release.play((spec, (), [("write_bytes", "/f", b"old!")]))
    release.play((spec, [str(tmp_path / "c")], [("write_bytes", "/f", b"good")]))
    before = rotten.stat()
    rotten.write_bytes(b"rot!")
    os.utime(rotten, ns=(before.st_atime_ns, before.st_mtime_ns))
    release.command("heal", spec, status=1)
    saved = {path.read_bytes() for path in tmp_path.glob("a/f.conflict-?-blocks-*")}
    assert saved == {b"good", b"rot!"}

    assert command("scrub", spec).returncode == 1
    assert [(tmp_path / name / "f").read_bytes() for name in "ab"] == [b"rot!", b"good"]

    assert command("resolve", f"{spec}:/f", "source=b").returncode == 0
    assert {(tmp_path / name / "f").read_bytes() for name in "abc"} == {b"good"}
    assert command("status", "--check", spec).returncode == 0


@first_and_last("0.5.0")
def test_mirror_resized_by_release_has_its_new_members(release, tmp_path, run):
    def spec(names):
        bricks = "".join(volume(name, "storage/posix", {"directory": tmp_path / name}) for name in names)
        (tmp_path / f"{names}.vol").write_text(bricks + volume("mirror", "cluster/afr", RECOMMENDED, *names))
        return tmp_path / f"{names}.vol"

    for name in "abcd":
        (tmp_path / name).mkdir()
    release.play(session(spec("abc"), BEFORE + AFTER))
    release.command("accept", spec("abcd"), "d")
    (tmp_path / "a").rename(tmp_path / "retired")
    release.command("forget", spec("abcd"), "a")

    assert_whole(spec("bcd"))
    assert_clean(run, spec("bcd"), "bcd")


# --- servers ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("version", since("0.3.0"))
def test_stale_server_of_release_is_outvoted_and_healed(release, tmp_path, run):
    ports, spec = free_ports("abc"), tmp_path / "mirror.vol"
    spec.write_text(mirror_spec(ports, *RECOMMENDED_LINES))
    with serving(release, tmp_path, ports) as servers:
        release.play(session(spec, BEFORE))
        servers["c"].process.stop()
        release.play(session(spec, AFTER))
    assert files_on_bricks(tmp_path, "c")["a b/é1"] == OLD_FILES["a b/é1"]

    with serving(CURRENT, tmp_path, {name: ports[name] for name in "bc"}):
        assert_whole(spec)
    with serving(CURRENT, tmp_path, ports):
        succeed(run, "heal", spec)
        assert_clean(run, spec, STRICT.replicas)


@first_and_last("0.5.0")
def test_released_tree_opens_through_a_relay(release, tmp_path, run):
    @contextmanager
    def tree(checkout):
        leaves = "".join(client_volume(name, port, name) for name, port in ports.items())
        options = {"bind-address": "127.0.0.1", "listen-port": site_port}
        options |= {f"auth.addr.{name}.allow": "127.0.0.1" for name in ports}
        (tmp_path / "site.vol").write_text(leaves + volume("server", "protocol/server", options, *ports))
        with serving(checkout, tmp_path, ports), checkout.serve(tmp_path / "site.vol"):
            yield

    ports, site_port, spec = free_ports("abc"), free_port(), tmp_path / "mirror.vol"
    spec.write_text(mirror_spec(dict.fromkeys(ports, site_port), *RECOMMENDED_LINES))
    with tree(release):
        release.play(session(spec, BEFORE + AFTER))

    with tree(CURRENT):
        assert_whole(spec)
        assert_clean(run, spec, STRICT.replicas)


PAUSED_APPEND = """
import sys, anyio, volgraph
from volgraph.translators.cluster.afr.strict.changes import Change
Change._confirm = lambda *_: anyio.sleep_forever()
with volgraph.open_sync(sys.argv[1], wait=60) as vol, vol.open("/f", "a") as file:
    file.write(b"interrupted")
"""


@as_root
@first_and_last("0.4.0")
def test_recovery_prefers_and_renews_released_receipt(release, tmp_path):
    """The release's append reaches only `b`, and its client dies while it waits to learn the outcome."""
    key, ports = "trusted.glusterfs.volgraph.receipt", free_ports("abc")
    spec = mirror_spec(ports, *RECOMMENDED_LINES)
    with serving(release, tmp_path, ports), ExitStack() as stack:
        release.play((spec, (), [("write_bytes", "/f", b"")]))
        links = {name: stack.enter_context(Relay(port)) for name, port in ports.items()}
        for name in "ac":
            links[name].cut_on(b"interrupted")
        relayed = mirror_spec({name: link.port for name, link in links.items()}, *RECOMMENDED_LINES)
        with release.running(PAUSED_APPEND, relayed) as client:
            wait_until(lambda: key in os.listxattr(tmp_path / "b/f") or client.has_exited(), "the receipt")
            client.stop(signal.SIGKILL)
    receipt = os.getxattr(tmp_path / "b/f", key)
    assert receipt[:4] == bytes([1, 1, 0, 1]), "version 1, preferred, from the second replica"
    assert (tmp_path / "a/f").read_bytes() == b""

    with serving(CURRENT, tmp_path, {name: ports[name] for name in "ab"}), volgraph.open_sync(spec) as vol:
        vol.chmod("/f", 0o600)
        assert vol.read_bytes("/f") == b"interrupted"

    assert (tmp_path / "a/f").read_bytes() == b"interrupted"
    assert os.getxattr(tmp_path / "a/f", key)[-16:] == receipt[-16:], "the id of the hold"


# --- copies of bricks -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("metadata", ["auto", "sidecar"])
@first_and_last("0.6.0")
def test_released_bricks_that_were_copied_without_hard_links_get_them_back(release, tmp_path, metadata):
    (old := tmp_path / "old").mkdir()
    spec = STRICT.create(old, metadata)
    release.play(session(spec, [("mkdir", "/d"), ("write_bytes", "/f", b"data"), ("link", "/f", "/d/g")]))
    subprocess.run(["rsync", "-aAX", f"{old}/", tmp_path / "new"], check=True)
    moved = tmp_path / "new" / spec.name
    moved.write_text(spec.read_text().replace(str(old), str(moved.parent)))

    with volgraph.open_sync(moved) as vol:
        vol.write_bytes("/f", b"new")
        assert (vol.read_bytes("/d/g"), vol.stat("/f").st_nlink) == (b"new", 2)
        assert vol.scrub().clean


# --- write-intent marks -----------------------------------------------------------------------------------------------


@pytest.fixture
def killed(release, tmp_path):
    """The spec of a mirror whose process was killed after it had changed `/recent`, but not `/idle`."""
    spec = STRICT.create(tmp_path, "auto")
    release.play(
        session(spec, [("write_bytes", "/idle", b"idle")]),
        session(spec, [("write_bytes", "/recent", b"old")]),  # files that one session creates share their marks
        session(spec, [("write_bytes", "/recent", b"new"), ("heal",), ("crash",)]),
        status=CRASH_STATUS,
    )
    assert owner_record(tmp_path / "c")["clean"] == "0"
    return spec


def replace_unnoticed(file, data):
    """Change the contents, but not the size or the mtime, so that only a comparison finds the difference."""
    before = file.stat()
    assert len(data) == before.st_size
    file.write_bytes(data)
    os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))


def copies(directory, name):
    return [(directory / brick / name).read_bytes() for brick in "abc"]


def is_marked(brick, name):
    gfid = os.getxattr(brick / name, "trusted.gfid")
    words = (brick / ".glusterfs/volgraph.recent.1").read_bytes()
    (word,) = struct.unpack_from(">Q", words, 8 * int.from_bytes(gfid[:2]))
    return not word >> gfid[15] % 64 & 1


@as_root
@first_and_last("0.6.0")
def test_marked_brick_of_killed_release_is_trusted(killed, tmp_path):
    brick = tmp_path / "c"
    record = owner_record(brick)
    assert record["recent-1"] == "1"
    assert (is_marked(brick, "recent"), is_marked(brick, "idle")) == (True, False)

    with volgraph.open_sync(killed) as vol:
        assert not vol.graph.node("c").suspect
        assert (vol.read_bytes("/recent"), vol.read_bytes("/idle")) == (b"new", b"idle")
        assert vol.heal(verify=True).clean
        assert finding_codes(vol) == set()
        vol.put("/other", b"new")

    assert owner_record(brick)["verifier-1"] == record["verifier-1"]
    assert not is_marked(brick, "recent")


@pytest.mark.parametrize("version", [nightly("0.3.0"), nightly("0.4.0"), "0.5.0", "0.6.0"])
def test_released_brick_that_lost_power_is_compared_in_full(killed, tmp_path):
    lose_power_on_disk(tmp_path / "c")
    replace_unnoticed(tmp_path / "c/recent", b"old")
    replace_unnoticed(tmp_path / "c/idle", b"rot!")

    with volgraph.open_sync(killed) as vol:
        assert vol.read_bytes("/recent") == b"new"
        assert vol.heal().clean
    assert (copies(tmp_path, "recent"), copies(tmp_path, "idle")) == ([b"new"] * 3, [b"idle"] * 3)


@first_and_last("0.6.0")
def test_brick_that_a_release_has_left_unscrubbed_is_compared_in_full(release, killed, tmp_path):
    lose_power_on_disk(tmp_path / "c")
    release.command("heal", killed)
    assert owner_record(tmp_path / "c")["unscrubbed-1"] == "1"
    replace_unnoticed(tmp_path / "c/idle", b"old!")

    with volgraph.open_sync(killed) as vol:
        assert vol.heal().clean
        assert finding_codes(vol) == set()

    assert copies(tmp_path, "idle") == [b"idle"] * 3
    assert "unscrubbed-1" not in owner_record(tmp_path / "c")


# --- temporary files of put -------------------------------------------------------------------------------------------


KILLED_PUT = """
import os, sys, volgraph

def source():
    yield b"n" * (4 << 20)  # more than put buffers
    os._exit(int(sys.argv[2]))

with volgraph.open_sync(sys.argv[1]) as vol:
    vol.put("/t/day.csv", b"old")
    vol.put("/t/day.csv", source())
"""


@first_and_last("0.5.0")
def test_unfinished_put_of_release_keeps_old_contents_and_is_scrubbed(release, tmp_path, run):
    spec = STRICT.create(tmp_path, "auto")
    release.play(session(spec, [("mkdir", "/t")]))
    release.python(KILLED_PUT, spec, CRASH_STATUS, status=CRASH_STATUS)
    (temporary,) = tmp_path.glob("a/t/.volgraph-put-*")
    ending = "" if release.version == "0.5.0" else ".tmp"
    assert re.fullmatch(rf".volgraph-put-[0-9a-f]{{24}}-day.csv{ending}", temporary.name)
    assert temporary.stat().st_size

    with closing(VolumeFileSystem(spec)) as fs:
        assert fs.ls("/t", detail=False) == ["/t/day.csv"]
    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/t/day.csv") == b"old"
        assert vol.heal(verify=True).clean
        assert raw_listdir_sync(vol, "/t") == [temporary.name, "day.csv"], "it has been idle for less than a day"

        vol.write_bytes(f"/t/{temporary.name}.saved", b"not temporary")
        for name in raw_listdir_sync(vol, "/t"):
            vol.utime(f"/t/{name}", (0, 0))
        assert vol.heal(verify=True).clean
        assert files_in_volume(vol) == {"day.csv": b"old", f"{temporary.name}.saved": b"not temporary"}
        assert temporary.name not in raw_listdir_sync(vol, "/t")
    assert_clean(run, spec, STRICT.replicas)
