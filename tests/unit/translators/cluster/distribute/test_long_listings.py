"""A client that lists a whole directory gets one large page, read from all children concurrently."""

import errno
from contextlib import asynccontextmanager

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Translator, fail
from volgraph.graph.features import LISTING_BYTES, features_of
from volgraph.translators import Distribute, Memory
from volgraph.translators.cluster.distribute import readdir

PART_BYTES = 1000
SIZES = {f"file-{number}": number for number in range(60)}


@attrs.define(eq=False)
class SlowListing(Translator):
    """A child on which each readdirp takes a second."""

    parts: int = 0
    parts_max: int = 1000
    lookups: int = 0

    async def readdirp(self, call, fd, size, offset):
        assert size <= PART_BYTES
        self.parts += 1
        await anyio.sleep(1)
        if offset and self.parts > self.parts_max:
            raise fail(errno.EIO)
        return await self.child.readdirp(call, fd, size, offset)

    def lookup(self, call, loc):
        self.lookups += bool(loc.name)
        return self.child.lookup(call, loc)


@pytest.fixture(autouse=True)
def short_parts(monkeypatch):
    monkeypatch.setattr(readdir, "LISTING_BYTES", PART_BYTES)


@asynccontextmanager
async def populated_volume():
    """Yield a volume whose files were all renamed, so that most are not on their hashed child."""
    children = [SlowListing(name, [Memory(f"{name}-disk")]) for name in "abc"]
    async with volgraph.open(Distribute("dht", children), seams=testing.simulated(1)) as vol:
        for name, size in SIZES.items():
            await vol.write_bytes(f"/{name}.new", bytes(size))
            await vol.rename(f"/{name}.new", f"/{name}")
        for child in children:
            child.lookups = 0
        yield vol, children


def test_listing_reads_children_concurrently_without_lookups():
    async def main():
        async with populated_volume() as (vol, children):
            began = anyio.current_time()
            listed = [(entry.name, entry.stat().st_size) async for entry in vol.scandir("/")]
            assert sorted(listed) == sorted(SIZES.items())
            assert min(child.parts for child in children) > 2
            assert anyio.current_time() - began == pytest.approx(max(child.parts for child in children))
            assert [child.lookups for child in children] == [0, 0, 0]

    testing.run(main, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("failing", range(3))
def test_child_failure_after_first_page_fails_the_listing(failing):
    async def main():
        async with populated_volume() as (vol, children):
            children[failing].parts_max = 1
            with pytest.raises(OSError, match="Input/output error"):
                await vol.listdir("/")

    testing.run(main, seed=0)


@pytest.mark.slow
@pytest.mark.parametrize("size", [30, 500, 1100, 1500, 2000, 3000, 4000])
def test_any_page_size_lists_entries_once_with_current_attributes(size):
    async def main():
        async with populated_volume() as (vol, _):
            top, listed, sizes = vol.graph.top, [], SIZES
            await top.opendir(Call(), ROOT_LOC, fd := Fd(ROOT_GFID, is_dir=True))
            while page := (await top.readdirp(Call(), fd, size, listed[-1].offset if listed else 0)).entries:
                assert len(page) == 1 or sum(readdir.ENTRY_BYTES + len(entry.name) for entry in page) <= size
                assert [entry.iatt.size for entry in page] == [sizes[entry.name.decode()] for entry in page]
                if not listed:
                    sizes = dict.fromkeys(SIZES, 100)
                    for name in sizes:
                        await vol.truncate(f"/{name}", 100)
                listed += page
            assert sorted(entry.name.decode() for entry in listed) == sorted(SIZES)

    testing.run(main, seed=0)


def test_only_multi_child_distribute_advertises_large_readdir_size():
    several = Distribute("dht", [Memory("a"), Memory("b")])
    assert features_of(SlowListing("above", [several])).readdir_size == readdir.PAGE_BYTES
    assert features_of(Distribute("one", [Memory("c")])).readdir_size == LISTING_BYTES
    assert features_of(blame_mirror("mirror", [several, Memory("d")])).readdir_size == LISTING_BYTES
