"""Planted bugs in what an afr makes of copies that have lost their power."""

from __future__ import annotations

import errno
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from unittest import mock

from tests.proofs.mutants.hunts import Mutant, by_scenario, must, refused, without_stamps
from tests.proofs.mutants.stage import Connection, Person, stage
from volgraph.graph import ROOT_GFID, Acknowledged, Call, Fd, Graph, Loc, LookedUp, Translator
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import failing
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr import afr as afr_module
from volgraph.translators.cluster.afr.heal import resync, sweep
from volgraph.translators.cluster.afr.heal.context import HealContext
from volgraph.translators.cluster.afr.membership.reconfigure import blame_everything
from volgraph.translators.cluster.afr.replicas import SuspectReplicas
from volgraph.translators.cluster.unify import Unify, under_afr
from volgraph.translators.common.missed_changes import PreImage
from volgraph.translators.storage.memory import Memory

WAIT_SECONDS = 5.0


def lose_power(one: Person, child: int) -> None:
    """What was not synced is gone; and the brick is back, with its connection."""
    one.connections[child].go_down()
    one.bricks[child].crash("synced")
    one.bricks[child].restart()
    one.connections[child].come_up()


async def pin(one: Person, fd: Fd, *children: int) -> None:
    """What these copies have of a file, and of the root, is on their disks."""
    for child in children:
        await one.bricks[child].fsync(Call(), fd)
        await one.bricks[child].fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))


# --- what a heal takes back ------------------------------------------------------------------------------------------


def keeps_nothing_of_what_it_heals() -> AbstractContextManager[object]:
    async def nothing(self: HealContext, children: object) -> None:
        return None

    return mock.patch.object(HealContext, "_sync", nothing)


async def blame_that_a_loss_of_power_brings_back() -> None:
    """It would stand against the blame for what the brick that brings it back has missed meanwhile."""
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        await pin(one, fd, 0, 1)
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"TEXT")
        await pin(one, fd, 1)
        one.connections[0].come_up()
        must((await one.afr.heal()).clean, "heal-converges", "it is not healed")
        one.connections[1].go_down()
        one.bricks[1].crash("synced")
        await one.write_and_flush(fd, b"more")
        one.bricks[1].restart()
        one.connections[1].come_up()
        report = await one.afr.heal(full=True)
        must(report.clean and one.alike, "heal-converges", f"blame that was taken back has come back: {report}")


# --- who is suspect above --------------------------------------------------------------------------------------------


def a_pair_is_suspect_only_where_both_are() -> AbstractContextManager[object]:
    def decisive(self: SuspectReplicas) -> bool:
        return bool(self.children) and not self._replicas.up - self.children

    return mock.patch.object(SuspectReplicas, "decisive", property(decisive))


def a_unify_says_nothing_of_its_nodes() -> AbstractContextManager[object]:
    async def shown(members: object, call: Call, entry: LookedUp) -> LookedUp:
        return entry

    return mock.patch.object(under_afr, "with_suspect_flag", shown)


Above = Callable[[Sequence[Translator], Sequence[Translator]], Translator]
"""Makes the first child of the top, of a pair and of what else it needs."""


@asynccontextmanager
async def below_another(above: Above) -> AsyncIterator[tuple[Person, list[Afr]]]:
    """A pair over b0 and b1, in what `above` makes of it and of b2, mirrored to b3; and the afrs, the lowest first."""
    bricks = [Memory(f"m{number}") for number in range(4)]
    ways = [Connection(f"b{number}", [brick], owner="client") for number, brick in enumerate(bricks)]
    pair = Afr("pair", ways[:2], self_heal_daemon=False, post_op_delay=3600)
    top = Afr("top", [above([pair], ways[2:3]), ways[3]], self_heal_daemon=False, post_op_delay=3600)
    async with Graph(top, simulated(0)) as graph:
        await graph.heard_from_all(WAIT_SECONDS)
        yield Person(top, ways, bricks, Call(client="client", lk_owner=b"client")), [pair, top]


async def _what_a_pair_has_lost(above: Above) -> None:
    async with below_another(above) as (one, afrs):
        fd = await one.make(b"f", b"text")
        held = [child for child, brick in enumerate(one.bricks) if "/f" in brick.image()]
        await pin(one, fd, *held)
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"more", 4)
        lose_power(one, 0)
        one.connections[1].come_up()
        await afrs[1].graph.heard_from_all(WAIT_SECONDS)
        must(await one.read(fd) == b"textmore", "no-stale-reads", "what a pair has lost was read from it")
        for afr in afrs:
            must((await afr.heal(full=True)).clean, "heal-converges", f"{afr.name} is not healed")
        left = {bytes(one.bricks[child].image()["/f"].content) for child in (0, 1, 3)}
        must(left == {b"textmore"}, "differences-recorded", f"the copies differ for good, and no mark says so: {left}")
        must(not any(brick.store.suspect for brick in one.bricks), "heal-converges", "a brick stays suspect")


async def what_a_pair_has_lost_that_it_acked_alone() -> None:
    await _what_a_pair_has_lost(lambda pair, _: pair[0])


async def what_a_pair_below_a_unify_has_lost() -> None:
    await _what_a_pair_has_lost(lambda pair, names: Unify("pool", pair, namespace=names[0]))


