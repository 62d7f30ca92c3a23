"""One heal at the top of a tree leaves all leaves equal, or names the node that it could not heal."""

import errno
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from itertools import product
from typing import Any

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.cases import nightly_except
from tests.support.protocol.simulated import fails
from tests.support.protocol.trees import Site, client, new_site
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.admin import heal_server, subtrees
from volgraph.admin.heal import PASSES_MAX
from volgraph.graph import FOPS, ROOT_GFID, ROOT_LOC, Call, Fd, Loc, Translator
from volgraph.graph.xdata import HEAL_KEY
from volgraph.testing import FaultInjector, run
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.mirror.listing import list_directory

ROOT = Call(pid=-1)


@attrs.define
class Tree:
    """A binary tree without background healers. Each leaf is a `FaultInjector` over a memory brick."""

    site: Site
    vol: Volume
    leaves: dict[str, FaultInjector]

    @asynccontextmanager
    async def without(self, *names: str) -> AsyncIterator[None]:
        for name in names:
            self.leaves[name].go_down()
        await anyio.sleep(5)
        yield
        await anyio.sleep(5)
        for name in names:
            self.leaves[name].come_up()
        await anyio.sleep(5)

    async def contents(self) -> list[dict[bytes, bytes | None]]:
        """The distinct contents of the leaves."""
        found = [await _contents(leaf.child) for leaf in self.leaves.values()]
        return [each for number, each in enumerate(found) if each not in found[:number]]


async def _contents(brick: Translator, at: Any = ROOT_GFID, path: bytes = b"") -> dict[bytes, bytes | None]:
    found: dict[bytes, bytes | None] = {}
    for name, iatt in await list_directory(brick, ROOT, at):
        if iatt.is_dir:
            found |= {path + b"/" + name: None, **await _contents(brick, iatt.gfid, path + b"/" + name)}
        else:
            found[path + b"/" + name] = bytes((await brick.readv(ROOT, Fd(iatt.gfid), iatt.size, 0)).data)
    return found


def in_a_tree(test: Callable[[Tree], Awaitable[Any]], depth: int = 2, served: bool = True) -> Any:
    async def main() -> Any:
        async with new_site() as site:
            leaves: dict[str, FaultInjector] = {}

            async def make(name: str, levels: int) -> Translator:
                if not levels:
                    return leaves.setdefault(name, FaultInjector(name, [Memory(f"{name}-disk")]))
                children = [await make(name + side, levels - 1) for side in "01"]
                if served and levels > 1:
                    for child in children:
                        await site.serve(child)
                    await anyio.sleep(2)
                    children = [client(child.name, frame_timeout=20) for child in children]
                return blame_mirror(name, children, self_heal_daemon=False, quorum_type="none")

            async with site.open(await make("n", depth)) as vol:
                await anyio.sleep(5)
                return await test(Tree(site, vol, leaves))

    return run(main, seed=1, steps_max=10**8).value


both_shapes = pytest.mark.parametrize("served", [True, False], ids=["served", "nested"])
HEAL, SCRUB, BY_PATH = {}, {"verify": True}, {"path": "/d"}
shapes_and_heals = pytest.mark.parametrize(
    ("served", "how"),
    nightly_except(product([True, False], [HEAL, SCRUB, BY_PATH]), ci=[(True, HEAL), (False, SCRUB), (False, BY_PATH)]),
    ids=str,
)


@shapes_and_heals
def test_one_heal_reaches_every_level(served: bool, how: dict[str, Any]) -> None:
    async def test(tree: Tree) -> None:
        await tree.vol.mkdir("/d")
        await tree.vol.write_bytes("/d/old", b"old")
        async with tree.without("n001", "n010", "n011", "n110"):
            await tree.vol.unlink("/d/old")
            await tree.vol.write_bytes("/d/new", b"new")
        assert (await tree.vol.heal(**how)).clean
        assert await tree.contents() == [{b"/d": None, b"/d/new": b"new"}]
        assert "path" in how or (await tree.vol.health()).sentence == "healthy"

    in_a_tree(test, 3, served)


@shapes_and_heals
def test_entry_added_by_inner_heal_reaches_all_leaves(served: bool, how: dict[str, Any]) -> None:
    async def test(tree: Tree) -> None:
        await tree.vol.mkdir("/d")
        await anyio.sleep(5)
        leaf = tree.leaves["n011"]
        inner, directory = leaf.parents[0], (await leaf.lookup(ROOT, Loc(parent=ROOT_GFID, name=b"d"))).iatt.gfid
        async with tree.without("n010"):  # no mirror above n01 sees these changes
            for name in (b"sub", b"deeper"):
                gfid = inner.seams.new_gfid()
                await inner.mkdir(Call().with_xdata({"gfid-req": gfid}), Loc(parent=directory, name=name), 0o755, 0)
                directory = gfid
        assert (await tree.vol.heal(**how)).clean
        assert await tree.contents() == [{b"/d": None, b"/d/sub": None, b"/d/sub/deeper": None}]

    in_a_tree(test, 3, served)


def test_heal_report_names_offline_leaf_and_its_servers() -> None:
    async def test(tree: Tree) -> None:
        async with tree.without("n101"):
            (item,) = (await tree.vol.heal()).pending
            assert item.reason.startswith("behind n1 at n1:24007: behind n10 at n10:24007: n101 of n10 is offline")
        assert (await tree.vol.heal()).clean

    in_a_tree(test, 3)


