"""Planted bugs in the handling of replicas that lost power."""

import errno
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, contextmanager
from functools import partial
from unittest import mock

import anyio

from tests.proofs.mutants.clients import Connection, MirrorClient, mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require, without_stamps
from tests.support.cluster.lost_syncs import IDLE_SECONDS, append_and_idle, open_file
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Acknowledged, Call, Fd, Graph, Loc, LookedUp, Translator
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import failing
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr import afr as afr_module
from volgraph.translators.cluster.afr.blame.heal import resync, sources, sweep
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.blame.reconfigure import blame_everything
from volgraph.translators.cluster.afr.mirror.membership.resync import _trust
from volgraph.translators.cluster.afr.mirror.replicas import SuspectReplicas
from volgraph.translators.cluster.unify import Unify, under_afr
from volgraph.translators.common.missed_changes import PreImage
from volgraph.translators.storage.memory import Memory

WAIT_SECONDS = 5.0


def lose_power(one: MirrorClient, child: int) -> None:
    """Drop the brick's unsynced changes, then restart and reconnect it."""
    one.connections[child].go_down()
    one.bricks[child].crash("synced")
    one.bricks[child].restart()
    one.connections[child].come_up()


async def sync(one: MirrorClient, fd: Fd, *children: int) -> None:
    """Sync the file and the root directory on these replicas."""
    for child in children:
        await one.bricks[child].fsync(Call(), fd)
        await one.bricks[child].fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True))


# --- cleared blame ---------------------------------------------------------------------------------------------------


def heal_skips_sync() -> AbstractContextManager[object]:
    async def nothing(self: HealContext, children: object) -> None:
        return None

    return mock.patch.object(HealContext, "_sync", nothing)


async def power_loss_after_heal() -> None:
    """Blame that reappears on a brick would conflict with the blame for the writes that it has since missed."""
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        await sync(one, fd, 0, 1)
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"TEXT")
        await sync(one, fd, 1)
        one.connections[0].come_up()
        require((await one.afr.heal()).clean, "heal-converges", "the heal did not converge")
        one.connections[1].go_down()
        one.bricks[1].crash("synced")
        await one.write_and_flush(fd, b"more")
        one.bricks[1].restart()
        one.connections[1].come_up()
        report = await one.afr.heal(full=True)
        require(report.clean and one.alike, "heal-converges", f"cleared blame reappeared: {report}")


# --- suspects in nested mirrors --------------------------------------------------------------------------------------


def pair_is_suspect_only_if_both_are() -> AbstractContextManager[object]:
    def decisive(self: SuspectReplicas) -> bool:
        return bool(self.children) and not self._replicas.up - self.children

    return mock.patch.object(SuspectReplicas, "decisive", property(decisive))


def unify_drops_suspect_flag() -> AbstractContextManager[object]:
    async def unflagged(members: object, call: Call, entry: LookedUp) -> LookedUp:
        return entry

    return mock.patch.object(under_afr, "with_suspect_flag", unflagged)


type Wrap = Callable[[Sequence[Translator], Sequence[Translator]], Translator]
"""Builds the top mirror's first child from the pair and a spare brick."""


@asynccontextmanager
async def nested_pair(wrap: Wrap) -> AsyncIterator[tuple[MirrorClient, list[Afr]]]:
    """Mirror `wrap(pair of b0 and b1, b2)` to b3. Yield a client and the mirrors, innermost first."""
    bricks = [Memory(f"m{number}") for number in range(4)]
    connections = [Connection(f"b{number}", [brick], owner="client") for number, brick in enumerate(bricks)]
    pair = blame_mirror("pair", connections[:2], self_heal_daemon=False, post_op_delay=3600)
    top = blame_mirror(
        "top", [wrap([pair], connections[2:3]), connections[3]], self_heal_daemon=False, post_op_delay=3600
    )
    async with Graph(top, simulated(0)) as graph:
        await graph.heard_from_all(WAIT_SECONDS)
        yield MirrorClient(top, connections, bricks, Call(client="client", lk_owner=b"client")), [pair, top]


