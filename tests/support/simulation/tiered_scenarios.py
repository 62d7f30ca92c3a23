"""Regression scenarios for tiered trees and stamps. Each raises if its rule is broken.

Unit tests run them on the real code, and `tests.proofs.mutants.trees` runs them with a planted bug.
"""

import errno
import os
from contextlib import asynccontextmanager, suppress
from itertools import count
from unittest import mock

import anyio

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.served_tree import PORT, contents_of_bricks, empty_tree, put, served_tree
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, XattropKind, fail
from volgraph.graph.xdata import DRIFT_KEY, UNCHANGED
from volgraph.testing import run, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory, Server
from volgraph.translators.cluster.afr.mirror import scan
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed, unpacked
from volgraph.translators.protocol.server.extensions import ServedChain
from volgraph.translators.storage.drift import OUT_OF_BAND


async def contents(vol):
    return {name: await vol.read_bytes(f"/{name}") for name in await vol.listdir("/")}


async def edit_out_of_band(brick, name):
    gfid = (await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=name))).iatt.gfid
    await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid, os.O_RDWR), b"edited on the brick", 0)


async def remove(vol):
    await vol.unlink("/log")
    return {}


async def overwrite(vol):
    await put(vol, "/log", "w", b"other text")
    return {"log": b"other text"}


async def replace(vol):
    await vol.write_bytes("/new", b"other text")
    await vol.rename("/new", "/log")
    return {"log": b"other text"}


def slow_server_does_not_resurrect_old_data(depth, change):
    async def main():
        async with served_tree(depth) as tree:
            async with await tree.vol.open("/log", "a") as file:
                await file.write(b"line 1\n")
                tree.network.freeze("n0", 1.5)
                await file.write(b"line 2\n")
            async with tree.offline("n0"):
                wanted = await change(tree.vol)
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == wanted

    run(main, seed=1)


def inner_mirror_reports_unchanged_only_if_all_replicas_do(leaf):
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/log")
            inner, name = tree.nodes["n0"], Loc(parent=ROOT_GFID, name=b"log")
            gfid, query = (await inner.lookup(Call(), name)).iatt.gfid, Call(pid=-1, xdata={DRIFT_KEY: 1})

            async def drift_values():
                replies = inner.stat(query, Loc(gfid)), inner.fstat(query, Fd(gfid)), inner.lookup(query, name)
                return [((await reply).xdata or {}).get(DRIFT_KEY) for reply in replies]

            assert await drift_values() == [UNCHANGED] * 3
            await anyio.sleep(10)
            await edit_out_of_band(tree.nodes[leaf], b"log")
            assert await drift_values() == [None] * 3

    run(main, seed=1)


def edit_on_offline_replica_survives_unlink():
    async def main():
        async with served_tree(1) as tree:
            await put(tree.vol, "/log", "w", b"text")
            async with tree.offline("n0"):
                await tree.vol.unlink("/log")
                await edit_out_of_band(tree.nodes["n0"], b"log")
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == {"log": b"edited on the brick"}

    run(main, seed=1)


def write_bypassing_outer_mirror_counts_as_edit(through, verify):
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/log", "w", b"text")
            async with tree.offline("n0"):
                await tree.vol.unlink("/log")
                site = (
                    tree.client("n0")
                    if through == "its server"
                    else blame_mirror("n0", [*map(tree.client, ("n00", "n01"))])
                )
                async with volgraph.open(site, wait=60, seams=simulated(2, "local user", tree.network)) as local:
                    await put(local, "/log", "a", b", edited")
                await anyio.sleep(10)
                await tree.nodes["n0"].heal(full=verify)
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == {"log": b"text, edited"}

    run(main, seed=1)


