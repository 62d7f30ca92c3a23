"""`put` reports the right outcome, whatever happens around its rename."""

import errno
from functools import partial
from itertools import count
from operator import itemgetter
from unittest import mock

import anyio
import pytest

from tests.support.listings import raw_listdir
from tests.support.protocol.relays import tree_of
from tests.support.put_scenes import (
    ANOTHER_TOP,
    EXPECTED,
    PATH,
    append,
    check,
    check_replacement,
    forgotten_and_lost_before_the_sync,
    read,
    recommended,
    scene,
    under_trash,
)
from volgraph import nothing_changed, testing
from volgraph.graph import Features
from volgraph.translators import Memory, Trash, Unify
from volgraph.vfs.put import StagedFile

STACKS = {
    "recommended": (recommended,),
    "trash": (under_trash,),
    "one server": (itemgetter(0), "a"),
    "pool": (lambda servers: Unify("pool", servers[1:], namespace=servers[0]),),
}
SYNCING = ("trash", "pool")
"""No power loss undoes their renames. A pool syncs them, and so does a strict mirror after a link by the trash."""
CASES = [(each, stack) for stack in STACKS for each in EXPECTED if stack not in SYNCING or "power_loss" not in each]


@pytest.mark.parametrize(("events", "stack"), CASES)
def test_outcome_matches_contents(events, stack):
    testing.run(partial(check, events, *STACKS[stack]), 0)


async def trashed(vol):
    return {
        await vol.read_bytes(f"{above}/{name}")
        async for above, directories, _ in vol.walk("/.trashcan")
        for name in await raw_listdir(vol, above)
        if name not in directories
    }


@pytest.mark.parametrize("events", ["rename", "rename power_loss", "rival rename"])
def test_trash_keeps_replaced_version_and_no_temporary_file(events):
    async def main():
        async with scene(under_trash) as made:
            await made.play(events)
            assert await trashed(made.two) == {b"-"}

    testing.run(main, 0)


@pytest.mark.parametrize("seed", range(3))
def test_trash_keeps_every_version_of_competing_writers(seed):
    async def main():
        async def writer(vol):
            for _ in range(5):
                assert await append(vol, b"x") in ("stored", "conflict")

        async with scene(lambda children: Trash("trash", [recommended(children)], copy_interval=0)) as made:
            async with anyio.create_task_group() as group:
                for vol in (made.one, made.two) * 2:
                    group.start_soon(writer, vol)
            last, _ = await read(made.one)
            assert await trashed(made.one) == {last[:end] for end in range(1, len(last), 2)}

    testing.run(main, seed)


def test_cancelled_put_is_atomic_and_removes_its_temporary_file():
    async def main():
        async with scene() as made:
            contents = b"-"
            for milliseconds in count():
                new = b"%d" % milliseconds
                with anyio.move_on_after(milliseconds / 1000) as scope:
                    await made.one.put(PATH, [new, new])
                await anyio.sleep(1)
                before, contents = contents, await made.two.read_bytes(PATH)
                assert contents in (before, new * 2)
                assert await raw_listdir(made.two, "/d") == ["file"]
                if not scope.cancelled_caught:
                    break
            assert milliseconds > 20

    testing.run(main, 0)


def test_file_in_new_or_renamed_directories_survives_power_loss():
    async def main():
        async with scene() as made:
            await made.two.makedirs("/new/inner")
            version = await made.one.put("/new/inner/file", b"data")
            await made.power_loss()
            assert await read(made.two, "/new/inner/file") == (b"data", version)
            await made.two.rename("/new", "/renamed")
            version = await made.one.put("/renamed/inner/file", b"more")
            await made.power_loss()
            assert await read(made.two, "/renamed/inner/file") == (b"more", version)

    testing.run(main, 0)


def test_file_in_directory_that_was_renamed_back_survives_power_loss():
    async def main():
        async with scene() as made:
            await made.one.mkdir("/live")
            await made.one.put("/live/file", b"data")
            await made.one.rename("/live", "/old")
            await made.one.fsync("/")
            await made.one.rename("/old", "/live")
            version = await made.one.put("/live/file", b"more")
            await made.power_loss()
            assert await read(made.two, "/live/file") == (b"more", version)

    testing.run(main, 0)


