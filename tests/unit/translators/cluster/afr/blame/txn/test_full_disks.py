"""The replicas refuse changes in turn, like disks that run out of inodes, with no heal in between."""

import errno
from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from tests.support.cluster.bench import Bench, heal_and_check, mirror
from volgraph.graph import Loc, fail

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

CREATING_FOPS = ("create", "mknod", "mkdir")
BOTH_LOCK_MODES = pytest.mark.parametrize("eager", ["on", "off"])


@contextmanager
def full(bench: Bench, child: int, *fops: str) -> Iterator[None]:
    bench.links[child].refuse = lambda name, _: fail(errno.ENOSPC) if name in fops else None
    yield
    bench.links[child].refuse = lambda *_: None


async def make_both_replicas_stale(bench: Bench) -> None:
    await bench.write("file", b"old")
    with full(bench, 1, *CREATING_FOPS):
        await bench.write("other", b"other")
    with full(bench, 0, "ftruncate", "writev"):
        await bench.write("file", b"latest")


@BOTH_LOCK_MODES
async def test_unlinked_file_is_not_resurrected_by_replica_with_newest_data(eager):
    async with mirror(eager_entry_lock=eager) as bench:
        await make_both_replicas_stale(bench)

        await bench.unlink("file")

        assert await bench.names() == ["other"]
        await heal_and_check(bench)
        assert await bench.names() == ["other"]


@BOTH_LOCK_MODES
async def test_replaced_file_is_not_resurrected_by_replica_with_newest_data(eager):
    async with mirror(eager_entry_lock=eager) as bench:
        await bench.write("new", b"new")
        await make_both_replicas_stale(bench)

        await bench.rename("new", "file")

        await heal_and_check(bench)
        assert (await bench.names(), await bench.read("file")) == (["file", "other"], b"new")


@BOTH_LOCK_MODES
async def test_unlink_still_reaches_replica_that_just_returned_enospc(eager):
    async with mirror(eager_entry_lock=eager) as bench:
        await bench.write("large", b"large")
        with full(bench, 1, *CREATING_FOPS):
            await bench.write("other", b"other")
            moment = bench.fop_counts()

            await bench.unlink("large")

        assert "unlink" in bench.fops_since(moment)[1]


@BOTH_LOCK_MODES
async def test_good_replicas_enospc_outranks_stale_replicas_missing_parent(eager):
    async with mirror(eager_entry_lock=eager, optimistic_change_log=False) as bench:
        with full(bench, 1, *CREATING_FOPS):
            await bench.mkdir("folder")
            with full(bench, 0, "xattrop", *CREATING_FOPS), pytest.raises(OSError, match="No space left"):
                await bench.create("folder/new")


@BOTH_LOCK_MODES
@pytest.mark.parametrize("still_full", [(), CREATING_FOPS], ids=["both have space", "one is still full"])
async def test_rename_succeeds_between_directories_stale_on_different_replicas(eager, still_full):
    async with mirror(eager_entry_lock=eager) as bench:
        await bench.mkdir("one")
        await bench.mkdir("two")
        with full(bench, 1, *CREATING_FOPS):
            await bench.write("one/kept", b"kept")
        with full(bench, 0, *CREATING_FOPS):
            await bench.write("two/moved", b"moved")

        with full(bench, 0, *still_full):
            await bench.rename("two/moved", "one/moved")

        assert (await bench.names("two"), await bench.read("one/moved")) == ([], b"moved")
        await heal_and_check(bench)
        assert (await bench.names("one"), await bench.names("two")) == (["kept", "moved"], [])
        assert (await bench.read("one/kept"), await bench.read("one/moved")) == (b"kept", b"moved")


async def link_then_unlink(bench: Bench, old: str, new: str) -> None:
    await bench.top.link(bench.call, Loc((await bench.find(old)).gfid), await bench.loc(new))
    await bench.unlink(old)


@BOTH_LOCK_MODES
@pytest.mark.parametrize("new", ["moved", "sorted/photo"])
async def test_link_then_unlink_keeps_data_on_replica_that_refused_link(eager, new):
    async with mirror(eager_entry_lock=eager) as bench:
        await bench.write("photo", b"whole")
        with full(bench, 1, "link", *CREATING_FOPS):
            await bench.mkdir("sorted")
            moment = bench.fop_counts()

            await link_then_unlink(bench, "photo", new)

            assert "photo" not in await bench.names()
            assert await bench.read(new) == b"whole"
        await heal_and_check(bench)
        assert {"writev", "mknod"}.isdisjoint(bench.fops_since(moment)[1])
        assert ("photo" in await bench.names(), await bench.read(new)) == (False, b"whole")


@BOTH_LOCK_MODES
async def test_unlinking_both_names_removes_file_from_full_replica(eager):
    async with mirror(eager_entry_lock=eager) as bench:
        await bench.write("photo", b"whole")
        with full(bench, 1, "link"):
            await link_then_unlink(bench, "photo", "moved")
            await bench.unlink("moved")

            await heal_and_check(bench)

        assert await bench.names() == []
