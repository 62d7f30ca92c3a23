"""Listings omit staged files, and they expire: in a scrub, or when they keep a directory from being removed."""

import errno
from random import Random

import attrs
import pytest

import volgraph
from tests.support.listings import raw_listdir
from volgraph import testing
from volgraph.graph.staging import staged_name
from volgraph.translators import Afr, Client, Memory, Server

pytestmark = pytest.mark.anyio

DAY = 24 * 3600
OLD, YOUNG = (staged_name(b"f", Random(seed)).decode() for seed in range(2))


async def leave(vol, path, idle=0):
    async with vol.open(path, "xb") as file:
        await file.write(b"half")
    await vol.utime(path, (0, (await vol.stat(path)).st_mtime - idle))


async def rmdir(vol):
    await vol.rmdir("/d")


async def rename_onto(vol):
    await vol.makedirs("/source", exist_ok=True)
    await vol.rename("/source", "/d")
    await vol.rmdir("/d")


each_removal = pytest.mark.parametrize("remove", [rmdir, rename_onto])


async def test_listings_omit_a_running_put(vol):
    async def upload():
        yield bytes(2 << 20)
        assert len(await raw_listdir(vol, "/d")) == 1
        assert await vol.listdir("/d") == []
        assert [entry async for entry in vol.scandir("/d")] == []
        assert [step async for step in vol.walk("/d")] == [("/d", [], [])]

    await vol.mkdir("/d")
    await vol.put("/d/order", upload())
    assert await vol.listdir("/d") == ["order"]


async def test_similar_names_and_directories_stay_visible(scratch):
    files = [f"{OLD}.saved", ".volgraph-put-notes", ".f.0123456789ab", ".f.0123456789ab.removed"]
    for name in files:
        await leave(scratch, name, 2 * DAY)
    await scratch.mkdir(OLD)
    await scratch.symlink("nowhere", YOUNG)
    assert sorted(await scratch.listdir("/")) == sorted([*files, OLD])


@each_removal
async def test_removal_of_a_directory_expires_old_files_and_names_the_others(vol, remove):
    await vol.mkdir("/d")
    await leave(vol, f"/d/{OLD}", DAY + 60)
    await leave(vol, f"/d/{YOUNG}", DAY - 60)

    with pytest.raises(OSError) as caught:
        await remove(vol)
    assert (caught.value.errno, YOUNG in str(caught.value), OLD in str(caught.value)) == (errno.ENOTEMPTY, True, False)
    assert await raw_listdir(vol, "/d") == [YOUNG]

    await vol.utime(f"/d/{YOUNG}", (0, 0))
    await remove(vol)
    assert await raw_listdir(vol) == []


@each_removal
async def test_directory_with_other_entries_is_left_unchanged(scratch, remove):
    await scratch.makedirs("/d/kept")
    await leave(scratch, f"/d/{OLD}", 2 * DAY)
    with pytest.raises(OSError) as caught:
        await remove(scratch)
    assert (caught.value.errno, await raw_listdir(scratch, "/d")) == (errno.ENOTEMPTY, [OLD, "kept"])


async def test_owner_of_a_directory_expires_the_file_of_another_user(scratch):
    await scratch.chmod("/", 0o777)
    user = volgraph.Volume(scratch.graph)
    user._caller.call = attrs.evolve(user._caller.call, uid=1000, gid=1000)
    await user.mkdir("/d")
    await user.chmod("/d", 0o777)
    await leave(scratch, f"/d/{OLD}", 2 * DAY)
    await user.rmdir("/d")
    assert await raw_listdir(scratch) == []


async def test_rmtree_removes_staged_files_of_any_age(vol):
    await vol.makedirs("/d/e")
    for path in (f"/{YOUNG}", f"/d/e/{YOUNG}"):
        await leave(vol, path)
    await vol.rmtree("/")
    assert await raw_listdir(vol) == []


@pytest.mark.virtual_time
@pytest.mark.parametrize(("host", "skew"), [("client", 2 * DAY), ("bricks", -2 * DAY)])
async def test_one_wrong_clock_expires_nothing(host, skew):
    network = testing.SimNetwork(1)
    seams = {name: testing.simulated(1, name, network) for name in ("client", "bricks")}
    server = Server("server", [Memory("brick")], auth={"brick": "*"})
    client = Client("client", remote_host="bricks", remote_subvolume="brick")
    async with volgraph.open(server, seams=seams["bricks"]), volgraph.open(client, seams=seams["client"]) as vol:
        seams[host].clock.skew_seconds += skew
        await vol.mkdir("/d")
        await leave(vol, f"/d/{YOUNG}")

        await vol.scrub()
        with pytest.raises(OSError, match=YOUNG):
            await vol.rmdir("/d")


@pytest.mark.parametrize("replicas", ["ab", "abc"])
async def test_scrub_reports_the_leftovers_of_transactions_and_removes_none(replicas):
    async with volgraph.open(Afr.recommended("mirror", [Memory(name) for name in replicas])) as vol:
        await vol.makedirs("/d/.table.0123456789ab.removed")
        files = ["/d/.a.csv.30df955d3f53", "/d/.b.csv.30df955d3f53.removed"]
        for path in (*files, f"/d/{OLD}", "/d/.profile"):
            await leave(vol, path, 30 * DAY)
        visible = sorted(await vol.listdir("/d"))

        report = await vol.scrub()

        assert report.clean
        assert report.leftovers == [*map(str.encode, files), b"/d/.table.0123456789ab.removed"]
        assert (len(visible), await raw_listdir(vol, "/d")) == (4, visible)
