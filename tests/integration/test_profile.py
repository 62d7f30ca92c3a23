"""Profiles of running volumes: what they count, what they leave unchanged, and which replica they call slow."""

import errno
import os
import subprocess
import sys
from collections import Counter
from contextlib import nullcontext, suppress
from functools import partial

import anyio
import pytest

import volgraph
from tests.support.cluster.served_tree import empty_tree, put, record_fops
from tests.support.mirror_kinds import PAIR, RECOMMENDED, on_both_kinds
from tests.support.paths import ROOT
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import FOPS, ROOT_LOC, Call, Translator, features_of
from volgraph.graph.helpers import subscribe_changes, unsubscribe_changes
from volgraph.graph.profile import Profile, slow_replicas
from volgraph.graph.runtime.tasks import discard
from volgraph.translators import (
    Afr,
    DelayGen,
    Distribute,
    ErrorGen,
    IoStats,
    Memory,
    PassThrough,
    Posix,
    ReadAhead,
    Trace,
    Unify,
)

pytestmark = pytest.mark.anyio
virtual_time = pytest.mark.virtual_time


async def workload(vol):
    await vol.makedirs("/d/e")
    await vol.write_bytes("/d/e/small", b"x" * 100)
    async with vol.open("/d/f", "w+") as file, file.lock():
        await file.write(b"y" * 5000)
        await file.fsync()
        await file.truncate(4000)
    assert await vol.read_bytes("/d/f") == b"y" * 4000
    await vol.chmod("/d/f", 0o600)
    await vol.rename("/d/f", "/d/g")
    assert not await vol.exists("/d/f")
    await vol.stat("/d/e/small")
    await vol.rmtree("/d")
    await anyio.sleep(10)


def calls_of(node):
    return {fop: node[fop].calls for fop in node}


def traced_calls(trace):
    return Counter(line.split(": ")[1].partition("(")[0] for line in trace.lines)


def traced(node):
    return Trace(f"trace-{node.name}", [node], history=100_000)


def delayed(name, seconds, fops=()):
    return DelayGen(name, [Memory("disk")], delay_percentage=100, delay_duration=int(seconds * 1e6), enable=fops)


async def open_mirror(tree, bricks, kind=PAIR, **options):
    await tree.open(
        kind.of([await tree.serve(brick) for brick in bricks], strict_writes=kind.is_recommended, **options)
    )
    await anyio.sleep(10)
    return tree.vol


def slow_names(profile):
    return [each.name for each in slow_replicas(profile.snapshot())]


# --- counts -----------------------------------------------------------------------------------------------------------


@virtual_time
@on_both_kinds
@pytest.mark.parametrize("served", [False, True])
async def test_counts_equal_those_of_trace(mirror_kind, served):
    async with empty_tree() as tree:
        bricks = [traced(Memory(name)) for name in "abc"]
        replicas = [traced(await tree.serve(brick)) for brick in bricks] if served else bricks
        top = traced(mirror_kind.of(replicas, strict_writes=mirror_kind.is_recommended))
        await tree.open(top)
        await anyio.sleep(10)
        for trace in (top, *replicas, *bricks):
            trace.lines.clear()
        with tree.vol.profile() as client, Profile(bricks[0].graph) as server:
            await workload(tree.vol)
        for profile, trace in ((server, bricks[0]), *((client, each) for each in (top, *replicas))):
            snapshot = profile.snapshot()
            assert traced_calls(trace)["writev"] == 2
            assert calls_of(snapshot[trace.name]) == calls_of(snapshot[trace.child.name]) == traced_calls(trace)
            assert snapshot[trace.name].total.pending == 0


@virtual_time
@on_both_kinds
async def test_compound_steps_and_inline_contents_count_as_on_the_server(mirror_kind):
    async with empty_tree() as tree:
        vol = await open_mirror(tree, map(Memory, "abc"), mirror_kind)
        with vol.profile() as client, Profile(tree.nodes["a"].graph) as server:
            assert features_of(vol.graph.node("to-a")).compound
            await workload(vol)
    sent, received = client.snapshot()["to-a"], server.snapshot()["a"]
    for fop in ("inodelk", "finodelk", "entrylk", "xattrop", "fxattrop", "mknod", "writev"):
        assert sent[fop].calls == received[fop].calls
    assert sent["mknod"].bytes == 100
    assert sent.bytes_written == received.bytes_written == 5100
    assert client.snapshot()["mirror"].bytes_read == 4000
    assert (sent.total.errors, sent.total.pending) == (0, 0)


