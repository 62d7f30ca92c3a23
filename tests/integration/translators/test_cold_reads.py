"""The first reads of a mirror's new owner. They are cheap, and never show a bad copy on `a`, which it prefers."""

import asyncio
import errno
import os
from contextlib import asynccontextmanager
from itertools import product

import attrs
import pytest

import volgraph
from tests.support.simulation.steady import python_calls
from volgraph.graph import Call, Gfid, Loc, XattropKind
from volgraph.testing import simulated
from volgraph.translators import Afr, Cipher, Memory, Posix, Trash
from volgraph.translators.storage.strict.parking import RECORD_KEY
from volgraph.translators.storage.strict.terms import Record

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

DIRECTORY = "/srv/app/data"
PATH, MTIME_NS, FILES = f"{DIRECTORY}/0", 10**18, 64

each_mirror = pytest.mark.parametrize("names", ["ab", "abc"])


@attrs.define
class Owner:
    vol: volgraph.Volume
    bricks: list[Posix]
    gfid: Gfid
    """That of `PATH`."""

    def on_a(self, path=PATH):
        return f"{self.bricks[0].directory}{path}"

    async def store_record(self, packed, bricks):
        for brick in bricks:
            await brick.xattrop(Call(pid=-6), Loc(self.gfid), XattropKind.GET_AND_SET, {RECORD_KEY: packed})

    def spoil_data(self):
        """Change what no comparison of the attributes would notice."""
        with open(self.on_a(), "r+b") as file:
            file.write(b"old")


@asynccontextmanager
async def new_owner(top, names, files=1, above=lambda node: node, below=lambda node: node):
    """Store files through one owner, and yield the next, which has seen only their directory."""

    def connect():
        seams = simulated(0)
        disk = seams.blocking.disk
        disk.fsync = disk.fdatasync = disk.syncfs = lambda fd: None
        bricks[:] = [Posix(name, directory=top / name) for name in names]
        replicas = [below(brick) for brick in bricks]
        mirror = Afr("mirror", replicas, read_subvolume=replicas[0].name, self_heal_daemon=False)
        return volgraph.open(above(mirror), seams=seams)

    bricks = []
    for name in names:
        (top / name).mkdir()
    async with connect() as vol:
        await vol.makedirs(DIRECTORY)
        for number in range(files):
            await vol.write_bytes(f"{DIRECTORY}/{number}", b"new")
        await vol.utime(PATH, ns=(0, MTIME_NS))
        gfid = (await vol._paths.find(PATH)).found.gfid
    async with connect() as vol:
        await vol.stat("/")
        await vol.stat(DIRECTORY)
        await asyncio.sleep(3)
        yield Owner(vol, bricks, gfid)


async def walked(vol):
    return [(sorted(directories), sorted(others)) async for _, directories, others in vol.walk(DIRECTORY)]


# --- costs ------------------------------------------------------------------------------------------------------------


@each_mirror
@pytest.mark.parametrize(("call", "calls_max"), [("stat", 290), ("read_bytes", 440), ("listxattr", 410)])
async def test_first_touch_of_a_file_is_cheap(tmp_path, names, call, calls_max):
    async with new_owner(tmp_path, names, FILES) as owner:
        with python_calls() as counts:
            for number in range(FILES):
                await getattr(owner.vol, call)(f"{DIRECTORY}/{number}")
    assert counts["call"] / FILES <= calls_max


@each_mirror
async def test_walk_does_little_work_for_each_file(tmp_path, names):
    async with new_owner(tmp_path, names, FILES) as owner:
        with python_calls() as counts:
            [(_, files)] = await walked(owner.vol)
    assert len(files) == FILES
    assert counts["call"] / FILES <= 40


@each_mirror
async def test_small_directory_takes_one_fop_of_one_replica(tmp_path, names):
    async with new_owner(tmp_path, names) as owner:
        vol = owner.vol
        await vol.mkdir("/new")
        for state in ("held", "released"):
            await vol.write_bytes(f"/new/{state}", b"")
            await asyncio.sleep(3 if state == "released" else 0)
            await vol.listdir("/new")
            with vol.profile() as profile:
                assert state in await vol.listdir("/new")
            fops = {(name, fop) for name in names for fop in profile.snapshot()[name].fops}
            assert {each for each in fops if each[1] != "resolve"} == {("a", "readdir")}, state


