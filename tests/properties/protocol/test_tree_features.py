"""The fast paths of a served mirror follow the state of its replicas, without a reconnect."""

import errno
from contextlib import asynccontextmanager
from functools import partial

import anyio
import pytest

from tests.support.cases import nightly, soak
from tests.support.protocol.path_hints import record_messages, with_files
from tests.support.protocol.simulated import CALL, both_backends, create_file, fails
from tests.support.protocol.trees import client, new_site
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Flock, Loc, LockCommand, LockType, Translator
from volgraph.graph.features import features_of
from volgraph.graph.xdata import CHECKED_CREATE_KEY
from volgraph.testing import run
from volgraph.translators import Client, Memory

LEAVES = ("n00", "n01", "n10", "n11")
RECONNECT_SECONDS = 10


class SeesWrites(Translator):
    async def writev(self, *args):
        return await self.child.writev(*args)


def fast_paths(node):
    features = features_of(node)
    return {name for name in ("inline_contents", "checked_create") if getattr(features, name)}


def disconnect(site, leaf):
    site.network.refuse(leaf)
    site.network.cut(leaf[:-1], leaf)


async def reconnect(site, leaf):
    site.network.accept_again(leaf)
    await anyio.sleep(RECONNECT_SECONDS)


@asynccontextmanager
async def filling_tree():
    """Yield a tree of four leaves, and a volume whose next create in /d/e is a checked one."""
    async with new_site() as site, site.open(await site.tree("n", 2, self_heal_daemon=False)) as volume:
        await with_files(volume, 1)
        assert volume._paths.checked_create_args("/d/e/x")
        yield site, volume


async def files_of_leaves(site):
    found = []
    for leaf in LEAVES:
        async with site.open(client(leaf)) as volume:
            found.append({name: await volume.read_bytes(f"/d/e/{name}") for name in await volume.listdir("/d/e")})
    return found


@both_backends
@pytest.mark.parametrize("order", [list, reversed])
def test_tree_has_its_fast_paths_in_any_start_order(order, backend):
    async def main():
        top, *mirrors = (blame_mirror(name, [client(name + side) for side in "01"]) for name in ("n", "n0", "n1"))
        async with new_site() as site:
            for volume in order([*map(Memory, LEAVES), *mirrors, top]):
                await site.serve(volume)
            async with site.open(client("n"), wait=60) as volume:
                await anyio.sleep(RECONNECT_SECONDS)
                assert fast_paths(volume.graph.top) == {"inline_contents", "checked_create"}

    run(main, 1, backend)


@pytest.mark.parametrize("sees_writes", [False, True])
def test_late_leaf_decides_whether_contents_are_inline(sees_writes):
    async def main():
        async with new_site() as site:
            await site.serve(Memory("a"))
            await site.serve(blame_mirror("pair", [client("a"), client("b")], known_children=False))
            async with site.open(client("pair"), wait=60) as volume:
                assert not fast_paths(volume.graph.top)
                await site.serve(SeesWrites("b", [Memory("brick")]) if sees_writes else Memory("b"))
                await anyio.sleep(RECONNECT_SECONDS)
                assert features_of(volume.graph.top).inline_contents is not sees_writes

    run(main, 1)


def test_feature_update_preserves_fds_and_locks_without_event(monkeypatch):
    async def main():
        async with filling_tree() as (site, _), site.open(node := client("n0")):
            fd, holder, events = await create_file(node), CALL.owned_by(b"holder"), []
            await node.lk(holder, fd, LockCommand.SET, Flock(LockType.WRITE))
            waiting = node.lk(CALL.owned_by(b"waiter"), fd, LockCommand.WAIT, Flock(LockType.WRITE))
            await anyio.sleep(1)
            rise = Client.rise
            monkeypatch.setattr(Client, "rise", lambda self, event: events.append(self.name) or rise(self, event))

            disconnect(site, "n01")
            await anyio.sleep(1)
            assert fast_paths(node) == {"inline_contents"}
            await reconnect(site, "n01")
            assert fast_paths(node) == {"inline_contents", "checked_create"}

            assert "n01" in events
            assert "n0" not in events
            assert bytes((await node.readv(holder, fd, 100, 0)).data) == b"contents"
            assert not waiting.settled
            await node.lk(holder, fd, LockCommand.SET, Flock(LockType.UNLOCK))
            await waiting
            node.release(fd)

    run(main, 1)


def test_small_file_is_created_without_a_lookup(monkeypatch):
    async def main():
        async with filling_tree() as (_, volume):
            await volume.write_bytes("/d/e/first", b"takes the eager locks")
            sent = record_messages(monkeypatch)
            await volume.write_bytes("/d/e/x", b"new")
            assert sent.count("mknod") == 2 + len(LEAVES)
            assert "lookup" not in sent

    run(main, 1)


@pytest.mark.parametrize(("leaf", "mode"), [("n00", "x"), nightly("n01", "a"), nightly("n10", "x"), ("n11", "a")])
def test_checked_create_detects_file_on_any_single_leaf(leaf, mode):
    async def main():
        async with filling_tree() as (site, volume):
            offline = [each for each in LEAVES if each != leaf]
            for each in offline:
                disconnect(site, each)
            await anyio.sleep(1)
            async with site.open(blame_mirror("n", [client("n0"), client("n1")], self_heal_daemon=False)) as other:
                await other.write_bytes("/d/e/x", b"old")
            for each in offline:
                await reconnect(site, each)

            assert volume._paths.checked_create_args("/d/e/x")
            if mode == "x":
                with fails(errno.EEXIST):
                    await volume.open("/d/e/x", mode)
            else:
                async with volume.open("/d/e/x", mode) as file:
                    await file.write(b"new")
            assert (await volume.heal()).clean
            assert await files_of_leaves(site) == [{"0": b"", "x": b"old" if mode == "x" else b"oldnew"}] * 4

    run(main, 1)


def test_degraded_mirror_declines_a_checked_create():
    async def main():
        async with filling_tree() as (site, volume):
            disconnect(site, "n01")
            await anyio.sleep(1)
            node, loc = volume.graph.top.children[0], Loc(parent=ROOT_GFID, name=b"f")
            call = CALL.with_xdata({"gfid-req": node.seams.new_gfid(), CHECKED_CREATE_KEY: b"f"})
            with fails(errno.EOPNOTSUPP):
                await node.mknod(call, loc, 0o100644, 0, 0)
            with fails(errno.ENOENT):
                await node.lookup(CALL, loc)

    run(main, 1)


@pytest.mark.parametrize("steps", [4, soak(40)])
@pytest.mark.parametrize("name", [nightly("0"), "free"])
@pytest.mark.parametrize("link", [("n0", "n00"), nightly(("client", "n1"))], ids=["leaf", "site"])
def test_checked_create_survives_a_cut_at_any_time(link, name, steps):
    async def main(delay):
        async with filling_tree() as (site, volume):

            async def cut():
                await anyio.sleep(delay)
                site.network.cut(*link)

            began = anyio.current_time()
            site.tasks.start_soon(cut)
            await volume.write_bytes(f"/d/e/{name}", b"new")
            seconds = anyio.current_time() - began
            await anyio.sleep(2 * RECONNECT_SECONDS)
            assert (await volume.heal()).clean
            assert await files_of_leaves(site) == [{"0": b"", name: b"new"}] * 4
            return seconds

    undisturbed = run(partial(main, 5), 1).value
    for step in range(steps):
        run(partial(main, undisturbed * step / steps), 1)
