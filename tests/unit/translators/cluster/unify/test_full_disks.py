"""One disk is full: only operations that need space on it fail."""

import errno

import attrs
import pytest

import volgraph
from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import Bench, FaultyBrick, error_of, placement_violations, unified
from volgraph.graph import fail
from volgraph.graph.admin import Checkable, find
from volgraph.translators import Memory, Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


class FullChild:
    """Fails every fop that adds an entry on one child with ENOSPC."""

    def __init__(self, child: FaultyBrick, monkeypatch: pytest.MonkeyPatch) -> None:
        self.on, do = True, FaultyBrick._relay_now

        def now(self_: FaultyBrick, fop, *args, **kwargs):
            if self.on and self_ is child and fop.__name__ in ("mkdir", "rename", "create", "link"):
                raise fail(errno.ENOSPC, self_.name)
            return do(self_, fop, *args, **kwargs)

        monkeypatch.setattr(FaultyBrick, "_relay_now", now)


async def free_space(bench: Bench, full: FullChild) -> None:
    """Free space on the disk, and reconnect it so that unify probes it again."""
    full.on = False
    bench.children[1].go_down()
    bench.children[1].come_up()
    await bench.refresh_members()


async def test_mkdir_and_directory_rename_succeed_with_one_disk_full(monkeypatch: pytest.MonkeyPatch) -> None:
    async with unified(3, scheduler="most-free") as bench:
        await bench.mkdir("old")
        await bench.write("old/f", b"text")
        full = FullChild(bench.children[1], monkeypatch)
        await bench.mkdir("2025")
        await bench.mkdir("2025/may")
        await bench.rename("old", "new")
        await bench.write("2025/may/g", b"more")

        assert sorted(await bench.entries()) == ["2025", "new"]
        assert await bench.read("new/f") == b"text"
        await free_space(bench, full)
        for path in ("2025", "2025/may", "new"):
            await bench.find(path)
        assert placement_violations(bench.disks) == []


async def test_mkdir_fails_with_enospc_when_every_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    async with unified(1) as bench:
        FullChild(bench.children[0], monkeypatch)
        assert await error_of(bench.mkdir("d")) == errno.ENOSPC
        assert await bench.entries() == {}


async def test_disk_too_full_for_mkdir_reports_enospc_and_can_drain() -> None:
    disks = [Memory("a"), Memory("b")]
    pool = Unify("pool", disks, namespace=Memory("names"))
    async with volgraph.open(pool) as vol:
        await vol.mkdir("/old")
        await pool_admin.drain(pool, "b")
        await vol.write_bytes("/old/on-a", b"text")
        await pool_admin.undo_drain(pool, "b")
        disks[0].mkdir = lambda *args: _enospc()
        disks[0].statfs = lambda *args: _all_used(disks[1], *args)
        await vol.mkdir("/new")
        for change in (vol.rename, vol.link):
            assert await error_of(change("/old/on-a", "/new/on-a")) == errno.ENOSPC
        await vol.rename("/old", "/new/old")
        assert [each.kind for each in await find(pool, Checkable).check()] == ["failed"]
        assert not (await pool_admin.drain(pool, "a")).left
        assert await vol.read_bytes("/new/old/on-a") == b"text"


async def _enospc() -> None:
    raise fail(errno.ENOSPC)


async def _all_used(like: Memory, *args):
    return attrs.evolve(await like.statfs(*args), bfree=0, bavail=0)
