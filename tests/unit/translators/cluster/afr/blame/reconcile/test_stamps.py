"""A heal tells the volume's own writes from out-of-band edits by the stamps of the bricks."""

import stat

import anyio
import attrs
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.served_tree import empty_tree, put
from tests.support.rules import blame_mirror
from tests.support.simulation import tiered_scenarios as scenarios
from tests.support.simulation.tiered_scenarios import contents, edit_out_of_band, overwrite, remove, replace
from volgraph.graph import Gfid, Iatt, Stat, Translator
from volgraph.graph.xdata import CHANGED, CONTENT_KEY, UNCHANGED
from volgraph.testing import run, simulated
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.blame.rules import stamp_rules_out_edit
from volgraph.translators.common.missed_changes import NOTHING, UNKNOWN, PreImage, empty

GFID, OTHER = Gfid(b"the file's gfid."), Gfid(b"another object..")
FILE = Iatt(GFID, Stat(stat.S_IFREG | 0o644, 1, st_size=9))


@pytest.mark.parametrize(
    ("facts", "expected"),
    [
        ({}, True),
        ({"journaled": PreImage(OTHER, 1, 1).joined(PreImage(GFID, 1, 1))}, True),
        ({"drift": CHANGED}, False),
        ({"drift": None}, False),
        ({"journaled": PreImage(OTHER, 1, 1)}, False),
        ({"journaled": NOTHING}, False),
        ({"journaled": UNKNOWN}, False),
        ({"journaled": empty(GFID)}, False),
        ({"resyncing": True}, False),
        ({"may_be_newer": True}, False),
    ],
)
def test_stamp_rules_out_edit_only_for_unchanged_journaled_file(facts, expected):
    usual = {"drift": UNCHANGED, "file": FILE, "journaled": PreImage(GFID, 1, 1), "resyncing": False}
    assert stamp_rules_out_edit(**{**usual, "may_be_newer": False, **facts}) is expected


@pytest.mark.slow
@pytest.mark.parametrize("change", [remove, overwrite, replace])
@pytest.mark.parametrize("depth", [1, 2])
def test_briefly_slow_server_resurrects_nothing(depth, change):
    scenarios.slow_server_does_not_resurrect_old_data(depth, change)


@pytest.mark.slow
@pytest.mark.parametrize("change", [remove, overwrite, replace])
@pytest.mark.parametrize("depths", [(0, 0), (0, 0, 0), (1, 1)])
def test_frozen_servers_late_write_is_not_treated_as_edit(depths, change):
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


@pytest.mark.slow
@pytest.mark.parametrize("leaf", ["n00", "n01"])
def test_inner_mirror_counts_as_unedited_only_if_all_replicas_do(leaf):
    scenarios.inner_mirror_reports_unchanged_only_if_all_replicas_do(leaf)


def test_edit_on_offline_replica_survives_removal():
    scenarios.edit_on_offline_replica_survives_unlink()


@pytest.mark.slow
@pytest.mark.parametrize("verify", [False, True])
@pytest.mark.parametrize("through", ["its server", "another instance"])
def test_write_bypassing_outer_mirror_counts_as_edit(through, verify):
    scenarios.write_bypassing_outer_mirror_counts_as_edit(through, verify)


def test_stamped_write_newer_than_blaming_replica_is_kept():
    scenarios.stamped_write_newer_than_its_blame_is_kept()


class Header(Translator):
    """Stores each non-empty file behind 16 bytes, as a cipher does."""

    def without_header(self, reply):
        changes = {}
        for field in attrs.fields(type(reply)):
            value = getattr(reply, field.name)
            if isinstance(value, Iatt) and value.is_file:
                changes[field.name] = value.replaced(size=max(value.size - 16, 0))
            elif field.name == "entries":
                changes["entries"] = [self.without_header(entry) for entry in value]
        return attrs.evolve(reply, **changes)

    async def relay(self, fop, call, *args):
        args = list(args)
        if fop.__name__ in ("readv", "writev"):
            args[2] += 16
        elif fop.__name__ == "rchecksum" or (fop.__name__ in ("truncate", "ftruncate") and args[1]):
            args[1] += 16
        if call.xdata:
            call = call.with_xdata({key: value for key, value in call.xdata.items() if key != CONTENT_KEY})
        return self.without_header(await super().relay(fop, call, *args))


@pytest.mark.parametrize("change", [remove, overwrite, replace])
def test_replica_with_different_stored_sizes_resurrects_nothing(change):
    async def main():
        plain = FaultyLink("plain", [Memory("a")])
        async with volgraph.open(
            blame_mirror("m", [plain, Header("header", [Memory("b")])]), seams=simulated(1)
        ) as vol:
            await put(vol, "/log", "w", b"old text")
            plain.go_down()
            wanted = await change(vol)
            plain.come_up()
            assert (await vol.heal()).clean
            assert await contents(vol) == wanted

    run(main, seed=1)


def test_edit_propagates_to_replica_with_different_stored_sizes():
    async def main():
        plain = Memory("a")
        async with volgraph.open(
            blame_mirror("m", [plain, Header("header", [Memory("b")])]), seams=simulated(1)
        ) as vol:
            await put(vol, "/log", "w", b"x" * len(b"edited on the brick"))
            await anyio.sleep(10)
            await vol.heal(verify=True)
            await edit_out_of_band(plain, b"log")
            await anyio.sleep(10)
            assert (await vol.heal(verify=True)).clean
            assert await contents(vol) == {"log": b"edited on the brick"}

    run(main, seed=1)
