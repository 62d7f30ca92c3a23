"""The healer does not take a failed request for proof that an object is absent."""

import errno
import logging
from contextlib import contextmanager

import pytest

from tests.support.cluster.bench import afr_of, heal_and_check, mirror
from volgraph.graph import ROOT_GFID, Call, Loc, fail
from volgraph.graph.status.probe import probe
from volgraph.graph.xdata import PATH_KEY
from volgraph.translators.cluster.afr import superblock
from volgraph.translators.cluster.afr.heal import conflict_copies
from volgraph.translators.cluster.afr.heal.renames import is_below
from volgraph.translators.cluster.afr.heal.run import Run

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@contextmanager
def failing(bench, matches):
    for link in bench.links:
        link.refuse = lambda fop, args: fail(errno.EMFILE, fop) if matches(fop, args) else None
    yield
    for link in bench.links:
        link.refuse = lambda fop, args: None


async def test_failed_path_query_does_not_empty_renamed_directory():
    async with mirror(quorum_type="none") as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"archived")
        await afr_of(bench).rest()
        with bench.offline(1):
            await bench.top.rename(Call(), Loc(parent=ROOT_GFID, name=b"d"), Loc(parent=ROOT_GFID, name=b"archive"))
            await bench.mkdir("d")
            await afr_of(bench).rest()
        afr_of(bench).outdated.abandon(0)
        with bench.offline(0):
            await bench.top.unlink(Call(), Loc(parent=(await bench.find("d")).gfid, name=b"f"))
            await afr_of(bench).rest()
        with failing(bench, lambda fop, args: fop == "getxattr" and PATH_KEY in args):
            await afr_of(bench).heal()
        await heal_and_check(bench)
        assert await bench.read("archive/f") == b"archived"


async def test_failed_lookup_keeps_conflict_copy_listed_and_is_logged(caplog):
    caplog.set_level(logging.DEBUG, "volgraph.afr")
    name = b"f.conflict-b-2026-01-01"
    async with mirror() as bench:
        afr = afr_of(bench)
        await bench.write(name.decode(), b"version")
        await conflict_copies.record_conflict_copies(afr, ROOT_GFID, [name])
        with failing(bench, lambda fop, args: fop == "lookup" and args[1].name == name):
            await conflict_copies.prune_conflict_copies(afr)
        assert await conflict_copies.count_conflict_copies(afr) == 1
    assert f"[Errno {errno.EMFILE}]" in caplog.text


async def test_failed_search_counts_object_as_below_a_conflict():
    async with mirror() as bench:
        await bench.write("f", b"")
        afr, gfid, in_conflict = afr_of(bench), (await bench.find("f")).gfid, [(ROOT_GFID, b"d")]
        assert not await is_below(afr, Run(), gfid, in_conflict)
        with failing(bench, lambda fop, args: fop == "opendir"):
            assert await is_below(afr, Run(), gfid, in_conflict)


async def test_status_counts_conflict_copies_despite_unreadable_last_use():
    name = b"f.conflict-b-2026-01-01"
    async with mirror() as bench:
        afr = afr_of(bench)
        await bench.write(name.decode(), b"version")
        await conflict_copies.record_conflict_copies(afr, ROOT_GFID, [name])
        (key,) = superblock.keys(afr.name, ["last_used_ns"])
        with bench.offline(1), failing(bench, lambda fop, args: fop == "lookup" and key in (args[0].xdata or ())):
            assert (await probe([afr]))[afr.name].conflict_copies == 1