def trusts_whom_it_is_told_to() -> AbstractContextManager[object]:
    async def trusted(afr: Afr, *_: object) -> Acknowledged:
        for child in sorted(afr.suspects.children):
            await resync._trust(afr, child)
        return Acknowledged()

    return mock.patch.object(afr_module, "trusted_from_above", trusted)


async def attributes_that_a_copy_beside_a_good_one_has_lost() -> None:
    """They are there on the copy that is shown above."""
    async with below_another(lambda pair, _: pair[0]) as (one, (pair, top)):
        fd = await one.make(b"f", b"text")
        await pin(one, fd, 0, 1)
        await one.afr.setxattr(one.call, Loc(fd.gfid), {"user.colour": b"red"})
        await one.afr.rest()
        lose_power(one, 0)
        await pair.graph.heard_from_all(WAIT_SECONDS)
        must((await top.heal(full=True)).clean, "heal-converges", "it is not healed")
        must(not one.bricks[0].store.suspect, "heal-converges", "a brick stays suspect")
        first, second = (one.bricks[child].image()["/f"] for child in (0, 1))
        must(first == second, "differences-recorded", "the copies of the pair differ for good, and no mark says so")


# --- what a suspect has at a name -------------------------------------------------------------------------------------


def whoever_has_a_name_is_right() -> AbstractContextManager[object]:
    return mock.patch.object(SuspectReplicas, "silent", return_value=frozenset())


async def a_file_that_was_removed() -> None:
    """One copy has lost the removal, and nothing is healed while another one is away."""
    async with stage(3) as (one,):
        await pin(one, await one.make(b"f", b"text"), 0, 1, 2)
        await one.unlink(b"f")
        lose_power(one, 2)
        one.connections[1].go_down()
        must(await refused(one.find(b"f")), "no-resurrection", "a file that was removed is found")


def what_is_older_than_on_record_is_by_hand() -> AbstractContextManager[object]:
    return mock.patch.object(PreImage, "is_no_newer", PreImage.is_still)


async def a_file_that_was_removed_while_its_last_bytes_were_lost() -> None:
    async with stage(3) as (one,):
        fd = await one.make(b"f", b"text")
        await pin(one, fd, 0, 1, 2)
        await one.write_and_flush(fd, b"more", 4)
        one.connections[2].go_down()
        await one.unlink(b"f")
        one.connections[2].come_up()
        lose_power(one, 2)
        must((await one.afr.heal(full=True)).clean, "heal-converges", "it is not healed")
        must(await refused(one.find(b"f")), "no-resurrection", "a file that was removed is back on all copies")


# --- what is owed to a suspect ---------------------------------------------------------------------------------------


@contextmanager
def blames_suspects_on_record() -> Iterator[None]:
    """Everything is owed to them, in marks on those above suspicion, before a heal fills them."""
    before = resync.before_full_heal

    async def owing(afr: Afr) -> None:
        await before(afr)
        for child in sorted(afr.suspects.rebuilding):
            await blame_everything(afr, child, afr.replicas.up - afr.suspects.children)

    with mock.patch.object(sweep, "before_full_heal", owing):
        yield


async def a_suspect_that_goes_on_alone() -> None:
    """Its sibling goes away before it is filled."""
    async with stage(2, quorum_type="auto") as (one,):
        fd = await one.make(b"f", b"text")
        await pin(one, fd, 0, 1)
        lose_power(one, 0)
        one.connections[1].refuses["readv"] = failing(errno.EIO)
        must(not (await one.afr.heal(full=True)).clean, "heal-converges", "it was healed from what cannot be read")
        one.connections[1].refuses.clear()
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"TEXT")
        one.connections[1].come_up()
        report = await one.afr.heal(full=True)
        must(
            report.clean and one.alike,
            "heal-converges",
            f"what it took alone stands against what was owed to it: {report}",
        )
        must(await one.read(fd) == b"TEXT", "acked-writes-kept", "what it took alone is lost")


POWER = (
    Mutant(
        "L32",
        "a lookup believes a copy that lost its power",
        whoever_has_a_name_is_right,
        by_scenario(a_file_that_was_removed),
    ),
    Mutant(
        "L33",
        "what a loss of power has made older is taken for the work of a person",
        what_is_older_than_on_record_is_by_hand,
        without_stamps(by_scenario(a_file_that_was_removed_while_its_last_bytes_were_lost)),
    ),
    Mutant(
        "L16",
        "a pair whose sibling is healed is trusted before it is healed itself",
        trusts_whom_it_is_told_to,
        by_scenario(attributes_that_a_copy_beside_a_good_one_has_lost),
    ),
    Mutant(
        "L4",
        "what a heal takes back is not gone from the disk",
        keeps_nothing_of_what_it_heals,
        by_scenario(blame_that_a_loss_of_power_brings_back),
    ),
    Mutant(
        "L5",
        "a pair that may have lost what it acknowledged is not suspect above",
        a_pair_is_suspect_only_where_both_are,
        by_scenario(what_a_pair_has_lost_that_it_acked_alone),
    ),
    Mutant(
        "L6",
        "a full heal says in marks that everything is owed to a suspect",
        blames_suspects_on_record,
        by_scenario(a_suspect_that_goes_on_alone),
    ),
    Mutant(
        "L7",
        "a unify does not tell that one of its nodes is suspect",
        a_unify_says_nothing_of_its_nodes,
        by_scenario(what_a_pair_below_a_unify_has_lost),
    ),
)