def stamped_write_newer_than_its_blame_is_kept():
    """Brick b is as a rollback leaves it: it blames a for an old change, and lacks a later write."""

    async def main():
        a, b = Memory("a"), Memory("b")
        to_a = FaultyLink("to-a", [a])
        async with volgraph.open(blame_mirror("m", [to_a, b], self_heal_daemon=False), seams=simulated(1)) as vol:
            await put(vol, "/log", "w", b"first")
            to_a.go_down()
            await put(vol, "/log", "a", b", second")
            await anyio.sleep(10)
            as_a_mirror = Call(xdata={"trusted.afr.dirty": 12})
            gfid = (await a.lookup(as_a_mirror, Loc(parent=ROOT_GFID, name=b"log"))).iatt.gfid
            await a.writev(Call(), Fd(gfid, os.O_RDWR), b"the third version", 0)
            to_a.come_up()
            await vol.heal()
            assert b"the third version" in (await contents(vol)).values()

    run(main, seed=1)


def at(name):
    return Loc(parent=ROOT_GFID, name=name)


def decode_late(chain, procedure, caller, request):
    """Resolve the fd of a chained call only in its turn, so that a release can overtake it."""
    args = []
    chain.left.append((procedure, lambda: chain.serving.wind(chain.header, procedure, request, args), args))


@mock.patch.object(ServedChain, "_decode", decode_late)
def release_does_not_overtake_queued_unlock():
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/f")
            top = tree.nodes["n"]
            fd = Fd((await top.lookup(Call(), at(b"f"))).iatt.gfid, os.O_RDWR)
            await top.open(Call(), Loc(fd.gfid), os.O_RDWR, fd)
            await top.writev(Call(), fd, b"red", 0)  # its eager lock outlasts the call
            top.release(fd)
            assert all(child in fd.slots for child in top.children)
            await anyio.sleep(20)
            assert not any(child in fd.slots for child in top.children)
            assert [node.locks.held for node in tree.nodes.values() if isinstance(node, Memory)] == [0] * 4

    run(main, seed=1)


def stale_subtree_does_not_rename_replaced_file():
    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol = tree.vol
            await vol.mkdir("/done")
            await vol.write_bytes("/job", b"old")
            async with tree.offline("n0"):
                await vol.unlink("/job")
                await write_in_place(vol, "/job", b"new!")
            await vol.rename("/job", "/done/job")
            assert (await vol.heal()).clean
            assert await vol.listdir("/done") == ["job"]
            assert await vol.read_bytes("/done/job") == b"new!"

    run(main, seed=1)


@mock.patch.object(scan, "ENTRY_BYTES", 50_000)  # several pages
def heal_finds_missed_writes_in_served_mirror_index():
    async def main():
        async with served_tree(2, self_heal_daemon=False) as tree:
            vol, paths = tree.vol, [f"/f{number}" for number in range(7)]
            for path in paths:
                await vol.write_bytes(path, b"old")
            await vol.fsync("/")
            async with tree.offline("n0"):
                for path in paths[1:]:
                    await put(vol, path, "r+", b"new")
            async with tree.offline("n10"):
                assert len((await vol.heal()).healed) == 6
            async with tree.offline("n1"):
                assert [await vol.read_bytes(path) for path in paths] == [b"old", *[b"new"] * 6]

    run(main, seed=1)


FLAG = "trusted.afr.top.dirty"


@asynccontextmanager
async def inner_mirror(replicas):
    """A mirror with one file, its bricks, and the location of the file."""
    bricks = [Memory(f"m{number}") for number in range(replicas)]
    inner = blame_mirror("inner", [FaultyLink(f"s{each.name}", [each]) for each in bricks], self_heal_daemon=False)
    async with volgraph.open(inner, seams=simulated(1)) as vol:
        await put(vol, "/f")
        yield inner, bricks, Loc((await inner.lookup(Call(), at(b"f"))).iatt.gfid)


async def add_to_flag(node, loc, amount):
    await node.xattrop(Call(), loc, XattropKind.ADD_ARRAY, {FLAG: packed(Kind.DATA, amount)})


async def flag_of(node, loc):
    return unpacked(((await node.lookup(Call(xdata={FLAG: 12}), loc)).xdata or {}).get(FLAG))[Kind.DATA]


def replica_that_missed_flag_update_is_healed(amount):
    async def main():
        async with inner_mirror(2) as (inner, bricks, loc):
            await add_to_flag(inner, loc, 1)
            inner.children[0].refuse = lambda fop, _: fail(errno.EIO) if fop == "xattrop" else None
            await add_to_flag(inner, loc, amount)
            inner.children[0].refuse = lambda *_: None
            assert await flag_of(inner, loc) == 1 + amount
            assert [item.blamed for item in (await inner.heal()).healed] == [("sm0",)]
            assert [await flag_of(each, loc) for each in bricks] == [1 + amount] * 2

    run(main, seed=1)


