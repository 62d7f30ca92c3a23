"""Off-site copies, with their history, clocks and index cache."""

import gzip
import json
import shutil
import time
from datetime import datetime
from itertools import product

import pytest

import volgraph
from tests.support.cases import nightly, nightly_except, soak, soak_except
from tests.support.gluster.volfiles import volume
from tests.support.releases.checkouts import CURRENT, LAST, THIRD, since
from tests.support.releases.volumes import (
    AFTER,
    BEFORE,
    NEW_FILES,
    OLD_FILES,
    above_mirror,
    assert_same_files,
    assert_whole,
    expanded,
    files_in_volume,
    first_and_last,
    secret,
    session,
    succeed,
    writes,
)
from volgraph.translators.features.follow import store

DAY = 86400


def followed_mirror(release, directory, option):
    """Return the spec of a mirror with an off-site copy in `far`. `option` is the kind of its secret, if any."""
    (directory / "far").mkdir()
    far = volume("far", "storage/posix", {"directory": directory / "far"})
    key = secret(release, directory, option) if option else {}
    return above_mirror(directory, "features/follow", {"target": "far", **key}, far)


def replace_disks(directory):
    for name in "ab":
        shutil.rmtree(directory / name)
        (directory / name).mkdir()
    for record in directory.glob(".*.bricks"):  # as on a new machine
        record.unlink()


@pytest.mark.parametrize("version", soak_except(since(THIRD), ci=[THIRD], nightly=[LAST]))
@pytest.mark.parametrize("option", [None, nightly("key-file"), "passphrase-file"])
def test_released_offsite_copy_is_continued_and_restored(release, option, tmp_path, run):
    def objects():
        files = (path for path in (tmp_path / "far").rglob("*") if ".glusterfs" not in path.parts and path.is_file())
        return {(path, path.stat().st_ino) for path in files if not path.match(".volgraph/meta/*")}

    spec = followed_mirror(release, tmp_path, option)
    release.play(session(spec, [*BEFORE, ("heal",), *AFTER, ("heal",)]))
    assert (tmp_path / "far/t/long").exists() == (option is None)

    succeed(run, "cp", spec, f"{spec}:/later")
    before = objects()
    CURRENT.command("heal", spec)  # it may update rows whose mtime the release took from the other replica
    assert (len(objects() - before), before - objects()) == (1, set()), "the release's objects are not sent again"
    for first_copy in (tmp_path / "far/.volgraph/meta").glob("[io]*"):
        first_copy.unlink()

    replace_disks(tmp_path)
    succeed(run, "restore", spec)
    assert_whole(spec)
    assert CURRENT.command("cat", f"{spec}:/later") == spec.read_text()


@pytest.mark.parametrize("version", [THIRD])
@pytest.mark.parametrize("option", [None, "key-file"])
def test_released_offsite_copy_restores_and_starts_history(release, option, tmp_path, run):
    spec = followed_mirror(release, tmp_path, option)
    release.play(session(spec, [*BEFORE, ("heal",), *AFTER, ("heal",)]))
    replace_disks(tmp_path)

    succeed(run, "restore", spec)
    assert_whole(spec)

    with volgraph.open_sync(spec) as vol:
        first = vol.list_offsite()[0]
        vol.rmtree("/t")
        assert vol.heal().clean
        assert vol.check_offsite().is_whole
        assert vol.restore_offsite(as_of=first.time).is_whole
    assert_whole(spec)


@pytest.mark.parametrize(
    ("version", "option"),
    nightly_except(
        product(since("0.3.0"), [None, "key-file"]),
        ci=[("0.3.0", None), ("0.4.0", "key-file"), ("0.5.0", None), (LAST, "key-file")],
    ),
)
def test_released_offsite_history_is_restored_and_continued(release, option, tmp_path, run):
    def state_at(moment, to):
        CURRENT.command("restore", "--as-of", moment, "--to", to, spec, "/t")
        with volgraph.open_sync(spec) as vol:
            return files_in_volume(vol, f"{to}/t")

    spec = followed_mirror(release, tmp_path, option)
    release.play(session(spec, [*BEFORE, ("heal",)]))
    first = datetime.now()
    release.play(session(spec, [*AFTER, ("heal",)]))
    second = datetime.now()
    replace_disks(tmp_path)

    succeed(run, "restore", spec)
    assert_whole(spec)
    CURRENT.play(session(spec, [("rmtree", "/t"), *writes({"later": b"current"}), ("heal",)]))
    third = datetime.now()

    assert_same_files(state_at(first, "/first"), expanded(OLD_FILES))
    assert_same_files(state_at(second, "/second"), NEW_FILES)
    succeed(run, "heal", spec)
    succeed(run, "restore", "--check", spec)
    CURRENT.play(session(spec, [("rmtree", "/t"), ("heal",)]))
    assert_same_files(state_at(third, "/third"), {"later": b"current"})


# --- clocks and the index cache ---------------------------------------------------------------------------------------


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


@first_and_last("0.4.0")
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


@first_and_last("0.4.0")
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


ROUNDS = """
import ast, sys, time, volgraph
from volgraph.graph.runtime.seams import Clock, Seams
from volgraph.translators.features.follow import store
store.SEGMENTS_BEFORE_SNAPSHOT = int(sys.argv[3])

class Shifted(Clock):
    def time_ns(self):
        return time.time_ns() + days * 86400 * 10**9

for days, data in ast.literal_eval(sys.argv[2]):
    with volgraph.open_sync(sys.argv[1], seams=Seams(clock=Shifted())) as vol:
        if data:
            vol.write_bytes("/f", data)
        assert vol.heal().clean
"""


@pytest.mark.parametrize("segments_before_snapshot", [1, soak(100)])
def test_history_with_future_dates_restores_continues_and_expires(releases, segments_before_snapshot, tmp_path):
    """0.3.0 is the only release that keeps a history without clock fields."""

    def send(checkout, *rounds):
        checkout.python(ROUNDS, spec, repr(rounds), segments_before_snapshot)

    def versions():
        with volgraph.open_sync(spec) as vol:
            assert vol.check_offsite().is_whole
            for point in vol.list_offsite("/f"):
                assert vol.restore_offsite("/f", as_of=point.time, to="/old").is_whole
                yield vol.read_bytes("/old/f")
                vol.rmtree("/old")

    release, spec = releases("0.3.0"), offsite_spec(tmp_path)
    send(release, (-12, b"first"), (400, b"ahead"), (-11, b"corrected"))

    send(CURRENT, (-10, b"upgraded"))
    assert list(versions()) == [b"first", b"ahead", b"corrected", b"upgraded"]
    with volgraph.open_sync(spec) as vol:
        assert [each.code for each in vol.health().findings] == ["clock-behind"]
        with pytest.raises(OSError, match="--as-of"):
            vol.restore_offsite("/f", as_of=time.time() - 10.5 * DAY, to="/old")

    send(CURRENT, *((day, None) for day in range(-10, -4)))
    assert list(versions()) == [b"first", b"ahead", b"corrected", b"upgraded"]
    send(CURRENT, *((day, None) for day in range(-4, 1)))
    assert list(versions()) == [b"upgraded"]