@virtual_time
async def test_each_compound_step_is_charged_the_whole_latency():
    async with empty_tree() as tree:
        vol = await open_mirror(tree, [delayed("a", 1, ["xattrop"]), Memory("b"), Memory("c")], RECOMMENDED)
        with vol.profile() as client, Profile(tree.nodes["a"].graph) as server:
            await vol.chmod("/", 0o700)
    assert server.snapshot()["a"]["inodelk"].seconds < 1 <= client.snapshot()["to-a"]["inodelk"].seconds


@on_both_kinds
def test_bricks_get_the_same_calls_with_and_without_a_profile(mirror_kind, monkeypatch):
    seen = record_fops(monkeypatch)

    async def history(is_profiled):
        async with empty_tree() as tree:
            vol = await open_mirror(tree, map(Memory, "abc"), mirror_kind)
            seen.clear()
            with vol.profile() if is_profiled else nullcontext():
                await workload(vol)
            return list(seen)

    assert testing.run(partial(history, True), 1) == testing.run(partial(history, False), 1) != []


async def test_cached_resolver_is_counted_and_still_skips_lookups(tmp_path):
    async with volgraph.open(PassThrough("top", [Posix("brick", directory=tmp_path)])) as vol:
        await vol.write_bytes("/f", b"")
        await vol.stat("/f")
        with vol.profile() as profile:
            await vol.stat("/f")
    assert [calls_of(node) for node in profile.snapshot().nodes.values()] == [{"resolve": 1}] * 2


async def test_resolver_is_counted_with_quorum_wait(tmp_path):
    for name in "ab":
        (tmp_path / name).mkdir()
    bricks = [Posix(name, directory=tmp_path / name) for name in "ab"]
    async with volgraph.open(Afr("mirror", bricks, quorum_wait=5, self_heal_daemon=False)) as vol:
        await vol.write_bytes("/f", b"")
        await vol.stat("/f")
        with vol.profile() as profile:
            await vol.stat("/f")
    assert calls_of(profile.snapshot()["mirror"]) == {"resolve": 1}


async def test_direct_copies_of_a_heal_are_counted(tmp_path):
    def mirror():
        bricks = [Posix(name, directory=tmp_path / name) for name in "ab"]
        return blame_mirror("mirror", bricks, self_heal_daemon=False)

    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(mirror()) as vol:
        await vol.mkdir("/d")
    os.rename(tmp_path / "b", tmp_path / "unplugged")
    async with volgraph.open(mirror()) as vol:
        for number in range(20):
            await vol.write_bytes(f"/d/{number}", b"x" * 10)
    os.rename(tmp_path / "unplugged", tmp_path / "b")
    async with volgraph.open(mirror()) as vol:
        with vol.profile() as profile:
            await vol.heal()
    assert profile.snapshot()["a"]["direct_read"].bytes == profile.snapshot()["b"]["direct_write"].bytes == 200


class WrapsOnce(Translator):
    def wrap_fops(self, fops):
        assert not hasattr(self, "wrapped")
        self.wrapped = True
        return {name: partial(fop) for name, fop in fops.items()}


class AsyncPlugin(Translator):
    async def readv(self, call, fd, size, offset, flags=0):
        return await self.child.readv(call, fd, size, offset, flags)


LAYERS = {
    "elided": lambda brick: PassThrough("layer", [brick]),
    "bound to its child": lambda brick: Distribute("layer", [brick]),
    "read-ahead": lambda brick: ReadAhead("layer", [brick], active=True),
    "wrap_fops": lambda brick: WrapsOnce("layer", [AsyncPlugin("plugin", [brick])]),
    "unify": lambda brick: Unify("layer", [brick], namespace=Memory("namespace")),
}


@pytest.mark.parametrize("layer", LAYERS.values(), ids=LAYERS)
async def test_open_file_is_counted_at_every_node_and_only_while_profiled(layer):
    brick = Memory("brick")
    async with volgraph.open(PassThrough("top", [layer(brick)])) as vol, vol.open("/f", "w+") as file:
        before = [getattr(node, fop) for node in vol.graph.nodes for fop in FOPS]
        with vol.profile() as profile:
            counters = brick._profile_meter.counters
            await file.pwrite(b"abc", 0)
            await file.pread(3, 0)
        await file.pwrite(b"abc", 0)
        assert counters["writev"].bytes == 3
        assert [getattr(node, fop) for node in vol.graph.nodes for fop in FOPS] == before
    for name in profile.snapshot().nodes.keys() - {"namespace"}:
        assert (profile.snapshot()[name].bytes_read, profile.snapshot()[name].bytes_written) == (3, 3), name