async def _pair_loses_acked_write(wrap: Wrap) -> None:
    async with nested_pair(wrap) as (one, afrs):
        fd = await one.make(b"f", b"text")
        held = [child for child, brick in enumerate(one.bricks) if "/f" in brick.image()]
        await sync(one, fd, *held)
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"more", 4)
        lose_power(one, 0)
        one.connections[1].come_up()
        await afrs[1].graph.heard_from_all(WAIT_SECONDS)
        require(await one.read(fd) == b"textmore", "no-stale-reads", "read from the pair that lost the write")
        for afr in afrs:
            require((await afr.heal(full=True)).clean, "heal-converges", f"{afr.name} is not healed")
        contents = {bytes(one.bricks[child].image()["/f"].content) for child in (0, 1, 3)}
        require(
            contents == {b"textmore"},
            "differences-recorded",
            f"the copies differ without a pending counter: {contents}",
        )
        require(not any(brick.store.suspect for brick in one.bricks), "heal-converges", "a brick stays suspect")


async def nested_pair_loses_acked_write() -> None:
    await _pair_loses_acked_write(lambda pair, _: pair[0])


async def pair_below_unify_loses_acked_write() -> None:
    await _pair_loses_acked_write(lambda pair, names: Unify("pool", pair, namespace=names[0]))


def trusts_suspects_without_heal() -> AbstractContextManager[object]:
    async def trusted(afr: Afr, *_: object) -> Acknowledged:
        for child in sorted(afr.suspects.children):
            await _trust(afr, child)
        return Acknowledged()

    return mock.patch.object(afr_module, "trusted_from_above", trusted)


async def one_inner_replica_loses_xattr() -> None:
    """The replica that serves the outer mirror still has the attributes."""
    async with nested_pair(lambda pair, _: pair[0]) as (one, (pair, top)):
        fd = await one.make(b"f", b"text")
        await sync(one, fd, 0, 1)
        await one.afr.setxattr(one.call, Loc(fd.gfid), {"user.colour": b"red"})
        await one.afr.rest()
        lose_power(one, 0)
        await pair.graph.heard_from_all(WAIT_SECONDS)
        require((await top.heal(full=True)).clean, "heal-converges", "the heal did not converge")
        require(not one.bricks[0].store.suspect, "heal-converges", "a brick stays suspect")
        first, second = (one.bricks[child].image()["/f"] for child in (0, 1))
        require(first == second, "differences-recorded", "the copies of the pair differ without a pending counter")


# --- entries on a suspect --------------------------------------------------------------------------------------------


def trusts_entries_of_suspect() -> AbstractContextManager[object]:
    return mock.patch.object(SuspectReplicas, "silent", return_value=frozenset())


async def unlink_lost_in_power_loss() -> None:
    """One replica loses the unlink, and no heal runs because another is offline."""
    async with mirror_clients(3) as (one,):
        await sync(one, await one.make(b"f", b"text"), 0, 1, 2)
        await one.unlink(b"f")
        lose_power(one, 2)
        one.connections[1].go_down()
        require(await fails(one.find(b"f")), "no-resurrection", "a file that was removed is found")


def older_than_pre_image_is_edit() -> AbstractContextManager[object]:
    return mock.patch.object(PreImage, "is_no_newer", PreImage.is_still)


async def unlink_of_file_with_lost_write() -> None:
    async with mirror_clients(3) as (one,):
        fd = await one.make(b"f", b"text")
        await sync(one, fd, 0, 1, 2)
        await one.write_and_flush(fd, b"more", 4)
        one.connections[2].go_down()
        await one.unlink(b"f")
        one.connections[2].come_up()
        lose_power(one, 2)
        require((await one.afr.heal(full=True)).clean, "heal-converges", "the heal did not converge")
        require(await fails(one.find(b"f")), "no-resurrection", "a file that was removed is back on all copies")


