"""The healer does not take a failed request for proof that an object is absent."""

import errno
import logging
from contextlib import contextmanager

import pytest

from tests.support.cluster.bench import afr_of, heal_and_check, mirror
from volgraph.graph import ROOT_GFID, Call, Loc, fail, host
from volgraph.graph.status import Code
from volgraph.graph.status.diagnosis import investigate
from volgraph.graph.status.probe import probe
from volgraph.graph.xdata import PATH_KEY
from volgraph.translators.cluster.afr.blame.heal.renames import is_below
from volgraph.translators.cluster.afr.blame.heal.run import Run
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.heal import conflict_copies

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


@contextmanager
def failing(bench, matches, code=errno.EMFILE):
    for link in bench.links:
        link.refuse = lambda fop, args: fail(code, fop) if matches(fop, args) else None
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


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOTCONN, host.EUCLEAN, errno.EACCES], ids=host.errorcode.get)
async def test_unreadable_directory_neither_blocks_heal_nor_hides_backup(code):
    async with mirror(quorum_type="none") as bench:
        unreadable = await bench.mkdir("bad")
        await bench.mkdir("d")
        parent = await bench.mkdir("d/s")
        await bench.write("d/s/f", b"old")
        await afr_of(bench).rest()
        with bench.offline(1):
            await bench.bricks[1].rename(Call(), Loc(parent=parent, name=b"f"), Loc(parent=parent, name=b"backup"))
            await bench.write("d/s/f", b"new")
            await afr_of(bench).rest()
        with failing(bench, lambda fop, args: fop == "opendir" and args[1].gfid == unreadable, code):
            await heal_and_check(bench)
        assert [await bench.read("d/s/f"), await bench.read("d/s/backup")] == [b"new", b"old"]


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOTCONN], ids=host.errorcode.get)
async def test_status_reports_failed_comparison_as_unchecked(code):
    async with mirror() as bench:
        with failing(bench, lambda fop, args: fop == "opendir", code):
            assert [problem.code for problem in await investigate(bench.top)] == [Code.UNCHECKED]


async def test_lookup_survives_replica_going_offline_during_path_query():
    async with mirror(quorum_type="none") as bench:
        await bench.mkdir("d")
        await afr_of(bench).rest()
        with bench.offline(1):
            await bench.rename("d", "e")
            await afr_of(bench).rest()
        stale = bench.links[1]

        def disconnect(fop, args):
            if fop == "getxattr" and PATH_KEY in args:
                stale.go_down()
                return fail(errno.ENOTCONN, fop)
            return None

        stale.refuse = disconnect
        assert (await bench.find("e")).is_dir
        assert not stale.reachable


async def test_failed_lookup_by_gfid_does_not_let_write_reach_backup():
    async with mirror() as bench:
        await bench.write("f", b"old")
        await afr_of(bench).rest()
        by_gfid, errors = Loc((await bench.find("f")).gfid), iter([fail(errno.EIO)])
        await bench.bricks[1].rename(Call(), await bench.loc("f"), await bench.loc("backup"))
        bench.links[1].refuse = lambda fop, args: next(errors, None) if (fop, args[1]) == ("lookup", by_gfid) else None
        await bench.write("f", b"new")
        assert next(errors, None) is None
        assert bench.bricks[1].image()["/backup"].content == b"old"


async def test_failed_directory_heal_does_not_lose_archived_version():
    async with mirror(quorum_type="none") as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"archived")
        await afr_of(bench).rest()
        with bench.offline(1):
            await bench.rename("d", "archive")
            await bench.mkdir("d")
            await afr_of(bench).rest()
        afr_of(bench).outdated.abandon(0)
        with bench.offline(0):
            await bench.write("d/f", b"new")
            await afr_of(bench).rest()
        with failing(bench, lambda fop, args: fop == "entrylk" and Loc(ROOT_GFID) in args):
            assert not (await afr_of(bench).heal()).clean
        await heal_and_check(bench)
        assert [await bench.read(f"archive/{name}") for name in await bench.names("archive")] == [b"new", b"archived"]
