"""A mirror with `strict-writes` on memory bricks, in the states that its healer must repair."""

import errno
from contextlib import asynccontextmanager, suppress

import anyio
import attrs

import volgraph
from volgraph.testing import OK, FaultInjector, failing
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory
from volgraph.translators.storage.memory import MemoryStore


@attrs.define
class StrictVolume:
    vol: volgraph.Volume
    afr: Afr
    links: dict[str, FaultInjector]
    bricks: dict[str, Memory]

    async def cut(self, names):
        """Take exactly these replicas offline."""
        await self.afr.rest()
        for name, link in self.links.items():
            if link.reachable == (name in names):
                link.go_down() if name in names else link.come_up()
        await anyio.sleep(0.01)

    def refuse(self, name, fop, code=errno.EIO):
        self.links[name].watch(lambda moment: failing(code) if moment.fop == fop else OK)

    def tree(self, name):
        return {path: each.content for path, each in self.bricks[name].image().items()}

    def gfid(self, path):
        return dict(self.bricks["a"].store.walk())[path].gfid

    def set_aside(self, name):
        return [contents.read(0, contents.size) for contents, _ in self.bricks[name].store.set_aside.values()]

    async def codes(self):
        return {str(finding.code) for finding in (await self.vol.health()).findings}

    async def recommended(self):
        """Return the rules of the `resolve` commands that `status` prints for partial copies."""
        findings = [each for each in (await self.vol.health()).findings if each.code == "partial-copies"]
        return [remedy.argv[-1] for each in findings for remedy in each.remedies if "resolve" in remedy.argv]

    async def assert_converged(self):
        assert [self.tree(name) for name in self.bricks] == [self.tree("a")] * len(self.bricks)
        health = await self.vol.health()
        assert (health.verdict, health.tree.pending, health.tree.parked) == ("healthy", 0, 0), str(health)
        await self.afr.rest()
        assert not await self.afr.healer.marked()


def new_stores(names="abc"):
    return {name: MemoryStore() for name in names}


@asynccontextmanager
async def strict_volume(stores=None, above=lambda afr: afr, **options):
    """Open a volume that heals only on request, unless `self_heal_daemon` is given."""
    bricks = {name: Memory(f"disk-{name}", store=store) for name, store in (stores or new_stores()).items()}
    links = {name: FaultInjector(name, [brick]) for name, brick in bricks.items()}
    afr = Afr(
        "mirror",
        [*links.values()],
        **{"strict_writes": True, "self_heal_daemon": False, "read_subvolume": "a", **options},
    )
    async with volgraph.open(above(afr)) as vol:
        yield StrictVolume(vol, afr, links, bricks)


async def populate(vol):
    await vol.makedirs("/d/e")
    for path in "/f", "/d/g", "/d/e/h":
        await vol.write_bytes(path, b"old")
    await vol.symlink("f", "/link")


async def change(vol):
    """Change a populated volume in every way."""
    await write_in_place(vol, "/f", b"newer")
    await vol.unlink("/d/g")
    await vol.makedirs("/x/y")
    await vol.write_bytes("/x/y/z", b"new")
    await vol.rename("/d/e", "/x/e")
    await vol.rmdir("/d")


async def leave_only_partial_copies(s):
    """Make a the only complete copy of /f in the newest term. That on b is partial, and c has an older one."""
    await write_in_place(s.vol, "/f", b"old")
    await s.cut("c")
    await write_in_place(s.vol, "/f", b"acknowledged")
    s.refuse("b", "writev")
    async with await s.vol.open("/f", "r+b") as file:
        with suppress(OSError):
            await file.write(b"interrupted!")
            await file.close()
    await s.vol.heal()
    s.links["b"].watch(None)