def test_put_does_not_consume_report_of_another_lost_change():
    async def main():
        async with scene() as made:
            await made.one.mkdir("/d/lost")
            await made.power_loss()
            await made.one.put(PATH, b"new")
            with pytest.raises(OSError) as caught:
                await made.one.fsync("/d")
            assert caught.value.errno == errno.EIO
            await made.one.fsync("/d")

    testing.run(main, 0)


def test_versions_survive_failover_and_heals_despite_clock_skew():
    async def main():
        async with scene() as made:
            for skew, name in enumerate(made.disks):
                made.seams[name].clock.skew_seconds += skew
            version = await made.one.put(PATH, b"data")
            for disk in [*made.disks.values()] * 2:
                await made.two.write_bytes("/plain", b"data")
                disk.crash()
                await anyio.sleep(1)
                assert await read(made.two) == (b"data", version)
                version = await made.one.put(PATH, b"data", if_version=version)
                await made.one.put("/plain", b"new", if_version=(await read(made.one, "/plain"))[1])
                disk.restart()
                await anyio.sleep(5)
                assert (await made.one.heal()).clean

    testing.run(main, 0)


def test_strict_tree_checks_conditions_without_one_site():
    async def main():
        async with tree_of() as tree:
            vol = await tree.client()
            await tree.stop("a")
            await check_replacement(vol, True)

    testing.run(main, 0)


def test_condition_is_not_sent_after_reconnect_to_server_that_would_ignore_it():
    async def main():
        async def source():
            with mock.patch.object(Memory, "_current_features", return_value=Features()):
                made.network.cut("one", "a")
                await anyio.sleep(5)
            yield b"data"

        async with scene(*STACKS["one server"]) as made:
            with pytest.raises(OSError) as caught:
                await made.one.put("/new", source(), if_version=None)
            assert (caught.value.errno, await made.two.exists("/new")) == (errno.EOPNOTSUPP, False)

    testing.run(main, 0)


def test_temporary_file_is_removed_after_a_brief_outage():
    async def main():
        async def source():
            yield b"half"
            await made.outage()

        async with scene() as made:
            with pytest.raises(OSError, match="injected"):
                await made.one.put(PATH, source())
            await anyio.sleep(1)
            for name in made.disks:
                made.network.accept_again(name)
            assert len(await raw_listdir(made.two, "/d")) == 2
            await anyio.sleep(15)
            assert await raw_listdir(made.two, "/d") == ["file"]

    testing.run(main, 0)


def test_failed_sync_of_a_directory_fails_every_put_that_shares_it():
    async def main():
        async def put(path):
            with pytest.raises(OSError):
                await made.one.put(path, b"data")

        async with scene() as made:
            failure = OSError(errno.EIO, "injected")
            with mock.patch.object(Memory, "fsyncdir", side_effect=failure):
                async with anyio.create_task_group() as group:
                    for number in range(8):
                        group.start_soon(put, f"/d/{number}")
            await anyio.sleep(15)
            assert await raw_listdir(made.two, "/d") == ["file"]

    testing.run(main, 0)


def test_small_put_survives_a_reload_before_its_sync():
    async def main():
        async def after_a_reload(staged, inline):
            await made.one.reconfigure(made.spec + ANOTHER_TOP)
            await sync_inline(staged, inline)

        sync_inline = StagedFile._sync_inline
        async with scene(reloadable=True) as made:
            with mock.patch.object(StagedFile, "_sync_inline", after_a_reload):
                version = await made.one.put(PATH, b"new")
            await made.power_loss()
            assert await read(made.two) == (b"new", version)

    testing.run(main, 0)


def test_small_put_reports_a_temporary_file_that_is_removed_before_its_sync():
    async def main():
        async def after_the_removal(staged, inline):
            await made.temporary_removed()
            await anyio.sleep(5)
            await sync_inline(staged, inline)

        sync_inline = StagedFile._sync_inline
        async with scene() as made:
            with mock.patch.object(StagedFile, "_sync_inline", after_the_removal), pytest.raises(OSError) as caught:
                await made.one.put(PATH, b"new")
            assert (caught.value.errno, nothing_changed(caught.value)) == (errno.EIO, True)
            assert await made.two.read_bytes(PATH) == b"-"

    testing.run(main, 0)


def test_small_put_checks_its_data_after_too_many_other_changes():
    testing.run(partial(forgotten_and_lost_before_the_sync, "changes"), 0)