def surplus_flag_is_reported_and_removable(holder):
    """An inner server has died after it sent the flag to one replica."""

    async def main():
        async with inner_mirror(3) as (inner, bricks, loc):
            await add_to_flag(bricks[holder], loc, 1)
            assert (await inner.heal(full=True)).clean
            assert await flag_of(inner, loc) == 1
            await add_to_flag(inner, loc, -1)
            assert [each.marks() for each in bricks] == [{}] * 3

    run(main, seed=1)


def inner_mirror_settles_interrupted_write_before_outer_heal(ahead):
    """The server of n0 has died in a write that reached one of its bricks. Both mirrors must choose a version."""

    async def main():
        async with empty_tree() as tree:
            left = await tree.serve(await tree.mirror("n0", (0, 0), self_heal_daemon=False))
            right = await tree.serve(await tree.mirror("n1", (0, 0)))
            await tree.open(blame_mirror("n", [left, right], self_heal_daemon=False))
            await put(tree.vol, "/f", "w", b"old")
            await anyio.sleep(60)
            loc = Loc((await left.lookup(Call(), at(b"f"))).iatt.gfid)
            dirty = {"trusted.afr.dirty": packed(Kind.DATA, 1)}
            for node in (left, right, tree.nodes["n00"], tree.nodes["n01"]):
                await node.xattrop(Call(), loc, XattropKind.ADD_ARRAY, dirty)
            await tree.nodes[ahead].writev(Call(), Fd(loc.gfid, os.O_RDWR), b"newer", 0)
            assert (await tree.nodes["n"].heal()).clean
            assert (await tree.nodes["n0"].heal()).clean
            assert len(set(contents_of_bricks(tree, "/f").values())) == 1

    run(main, seed=1)


def outer_mirror_heals_power_loss_of_served_mirror(sites):
    """The inner mirrors have healed their own bricks long before the mirror above is back."""

    async def sync(leaf):
        await leaf.fsync(Call(), Fd((await leaf.lookup(Call(), at(b"f"))).iatt.gfid), 0)
        await leaf.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True), 0)

    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/f", "w", b"synced")
            await anyio.sleep(60)
            for leaf in ("n00", "n01", "n10", "n11"):
                await sync(tree.nodes[leaf])
            await put(tree.vol, "/f", "a", b", and not synced")
            await anyio.sleep(5)
            async with tree.offline("n0"), tree.offline("n1"):
                for site in sites:
                    for leaf in (tree.nodes[f"{site}0"], tree.nodes[f"{site}1"]):
                        if site == "n1":
                            await sync(leaf)
                        leaf.crash("synced")
                        leaf.restart()
                await anyio.sleep(60)
                assert contents_of_bricks(tree, "/f")["n00"] == b"synced"
            assert set(contents_of_bricks(tree, "/f").values()) == {b"synced, and not synced"}
            assert (await tree.vol.health()).verdict == "healthy"
            assert not tree.nodes["n"].suspects.children

    run(main, seed=1)


def inner_mirrors_heal_first_after_total_power_loss():
    """Otherwise the mirror above would compare a replica that the inner mirror then overwrites."""

    async def main():
        async with empty_tree() as tree:
            sites = [await tree.serve(await tree.mirror(name, (0, 0), self_heal_daemon=False)) for name in ("n0", "n1")]
            await tree.open(blame_mirror("n", sites, self_heal_daemon=False))
            await put(tree.vol, "/f", "w", b"old")
            await anyio.sleep(60)
            gfid = (await sites[0].lookup(Call(), at(b"f"))).iatt.gfid
            unread = tree.nodes[f"n0{1 - tree.nodes['n0'].choice.of({0, 1}, gfid)}"]
            await unread.writev(Call(), Fd(gfid, os.O_RDWR), b"newer", 0)
            for leaf in [node for node in tree.nodes.values() if isinstance(node, Memory)]:
                await leaf.fsync(Call(), Fd(gfid), 0)
                await leaf.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True), 0)
                leaf.crash("synced")
                leaf.restart()
            await anyio.sleep(60)
            for name in ("n", "n0", "n1", "n"):
                with suppress(OSError):
                    await tree.nodes[name].heal(full=bool(tree.nodes[name].suspects.children))
            assert set(contents_of_bricks(tree, "/f").values()) == {b"newer"}

    run(main, seed=1)