async def test_ordinary_errnos_are_not_errors():
    async with volgraph.open(ErrorGen("top", [Memory("m")], failure=100, error_no="EIO", enable="mkdir")) as vol:
        with vol.profile() as profile, pytest.raises(OSError, match=os.strerror(errno.EIO)):
            await vol.mkdir("/d")
    top = profile.snapshot()["top"]
    assert (top["lookup"].errors, top["lookup"].declined, top["mkdir"].errors, top["mkdir"].declined) == (0, 1, 1, 0)


@virtual_time
@pytest.mark.both_loops
async def test_cancelled_call_counts_its_time_and_a_discarded_one_is_not_pending():
    async with volgraph.open(top := delayed("top", 9, "stat")) as vol:
        with vol.profile() as profile:
            discard(top.stat(Call(), ROOT_LOC))
            with anyio.move_on_after(0.4):
                await top.stat(Call(), ROOT_LOC)
    stat = profile.snapshot()["top"]["stat"]
    assert (stat.calls, stat.errors, stat.pending, stat.histogram[0.5]) == (1, 0, 0, 1)
    assert stat.seconds == pytest.approx(0.4, abs=0.001)


# --- switching on and off ---------------------------------------------------------------------------------------------


async def test_profiles_and_subscriptions_overlap_in_any_order():
    async with volgraph.open(top := PassThrough("top", [Memory("m")])) as vol:
        first, second, events, plain = vol.profile(), vol.profile(), [], top.mkdir
        subscribe, unsubscribe = (
            partial(each, top, events.append) for each in (subscribe_changes, unsubscribe_changes)
        )
        steps = subscribe, first.start, unsubscribe, second.start, subscribe, first.stop, second.stop, unsubscribe
        for number, step in enumerate(steps):
            step()
            await vol.mkdir(f"/{number}")
        assert (top.mkdir, vol.graph.change_listeners) == (plain, [])
    assert [each.snapshot()[name]["mkdir"].calls for each in (first, second) for name in ("top", "m")] == [4, 4, 3, 3]
    assert len(events) == 5


def spec_of(directory, *layers):
    text, below = f"volume brick\n type storage/posix\n option directory {directory}\nend-volume\n", "brick"
    for name, kind in layers:
        text, below = f"{text}volume {name}\n type {kind}\n subvolumes {below}\nend-volume\n", name
    return text


@pytest.mark.parametrize("served", [False, True])
def test_profile_continues_across_reloads(tmp_path, served):
    server = "protocol/server\n option listen-port 0\n option bind-address 127.0.0.1\n option auth.addr.top.allow *"
    above = [("top", "meta"), *([("server", server)] if served else [])]
    old, new = (spec_of(tmp_path, (name, "debug/io-stats"), *above) for name in ("old", "new"))
    with volgraph.open_sync(old, reloadable=True) as vol, vol.open("/f", "w") as file, vol.watch("/"):
        with vol.profile() as profile:
            file.write(b"a")
            earlier = profile.snapshot()
            vol.reconfigure(new)
            file.write(b"bc")
            with pytest.raises(OSError, match="missing"):
                vol.reconfigure(spec_of(tmp_path / "missing", *above), anyway=True)
            file.write(b"defg")
        assert vol.graph.node("new").profile.snapshot()["brick"].bytes_written == 4
    written = {name: node.bytes_written for name, node in profile.snapshot().nodes.items()}
    assert written == {"brick": 7, "new": 6, **{name: 7 for name, _ in above}}
    assert (profile.snapshot() - earlier)["brick"].bytes_written == 6


ATTACHED = """
import sys, volgraph
with volgraph.open_sync(sys.argv[1]) as vol, vol.profile() as profile:
    vol.mkdir("/b")
    vol.close()
print(*(node["mkdir"].calls for node in profile.snapshot().nodes.values()))
"""


def test_attached_process_counts_its_own_calls_and_the_owner_all(tmp_path):
    with volgraph.open_sync(spec_of(tmp_path)) as owner, owner.profile() as profile:
        owner.mkdir("/a")
        assert subprocess.check_output([sys.executable, "-c", ATTACHED, spec_of(tmp_path)]).split() == [b"1", b"1"]
    assert profile.snapshot()["brick"]["mkdir"].calls == 2


