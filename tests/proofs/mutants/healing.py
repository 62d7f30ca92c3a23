"""Planted bugs in who is healed, from whom, and what is said of those who are away or new."""

from __future__ import annotations

import errno
from collections.abc import Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from typing import Any
from unittest import mock

import attrs

from tests.proofs.mutants.hunts import Mutant, by_scenario, by_sweep_of_heal, mirror, must
from tests.proofs.mutants.stage import Person, stage
from tests.proofs.operations_many_files import WRITE_THREE
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Graph, Loc, NewAttributes, State
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import OK, FaultInjector, failing, short
from volgraph.translators.cluster.afr import Afr, quorum
from volgraph.translators.cluster.afr.changelog import Changelog, Kind, clear
from volgraph.translators.cluster.afr.heal import batch, context, entry
from volgraph.translators.cluster.afr.heal.context import HealContext
from volgraph.translators.cluster.afr.membership import outdated, reconfigure
from volgraph.translators.cluster.afr.membership.outdated import ResyncMarkers
from volgraph.translators.cluster.afr.read.inspection import look
from volgraph.translators.storage.memory import Memory, MemoryStore


@contextmanager
def heals_without_those_who_are_away() -> Iterator[None]:
    """Those that are there are alike, so what they say of the third is taken back, and the index is emptied."""
    inspect = HealContext.inspect

    async def with_those_there(self: HealContext) -> None:
        if len(self.afr.replicas.up) == len(self.afr.children):
            await inspect(self)
            return
        for child, outcome in (await look(self.afr, self.call, self.loc)).items():
            if outcome.value is not None:
                record = Changelog.read(self.afr.replicas.keys, outcome.value.xdata)
                said = dict(zip(self.afr.replicas.keys.pending, record.pending, strict=True))
                await self.store(clear(said), [child])
        self.copies = {}

    with mock.patch.object(HealContext, "inspect", with_those_there):
        yield


async def a_heal_while_one_is_away() -> None:
    async with stage(3) as (one,):
        await one.make(b"n", b"old")
        one.connections[2].go_down()
        await one.unlink(b"n")
        await one.make(b"n", b"new")
        await one.afr.heal()
        one.connections[2].come_up()
        must((await one.afr.heal()).clean, "heal-converges", "the third copy is not healed")
        must(one.alike, "differences-recorded", "a name stands for two objects, and no mark says so")


@contextmanager
def only_one_copy_blames_the_new_one() -> Iterator[None]:
    owing = reconfigure.blame_everything

    async def owe(afr: Any, child: int, witnesses: Collection[int], **how: bool) -> None:
        await owing(afr, child, {min(witnesses)}, **how)

    with mock.patch.object(reconfigure, "blame_everything", owe):
        yield