# --- bad copies of a file ---------------------------------------------------------------------------------------------


async def is_of_an_older_term(owner):
    await owner.store_record(Record(1, 1).pack(), owner.bricks[1:])
    owner.spoil_data()


async def is_partial(owner):
    await owner.store_record(Record(partial=True).pack(), owner.bricks[:1])
    owner.spoil_data()


async def has_a_damaged_record(owner):
    await owner.store_record(b"damaged", owner.bricks[:1])
    owner.spoil_data()


async def has_a_failed_sync(owner):
    owner.bricks[0].brick.failed_syncs.add(owner.gfid)
    owner.spoil_data()


async def is_unverified(owner):
    brick = owner.bricks[0].brick
    brick.recent.mark(owner.gfid)
    brick.owner.suspect = True
    for path in ("/", "/srv", "/srv/app", DIRECTORY):
        brick.parking.verify((await owner.vol._paths.find(path)).found.gfid)
    owner.spoil_data()


async def is_cut(owner):
    os.truncate(owner.on_a(), 1)


async def is_replaced(owner):
    with open(owner.on_a() + ".new", "wb") as file:
        file.write(b"old")
    os.rename(file.name, owner.on_a())


BAD_COPIES = [is_of_an_older_term, is_partial, has_a_damaged_record, has_a_failed_sync, is_unverified, is_cut]


@pytest.mark.parametrize(("names", "spoil"), [*product(["ab", "abc"], BAD_COPIES), ("abc", is_replaced)])
async def test_first_stat_and_read_avoid_a_bad_copy(tmp_path, names, spoil):
    async with new_owner(tmp_path, names) as owner:
        await spoil(owner)
        st = await owner.vol.stat(PATH)
        assert (st.st_size, st.st_mtime_ns) == (3, MTIME_NS)
        assert await owner.vol.read_bytes(PATH) == b"new"


@pytest.mark.parametrize("layer", ["trash", "cipher"])
async def test_first_stat_through_a_layer_avoids_an_older_term(tmp_path, layer):
    (key := tmp_path / "key").write_text("00" * 32)
    key.chmod(0o600)
    layers = {
        "trash": {"above": lambda node: Trash("trash", [node])},
        "cipher": {"below": lambda node: Cipher(f"{node.name}-cipher", [node], key_file=key)},
    }
    async with new_owner(tmp_path, "abc", **layers[layer]) as owner:
        await owner.store_record(Record(1, 1).pack(), owner.bricks[1:])
        os.utime(owner.on_a())
        assert (await owner.vol.stat(PATH)).st_mtime_ns == MTIME_NS


# --- listings ---------------------------------------------------------------------------------------------------------


@each_mirror
async def test_walk_omits_entries_that_were_added_out_of_band(tmp_path, names):
    async with new_owner(tmp_path, names) as owner:
        os.mkdir(owner.on_a(f"{DIRECTORY}/directory"))
        os.mknod(owner.on_a(f"{DIRECTORY}/file"))
        assert await walked(owner.vol) == [([], ["0"])]


async def test_walk_reports_a_damaged_directory(tmp_path):
    def stat(path, *args, **options):
        if os.fsencode(path).endswith(b"damaged"):
            raise OSError(errno.EIO, "injected")
        return os.stat(path, *args, **options)

    async with new_owner(tmp_path, "abc") as owner:
        await owner.vol.mkdir(f"{DIRECTORY}/damaged")
        await asyncio.sleep(3)
        owner.bricks[0].disk.stat = stat  # all bricks share it
        with pytest.raises(OSError):
            await walked(owner.vol)
        del owner.bricks[0].disk.stat


async def test_directory_that_outgrows_one_page_is_listed_whole(tmp_path, monkeypatch):
    monkeypatch.setattr("volgraph.translators.storage.posix.fops.readdir.LISTING_BYTES_MAX", 400)
    async with new_owner(tmp_path, "abc", 9) as owner:
        assert await walked(owner.vol) == [([], list("012345678"))]


async def test_owner_cannot_list_a_small_directory_without_read_permission():
    async with volgraph.open(Memory("brick")) as vol:
        await vol.mkdir("/d", 0o300)
        await vol.chown("/d", 1000, 1000)
        vol._caller.call.uid = 1000
        with pytest.raises(PermissionError):
            await vol.listdir("/d")
