"""What a mirror with strict-writes refuses, and how its spec must agree with the mode on its bricks."""

import errno
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.cluster.served_tree import empty_tree
from tests.support.rules import blame_mirror
from tests.support.waiting import until
from volgraph.graph import Graph, State
from volgraph.graph.status.diagnosis import diagnose
from volgraph.testing import FaultInjector, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Cipher, DelayGen, Locks, Memory, Shard, Trace, WriteBehind
from volgraph.translators.storage.strict.mode import MODE_KEY, BrickKind

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def bricks(names="abc"):
    return [Memory(name) for name in names]


def refused_options(mirror):
    return {key for key, _, _ in mirror.problems()}


@pytest.mark.parametrize(
    ("key", "options"),
    [
        ("quorum-type", {"quorum_type": "none"}),
        ("quorum-count", {"quorum_type": "fixed", "quorum_count": 1}),
        ("replicate", {"replicate": "*:2"}),
        ("arbiter-count", {"arbiter_count": 1, "pending_names": ("a", "b", "c")}),
        ("optimistic-change-log", {"optimistic_change_log": True}),
        ("favorite-child-policy", {"favorite_child_policy": "newest"}),
        ("ensure-durability", {"ensure_durability": False}),
        ("known-children", {"known_children": False}),
        ("afr-dirty-xattr", {"dirty_key": "trusted.afr.x.dirty"}),
    ],
)
async def test_incompatible_option_is_refused(key, options):
    assert not refused_options(blame_mirror("mirror", bricks(), **options))
    assert refused_options(Afr("mirror", bricks(), strict_writes=True, **options)) == {key}


async def test_first_replica_breaks_no_tie():
    assert not refused_options(Afr("mirror", bricks("ab"), strict_writes=True))
    assert refused_options(Afr("mirror", bricks("ab"), strict_writes=True, quorum_type="auto")) == {"quorum-type"}
    quorum = Afr("mirror", bricks("abcd"), strict_writes=True, quorum_type="auto").mode.quorum
    assert (quorum.met({0, 1}), quorum.met({1, 2, 3})) == (False, True)


@pytest.mark.parametrize(
    ("wrapper", "options", "allowed"),
    [
        *((each, {}, True) for each in (FaultInjector, Trace, DelayGen, Locks, WriteBehind, Cipher)),
        *((each, {}, False) for each in (Afr, Shard)),
        (WriteBehind, {"active": True}, False),
    ],
)
async def test_only_transparent_wrappers_and_transforms_are_allowed(wrapper, options, allowed):
    replica = Trace("outer", [wrapper("wrapper", bricks("c"), **options)])
    assert bool(refused_options(Afr("mirror", [*bricks("ab"), replica], strict_writes=True))) != allowed


@asynccontextmanager
async def servers():
    async with empty_tree() as tree:
        for brick in bricks("abcd"):
            await tree.serve(brick)
        yield tree


def client(tree, names="abc", name="mirror", seed=2, **options):
    mirror = blame_mirror(name, [*map(tree.client, names)], **options)
    return Graph(mirror, simulated(seed, f"client-{seed}", tree.network))


@asynccontextmanager
async def opened(tree, **options):
    async with client(tree, **options) as graph:
        await graph.heard_from_all(60)
        yield volgraph.Volume(graph)


def codes(vol):
    return {problem.code for problem in diagnose(vol.graph.top)}


def kinds(tree):
    return {tree.nodes[name].brick_kind for name in "abc"}


@pytest.mark.parametrize("behind", ["mirror", "server", "shard"])
async def test_server_must_export_a_brick(behind):
    """A server with a layer above its client is no relay."""
    async with servers() as tree:
        exports = {"mirror": blame_mirror("x", bricks("yz")), "server": Locks("x", [tree.client("c")])}
        await tree.serve(exports.get(behind) or Shard("x", bricks("y")))
        async with opened(tree, names="abx", strict_writes=True) as vol:
            assert "not-a-brick" in codes(vol)
            assert vol.graph.top.state is State.DOWN
        assert kinds(tree) == {BrickKind.PLAIN}


async def test_new_memory_volume_is_up_without_waiting():
    async with Graph(Afr("mirror", bricks(), strict_writes=True)) as graph:
        assert graph.top.state is State.UP
        assert {each.brick_kind for each in graph.top.children} == {BrickKind.STRICT}