# --- slow replicas ----------------------------------------------------------------------------------------------------


@virtual_time
@on_both_kinds
@pytest.mark.parametrize(
    ("laggard_timeout", "slow", "fops"), [(0, "a", "writev"), (0.1, "c", "writev"), (0.1, "a", ())]
)
async def test_slow_server_is_named(mirror_kind, laggard_timeout, slow, fops):
    async with empty_tree() as tree:
        bricks = [delayed(name, 0, fops) if name == slow else Memory(name) for name in "abc"]
        vol = await open_mirror(tree, bricks, mirror_kind, laggard_timeout=laggard_timeout)
        tree.nodes[slow].delay_duration = 400_000
        for _ in range(2):
            with vol.profile() as profile:
                for number in range(3):
                    await put(vol, f"/{number}")
                    await anyio.sleep(1)
            assert slow_names(profile) == [f"to-{slow}"], str(profile)


@virtual_time
@on_both_kinds
@pytest.mark.parametrize(("laggard_timeout", "frozen"), [(0, "c"), (0.1, "a")])
async def test_hung_server_is_named(mirror_kind, laggard_timeout, frozen):
    async with empty_tree() as tree:
        vol = await open_mirror(tree, map(Memory, "abc"), mirror_kind, laggard_timeout=laggard_timeout)
        async with vol.open("/f", "w") as file, anyio.create_task_group() as group:
            await anyio.sleep(10)
            with vol.profile() as profile:
                tree.network.freeze(frozen, 20)
                group.start_soon(file.write, b"x")
                await anyio.sleep(5)
                earlier = profile.snapshot()
                await anyio.sleep(5)
                hung = slow_replicas(profile.snapshot() - earlier)
                await anyio.sleep(60)
    assert [(each.name, each.hung) for each in hung] == [(f"to-{frozen}", True)]
    assert profile.snapshot()[f"to-{frozen}"].total.pending == 0


@virtual_time
@on_both_kinds
async def test_lock_contention_makes_no_replica_slow(mirror_kind):
    async def contend(vol):
        async with vol.open("/f", "r+") as file:
            for _ in range(2):
                await file.pwrite(b"x", 0)
                await file.pread(1, 0)
                with suppress(FileExistsError):
                    await vol.mkdir("/d")
            async with file.lock():
                await anyio.sleep(5)
                assert slow_names(one) == slow_names(other) == []

    async with empty_tree() as tree:
        first = await open_mirror(tree, [delayed(name, 0.3, "writev,mkdir") for name in "abc"], mirror_kind)
        await put(first, "/f")
        await tree.open(mirror_kind.of(map(tree.client, "abc"), strict_writes=mirror_kind.is_recommended), "second")
        with first.profile() as one, tree.vol.profile() as other:
            async with anyio.create_task_group() as group:
                group.start_soon(contend, first)
                group.start_soon(contend, tree.vol)
    assert sum(each.snapshot()["mirror"].total.waited for each in (one, other)) > 1


@virtual_time
async def test_slow_replica_of_a_nested_mirror_is_named_at_both_levels():
    top = blame_mirror("outer", [Memory("a"), blame_mirror("inner", [Memory("b"), delayed("c", 0.4, "writev")])])
    async with volgraph.open(top) as vol:
        with vol.profile() as profile:
            await put(vol, "/f")
    assert slow_names(profile) == ["inner", "c"]


# --- debug/io-stats ---------------------------------------------------------------------------------------------------


async def test_io_stats_profiles_only_its_subtree():
    stats, sibling = IoStats("stats", [Memory("a")]), Memory("b")
    async with volgraph.open(blame_mirror("mirror", [PassThrough("elided", [stats]), sibling])) as vol:
        with vol.profile():
            await vol.write_bytes("/f", b"ab")
        await vol.write_bytes("/g", b"c")
        assert sibling._profile_meter is None
    assert {name: node["mknod"].bytes for name, node in stats.profile.snapshot().nodes.items()} == {"stats": 3, "a": 3}


async def test_io_stats_of_a_stock_volfile_is_off():
    stock = (ROOT / "examples/stock-glusterfs-client.vol").read_text()
    spec = "volume photos-md-cache\n type storage/memory\nend-volume\n" + stock[stock.index("volume photos\n") :]
    async with volgraph.open(spec) as vol:
        assert vol.graph.top.profile is None
        assert vol.graph.top.writev == vol.graph.top.child.writev