async def a_new_disk_whose_only_accuser_goes_away() -> None:
    stores = [MemoryStore() for _ in range(3)]
    for exchanged in (False, True):
        stores[2] = MemoryStore() if exchanged else stores[2]
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = Afr("mirror", children, read_subvolume="b2", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if not exchanged:
                await top.setattr(Call(), ROOT_LOC, NewAttributes(mode=0o700))
                continue
            await top.accept("b2")
            await graph.heard_from_all(30)
            children[0].go_down()
            mode = (await top.stat(Call(), ROOT_LOC)).iatt.mode & 0o7777
            must(mode == 0o700, "heal-from-good-source", "a disk that is yet to be filled was taken for a good copy")


def who_blames_nobody_is_not_believed() -> AbstractContextManager[object]:
    """Two blame each other; the third, whom nobody blames, has nothing to say against them: so nobody is right."""

    def direction(copies: Any, kind: Kind, majority: int | None) -> quorum.Direction:
        found = quorum.direction(copies, kind, majority)
        accuse = any(copies[one].record.pending[other][kind] for one in found.sources for other in found.sinks)
        return found if accuse or not found.sinks else attrs.evolve(found, split=True)

    return mock.patch.object(context, "direction", direction)


async def two_that_blame_each_other_and_one_that_blames_nobody() -> None:
    async with stage(3) as (one,):
        fd = await one.make(b"f", b"true")
        for child in (0, 1):
            await one.mark(child, fd.gfid, {f"trusted.afr.b{1 - child}": b"\0\0\0\1" + bytes(8)})
            await one.bricks[child].writev(one.call, fd, b"lie%d" % child, 0)
        report = await one.afr.heal()
        must(report.clean, "heal-converges", f"the third is right, and is not believed: {report}")
        must(one.alike and one.on_disk(0, b"f") == b"true", "heal-from-good-source", "one of the two was believed")


def half_written_files_count_as_whole() -> AbstractContextManager[object]:
    return mock.patch.object(batch, "wrote_all", return_value=True)


def a_disk_that_is_being_filled_does_not_say_so() -> AbstractContextManager[object]:
    async def unsaid(*args: object, **how: object) -> None:
        pass

    return mock.patch.object(ResyncMarkers, "begin", unsaid)


async def a_half_filled_disk_whose_only_accuser_goes_away() -> None:
    stores = [MemoryStore() for _ in range(2)]
    for exchanged in (False, True):
        stores[1] = MemoryStore() if exchanged else stores[1]
        children = [
            FaultInjector(f"b{number}", [Memory(f"m{number}", store=store)]) for number, store in enumerate(stores)
        ]
        top = Afr("mirror", children, self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if not exchanged:
                await top.mkdir(
                    Call().with_xdata({"gfid-req": top.seams.new_gfid()}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0
                )
                continue
            await top.accept("b1")
            children[0].go_down()
            must(
                top.state is not State.UP,
                "heal-from-good-source",
                "an empty disk serves alone, as if its files had been removed",
            )


def a_part_of_a_file_counts_as_whole() -> AbstractContextManager[object]:
    return mock.patch.object(Changelog, "lacks", return_value=False)


async def a_full_disk_that_is_left_alone() -> None:
    async with stage() as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].refuses["writev"] = short(2)
        await one.write_and_flush(fd, b"whole")
        one.connections[1].refuses.clear()
        one.connections[0].go_down()
        with suppress(OSError):
            must(await one.read(fd) == b"whole", "acked-writes-kept", "a part of the file is read")


def what_was_said_of_another_disk_is_believed() -> AbstractContextManager[object]:
    return mock.patch.object(outdated, "forget", mock.AsyncMock())


async def a_disk_that_is_back_after_another_one_had_its_place() -> None:
    good, other = MemoryStore(), MemoryStore()
    for first, accepted in ((good, False), (MemoryStore(), True), (good, True)):
        bricks = [Memory("m0", store=first), Memory("m1", store=other)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = Afr("mirror", children, quorum_type="none", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            one = Person(top, [], bricks, Call())
            if not accepted:
                fd = await one.make(b"f", b"old")
                children[1].go_down()
                await one.write_and_flush(fd, b"new")
                continue
            await top.accept("b0")
            if first is not good:  # the heal has made the file, and cannot write it
                children[0].decide = lambda moment: failing(errno.ENOSPC) if moment.fop == "writev" else OK
            await top.heal(full=True)
            if first is not good:
                continue
            held = [each.content for each in good.image().values()]
            must(b"new" in held, "no-lost-versions", "what this disk alone had is overwritten, and kept nowhere")


def what_was_missed_in_a_removed_directory_stays_on_record() -> AbstractContextManager[object]:
    return mock.patch.object(entry, "forget_removed_directories", mock.AsyncMock())


async def a_disk_that_brings_back_a_directory_removed_before_its_successor_came() -> None:
    old, other, album = MemoryStore(), MemoryStore(), Loc(parent=ROOT_GFID, name=b"album")
    for first in (old, MemoryStore(), old):
        bricks = [Memory("m0", store=first), Memory("m1", store=other)]
        children = [FaultInjector(f"b{number}", [brick]) for number, brick in enumerate(bricks)]
        top = Afr("mirror", children, quorum_type="none", self_heal_daemon=False)
        async with Graph(top, simulated(0)) as graph:
            await graph.heard_from_all(30)
            if top.monitor.began_new:
                making = [Call(xdata={"gfid-req": top.seams.new_gfid()}) for _ in range(2)]
                photo = Loc(parent=(await top.mkdir(making[0], album, 0o755, 0)).iatt.gfid, name=b"photo")
                await top.mknod(making[1], photo, 0o100644, 0, 0)
                children[0].go_down()
                await top.unlink(Call(), photo)
                await top.rmdir(Call(), album)
                continue
            await top.accept("b0")
            await top.heal(full=True)
    held = [len(store.image()) for store in (old, other)]
    must(held == [3, 3], "no-lost-versions", f"the directory came back, and its file was removed: {held}")


HEALING = (
    Mutant(
        "F15",
        "names are healed while one copy is away, and what it missed is forgotten",
        heals_without_those_who_are_away,
        by_scenario(a_heal_while_one_is_away),
    ),
    Mutant(
        "F17",
        "only one copy says that a new disk has to be filled",
        only_one_copy_blames_the_new_one,
        by_scenario(a_new_disk_whose_only_accuser_goes_away),
    ),
    Mutant(
        "F19",
        "two copies blame each other, the third blames nobody: the file is healed never",
        who_blames_nobody_is_not_believed,
        by_scenario(two_that_blame_each_other_and_one_that_blames_nobody),
    ),
    Mutant(
        "L40",
        "many files are healed together, and one that was written in part is taken for whole",
        half_written_files_count_as_whole,
        by_sweep_of_heal(mirror, WRITE_THREE, 2),
    ),
    Mutant(
        "L54",
        "a disk was full, and what it has of a file is read once it is alone",
        a_part_of_a_file_counts_as_whole,
        by_scenario(a_full_disk_that_is_left_alone),
    ),
    Mutant(
        "L30",
        "a disk that is being filled serves alone",
        a_disk_that_is_being_filled_does_not_say_so,
        by_scenario(a_half_filled_disk_whose_only_accuser_goes_away),
    ),
    Mutant(
        "L59",
        "a disk is back after another one had its place, and what was on record of that one counts for it",
        what_was_said_of_another_disk_is_believed,
        by_scenario(a_disk_that_is_back_after_another_one_had_its_place),
    ),
    Mutant(
        "L86",
        "an old disk brings a removed directory back, and its files are removed again",
        what_was_missed_in_a_removed_directory_stays_on_record,
        by_scenario(a_disk_that_brings_back_a_directory_removed_before_its_successor_came),
    ),
)