@pytest.mark.parametrize("stagger", [0, 0.001, 0.003, 0.007, 0.015, 0.03])
async def test_first_clients_may_race(stagger):
    async with servers() as tree:

        async def use(seed):
            await anyio.sleep(seed * stagger)
            async with opened(tree, seed=seed, strict_writes=True) as vol:
                await vol.write_bytes(f"/{seed}", b"data")
                await until(lambda: len(vol.graph.top.replicas.up) == 3)

        async with anyio.create_task_group() as tasks:
            for seed in (2, 3, 4):
                tasks.start_soon(use, seed)
        async with opened(tree, seed=5, strict_writes=True) as vol:
            assert sorted(await vol.listdir("/")) == ["2", "3", "4"]


@pytest.mark.parametrize("known_children", [True, False])
async def test_marking_an_empty_volume_stops_its_default_clients(known_children):
    async with (
        servers() as tree,
        opened(tree, known_children=known_children) as old,
        opened(tree, seed=3, strict_writes=True) as new,
    ):
        for _ in range(2):  # before and after it has reconnected
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
                await write_in_place(old, "/file", b"data")
            await anyio.sleep(30)
        assert "strict-writes" in codes(old)
        assert await new.listdir("/") == []


@pytest.mark.parametrize(
    ("stored", "options", "code"),
    [
        ({}, {"strict_writes": True}, "unconverted"),
        ({"known_children": False}, {"strict_writes": True}, "unconverted"),
        ({"strict_writes": True}, {}, "strict-writes"),
        ({"strict_writes": True}, {"known_children": False}, "strict-writes"),
        ({"strict_writes": True}, {"name": "other"}, "strict-writes"),
        ({"strict_writes": True}, {"name": "other", "known_children": False}, "renamed"),
        ({"strict_writes": True}, {"names": "ab"}, "resized"),
        ({"strict_writes": True, "names": "abcd"}, {"strict_writes": True}, "resized"),
    ],
)
async def test_spec_that_disagrees_is_refused_and_changes_nothing(stored, options, code):
    async with servers() as tree:
        async with opened(tree, **stored) as vol:
            await vol.write_bytes("/file", b"data")
        before = [dict(brick.store.root.xattrs) for brick in tree.nodes.values()]

        async with opened(tree, seed=3, **options) as vol:
            mirror = vol.graph.top
            assert mirror.state is State.DOWN
            assert next(each for each in diagnose(mirror) if each.code == code).remedies
            for change in (vol.admin.accept, vol.admin.forget):
                with pytest.raises(OSError, check=lambda error: error.errno in (errno.EINVAL, errno.EPERM)):
                    await change(mirror.children[-1].name)
            await anyio.sleep(30)
            assert not mirror.replicas.up

        assert [dict(brick.store.root.xattrs) for brick in tree.nodes.values()] == before


async def test_replicas_may_be_reordered():
    async with servers() as tree:
        async with opened(tree, strict_writes=True) as vol:
            await vol.write_bytes("/file", b"data")
        async with opened(tree, seed=3, names="cab", strict_writes=True) as vol:
            assert await vol.read_bytes("/file") == b"data"


@pytest.mark.parametrize("value", [b"", b"\2\2mirror", b"\1\3mirror"])
async def test_unknown_marker_excludes_its_replica(value):
    async with servers() as tree:
        async with opened(tree, strict_writes=True):
            tree.nodes["c"].store.root.xattrs[MODE_KEY] = value
        async with opened(tree, seed=3, strict_writes=True) as vol:
            assert "unknown-mode" in codes(vol)
            assert vol.graph.top.replicas.up == {0, 1}


@pytest.mark.parametrize("served", [False, True])
async def test_mirror_above_does_not_see_the_marker(served):
    async with servers() as tree:
        inner, other = Afr("inner", bricks("xyz"), strict_writes=True), Memory("other")
        outer = blame_mirror("outer", [await tree.serve(inner) if served else inner, other])
        async with volgraph.open(outer, seams=simulated(2, "client", tree.network)) as vol:
            await vol.write_bytes("/file", b"data")
            assert (await vol.heal(verify=True)).clean
            assert (outer.replicas.up, other.brick_kind) == ({0, 1}, BrickKind.PLAIN)
