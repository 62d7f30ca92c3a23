"""The copies refuse changes in turn, as disks do that run out of inodes, and no heal comes between."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster.bench import Bench, healed, mirror
from volgraph.graph import Loc, fail

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

MAKING = ("create", "mknod", "mkdir")
SHARING = pytest.mark.parametrize("sharing", ["on", "off"])


@contextmanager
def full(bench: Bench, child: int, *fops: str) -> Iterator[None]:
    bench.switches[child].refuse = lambda name, _: fail(errno.ENOSPC) if name in fops else None
    yield
    bench.switches[child].refuse = lambda *_: None


async def with_latest_bytes_where_a_name_is_missing(bench: Bench) -> None:
    await bench.write("file", b"old")
    with full(bench, 1, *MAKING):
        await bench.write("other", b"other")
    with full(bench, 0, "ftruncate", "writev"):
        await bench.write("file", b"latest")


@SHARING
async def test_a_removed_file_is_gone_from_the_copy_that_had_its_latest_bytes(sharing):
    async with mirror(eager_entry_lock=sharing) as bench:
        await with_latest_bytes_where_a_name_is_missing(bench)

        await bench.unlink("file")

        assert await bench.names() == ["other"]
        await healed(bench)
        assert await bench.names() == ["other"]


@SHARING
async def test_so_is_a_replaced_one(sharing):
    async with mirror(eager_entry_lock=sharing) as bench:
        await bench.write("new", b"new")
        await with_latest_bytes_where_a_name_is_missing(bench)

        await bench.rename("new", "file")

        await healed(bench)
        assert (await bench.names(), await bench.read("file")) == (["file", "other"], b"new")


@SHARING
async def test_a_removal_makes_room_at_once_on_a_copy_that_has_just_refused_a_file(sharing):
    async with mirror(eager_entry_lock=sharing) as bench:
        await bench.write("large", b"large")
        with full(bench, 1, *MAKING):
            await bench.write("other", b"other")
            moment = bench.moment()

            await bench.unlink("large")

        assert "unlink" in bench.asked_since(moment)[1]


@SHARING
async def test_the_error_is_that_of_the_good_copy_and_not_of_one_that_lacks_the_folder(sharing):
    async with mirror(eager_entry_lock=sharing, optimistic_change_log=False) as bench:
        with full(bench, 1, *MAKING):
            await bench.mkdir("folder")
            with full(bench, 0, "xattrop", *MAKING), pytest.raises(OSError, match="No space left"):
                await bench.create("folder/new")


@SHARING
@pytest.mark.parametrize("still_full", [(), MAKING], ids=["with room", "one is still full"])
async def test_a_file_moves_between_folders_of_which_each_copy_has_only_one_whole(sharing, still_full):
    async with mirror(eager_entry_lock=sharing) as bench:
        await bench.mkdir("one")
        await bench.mkdir("two")
        with full(bench, 1, *MAKING):
            await bench.write("one/kept", b"kept")
        with full(bench, 0, *MAKING):
            await bench.write("two/moved", b"moved")

        with full(bench, 0, *still_full):
            await bench.rename("two/moved", "one/moved")

        assert (await bench.names("two"), await bench.read("one/moved")) == ([], b"moved")
        await healed(bench)
        assert (await bench.names("one"), await bench.names("two")) == (["kept", "moved"], [])
        assert (await bench.read("one/kept"), await bench.read("one/moved")) == (b"kept", b"moved")


async def moved_by_a_link(bench: Bench, old: str, new: str) -> None:
    await bench.top.link(bench.call, Loc((await bench.find(old)).gfid), await bench.loc(new))
    await bench.unlink(old)


@SHARING
@pytest.mark.parametrize("new", ["moved", "sorted/photo"])
async def test_a_file_that_is_moved_by_a_link_stays_on_a_copy_that_has_no_room_for_the_new_name(sharing, new):
    async with mirror(eager_entry_lock=sharing) as bench:
        await bench.write("photo", b"whole")
        with full(bench, 1, "link", *MAKING):
            await bench.mkdir("sorted")
            moment = bench.moment()

            await moved_by_a_link(bench, "photo", new)

            assert "photo" not in await bench.names()
            assert await bench.read(new) == b"whole"
        await healed(bench)
        assert {"writev", "mknod"}.isdisjoint(bench.asked_since(moment)[1])
        assert ("photo" in await bench.names(), await bench.read(new)) == (False, b"whole")


@SHARING
async def test_the_removal_of_both_names_makes_room_there(sharing):
    async with mirror(eager_entry_lock=sharing) as bench:
        await bench.write("photo", b"whole")
        with full(bench, 1, "link"):
            await moved_by_a_link(bench, "photo", "moved")
            await bench.unlink("moved")

            await healed(bench)

        assert await bench.names() == []