def diverged_pair_is_not_mistaken_for_restored_backup(served, last):
    """Each replica has stored other generation numbers for the mirror above, so their roots are in split-brain."""

    async def main():
        stores = {name: Memory(name).store for name in ("a", "b", "c")}
        hosts = (f"client-{number}" for number in count())  # each draws other gfids

        @asynccontextmanager
        async def opened(offline=None):
            async with empty_tree() as tree:
                pair = [
                    FaultyLink(f"to-{name}", [Memory(name, store=stores[name])], reachable=name != offline)
                    for name in "ab"
                ]
                inner = blame_mirror("pair", pair)
                top = blame_mirror("n", [await tree.serve(inner) if served else inner, Memory("c", store=stores["c"])])
                await tree.open(top, host=next(hosts))
                yield tree.vol
                await anyio.sleep(60)

        async with opened() as vol:
            await vol.mkdir("/both")
        for offline in ("ab", "ba")[last]:
            async with opened(offline) as vol:
                await vol.mkdir(f"/without-{offline}")
        async with opened() as vol:
            await anyio.sleep(120)
            assert (await vol.heal()).clean
            assert (await vol.health()).verdict == "healthy"
        assert [sorted(store.image()) for store in stores.values()] == [["/", "/both", "/without-a", "/without-b"]] * 3

    run(main, seed=1)


def changes_on_lost_leaf_are_restored_from_another_site(quorum, decision):
    """Leaf n01 misses an overwrite and a removal. Then n00 is lost, and with it the journal of both."""

    def leaf_server(tree):
        tree.nodes["n00"] = Memory("n00")
        server = Server("server", [tree.nodes["n00"]], listen_port=PORT, auth={"n00": "*"})
        return volgraph.Graph(server, simulated(1, "n00", tree.network))

    def pair(tree):
        return blame_mirror("n0", [tree.client("n00"), tree.client("n01")], quorum_type=quorum)

    async def main():
        async with anyio.create_task_group() as tasks, empty_tree() as tree:

            async def serve_leaf(until):
                async with leaf_server(tree):
                    await until.wait()

            lost, finished = anyio.Event(), anyio.Event()
            tasks.start_soon(serve_leaf, lost)
            await tree.serve(Memory("n01"))
            sites = [await tree.serve(pair(tree)), await tree.serve(Memory("n1")), await tree.serve(Memory("n2"))]
            await tree.open(blame_mirror("n", sites, self_heal_daemon=False))
            await put(tree.vol, "/f", data=b"old")
            await put(tree.vol, "/removed")
            await anyio.sleep(5)
            async with tree.offline("n01"):
                await put(tree.vol, "/f", data=b"new")
                await tree.vol.unlink("/removed")
                await anyio.sleep(5)
                lost.set()
                await anyio.sleep(5)
            if decision == "accept":
                tasks.start_soon(serve_leaf, finished)
            async with volgraph.Graph(command := pair(tree), simulated(2, "operator", tree.network)):
                await anyio.sleep(30)
                await (command.accept if decision == "accept" else command.take_out)("to-n00")
                await command.heal(full=True)
            await anyio.sleep(60)

            assert tree.nodes["n"].suspects.children == {0}
            assert await tree.vol.listdir("/") == ["f"]
            assert await tree.vol.read_bytes("/f") == b"new"
            await tree.vol.heal(verify=True)
            for brick in ("n01", "n1", "n2"):
                assert tree.nodes[brick].image().keys() == {"/", "/f"}
            assert set(contents_of_bricks(tree, "/f").values()) == {b"new"}
            if decision == "accept":  # else the inner server has yet to be restarted without the leaf
                assert not tree.nodes["n"].suspects.children
            finished.set()

    run(main, seed=1)
