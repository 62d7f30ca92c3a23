"""A scrub sets outvoted copies aside, and is clean only if it has compared every replica. In virtual time."""

import errno
import os
from contextlib import AsyncExitStack

import anyio
import pytest

import volgraph
from tests.support.cluster.strict_healing import new_stores, populate, strict_volume
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, Fd, Graph, Loc
from volgraph.testing import FaultInjector
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Afr, Client, Memory, Server, Unify

PORT = 24007
MIRRORS = pytest.mark.parametrize("mirror", [Afr, blame_mirror])


def in_virtual_time(test):
    return pytest.mark.anyio(pytest.mark.virtual_time(test))


async def overwrite(brick, data):
    found = await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"f"))
    await brick.writev(Call(), Fd(found.iatt.gfid, os.O_RDWR), data, 0)


def set_aside(brick):
    return [contents.read(0, contents.size) for contents, _ in brick.store.set_aside.values()]


def linked(names):
    return [FaultInjector(name, [Memory(f"disk-{name}")]) for name in names]


@in_virtual_time
async def test_each_outvoted_version_is_set_aside_and_reported():
    async with strict_volume(new_stores("abcde")) as s:
        await s.vol.put("/f", b"old")
        await s.afr.rest()
        await overwrite(s.bricks["a"], b"one")
        await overwrite(s.bricks["e"], b"two")

        report = await s.vol.scrub()

        assert report.clean
        assert [set_aside(s.bricks[name]) for name in "abcde"] == [[b"one"], [], [], [], [b"two"]]
        assert all(name in report.healed[0].reason for each in "ae" for name in s.bricks[each].store.set_aside)
        assert (await s.vol.listdir("/"), await s.vol.read_bytes("/f")) == (["f"], b"old")
        await s.assert_converged()


@in_virtual_time
@pytest.mark.parametrize(("code", "conflicts"), [(errno.ENOSPC, 1), (errno.EIO, 0)])
async def test_outvoted_copy_that_cannot_be_set_aside_is_not_overwritten(code, conflicts, monkeypatch):
    def refuse(node, inode):
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr("volgraph.translators.storage.memory.attr_ops._set_aside", refuse)
    async with strict_volume() as s:
        await s.vol.put("/f", b"old")
        await s.afr.rest()
        await overwrite(s.bricks["b"], b"rot")

        report = await s.vol.scrub()

        assert (report.clean, len(report.split_brain), s.tree("b")["/f"]) == (False, conflicts, b"rot")
        assert (await s.vol.health()).tree.conflicts == conflicts


@in_virtual_time
@pytest.mark.parametrize(("rule", "outvoted", "entries"), [("majority", [b"rot"], 1), ("source=a", [], 2)])
async def test_blame_rules_set_aside_only_what_loses_a_vote(rule, outvoted, entries):
    bricks = [Memory(name) for name in "abc"]
    async with volgraph.open(blame_mirror("mirror", bricks, self_heal_daemon=False)) as vol:
        await vol.put("/f", b"old")
        await vol.heal()
        await overwrite(bricks[1], b"rot")
        assert (await vol.scrub()).split_brain

        report = await vol.heal("/f", resolve=rule)

        assert (report.clean, set_aside(bricks[1]), len(await vol.listdir("/"))) == (True, outvoted, entries)
        assert all(name in report.healed[0].reason for name in bricks[1].store.set_aside)
        assert bricks[1].image()["/f"].content == b"old"


@pytest.mark.slow
@in_virtual_time
@MIRRORS
@pytest.mark.parametrize("path", ["/", "/d"])
async def test_scrub_without_a_replica_is_not_clean(mirror, path):
    links = linked("abc")
    async with volgraph.open(mirror("mirror", links)) as vol:
        await populate(vol)
        assert (await vol.scrub(path)).clean
        await anyio.sleep(3)
        links[2].go_down()

        for report in await vol.scrub(path), await vol.heal(path, verify=True):
            assert (report.clean, report.uncompared) == (False, ["c"])
        assert not (await vol.heal(path)).uncompared

        links[2].come_up()
        assert (await vol.scrub(path)).clean


