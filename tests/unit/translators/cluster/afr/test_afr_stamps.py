"""A heal tells the volume's own writes from out-of-band edits by the stamps of the bricks."""

import os
import stat

import anyio
import attrs
import pytest

import volgraph
from tests.support.cluster.bench import Switch
from tests.support.cluster.served_tree import empty_tree, put, served_tree
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Iatt, Loc, Stat, Translator
from volgraph.graph.drift import CHANGED, DRIFT_KEY, UNCHANGED
from volgraph.graph.keys import CONTENT_KEY
from volgraph.graph.missed import NOTHING, UNKNOWN, Stood, empty
from volgraph.testing import run, simulated
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.verdict import stamp_rules_out_edit
from volgraph.translators.storage.drift import OUT_OF_BAND

GFID, OTHER = Gfid(b"the file's gfid."), Gfid(b"another object..")
FILE = Iatt(GFID, Stat(stat.S_IFREG | 0o644, 1, st_size=9))


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, True),
        ({"journaled": Stood(OTHER, 1, 1).joined(Stood(GFID, 1, 1))}, True),
        ({"drift": CHANGED}, False),
        ({"drift": None}, False),
        ({"journaled": Stood(OTHER, 1, 1)}, False),
        ({"journaled": NOTHING}, False),
        ({"journaled": UNKNOWN}, False),
        ({"journaled": empty(GFID)}, False),
        ({"resyncing": True}, False),
        ({"may_be_newer": True}, False),
    ],
)
def test_the_rule(facts, expected):
    usual = {"drift": UNCHANGED, "file": FILE, "journaled": Stood(GFID, 1, 1), "resyncing": False}
    assert stamp_rules_out_edit(**{**usual, "may_be_newer": False, **facts}) is expected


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


@pytest.mark.parametrize("change", [remove, overwrite, replace])
@pytest.mark.parametrize("depth", [1, 2])
def test_a_server_that_was_slow_once_brings_nothing_back(depth, change):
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


@pytest.mark.parametrize("change", [remove, overwrite, replace])
@pytest.mark.parametrize("depths", [(0, 0), (0, 0, 0), (1, 1)])
def test_a_write_that_a_frozen_server_executes_late_is_no_edit(depths, change):
    async def main():
        async with empty_tree() as tree:
            await tree.open(await tree.mirror("n", depths))
            async with await tree.vol.open("/log", "a") as file:
                await file.write(b"line 1\n")
                tree.network.freeze("n0", 20)
                await file.write(b"line 2\n")
            wanted = await change(tree.vol)
            await anyio.sleep(60)
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == wanted

    run(main, seed=1)


@pytest.mark.parametrize("leaf", ["n00", "n01"])
def test_an_inner_mirror_vouches_only_if_all_its_replicas_do(leaf):
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/log")
            inner, name = tree.nodes["n0"], Loc(parent=ROOT_GFID, name=b"log")
            gfid, asking = (await inner.lookup(Call(), name)).iatt.gfid, Call(pid=-1, xdata={DRIFT_KEY: 1})

            async def answers():
                replies = inner.stat(asking, Loc(gfid)), inner.fstat(asking, Fd(gfid)), inner.lookup(asking, name)
                return [((await reply).xdata or {}).get(DRIFT_KEY) for reply in replies]

            assert await answers() == [UNCHANGED] * 3
            await anyio.sleep(10)
            await edit_out_of_band(tree.nodes[leaf], b"log")
            assert await answers() == [None] * 3

    run(main, seed=1)


def test_an_edit_on_an_offline_replica_survives_the_removal():
    async def main():
        async with served_tree(1) as tree:
            await put(tree.vol, "/log", "w", b"text")
            async with tree.offline("n0"):
                await tree.vol.unlink("/log")
                await edit_out_of_band(tree.nodes["n0"], b"log")
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == {"log": b"edited on the brick"}

    run(main, seed=1)


