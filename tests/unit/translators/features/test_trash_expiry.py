"""features/trash: what expires for space and by age, also with wrong clocks."""

import errno
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.listings import raw_listdir
from tests.support.mirrors import recommended_memory_mirror
from tests.support.trash import replace, trashed_files
from volgraph import Graph, testing
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, Memory, Server, Trash, Unify
from volgraph.translators.base import Files
from volgraph.translators.features.trash.clock import READINGS_MAX
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

HOUR, DAY, MIB = 3600, 86400, 1 << 20


def opened(child=None, **options):
    child = child or Memory("brick", size_limit=16 * MIB)
    return volgraph.open(Trash("trash", [child], **options), seams=testing.simulated(0))


async def remove(vol, path, contents=b"x"):
    await vol.write_bytes(path, contents)
    await vol.unlink(path)


async def paths_in_trash(vol):
    return [item.path for item in await vol.list_trash()]


# --- space ------------------------------------------------------------------------------------------------------------


async def test_large_removal_stays_while_there_is_space():
    async with opened() as vol:
        for number in range(12):
            await remove(vol, f"/{number}.jpg", b"x" * MIB)
        await anyio.sleep(3 * HOUR)

        assert len(await vol.list_trash()) == 12


async def rewrite_by_rename(vol, contents):
    await vol.write_bytes("/temporary", contents)
    await vol.rename("/temporary", "/busy")


REWRITES = {
    "put": lambda vol, contents: vol.put("/busy", contents),
    "rename": rewrite_by_rename,
    "unlink": lambda vol, contents: remove(vol, "/busy", contents),
}


@pytest.mark.slow
@pytest.mark.parametrize("max_size", [None, "4MB"])
@pytest.mark.parametrize("rewrite", REWRITES)
async def test_replaced_versions_expire_before_a_removed_file(rewrite, max_size):
    async with opened(copy_interval=0, max_size=max_size) as vol:
        await remove(vol, "/thesis")
        for _ in range(30):
            await anyio.sleep(5 * 60)
            await REWRITES[rewrite](vol, b"x" * MIB)
        await anyio.sleep(2 * HOUR)

        assert (await paths_in_trash(vol))[0] == "/thesis"
        assert len(await vol.list_trash("/busy")) < (5 if max_size else 16)
        assert len(await vol.listdir(f"/.trashcan/{vol._caller.call.uid}")) <= len(await vol.list_trash())


async def test_expiry_of_a_replaced_version_leaves_the_removed_directory_whole():
    async with opened() as vol:
        await vol.mkdir("/d")
        await vol.write_bytes("/d/f", b"x" * 8 * MIB)
        await replace(vol, "/d/f")
        await vol.rmtree("/d")
        await vol.write_bytes("/large", b"x" * 10 * MIB)

        await vol.restore_trash("/d")
        assert (await vol.read_bytes("/d/f"), await vol.list_trash()) == (b"new", [])


async def copy_in(vol, data, directory):
    (directory / "source").write_bytes(data)
    await vol.copy_in(directory / "source", "/f")


WRITES = {
    "stream": lambda vol, data, _: vol.put("/f", iter([data]), size=len(data)),
    "put": lambda vol, data, _: vol.put("/f", data),
    "write_bytes": lambda vol, data, _: vol.write_bytes("/f", data),
    "copy_in": copy_in,
}
CHILDREN = {
    "mirror": lambda: Afr("mirror", [Memory(name, size_limit=4 * MIB) for name in "abc"]),
    "pool": lambda: Unify("pool", [Memory(name, size_limit=4 * MIB) for name in "ab"], namespace=Memory("names")),
}


@pytest.mark.parametrize("exists", [False, True])
@pytest.mark.parametrize("child", CHILDREN)
@pytest.mark.parametrize("write", WRITES)
async def test_file_that_cannot_fit_expires_nothing(write, child, exists, tmp_path):
    async with opened(CHILDREN[child]()) as vol:
        for name in "12":
            await remove(vol, name, b"x" * MIB)
        if exists:
            await vol.write_bytes("/f", b"old")
        with pytest.raises(OSError) as caught:
            await WRITES[write](vol, b"x" * 5 * MIB, tmp_path)

        assert (caught.value.errno, (await paths_in_trash(vol))[:2]) == (errno.ENOSPC, ["/1", "/2"])


async def test_partial_file_of_a_copy_that_cannot_fit_is_not_kept(tmp_path):
    disks = [Memory(name, size_limit=4 * MIB + 100_000) for name in "ab"]
    async with opened(Unify("pool", disks, namespace=Memory("names"))) as vol:
        await remove(vol, "/old", b"x" * MIB)
        with pytest.raises(OSError, match=f"Errno {errno.ENOSPC}"):
            await copy_in(vol, b"x" * 5 * MIB, tmp_path)

        assert await paths_in_trash(vol) == ["/old"]


