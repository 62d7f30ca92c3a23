"""`ChangeHook`: which fops reach `around` and as what, and the quota example that is built on it."""

import errno
import os

import anyio
import attrs
import pytest

import volgraph
from examples.quota import Quota
from tests.support.mirrors import memory_mirror
from volgraph import testing
from volgraph.graph import FOPS, ROOT_GFID, Call, Fd, FopKind, Loc, NewAttributes
from volgraph.translators import DelayGen, Memory
from volgraph.translators.base import ChangeHook, Files

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

ROOT = Call()


@attrs.define(eq=False)
class Recorder(ChangeHook):
    changes: list = attrs.field(init=False, factory=list)

    async def around(self, change, apply):
        self.changes.append(change)
        return await apply()


def entry(name):
    return Loc(parent=ROOT_GFID, name=name)


def with_new_gfid(top):
    return ROOT.with_xdata({"gfid-req": top.seams.new_gfid()})


# With `/f` of 10 bytes open as `fd` and `/g` of 30 as `other`: the fop, then the new size and whether it overwrites.
CHANGES = {
    "unlink": (lambda top, fd, other: top.unlink(ROOT, entry(b"f")), None, False),
    "rename": (lambda top, fd, other: top.rename(ROOT, entry(b"g"), entry(b"f")), None, False),
    "open": (lambda top, fd, other: top.open(ROOT, Loc(fd.gfid), os.O_RDWR | os.O_TRUNC, Fd(fd.gfid)), 0, True),
    "create": (
        lambda top, fd, other: top.create(with_new_gfid(top), entry(b"f"), os.O_RDWR | os.O_TRUNC, 0, 0, Fd()),
        0,
        True,
    ),
    "truncate": (lambda top, fd, other: top.truncate(ROOT, Loc(fd.gfid), 4), 4, True),
    "ftruncate": (lambda top, fd, other: top.ftruncate(ROOT, fd, 14), 14, False),
    "setattr": (lambda top, fd, other: top.setattr(ROOT, Loc(fd.gfid), NewAttributes(size=3)), 3, True),
    "fsetattr": (lambda top, fd, other: top.fsetattr(ROOT, fd, NewAttributes(size=3)), 3, True),
    "writev": (lambda top, fd, other: top.writev(ROOT, fd, b"abc", 9), 12, True),
    "fallocate": (lambda top, fd, other: top.fallocate(ROOT, fd, 0, 0, 20), 20, False),
    "discard": (lambda top, fd, other: top.discard(ROOT, fd, 5, 100), 10, True),
    "zerofill": (lambda top, fd, other: top.zerofill(ROOT, fd, 10, 5), 15, False),
    "copy_file_range": (lambda top, fd, other: top.copy_file_range(ROOT, other, 0, fd, 2, 1 << 30), 32, True),
}


def test_every_data_fop_has_a_case():
    assert {name for name, kind in FOPS.items() if kind is FopKind.DATA} - CHANGES.keys() == {"fsync"}


@pytest.mark.parametrize("fop", CHANGES)
async def test_change_record_matches_effect_of_fop(fop):
    send, size, overwrites = CHANGES[fop]
    top = Recorder("top", [Memory("brick")])
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", bytes(10))
        await vol.write_bytes("/g", bytes(30))
        assert [(each.fop, each.path, each.growth) for each in top.changes] == [
            ("mknod", "/f", 10),
            ("mknod", "/g", 30),
        ]
        await send(top, Fd((await top.files.iatt("/f")).gfid), Fd((await top.files.iatt("/g")).gfid))

        (change,) = top.changes[2:]
        assert (change.fop, change.path, change.old.size) == (fop, "/f", 10)
        assert (change.size, change.overwrites, change.removes) == (size, overwrites, size is None)
        assert sum([each.stat().st_size async for each in vol.scandir("/")]) == 40 + change.growth
        assert change.source == ("/g" if fop == "rename" else None)


async def test_non_destructive_fops_bypass_hook():
    top = Recorder("top", [Memory("brick")])
    async with volgraph.open(top) as vol:
        await (await vol.open("/f", "xb")).close()
        await vol.rename("/f", "/g")
        await vol.chmod("/g", 0o600)
        await top.rename(ROOT, entry(b"g"), entry(b"g"))

    assert top.changes == []


async def test_only_last_concurrent_unlink_counts_as_removal():
    top = Recorder("top", [DelayGen("slow", [Memory("brick")], delay_percentage=100)])
    async with volgraph.open(top) as vol:
        await vol.mknod("/a")
        await vol.link("/a", "/b")
        async with anyio.create_task_group() as group:
            group.start_soon(vol.unlink, "/a")
            group.start_soon(vol.unlink, "/b")

    assert [change.removes for change in top.changes] == [False, True]


async def test_cancelled_waiter_does_not_release_lock():
    top, events = Recorder("top", [Memory("brick")]), []

    async def hold(name, seconds):
        with anyio.move_on_after(seconds):
            async with top.locked("key"):
                events.append(f"{name} in")
                await anyio.sleep(10)
                events.append(f"{name} out")

    async with anyio.create_task_group() as group:
        for name, seconds in (("a", 100), ("b", 3), ("c", 100)):
            group.start_soon(hold, name, seconds)
            await anyio.sleep(1)

    assert events == ["a in", "a out", "c in", "c out"]
    assert top._last_waiters == {}


# --- examples/quota.py ------------------------------------------------------------------------------------------------


async def test_quota_counts_existing_files_and_frees_what_is_removed():
    top = Quota("quota", [memory_mirror()], limit="100")
    async with volgraph.open(top) as vol:
        await Files(top.child).write_bytes("/old", bytes(60))
        await vol.link("/old", "/link")
        await vol.write_bytes("/new", bytes(40))
        for refused in (lambda: vol.write_bytes("/more", b"x"), lambda: vol.truncate("/new", 41)):
            with pytest.raises(OSError, match="quota") as caught:
                await refused()
            assert caught.value.errno == errno.EDQUOT

        await vol.unlink("/old")
        assert top.used == 100
        await vol.rename("/new", "/link")
        await vol.write_bytes("/more", bytes(60))
        assert top.used == await top.count_bytes() == 100


@pytest.mark.slow
def test_quota_example_passes_conformance():
    testing.check_conformance(lambda child: Quota("quota", [child], limit=1 << 70))