@pytest.mark.parametrize("verify", [False, True])
@pytest.mark.parametrize("through", ["its server", "another instance"])
def test_a_write_to_an_inner_mirror_that_bypasses_the_outer_one_is_an_edit(through, verify):
    async def main():
        async with served_tree(2) as tree:
            await put(tree.vol, "/log", "w", b"text")
            async with tree.offline("n0"):
                await tree.vol.unlink("/log")
                site = tree.client("n0") if through == "its server" else Afr("n0", [*map(tree.client, ("n00", "n01"))])
                async with volgraph.open(site, wait=60, seams=simulated(2, "local user", tree.network)) as local:
                    await put(local, "/log", "a", b", edited")
                await anyio.sleep(10)
                await tree.nodes["n0"].heal(full=verify)
            assert (await tree.vol.heal()).clean
            assert await contents(tree.vol) == {"log": b"text, edited"}

    run(main, seed=1)


def test_a_stamped_write_that_is_newer_than_its_accuser_is_kept():
    """Brick b is as a rollback leaves it: it blames a for an old change, and lacks a later write."""

    async def main():
        a, b = Memory("a"), Memory("b")
        to_a = Switch("to-a", [a])
        async with volgraph.open(Afr("m", [to_a, b], self_heal_daemon=False), seams=simulated(1)) as vol:
            await put(vol, "/log", "w", b"first")
            to_a.turn(False)
            await put(vol, "/log", "a", b", second")
            await anyio.sleep(10)
            as_a_mirror = Call(xdata={"trusted.afr.dirty": 12})
            gfid = (await a.lookup(as_a_mirror, Loc(parent=ROOT_GFID, name=b"log"))).iatt.gfid
            await a.writev(Call(), Fd(gfid, os.O_RDWR), b"the third version", 0)
            to_a.turn(True)
            await vol.heal()
            assert b"the third version" in (await contents(vol)).values()

    run(main, seed=1)


class Header(Translator):
    """Stores each non-empty file behind 16 bytes, as a cipher does."""

    def shown(self, reply):
        changes = {}
        for field in attrs.fields(type(reply)):
            value = getattr(reply, field.name)
            if isinstance(value, Iatt) and value.is_file:
                changes[field.name] = value.replaced(size=max(value.size - 16, 0))
            elif field.name == "entries":
                changes["entries"] = [self.shown(entry) for entry in value]
        return attrs.evolve(reply, **changes)

    async def relay(self, fop, call, *args):
        args = list(args)
        if fop.__name__ in ("readv", "writev"):
            args[2] += 16
        elif fop.__name__ == "rchecksum" or (fop.__name__ in ("truncate", "ftruncate") and args[1]):
            args[1] += 16
        if call.xdata:
            call = call.with_xdata({key: value for key, value in call.xdata.items() if key != CONTENT_KEY})
        return self.shown(await super().relay(fop, call, *args))


@pytest.mark.parametrize("change", [remove, overwrite, replace])
def test_a_replica_that_stores_other_sizes_brings_nothing_back(change):
    async def main():
        plain = Switch("plain", [Memory("a")])
        async with volgraph.open(Afr("m", [plain, Header("header", [Memory("b")])]), seams=simulated(1)) as vol:
            await put(vol, "/log", "w", b"old text")
            plain.turn(False)
            wanted = await change(vol)
            plain.turn(True)
            assert (await vol.heal()).clean
            assert await contents(vol) == wanted

    run(main, seed=1)


def test_an_edit_is_followed_beside_a_replica_that_stores_other_sizes():
    async def main():
        plain = Memory("a")
        async with volgraph.open(Afr("m", [plain, Header("header", [Memory("b")])]), seams=simulated(1)) as vol:
            await put(vol, "/log", "w", b"x" * len(b"edited on the brick"))
            await anyio.sleep(10)
            await vol.heal(verify=True)
            await edit_out_of_band(plain, b"log")
            await anyio.sleep(10)
            assert (await vol.heal(verify=True)).clean
            assert await contents(vol) == {"log": b"edited on the brick"}

    run(main, seed=1)