@pytest.mark.parametrize("child", CHILDREN)
async def test_put_that_fits_without_the_trash_succeeds(child):
    async with opened(CHILDREN[child]()) as vol:
        for name in "12":
            await remove(vol, name, b"x" * (3 * MIB // 2))
        await vol.put("/f", b"x" * 3 * MIB)

        assert (await vol.stat("/f")).st_size == 3 * MIB


async def test_small_put_that_cannot_fit_expires_nothing():
    brick = Memory("brick", size_limit=MIB)
    async with opened(brick) as vol:
        await remove(vol, "/thesis")
        await Files(brick).write_bytes("/filler", b"x" * (MIB - 30_000))
        with pytest.raises(OSError) as caught:
            await vol.put("/f", b"x" * 60_000)

        assert (caught.value.errno, await paths_in_trash(vol)) == (errno.ENOSPC, ["/thesis"])


# --- staged files -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("call", ["write_bytes", "put"])
async def test_rewrites_keep_the_first_and_latest_version_of_each_interval(call):
    async with opened(recommended_memory_mirror(), copy_interval=10) as vol:
        for number in range(16):
            await getattr(vol, call)("/f", b"%d" % number)
            await anyio.sleep(1.1)

        assert [contents for _, contents in await trashed_files(vol)] == [b"0", b"9", b"10", b"14"]
        assert len(await vol.listdir(f"/.trashcan/{vol._caller.call.uid}")) == 4


@pytest.mark.parametrize("way", ["unlink", "rename away", "rename over"])
async def test_another_file_under_a_busy_name_is_not_superseded(way):
    async with opened() as vol:
        for contents in b"1", b"2":
            await vol.write_bytes("/f", contents)
        await vol.write_bytes("/thesis", b"thesis")
        if way != "rename over":
            await (vol.unlink("/f") if way == "unlink" else vol.rename("/f", "/g"))
        await vol.rename("/thesis", "/f")
        for contents in b"3", b"4", b"5":
            await vol.write_bytes("/f", contents)

        assert ("/f", b"thesis") in await trashed_files(vol)


async def test_excluded_empty_and_abandoned_files_are_not_kept():
    def failing():
        yield b"x" * 2 * MIB
        raise ValueError("the source failed")

    async with opened(exclude="*.log") as vol:
        for path, old in ("/a.log", b"old"), ("/empty", b""):
            await vol.write_bytes(path, old)
            await vol.write_bytes(path, b"new")
        with pytest.raises(ValueError, match="source"):
            await vol.put("/empty", failing())
        await anyio.sleep(1)

        assert (sorted(await raw_listdir(vol, "/")), await vol.list_trash()) == (["a.log", "empty"], [])


# --- clocks -----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def commands(is_served):
    """Yield a function that removes a file in a short process whose clock is wrong by some days, and lists the trash.

    A local brick has the same wrong clock. `later` is the number of days by which all clocks have advanced.
    """
    store, network, seeds = MemoryStore(), SimNetwork(seed=1, delay=(0.0, 0.0)), iter(range(1, 1000))

    server_seams = testing.simulated(0, "server", network)

    async def run(error, path="/scratch", later=0):
        server_seams.clock.skew_seconds = later * DAY
        seams = testing.simulated(next(seeds), "client", network, (later + error) * DAY)
        client = Client("far", remote_host="server", remote_subvolume="brick")
        trash = Trash("trash", [client if is_served else Memory("brick", store=store)])
        async with volgraph.open(trash, seams=seams) as vol:
            await remove(vol, path)
            await anyio.sleep(1)
            return await paths_in_trash(vol)

    if not is_served:
        yield run
        return
    server = Server("server", [Memory("brick")], bind_address="0.0.0.0", auth={"brick": "*"})
    async with Graph(server, server_seams):
        yield run


ERRORS = {
    "ahead": [0, 60],
    "behind": [-60, 0, 0],
    "behind, after earlier readings": [-20000, 0, 0],
    "back and forth": [0, 60, 0, 400, -60, 60, 0, 60],
}


@pytest.mark.slow
@pytest.mark.parametrize("is_served", [False, True], ids=["local", "served"])
@pytest.mark.parametrize("errors", ERRORS)
async def test_wrong_clock_destroys_nothing(errors, is_served):
    first, *later = ERRORS[errors]
    async with commands(is_served) as run:
        if "earlier" in errors:
            for days in (-90, -60, -30):
                await run(0, later=days)
        await run(first, "/thesis")
        for error in later:
            assert "/thesis" in await run(error)


@pytest.mark.slow
async def test_many_commands_under_a_wrong_clock_destroy_nothing():
    async with commands(is_served=False) as run:
        await run(0, "/thesis")
        for _ in range(32):
            assert "/thesis" in await run(60)


async def test_runaway_clock_of_a_client_is_overruled_by_the_server():
    async with commands(is_served=True) as run:
        await run(0, "/thesis")
        for error in 60, 120, 180:
            assert "/thesis" in await run(error)


@pytest.mark.slow
@pytest.mark.parametrize(("pause", "uses"), [(1, 32), (7, 6), (40, 2), (400, 2)])
async def test_items_expire_on_a_volume_that_only_short_commands_use(pause, uses):
    async with commands(is_served=False) as run:
        await run(0, "/thesis")
        is_kept = ["/thesis" in await run(0, later=pause * use) for use in range(1, uses + 1)]

        assert is_kept == [True] * (uses - 1) + [False]


async def test_expiry_resumes_after_a_clock_was_years_ahead():
    async with commands(is_served=True) as run:
        await run(0, "/before")
        await run(20000, "/during")
        for days in range(10, 60, 10):
            kept = await run(0, later=days)

        assert set(kept) == {"/scratch"}


async def test_number_of_readings_is_bounded():
    async with opened(keep="2h") as vol:
        for _ in range(4):
            await remove(vol, "/f")
            await anyio.sleep(HOUR)

        assert len(await vol.listdir("/.trashcan/.clock-1")) in (READINGS_MAX, READINGS_MAX + 1)
