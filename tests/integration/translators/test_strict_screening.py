"""A scrub finds small objects healthy without a lock, and leaves any difference to the comparison under the lock."""

import errno
import os
import shutil

import anyio
import pytest

import volgraph
from benchmarks.healers import site
from tests.proofs.mutants.strict import wrapping
from tests.support.cluster.mode_specs import local_spec
from tests.support.cluster.strict_healing import new_stores, populate, strict_volume
from volgraph.graph import Loc, NewAttributes, XattropKind
from volgraph.graph.xdata import CONTENT_KEY
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed
from volgraph.translators.cluster.afr.strict.batches import INLINE_BYTES_MAX, Rounds
from volgraph.translators.cluster.afr.strict.screening import Screening

pytestmark = pytest.mark.anyio

FILES = 64
SMALL, LARGE = b"x" * 1024, b"x" * (INLINE_BYTES_MAX + 1)


async def write_files(vol, data=SMALL):
    await vol.mkdir("/d")
    for number in range(FILES):
        await vol.write_bytes(f"/d/{number}", data)


async def fops_of(vol, node, work):
    with vol.profile() as profile:
        await work
    stats = profile.snapshot()[node]
    return {fop: stats[fop].calls for fop in stats}


async def screened(s, path):
    """Return whether a screening finds this object healthy."""
    gfid = s.gfid(path)
    await s.afr.rest()
    return gfid in await Screening(s.afr, [gfid], 1 << 20).run()


# --- costs ------------------------------------------------------------------------------------------------------------


@pytest.mark.virtual_time
@pytest.mark.parametrize(("names", "path"), [("abc", "/"), ("ab", "/"), ("abc", "/d")])
async def test_scrub_of_healthy_objects_locks_and_stores_nothing(names, path):
    async with strict_volume(new_stores(names)) as s:
        await populate(s.vol)
        await s.vol.write_bytes("/d/large", LARGE)
        await s.vol.heal()
        fops = await fops_of(s.vol, "disk-a", s.vol.heal(path, verify=True))
        assert fops.get("inodelk", 0) <= 2  # the history of the root
        assert "xattrop" not in fops


@pytest.mark.virtual_time
@pytest.mark.parametrize(("data", "requests"), [(SMALL, 4), (LARGE, 10)], ids=["small", "large"])
async def test_scrub_of_healthy_files_needs_few_requests(data, requests):
    async with site("recommended") as cluster:
        vol = await cluster.client(polls=False, self_heal_daemon=False)
        await write_files(vol, data)
        await cluster.requests()
        idle = await cluster.requests()
        assert await cluster.requests(vol.heal(verify=True)) - idle <= requests * FILES


@pytest.mark.parametrize("names", ["abc", "ab"])
async def test_new_local_disk_is_filled_by_one_healer(tmp_path, names):
    async with volgraph.open(spec := local_spec(tmp_path, True, names)) as vol:
        await write_files(vol)
    shutil.rmtree(disk := tmp_path / names[-1])
    disk.mkdir()
    async with volgraph.open(spec) as vol:
        fops = await fops_of(vol, "a", vol.heal(accept=names[-1]))
    assert [path.read_bytes() for path in (disk / "d").iterdir()] == [SMALL] * FILES
    assert fops["inodelk"] <= 2 * FILES + 20


# --- differences ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("data", [SMALL, LARGE], ids=["small", "large"])
@pytest.mark.parametrize("names", ["abc", "ab"])
async def test_scrub_finds_a_rotten_last_byte_that_has_kept_the_size_and_times(tmp_path, names, data):
    async with volgraph.open(spec := local_spec(tmp_path, True, names)) as vol:
        await vol.write_bytes("/f", data)
    before = (rotten := tmp_path / "b/f").stat()
    rotten.write_bytes(data[:-1] + b"y")
    os.utime(rotten, ns=(before.st_atime_ns, before.st_mtime_ns))
    async with volgraph.open(spec) as vol:
        report = await vol.heal(verify=True)
    has_majority = len(names) == 3
    assert (rotten.read_bytes() == data, not report.split_brain) == (has_majority, has_majority)


