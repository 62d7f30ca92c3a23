"""A heal names what it can find cheaply, and searches a large volume only for conflicts and failures."""

from contextlib import asynccontextmanager

import pytest

import volgraph
from tests.support.mirror_kinds import PAIR, on_both_kinds
from tests.support.mirrors import disk_mirror, recommended_disk_mirror
from volgraph.graph import walk
from volgraph.graph.healing import HealItem, HealReport
from volgraph.testing.in_place import write_in_place
from volgraph.translators.cluster.afr.blame.heal import survey

pytestmark = pytest.mark.anyio

DEEP = "/1/2/3/4/5/6/7/8"


@pytest.fixture(autouse=True)
def every_volume_is_large(monkeypatch):
    monkeypatch.setattr(walk, "SHORT_WALK_ENTRIES", 0)


@pytest.fixture
def listed(monkeypatch):
    """The names that the search for paths has seen."""
    names, listing = set(), walk.listing

    async def recorded(*args):
        found = await listing(*args)
        names.update(found)
        return found

    monkeypatch.setattr(walk, "listing", recorded)
    return names


@asynccontextmanager
async def after_missed_write(tmp_path, name, kind=PAIR):
    mirror = recommended_disk_mirror if kind.is_recommended else disk_mirror
    bricks = [tmp_path / each for each in "abc"]
    for each in bricks:
        each.mkdir()
    async with volgraph.open(mirror(*bricks)) as volume:
        await volume.makedirs(DEEP)
        await volume.write_bytes(f"{DEEP}/old", b"old")
    bricks[2].rename(tmp_path / "offline")
    async with volgraph.open(mirror(*bricks)) as volume:
        await write_in_place(volume, f"{DEEP}/{name}", b"missed")
    (tmp_path / "offline").rename(bricks[2])
    async with volgraph.open(mirror(*bricks, self_heal_daemon=False)) as volume:
        yield volume


@on_both_kinds
async def test_healed_directory_and_its_entry_are_named_without_a_walk(tmp_path, listed, mirror_kind):
    async with after_missed_write(tmp_path, "new", mirror_kind) as volume:
        assert {item.path for item in (await volume.heal()).healed} == {DEEP.encode(), f"{DEEP}/new".encode()}
    assert b"8" not in listed


async def test_surveyed_directory_is_not_listed_for_the_report(tmp_path, listed, monkeypatch):
    monkeypatch.setattr(survey, "LOCKED_ENTRIES", 0)
    monkeypatch.setattr(survey, "LOOKUP_COST", 0)
    async with after_missed_write(tmp_path, "new") as volume:
        (tmp_path / f"c{DEEP}/added").write_bytes(b"out of band")
        (tmp_path / f"c{DEEP}/old").unlink()
        paths = {item.path for item in (await volume.heal()).healed}
    assert paths == {f"{DEEP}{name}".encode() for name in ("", "/new", "/old", "/added")}
    assert (tmp_path / f"a{DEEP}/added").read_bytes() == b"out of band"
    assert not listed


async def test_distant_file_is_searched_for_only_if_the_operator_needs_it(tmp_path):
    path = f"{DEEP}/old".encode()
    async with after_missed_write(tmp_path, "old") as volume:
        assert path in [item.path for item in (await volume.pending()).pending]
        (healed,) = (await volume.heal()).healed
        assert healed.path is None
        for part in ("split_brain", "failed"):
            report = await walk.fill_heal_paths(volume.graph.top, HealReport(**{part: [HealItem(healed.gfid)]}))
            assert report.items[0].path == path
