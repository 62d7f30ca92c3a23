"""Conversion of a tree to one strict mirror of its leaves, and back."""

import errno
import itertools
from contextlib import suppress
from copy import deepcopy

import pytest

import volgraph
from tests.support.cases import nightly
from volgraph.graph import Graph, Translator, fail
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


class Tree:
    """Memory bricks that outlast their graphs. Once `budget` changes have reached them, the client counts as killed."""

    def __init__(self, sites):
        self.sites, self.budget = sites, float("inf")
        self.stores = {name: MemoryStore() for name in "".join(sites)}
        tree = self

        class ChangeLimiter(Translator):
            def relay(self, fop, *args, **kwargs):
                tree.budget -= fop.__name__ in ("setxattr", "removexattr", "unlink", "rmdir")
                if tree.budget < 0:
                    raise fail(errno.ENOTCONN)
                return getattr(self.child, fop.__name__)(*args, **kwargs)

        self.leaf = lambda name: ChangeLimiter(name, [Memory(f"{name}0", store=self.stores[name])])

    def stack(self, top=None, sites=None):
        """`top` and `sites` are the option `strict_writes` at each level."""
        inner = [Afr(site, map(self.leaf, site), strict_writes=sites, self_heal_daemon=False) for site in self.sites]
        return Afr("top", inner, strict_writes=top, self_heal_daemon=False)

    async def fill(self, stack):
        """Leave changes and removals that the last leaf has missed."""
        async with volgraph.open(stack) as vol:
            await vol.mkdir("/gone")
            await vol.write_bytes("/file", b"old")
            vol.graph.node(f"{self.sites[-1][-1]}0").crash()
            await write_in_place(vol, "/file", b"new")
            await vol.rmtree("/gone")


BLAME, PLAIN, STRICT_SITES = (False, False), (None, None), (False, True)


@pytest.mark.parametrize(
    ("sites", "before", "interrupted", "final"),
    [
        (("ab", "cd"), BLAME, PLAIN, PLAIN),
        nightly(("ab", "cd"), PLAIN, BLAME, BLAME),
        nightly(("ab", "cd"), BLAME, PLAIN, BLAME),
        nightly(("ab", "cd"), PLAIN, BLAME, PLAIN),
        nightly(("abc", "def"), STRICT_SITES, PLAIN, PLAIN),
    ],
)
async def test_conversion_survives_a_kill_at_every_step(sites, before, interrupted, final):
    tree = Tree(sites)
    await tree.fill(tree.stack(*before))
    filled = tree.stores
    for step in itertools.count():
        tree.stores, tree.budget, contents = deepcopy(filled), step, b"new"
        with suppress(OSError):
            await volgraph.convert(tree.stack(*interrupted))
        was_killed, tree.budget = tree.budget < 0, float("inf")

        with suppress(OSError):
            async with volgraph.open(tree.stack()) as vol:
                assert (await vol.listdir("/"), await vol.read_bytes("/file")) == (["file"], b"new")
                await write_in_place(vol, "/file", b"newer")
                contents = b"newer"
        assert was_killed or contents == b"newer"

        await volgraph.convert(tree.stack(*final))
        async with volgraph.open(top := tree.stack(*final)) as vol:
            assert top.is_strict == (final == PLAIN)
            assert (await vol.heal()).clean
            for name in tree.stores:
                image = vol.graph.node(f"{name}0").image()
                assert image.keys() - {"/"} == {"/file"}
                assert bytes(image["/file"].content) == contents
        if not was_killed:
            break
    assert step > 20


@pytest.mark.parametrize("lost", ["d", nightly("a")])
async def test_leaf_that_is_lost_during_the_conversion_can_be_replaced(lost):
    tree = Tree(("ab", "cd"))
    await tree.fill(tree.stack(*BLAME))
    async with volgraph.open(tree.stack()) as vol:
        await vol.heal()
    healed = tree.stores
    for step in itertools.count(step=2):
        tree.stores, tree.budget = deepcopy(healed), step
        with suppress(OSError):
            await volgraph.convert(tree.stack())
        was_killed, tree.budget, tree.stores[lost] = tree.budget < 0, float("inf"), MemoryStore()

        with pytest.raises(OSError, match=f"cannot be converted without {lost}"):
            await volgraph.convert(tree.stack())
        async with Graph(tree.stack()) as graph:  # a stored tree is down without its first leaf
            await graph.heard_from_all(5)
            (mirror,) = (each for each in graph.find(Afr) if graph.node(lost) in each.children)
            await mirror.accept(lost)
            assert (await volgraph.Volume(graph).heal(verify=True)).clean

        await volgraph.convert(tree.stack())
        async with volgraph.open(top := tree.stack()) as vol:
            assert top.is_strict
            assert bytes(vol.graph.node(f"{lost}0").image()["/file"].content) == b"new"
        if not was_killed:
            break
    assert step > 20


@pytest.mark.parametrize("before", [BLAME, STRICT_SITES])
async def test_converted_tree_is_healthy_and_outlives_its_first_leaf(before):
    tree = Tree(("abc", "def"))
    await tree.fill(tree.stack(*before))

    stack = tree.stack()
    assert await volgraph.convert(stack) == ["top"]
    assert await volgraph.convert(stack) == []
    async with volgraph.open(stack) as vol:
        report, health = await vol.heal(verify=True), await vol.health()
        assert (report.clean, report.healed, health.verdict, health.findings) == (True, [], "healthy", ())
        assert await vol.listxattr("/file") == []
        vol.graph.node("a0").crash()
        await vol.put("/other", await vol.read_bytes("/file"), if_version=None)


async def test_conversion_keeps_the_identity_of_a_pool_above():
    tree, namespace = Tree(("ab", "cd")), MemoryStore()

    def pool(*options):
        return Unify("pool", [tree.stack(*options)], namespace=Memory("names", store=namespace))

    await tree.fill(pool(*BLAME))

    assert await volgraph.convert(pool()) == ["top"]
    async with volgraph.open(pool()) as vol:
        assert await vol.read_bytes("/file") == b"new"
        assert (await vol.health()).verdict == "healthy"


async def test_tree_is_not_converted_without_a_leaf():
    tree = Tree(("ab", "cd"))
    await tree.fill(tree.stack(*BLAME))
    tree.stores["c"] = MemoryStore()

    with pytest.raises(OSError, match="top cannot be converted without c"):
        await volgraph.convert(tree.stack())


async def test_renamed_site_is_not_converted():
    tree = Tree(("ab", "cd"))
    await tree.fill(tree.stack(*BLAME))
    renamed = Afr("top", [Afr("left", map(tree.leaf, "ab")), Afr("cd", map(tree.leaf, "cd"))])

    with pytest.raises(OSError, match="the bricks of left know it as ab"):
        await volgraph.convert(renamed)