DAMAGE = {
    "mode": lambda s, call, loc: s.bricks["c"].setattr(call, loc, NewAttributes(0o711)),
    "owner": lambda s, call, loc: s.bricks["c"].setattr(call, loc, NewAttributes(uid=4321)),
    "xattr": lambda s, call, loc: s.bricks["c"].setxattr(call, loc, {"user.added": b"1"}),
    "counter": lambda s, call, loc: s.bricks["c"].xattrop(
        call, loc, XattropKind.ADD_ARRAY, {s.afr.replicas.keys.pending[0]: packed(Kind.DATA, 1)}
    ),
}


@pytest.mark.virtual_time
@pytest.mark.parametrize("path", ["/f", "/d"])
@pytest.mark.parametrize("damage", DAMAGE)
async def test_object_with_other_attributes_on_one_replica_is_not_healthy(path, damage):
    async with strict_volume() as s:
        await populate(s.vol)
        assert await screened(s, path)
        await DAMAGE[damage](s, s.afr.replicas.own_call(), Loc(s.gfid(path)))
        assert not await screened(s, path)


@pytest.mark.parametrize("change", [os.unlink, lambda path: path.with_name("added").touch()], ids=["rm", "touch"])
async def test_scrub_repairs_a_directory_that_was_changed_out_of_band(tmp_path, change):
    async with volgraph.open(spec := local_spec(tmp_path, True)) as vol:
        await populate(vol)
    async with volgraph.open(spec) as vol:
        await vol.heal()
        change(tmp_path / "c/d/g")
        assert (await vol.heal(verify=True)).clean
    assert sorted(os.listdir(tmp_path / "c/d")) == ["e", "g"]


@pytest.mark.virtual_time
@pytest.mark.parametrize(("path", "fop"), [("/f", "lookup"), ("/large", "rchecksum"), ("/d", "readdirp")])
async def test_object_that_one_replica_cannot_read_is_not_healthy(path, fop):
    async with strict_volume() as s:
        await populate(s.vol)
        await s.vol.write_bytes("/large", LARGE)
        assert await screened(s, path)
        s.refuse("c", fop, errno.EIO)
        assert not await screened(s, path)


@pytest.mark.virtual_time
@pytest.mark.parametrize(("contents", "is_whole"), [(b"old", True), (b"o", False)])
async def test_contents_that_all_replicas_cut_short_are_read_again(contents, is_whole):
    """A read stops before a bad sector, and only the next one fails."""

    async def inline(real, rounds, inline_bytes):
        await real(rounds, inline_bytes)
        for seen in (seen for file in rounds._files.values() for seen in file.seen.values()):
            seen.xdata = {**seen.xdata, CONTENT_KEY: contents}

    async with strict_volume() as s:
        await populate(s.vol)
        s.refuse("c", "rchecksum", errno.EIO)
        with wrapping(Rounds, "_look_up", inline)():
            assert await screened(s, "/f") == is_whole


@pytest.mark.virtual_time
async def test_copy_whose_sync_has_failed_is_not_healthy_although_its_cache_is_equal():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", SMALL)
        assert await screened(s, "/f")
        (store := s.bricks["c"].store).writeback_error = errno.EIO
        with pytest.raises(OSError, match="Input/output"):
            store.sync_all()
        store.writeback_error = 0
        assert s.tree("c")["/f"] == SMALL
        assert not await screened(s, "/f")


@pytest.mark.virtual_time
async def test_counter_of_a_translator_above_is_confirmed_by_a_second_lookup():
    async def add_after_first(real, rounds, inline_bytes):
        await real(rounds, inline_bytes)
        await add()

    def add():
        counter = {"trusted.glusterfs.shard.file-size": bytes(7) + b"\1"}
        return s.afr.xattrop(s.afr.replicas.own_call(), Loc(gfid), XattropKind.ADD_ARRAY64, counter)

    async with strict_volume() as s:
        await s.vol.write_bytes("/f", SMALL)
        gfid = s.gfid("/f")
        await add()
        assert await screened(s, "/f")
        with wrapping(Rounds, "_look_up", add_after_first)():
            assert not await screened(s, "/f")


@pytest.mark.virtual_time
async def test_scrub_that_loses_a_replica_during_a_screening_is_incomplete():
    async def cut(real, screening, files):
        s.links["c"].go_down()
        await anyio.sleep(0.01)
        await real(screening, files)

    async with strict_volume() as s:
        await populate(s.vol)
        with wrapping(Screening, "_compare_contents", cut)():
            assert "c" in (await s.vol.heal(verify=True)).uncompared
