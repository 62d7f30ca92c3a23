"""Changelog counters of entry operations, compatible in both directions with GlusterFS."""

import errno
import struct
from collections.abc import AsyncIterator

import attrs
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, XattropKind, fail
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLAME = "trusted.afr.b"


@attrs.define
class Mirror:
    volume: volgraph.Volume
    a: FaultyLink
    b: FaultyLink

    async def gfid(self, path: str) -> Gfid:
        gfid = ROOT_GFID
        for name in path.strip("/").split("/"):
            gfid = (await self.a.lookup(Call(), Loc(parent=gfid, name=name.encode()))).iatt.gfid
        return gfid

    async def blame(self, path: str) -> tuple[int, ...] | None:
        """Return the data, metadata and entry counters that `a` holds against `b`, or None without the xattr."""
        values = (await self.a.getxattr(Call(), Loc(await self.gfid(path)), None)).values
        return struct.unpack(">3I", values[BLAME]) if BLAME in values else None


@pytest.fixture
async def mirror(anyio_backend: str) -> AsyncIterator[Mirror]:
    a, b = (FaultyLink(name, [Memory(f"{name}-brick")]) for name in "ab")
    async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as volume:
        yield Mirror(volume, a, b)


async def test_missed_entry_operation_also_increments_data_counter(mirror: Mirror) -> None:
    await mirror.volume.mkdir("/d")
    mirror.b.go_down()
    await mirror.volume.write_bytes("/d/f", b"x")
    await mirror.volume.mkdir("/d/e")

    assert await mirror.blame("/d") == (2, 0, 2)
    assert await mirror.blame("/d/e") == (1, 1, 1)


async def test_new_symlink_gets_no_pending_counters(mirror: Mirror) -> None:
    mirror.b.go_down()
    await mirror.volume.symlink("target", "/link")

    assert not any(await mirror.blame("/link") or ())


async def test_heal_creates_missing_symlink_without_pending_counters(mirror: Mirror) -> None:
    mirror.b.go_down()
    await mirror.volume.symlink("target", "/link")
    mirror.b.come_up()

    report = await mirror.volume.heal()

    assert (report.pending, report.split_brain, report.failed) == ([], [], [])
    gfid = await mirror.gfid("/link")
    assert (await mirror.b.readlink(Call(), Loc(gfid), 100)).target == b"target"


@pytest.mark.parametrize("counters", [(1, 1, 1), (0, 0, 1), (1, 0, 0), (3, 0, 1)])
async def test_heal_clears_every_counter_combination_on_directory(mirror: Mirror, counters: tuple[int, ...]) -> None:
    """A GlusterFS client also increments the data counter of a new directory."""
    await mirror.volume.mkdir("/d")
    loc = Loc(await mirror.gfid("/d"))
    await mirror.a.xattrop(Call(), loc, XattropKind.ADD_ARRAY, {BLAME: struct.pack(">3I", *counters)})

    await mirror.volume.heal()

    assert not any(await mirror.blame("/d") or ())
    assert (await mirror.volume.pending()).pending == []


async def test_explicit_heal_waits_for_background_heal() -> None:
    """Concurrent healers would meet each other's locks, and the second would report everything as pending."""
    a, b = (FaultyLink(name, [Memory(f"{name}-brick")]) for name in "ab")
    async with volgraph.open(blame_mirror("mirror", [a, b])) as volume:
        b.go_down()
        for number in range(30):
            await volume.write_bytes(f"/{number}", b"x" * 1000)
        b.come_up()
        report = await volume.heal()

        assert (report.pending, report.split_brain, report.failed) == ([], [], [])
        assert len(await Mirror(volume, a, b).volume.listdir("/")) == 30
        for number in range(30):
            await b.lookup(Call(), Loc(parent=ROOT_GFID, name=b"%d" % number))


async def test_rename_refused_with_differing_errors_leaves_clean_changelog(mirror: Mirror) -> None:
    """While another client fills a directory, the replicas may refuse to replace it with different errors."""
    await mirror.volume.makedirs("/old/inside")
    await mirror.volume.mkdir("/new")
    mirror.a.refuse = lambda name, args: fail(errno.EEXIST) if name == "rename" else None
    mirror.b.refuse = lambda name, args: fail(errno.ENOTEMPTY) if name == "rename" else None
    with pytest.raises(OSError) as caught:
        await mirror.volume.rename("/old", "/new")
    await mirror.volume.graph.top.rest()

    assert caught.value.errno in (errno.EEXIST, errno.ENOTEMPTY)
    for child in (mirror.a, mirror.b):
        values = (await child.getxattr(Call(), Loc(ROOT_GFID), None)).values
        marks = {key for key, value in values.items() if any(value)} & {"trusted.afr.dirty", "trusted.afr.a", BLAME}
        assert not marks