def test_conflict_behind_server_is_reported_but_not_client_resolvable() -> None:
    async def test(tree: Tree) -> None:
        await tree.vol.write_bytes("/f", b"old")
        await anyio.sleep(5)
        for leaf, other in (("n00", "n01"), ("n01", "n00")):
            brick = tree.leaves[leaf].child
            gfid = (await brick.lookup(ROOT, Loc(parent=ROOT_GFID, name=b"f"))).iatt.gfid
            await brick.writev(ROOT, Fd(gfid), leaf.encode(), 0)
            await brick.setxattr(ROOT, Loc(gfid), {f"trusted.afr.{other}": (1).to_bytes(4, "big") + bytes(8)})
        for how in ({}, {"resolve": "largest"}):
            report = await tree.vol.heal(**how)
            assert any(item.path == "/f" and item.reason.startswith("behind n0 at") for item in report.split_brain)
        assert len(await tree.contents()) == 3

    in_a_tree(test)


def test_remote_heal_outlasts_timeouts_and_pages_its_report(monkeypatch: pytest.MonkeyPatch) -> None:
    for side in (subtrees, heal_server):
        monkeypatch.setattr(side, "PAGE_BYTES", 50)

    async def test(tree: Tree) -> None:
        async with tree.without("n01"):
            await tree.vol.write_bytes("/f", bytes(4 << 20))
        began = anyio.current_time()
        report = await tree.vol.heal(rate=32 << 10)
        assert anyio.current_time() - began > 2 * heal_server.ABANDONED_SECONDS
        assert report.clean
        assert len(await tree.contents()) == 1

    in_a_tree(test)


@pytest.mark.parametrize("ends_job", [False, True])
def test_server_stops_an_interrupted_heal(ends_job: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    if not ends_job:  # like a client that was killed
        monkeypatch.setattr(subtrees, "_end_job", lambda *_: anyio.lowlevel.checkpoint())

    async def test(tree: Tree) -> None:
        async with tree.without("n01"):
            await tree.vol.write_bytes("/f", bytes(4 << 20))
        with anyio.move_on_after(5):
            await tree.vol.heal(rate=4 << 10)
        inner = tree.site.volumes["n0"]
        assert isinstance(inner, Afr)
        assert inner.healer.heal_progress is not None
        await anyio.sleep(0.5 if ends_job else 2 * heal_server.ABANDONED_SECONDS)
        assert inner.healer.heal_progress is None

    in_a_tree(test)


def test_heal_report_names_server_that_died_during_heal() -> None:
    async def test(tree: Tree) -> None:
        async with tree.without("n01"):
            await tree.vol.write_bytes("/f", bytes(4 << 20))

        async def kill() -> None:
            await anyio.sleep(5)
            tree.site.network.die("n0")

        tree.site.tasks.start_soon(kill)
        (item,) = (await tree.vol.heal(rate=4 << 10)).failed
        assert item.reason.startswith("behind n0 at n0:24007: not healed")

    in_a_tree(test)


@pytest.mark.parametrize("sent", [None, b"{", b"[]", b'{"rate": -1}', b'{"verify": "yes"}', 7])
def test_malformed_heal_request_is_refused(sent: Any) -> None:
    async def test(tree: Tree) -> None:
        call = Call().with_xdata(None if sent is None else {HEAL_KEY: sent})
        with fails(errno.EINVAL):
            await tree.vol.graph.node("n0").getxattr(call, ROOT_LOC, HEAL_KEY)

    in_a_tree(test)


@pytest.mark.nightly
def test_heal_pass_count_is_independent_of_depth(monkeypatch: pytest.MonkeyPatch) -> None:
    passes, heal_served = Counter[str](), heal_server._heal_served

    async def counted(top: Translator, request: heal_server.Request) -> Any:
        passes[top.name] += 1
        return await heal_served(top, request)

    monkeypatch.setattr(heal_server, "_heal_served", counted)

    async def test(tree: Tree) -> None:
        await tree.vol.heal()
        assert (len(passes), set(passes.values())) == (14, {1})
        async with tree.without("n0001", "n0010", "n0011", "n1111"):
            await tree.vol.mkdir("/d")
        passes.clear()
        assert (await tree.vol.heal()).clean
        assert max(passes.values()) <= PASSES_MAX

    in_a_tree(test, 4)


@pytest.mark.nightly
def test_status_and_idle_heal_cost_is_independent_of_file_count(monkeypatch: pytest.MonkeyPatch) -> None:
    fops = Counter[str]()
    for name, real in [(name, getattr(Memory, name)) for name in FOPS]:

        def fop(self: Memory, *args: Any, _fop: Any = real, _name: str = name, **kwargs: Any) -> Any:
            fops[_name] += 1
            return _fop(self, *args, **kwargs)

        fop.__name__ = name
        monkeypatch.setattr(Memory, name, fop)

    async def test(tree: Tree) -> None:
        costs = []
        for files in (range(100), range(100, 300)):
            for number in files:
                await tree.vol.write_bytes(f"/f{number}", b"x")
            await tree.vol.heal()
            for work in (tree.vol.health, tree.vol.heal):
                await anyio.sleep(60)
                fops.clear()
                await work()
                costs.append(fops.copy())
        assert costs[:2] == costs[2:]
        assert all(0 < cost.total() < 400 for cost in costs)

    in_a_tree(test)