@in_virtual_time
@MIRRORS
async def test_scrub_is_not_clean_if_a_replica_leaves_and_returns(mirror):
    links = linked("abc")
    async with volgraph.open(mirror("mirror", links)) as vol:
        for number in range(8):
            await vol.put(f"/{number}", b"x" * 1000)

        async def flap():
            await anyio.sleep(1)
            links[2].go_down()
            await anyio.sleep(1)
            links[2].come_up()

        async with anyio.create_task_group() as tasks:
            tasks.start_soon(flap)
            report = await vol.scrub(rate=1000)
            assert links[2].reachable

        assert (report.clean, report.uncompared) == (False, ["c"])


@in_virtual_time
async def test_scrub_with_a_quarantined_replica_is_not_clean():
    stores = new_stores()
    async with strict_volume(stores) as s:
        await populate(s.vol)
    async with strict_volume(stores | new_stores("c")) as s:
        assert (await s.vol.scrub()).uncompared == ["c"]
        assert (await s.vol.heal(accept="c")).clean
        assert (await s.vol.scrub()).clean


@in_virtual_time
async def test_scrub_with_an_offline_pool_disk_is_not_clean():
    links = linked("ab")
    async with volgraph.open(Unify("pool", links, namespace=Memory("names"))) as vol:
        await vol.put("/f", b"data")
        assert (await vol.scrub()).clean
        links[1].go_down()
        report = await vol.scrub()
        assert (report.clean, report.uncompared) == (False, ["b"])


@pytest.mark.slow
@in_virtual_time
@MIRRORS
async def test_scrub_without_a_leaf_of_a_tree_is_not_clean(mirror):
    sites = [linked(names) for names in ("abc", "def", "ghi")]
    top = mirror("top", [mirror(f"site{number}", each) for number, each in enumerate(sites)])
    async with volgraph.open(top) as vol:
        await vol.put("/f", b"data")
        assert (await vol.scrub()).clean
        sites[1][2].go_down()
        assert (await vol.scrub()).uncompared == ["f"]


def test_scrub_through_a_server_names_its_offline_replica():
    async def main():
        network, links = SimNetwork(1), linked("abc")
        server = Server("server", [Afr("mirror", links)], listen_port=PORT, auth={"mirror": "*"})
        client = Client("far", remote_host="host", remote_port=PORT, remote_subvolume="mirror")
        async with (
            Graph(server, simulated(1, "host", network)),
            volgraph.open(client, seams=simulated(1, "client", network)) as vol,
        ):
            await vol.put("/f", b"data")
            assert (await vol.scrub()).clean
            links[2].go_down()
            report = await vol.scrub()
            assert (report.clean, [name.split()[:3] for name in report.uncompared]) == (False, [["c", "behind", "far"]])

    run(main, 1)


def test_served_brick_sets_its_outvoted_copy_aside():
    async def main():
        network, bricks = SimNetwork(1), [Memory(name) for name in "abc"]
        clients = [Client(name, remote_host=name, remote_port=PORT, remote_subvolume=name) for name in "abc"]
        async with AsyncExitStack() as stack:
            for brick in bricks:
                server = Server("server", [brick], listen_port=PORT, auth={brick.name: "*"})
                await stack.enter_async_context(Graph(server, simulated(1, brick.name, network)))
            seams = simulated(1, "client", network)
            vol = await stack.enter_async_context(volgraph.open(Afr("mirror", clients), seams=seams))
            await vol.put("/f", b"old")
            await vol.heal()
            await overwrite(bricks[1], b"rot")

            report = await vol.scrub()

            assert (report.clean, set_aside(bricks[1]), await vol.listdir("/")) == (True, [b"rot"], ["f"])
            assert next(iter(bricks[1].store.set_aside)) in report.healed[0].reason

    run(main, 1)