# --- rebuilding a suspect --------------------------------------------------------------------------------------------


@contextmanager
def blames_suspects_on_disk() -> Iterator[None]:
    """Make the trusted replicas blame the suspects for everything before a full heal."""
    before = resync.before_full_heal

    async def mutated(afr: Afr) -> None:
        await before(afr)
        for child in sorted(afr.suspects.rebuilding):
            await blame_everything(afr, afr.replicas, child, afr.replicas.up - afr.suspects.children)

    with mock.patch.object(sweep, "before_full_heal", mutated):
        yield


async def write_to_lone_suspect() -> None:
    """The other replica goes offline before the suspect is rebuilt."""
    async with mirror_clients(2, quorum_type="auto") as (one,):
        fd = await one.make(b"f", b"text")
        await sync(one, fd, 0, 1)
        lose_power(one, 0)
        one.connections[1].refuses["readv"] = failing(errno.EIO)
        require(not (await one.afr.heal(full=True)).clean, "heal-converges", "healed from an unreadable source")
        one.connections[1].refuses.clear()
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"TEXT")
        one.connections[1].come_up()
        report = await one.afr.heal(full=True)
        require(
            report.clean and one.alike,
            "heal-converges",
            f"the suspect's own write caused a split-brain: {report}",
        )
        require(await one.read(fd) == b"TEXT", "acked-writes-kept", "the suspect's own write is lost")


async def read_before_full_heal() -> None:
    """All replicas lose power. Only c keeps an append, and a keeps only its mtime."""
    async with open_file() as (hosts, vol, file):
        await anyio.sleep(IDLE_SECONDS)
        for brick in hosts.on("abc"):  # the kernel writes the cleared dirty flag back
            brick.store.sync(brick.store.root.child(b"f"))
        await append_and_idle(file)
        a, c = hosts.on("ac")
        c.store.sync(c.store.root.child(b"f"))
        await hosts.crash("abc")
        a.store.root.child(b"f").touch(a.seams.clock.time_ns())
        await anyio.sleep(1)
        await (await hosts.client("reader")).read_bytes("/f")
        await vol.heal(full=True)
        require(hosts.on_disk() == {b"old.new."}, "heal-converges", "the copies still differ")


SUSPECTS = (
    Mutant(
        "PL1",
        "a copy that has lost an append in a power cut of all replicas counts as truncated out of band",
        partial(mock.patch.object, sources, "_all_lost_power", return_value=False),
        by_scenario(read_before_full_heal),
    ),
    Mutant(
        "L32",
        "a lookup trusts a replica that lost power",
        trusts_entries_of_suspect,
        by_scenario(unlink_lost_in_power_loss),
    ),
    Mutant(
        "L33",
        "a file that a power loss rolled back is treated as an out-of-band edit",
        older_than_pre_image_is_edit,
        without_stamps(by_scenario(unlink_of_file_with_lost_write)),
    ),
    Mutant(
        "L16",
        "a pair whose sibling is healed is trusted before it is healed itself",
        trusts_suspects_without_heal,
        by_scenario(one_inner_replica_loses_xattr),
    ),
    Mutant(
        "L4",
        "a heal does not sync the counters that it clears",
        heal_skips_sync,
        by_scenario(power_loss_after_heal),
    ),
    Mutant(
        "L5",
        "a pair that may have lost an acked write is not reported as suspect",
        pair_is_suspect_only_if_both_are,
        by_scenario(nested_pair_loses_acked_write),
    ),
    Mutant(
        "L6",
        "a full heal blames a suspect for every object on disk",
        blames_suspects_on_disk,
        by_scenario(write_to_lone_suspect),
    ),
    Mutant(
        "L7",
        "a unify does not report that a child is suspect",
        unify_drops_suspect_flag,
        by_scenario(pair_below_unify_loses_acked_write),
    ),
)
