"""The record of missed changes, as bytes and as text."""

import stat
from types import SimpleNamespace

import pytest

from volgraph.graph import NULL_GFID, Gfid, Iatt
from volgraph.graph.types import Stat
from volgraph.translators.common.missed_changes import (
    ALL_REPLICAS,
    MOVED,
    NOTHING,
    UNKNOWN,
    MissedChange,
    PreImage,
    pack,
    pack_pre_image,
    unpack,
)

GFID = Gfid(b"\xfb\xff" * 8)
FILE = Stat(stat.S_IFREG | 0o644, st_size=4097, st_mtime_ns=1_700_000_000_123_000_000)


@pytest.mark.parametrize("name", [b"", MOVED])
@pytest.mark.parametrize(
    "iatt",
    [
        Iatt(GFID, FILE),
        Iatt(GFID, Stat(stat.S_IFDIR | 0o755)),
        Iatt(NULL_GFID, FILE),
        Iatt(NULL_GFID, Stat(stat.S_IFDIR)),
    ],
    ids=["file", "directory", "file without a gfid", "directory without a gfid"],
)
def test_pack_pre_image_matches_generic_packing(name: bytes, iatt: Iatt) -> None:
    entry = MissedChange(name, ALL_REPLICAS, PreImage.of(iatt))
    assert pack_pre_image(name, iatt) == pack([entry])
    assert list(unpack(pack_pre_image(name, iatt))) == [entry]


def iatt(size: int, seconds: int) -> Iatt:
    return Iatt(GFID, SimpleNamespace(st_mode=stat.S_IFREG | 0o644, st_size=size, st_mtime_ns=seconds * 1_000_000_000))


def test_pre_image_after_lost_reply_matches_old_or_new_state() -> None:
    known = PreImage.of(iatt(6, 100)).or_changed_to(iatt(8, 109))

    assert PreImage.from_text(known.text) == known
    for size, seconds, fits in ((6, 100, True), (8, 109, True), (8, 100, False), (6, 109, False), (7, 109, False)):
        assert known.is_still(iatt(size, seconds)) == fits, (size, seconds)


def test_is_no_newer_accepts_states_up_to_recorded_mtime() -> None:
    known = PreImage.of(iatt(6, 100))

    for size, seconds, fits in ((6, 100, True), (0, 100, True), (9, 50, True), (6, 109, False)):
        assert known.is_no_newer(iatt(size, seconds)) == fits, (size, seconds)
    assert not NOTHING.is_no_newer(iatt(6, 100))
    assert UNKNOWN.is_no_newer(iatt(6, 100))


def test_malformed_pre_image_text_parses_as_unknown() -> None:
    before = PreImage.of(iatt(6, 100)).text
    for damaged in (f"{before}:1", f"{before}:1:2:3", f"{before}:-5:1", f"{before}:x:1", before[:-30]):
        assert PreImage.from_text(damaged) == UNKNOWN
