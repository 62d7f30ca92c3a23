"""Even the first readdirp returns attributes for every object whose replicas agree."""

import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Entry, Fd, Translator
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def listed(top: Translator, size: int = 1 << 20) -> list[Entry]:
    fd, found, offset = Fd(ROOT_GFID, is_dir=True), list[Entry](), 0
    await top.opendir(Call(), ROOT_LOC, fd)
    while True:
        reply = await top.readdirp(Call(), fd, size, offset)
        found += reply.entries
        if reply.end:
            top.release(fd)
            return found
        offset = reply.entries[-1].offset


def reopened(*bricks: Memory) -> list[FaultyLink]:
    return [FaultyLink(brick.name, [Memory(f"{brick.name}-brick", store=brick.store)]) for brick in bricks]


@pytest.mark.parametrize("size", [1 << 20, 2000])
async def test_readdirp_returns_attributes_without_per_entry_lookups(anyio_backend: str, size: int) -> None:
    a, b = Memory("a"), Memory("b")
    async with volgraph.open(blame_mirror("mirror", [a, b])) as volume:
        for number in range(50):
            await volume.write_bytes(f"/{number}", b"x" * number)
    one, two = reopened(a, b)
    async with volgraph.open(blame_mirror("mirror", [one, two], self_heal_daemon=False)) as volume:
        for link in (one, two):
            link.received.clear()
        found = await listed(volume.graph.top, size)
        assert {int(each.name): each.iatt and each.iatt.size for each in found} == {n: n for n in range(50)}
        assert all(not each.xdata for each in found)
        assert [link.received.count("lookup") for link in (one, two)] == [1, 1]  # of the directory
        if size == 1 << 20:
            assert [link.received.count("readdirp") for link in (one, two)] == [1, 1]
            assert "readdir" not in one.received + two.received


async def test_readdirp_omits_attributes_where_replicas_differ(anyio_backend: str) -> None:
    a, b = Memory("a"), Memory("b")
    async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as volume:
        for name in ("good", "missed", "edited"):
            await volume.write_bytes(f"/{name}", b"text")
    async with volgraph.open(blame_mirror("mirror", (links := reopened(a, b)), self_heal_daemon=False)) as volume:
        links[1].go_down()
        await write_in_place(volume, "/missed", b"TEXT")
        await volume.write_bytes("/new", b"text")
    async with volgraph.open(Memory("b", store=b.store)) as volume:
        await write_in_place(volume, "/edited", b"longer text")
    async with volgraph.open(blame_mirror("mirror", reopened(a, b), self_heal_daemon=False)) as volume:
        found = await listed(volume.graph.top)
        assert {each.name for each in found} == {b"good", b"missed", b"edited", b"new"}
        assert {each.name for each in found if each.iatt is not None} == {b"good"}


async def test_readdirp_detects_out_of_band_edit_of_cached_file(anyio_backend: str) -> None:
    a, b = Memory("a"), Memory("b")
    async with volgraph.open(blame_mirror("mirror", [a, b], self_heal_daemon=False)) as volume:
        for name in ("good", "edited"):
            await volume.write_bytes(f"/{name}", b"text")
        top = volume.graph.top
        assert all(each.iatt is not None for each in await listed(top))
        async with volgraph.open(Memory("person", store=b.store)) as disk:
            await write_in_place(disk, "/edited", b"longer text")
        assert [each.name for each in await listed(top) if each.iatt is None] == [b"edited"]


async def test_readdirp_never_returns_attributes_from_stale_replica(anyio_backend: str) -> None:
    """One replica lists the directory. Its attributes are used only if it is the good one."""
    sizes = []
    for stale in (0, 1):
        links = [FaultyLink(name, [Memory(f"{name}-brick")]) for name in "ab"]
        async with volgraph.open(blame_mirror("mirror", links, self_heal_daemon=False)) as volume:
            await volume.write_bytes("/f", b"text")
            links[stale].go_down()
            await write_in_place(volume, "/f", b"longer text")
            links[stale].come_up()
            await volume.stat("/f")
            (entry,) = await listed(volume.graph.top)
            sizes.append(entry.iatt and entry.iatt.size)
    assert set(sizes) == {None, 11}


async def test_readdirp_on_glusterfs_volume_queries_one_replica_unless_blamed(anyio_backend: str) -> None:
    """A GlusterFS cluster records every missed change, so the replicas need not be compared."""
    for stale in (0, 1):
        a, b = Memory("a"), Memory("b")
        async with volgraph.open(blame_mirror("mirror", [a, b])) as volume:
            for number in range(50):
                await volume.write_bytes(f"/{number}", b"x" * number)
        links = reopened(a, b)
        gluster_mirror = blame_mirror("mirror", links, known_children=False, self_heal_daemon=False)
        async with volgraph.open(gluster_mirror) as volume:
            found = await listed(volume.graph.top, 2000)
            assert {int(each.name): each.iatt and each.iatt.size for each in found} == {n: n for n in range(50)}
            assert sorted("readdirp" in link.received for link in links) == [False, True]

            links[stale].go_down()
            await write_in_place(volume, "/7", b"longer text")
            links[stale].come_up()
            (seventh,) = [each for each in await listed(volume.graph.top, 2000) if each.name == b"7"]
            assert seventh.iatt is None or seventh.iatt.size == 11


async def test_readdirp_is_never_sent_to_arbiter(anyio_backend: str) -> None:
    """An arbiter has no sizes, so every file would need a lookup."""
    links = [FaultyLink(name, [Memory(f"{name}-brick")]) for name in "abc"]
    async with volgraph.open(blame_mirror("mirror", links, arbiter_count=1, known_children=False)) as volume:
        for number in range(10):
            await volume.mkdir(f"/{number}")
            await volume.write_bytes(f"/{number}/f", b"text")
            for link in links:
                link.received.clear()
            assert [entry.stat().st_size async for entry in volume.scandir(f"/{number}")] == [4]
            assert "readdirp" not in links[2].received
