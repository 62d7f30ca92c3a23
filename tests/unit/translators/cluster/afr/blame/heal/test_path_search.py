"""The heal log's search for paths neither holds lines back nor runs continuously."""

import logging

import anyio
import pytest

from tests.support.clock import virtual_asyncio
from tests.support.cluster.bench import afr_of, mirror
from volgraph.graph import ROOT_GFID, Loc
from volgraph.translators.cluster.afr.mirror.heal import decisions
from volgraph.translators.cluster.afr.mirror.heal.decisions import HOLD_SECONDS, HealStep
from volgraph.translators.cluster.afr.mirror.scan import TreeWalk

pytestmark = [pytest.mark.anyio, virtual_asyncio]

WALK_SECONDS = 20


@pytest.fixture(autouse=True)
def walks(monkeypatch, caplog):
    """Make each listing slow, and return the listed directories."""
    caplog.set_level(logging.INFO, "volgraph.afr")
    listed, list_directory = [], TreeWalk._list

    async def list_slowly(self, gfid):
        listed.append(gfid)
        await anyio.sleep(WALK_SECONDS)
        return await list_directory(self, gfid)

    monkeypatch.setattr(TreeWalk, "_list", list_slowly)
    return listed


def record(bench, loc):
    afr_of(bench).heal_log.record(HealStep.OVERWRITE, loc, [1], [0], "rule")


async def new_file(bench, name):
    await bench.write(name, b"data")
    return (await bench.find(name)).gfid


async def test_slow_walk_logs_gfid_first_and_path_later(caplog):
    async with mirror() as bench:
        gfid = await new_file(bench, "f")
        record(bench, Loc(gfid))
        await anyio.sleep(HOLD_SECONDS + 1)
        assert caplog.messages == [f"mirror: overwriting <gfid:{gfid.text}> on b1 from b0: rule"]
        await anyio.sleep(WALK_SECONDS)
        assert caplog.messages[1:] == [f"mirror: <gfid:{gfid.text}> is /f"]


@pytest.mark.slow
async def test_trickle_of_nameless_files_is_logged_promptly_with_few_walks(caplog, walks):
    async with mirror() as bench:
        for second in range(25 * WALK_SECONDS):
            assert len(caplog.messages) >= second - 2 * HOLD_SECONDS
            record(bench, Loc(afr_of(bench).seams.new_gfid()))
            await anyio.sleep(1)
        assert len(walks) == 3


async def test_close_during_walk_writes_lines_with_known_paths(caplog):
    async with mirror() as bench:
        gfid = await new_file(bench, "f")
        record(bench, Loc(gfid))
        record(bench, Loc(parent=ROOT_GFID, name=b"g"))
        await anyio.sleep(1)
    assert [line.split()[2] for line in caplog.messages] == [f"<gfid:{gfid.text}>", "/g"]


async def test_files_beyond_search_limit_are_logged_only_by_gfid(caplog, monkeypatch):
    monkeypatch.setattr(decisions, "SEARCHED_MAX", 1)
    async with mirror() as bench:
        for gfid in [await new_file(bench, name) for name in "fg"]:
            record(bench, Loc(gfid))
        await anyio.sleep(30 * WALK_SECONDS)
    assert [line.split()[-1] for line in caplog.messages] == ["rule", "rule", "/f"]
