"""Planted bugs in what becomes of copies that were changed by hand, left out, or put back to an older state."""

from __future__ import annotations

import copy
import errno
import os
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any
from unittest import mock

import anyio

from tests.proofs.mutants.hunts import Mutant, by_scenario, must, refused, without_stamps
from tests.proofs.mutants.stage import Person, stage
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, NewAttributes
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import Fate, FateKind
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.heal import compare as comparing
from volgraph.translators.cluster.afr.heal import data as healing_contents
from volgraph.translators.cluster.afr.heal import entry as entry_heal
from volgraph.translators.cluster.afr.heal.context import HealContext
from volgraph.translators.cluster.afr.heal.entry_actions import EntryActions
from volgraph.translators.cluster.afr.listing import PARKED_PREFIX
from volgraph.translators.cluster.afr.membership import generations, monitor
from volgraph.translators.cluster.afr.membership.generations import Generations
from volgraph.translators.cluster.afr.membership.monitor import MembershipMonitor
from volgraph.translators.cluster.afr.membership.outdated import LastUse
from volgraph.translators.cluster.afr.read.readdir import JoinedListing
from volgraph.translators.cluster.afr.reconcile import entry as judge
from volgraph.translators.cluster.afr.reconcile.policy import Policy
from volgraph.translators.cluster.afr.replicas import Replicas
from volgraph.translators.cluster.afr.txn import transaction
from volgraph.translators.cluster.afr.txn.dir_write import NameChange
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.translators.storage.memory import entry_ops as memory_names

BY_HAND = b"what a person wrote"


# --- what a person does to one copy ----------------------------------------------------------------------------------


async def edited(one: Person, child: int, gfid: Gfid) -> None:
    await one.bricks[child].writev(one.call, Fd(gfid, os.O_RDWR), BY_HAND, 0)


async def put(one: Person, child: int, name: bytes) -> None:
    """A new file, perhaps in the place of another."""
    with suppress(FileNotFoundError):
        await one.bricks[child].unlink(Call(), one.at(name))
    gfid = one.afr.seams.new_gfid()
    await one.bricks[child].mknod(Call(xdata={"gfid-req": gfid}), one.at(name), 0o100644, 0, 0)
    await edited(one, child, gfid)


def kept(one: Person) -> bool:
    """Is it somewhere still?"""
    return any(inode.content == BY_HAND for brick in one.bricks for inode in brick.store.image().values())


def nothing_of(target: object, name: str, answer: Any = None) -> AbstractContextManager[object]:
    """A method that is awaited does nothing."""
    return mock.patch.object(target, name, mock.AsyncMock(return_value=answer))


# --- names -----------------------------------------------------------------------------------------------------------


def what_a_blamed_copy_alone_has_is_removed() -> AbstractContextManager[object]:
    def stale(entry: judge.DirEntry, child: int) -> judge.Judging[judge.Rule | None]:
        yield from ()
        return None if child in entry.directory.sources else judge.Rule.REMOVED

    return mock.patch.object(judge, "why_stale", stale)


async def a_file_put_into_a_copy_that_is_away() -> None:
    async with stage(2, quorum_type="none") as (one,):
        one.connections[1].go_down()
        await one.make(b"made")
        await put(one, 1, b"photo")
        one.connections[1].come_up()
        must((await one.afr.heal()).clean and one.alike, "heal-converges", "it is not healed")
        must(kept(one), "no-lost-versions", "a file that somebody had put there was removed")


def nobody_says_which_names_were_missed() -> AbstractContextManager[object]:
    return mock.patch.object(NameChange, "journal_missed", return_value=None)


async def a_file_removed_while_a_copy_is_away() -> None:
    async with stage(2, quorum_type="none") as (one,):
        await one.make(b"f")
        one.connections[1].go_down()
        await one.unlink(b"f")
        one.connections[1].come_up()
        must((await one.afr.heal()).clean and one.alike, "heal-converges", "it is not healed")
        must(await refused(one.find(b"f")), "no-resurrection", "a file that was removed is there again")


def whoever_removes_a_name_has_seen_all_that_stands_there() -> AbstractContextManager[object]:
    return mock.patch.object(memory_names, "check_expected", return_value=None)


async def a_file_put_in_the_place_of_one_that_is_removed() -> None:
    """That copy has missed something in the directory, so nobody asks it what stands there."""
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f")
        one.connections[1].go_down()
        await one.make(b"missed")
        await put(one, 1, b"f")
        one.connections[1].come_up()
        await one.afr.unlink(one.call, Loc(fd.gfid, ROOT_GFID, b"f"))
        must(
            kept(one), "no-lost-versions", "a file that the caller had never seen was removed with the one it had seen"
        )


def only_one_copy_is_listed() -> AbstractContextManager[object]:
    return nothing_of(JoinedListing, "_names_of_others", [])


async def a_file_that_only_the_second_copy_has() -> None:
    async with stage(2, quorum_type="none", read_subvolume="b0") as (one,):
        await put(one, 1, b"photo")
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        names = [entry.name for entry in (await one.afr.readdir(one.call, fd, 1 << 16, 0)).entries]
        must(names == [b"photo"], "no-lost-versions", "a file that one copy has is not listed")


def equal_gfids_are_hard_links() -> AbstractContextManager[object]:
    return nothing_of(EntryActions, "renamed_out_of_band", False)


async def a_file_renamed_on_one_copy() -> None:
    async with stage(2, quorum_type="none") as (one,):
        await one.make(b"f", b"text")
        await one.bricks[1].rename(Call(), one.at(b"f"), one.at(b"g"))
        must((await one.afr.heal(full=True)).clean and one.alike, "heal-converges", "it is not healed")
        await one.write_and_flush(await one.open(b"f"), b"new ")
        must(one.on_disk(0, b"g") == b"text", "no-lost-versions", "a write to one file changed another, too")


def what_a_killed_heal_has_hidden_may_go() -> AbstractContextManager[object]:
    async def stays(self: EntryActions, child: int, name: bytes, iatt: object) -> bytes:
        return name

    return mock.patch.object(EntryActions, "unpark", stays)


async def a_file_that_only_a_killed_heal_has_left() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", BY_HAND)
        await one.bricks[1].rename(Call(), one.at(b"f"), one.at(PARKED_PREFIX + fd.gfid.hex().encode() + b"-f"))
        await one.bricks[0].unlink(Call(), one.at(b"f"))
        must((await one.afr.heal(full=True)).clean and one.alike, "heal-converges", "it is not healed")
        must(kept(one), "no-lost-versions", "a file that a killed heal had hidden is gone")


# --- bytes -----------------------------------------------------------------------------------------------------------


def a_blamed_copy_is_overwritten() -> AbstractContextManager[object]:
    return nothing_of(healing_contents, "_check_edited_sinks", ([], set()))


async def an_edit_on_a_copy_that_is_away() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"new")
        await edited(one, 1, fd.gfid)
        one.connections[1].come_up()
        must((await one.afr.heal()).clean and one.alike, "heal-converges", "it is not healed")
        must(kept(one), "no-lost-versions", "what somebody wrote was overwritten")


def nobody_says_what_a_heal_has_begun() -> AbstractContextManager[object]:
    return nothing_of(HealContext, "journal_heal_targets")


async def a_heal_that_is_broken_off() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"newer")
        one.connections[1].come_up()
        one.connections[1].refuses["writev"] = Fate(FateKind.ERROR, errno.EIO)
        await one.afr.heal()
        one.connections[1].refuses.clear()
        must((await one.afr.heal()).clean and one.alike, "heal-converges", "it is not healed")
        names = sorted(one.bricks[0].store.image())
        must(names == ["/", "/f"], "heal-converges", f"what a heal has left is taken for an edit: {names}")


def a_copy_that_is_back_is_written_without_a_look() -> AbstractContextManager[object]:
    return mock.patch.object(transaction, "check_stale_copies", return_value=())


async def a_write_before_the_heal_of_an_edited_copy() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"new")
        await edited(one, 1, fd.gfid)
        one.connections[1].come_up()
        await one.write_and_flush(await one.open(b"f"), b"###")
        must(kept(one), "no-lost-versions", "two versions were mixed")


def who_removes_a_conflict_takes_all_versions() -> AbstractContextManager[object]:
    return nothing_of(Afr, "_protect_versions")


async def conflicting(one: Person) -> Fd:
    fd = await one.make(b"f", b"old")
    await edited(one, 1, fd.gfid)
    must(bool((await one.afr.heal(full=True)).split_brain), "split-brain-not-read", "two versions, and no conflict")
    return fd


async def a_conflict_that_is_removed() -> None:
    async with stage(2, quorum_type="none") as (one,):
        gfid = (await conflicting(one)).gfid
        await one.find(b"f")
        must(
            await refused(one.afr.unlink(one.call, Loc(gfid, ROOT_GFID, b"f"))),
            "split-brain-not-read",
            "it was removed",
        )


def the_loser_of_a_conflict_is_gone() -> AbstractContextManager[object]:
    return nothing_of(healing_contents, "save_data_as_conflict", ROOT_GFID)


async def a_conflict_that_is_decided() -> None:
    async with stage(2, quorum_type="none") as (one,):
        await conflicting(one)
        report = await one.afr.heal(policy=Policy.parse("source=b0", ["b0", "b1"]))
        must(report.clean and one.alike, "heal-converges", f"it is not decided: {report}")
        must(kept(one), "no-lost-versions", "the version that lost is gone")


def a_file_that_is_still_being_copied_is_a_version() -> AbstractContextManager[object]:
    compare = comparing.compare_bytes

    async def compared(*arguments: Any) -> comparing.Comparison:
        found = await compare(*arguments)
        return found if found.alike else comparing.Comparison(found.groups, frozenset())

    return mock.patch("volgraph.translators.cluster.afr.reconcile.inode.compare_bytes", compared)


async def a_file_of_which_one_copy_is_shorter() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"all of it")
        await one.bricks[1].ftruncate(one.call, fd, 3)
        await one.bricks[1].fsetattr(one.call, fd, NewAttributes(mtime_ns=1))
        must(
            (await one.afr.heal(full=True)).clean and one.alike,
            "heal-converges",
            "a beginning is taken for another version",
        )


def newer_prefix_is_overwritten() -> AbstractContextManager[object]:
    return mock.patch("volgraph.translators.cluster.afr.reconcile.inode.newer_and_shorter", return_value=frozenset())


async def truncated_file_beside_its_backup() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"all of it")
        await one.bricks[1].ftruncate(one.call, fd, 3)
        await one.bricks[0].fsetattr(one.call, fd, NewAttributes(mtime_ns=1))
        await one.afr.heal(full=True)
        must(not one.alike, "no-lost-versions", "the backup has replaced the newer file")


# --- whole disks -----------------------------------------------------------------------------------------------------


@asynccontextmanager
async def opened(
    stores: Sequence[MemoryStore],
    children: Collection[int] = (0, 1),
    names: Sequence[str] = ("b0", "b1"),
    seed: int = 0,
) -> AsyncIterator[Afr]:
    """A mirror of some of these disks."""
    bricks = [Memory(names[child], store=stores[child]) for child in children]
    afr = Afr("mirror", bricks, quorum_type="none", self_heal_daemon=False)
    async with Graph(afr, simulated(seed)) as graph:
        await graph.heard_from_all(30)
        yield afr


async def made(afr: Afr, number: int) -> None:
    new = Call(xdata={"gfid-req": Gfid(bytes([number]) * 16)})
    await afr.mkdir(new, Loc(parent=ROOT_GFID, name=b"%d" % number), 0o755, 0)


def who_is_not_in_the_spec_misses_nothing() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "left_out", frozenset())


async def a_copy_that_is_left_out() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await made(afr, 1)
    async with opened(stores, [0]) as afr:
        await afr.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"1"))
    async with opened(stores) as afr:
        await afr.heal()
        must(
            stores[0].image().keys() == stores[1].image().keys() == {"/"},
            "no-resurrection",
            "a directory is there again",
        )


def what_is_said_of_a_copy_goes_with_its_name() -> AbstractContextManager[object]:
    return mock.patch.object(monitor, "known_keys", lambda children, stored: tuple(children))


async def a_copy_with_a_new_name() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await made(afr, 1)
    async with opened(stores, [0]) as afr:
        await made(afr, 2)
    async with opened(stores, names=("b0", "usb-disk")) as afr:
        await afr.lookup(Call(), ROOT_LOC)
        must(
            afr.replicas.known_readable(ROOT_GFID) == {0},
            "heal-from-good-source",
            "an old copy is read under its new name",
        )


def a_disk_is_never_older_than_it_was() -> AbstractContextManager[object]:
    return mock.patch.object(generations, "proves_rollback", return_value=False)


async def a_disk_that_is_restored() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await made(afr, 1)
    backup = copy.deepcopy(stores[1])
    async with opened(stores) as afr:
        await made(afr, 2)
    async with opened([stores[0], backup]) as afr:
        must(afr.replicas.up == {0}, "heal-from-good-source", "an older state is taken for a good copy")


def each_copy_keeps_its_place_for_ever() -> AbstractContextManager[object]:
    def by_the_spec(known: MembershipMonitor, child: int) -> Sequence[int]:
        return range(len(known._afr.replicas.keys.pending))

    return mock.patch.object(MembershipMonitor, "positions_on", by_the_spec)


async def a_copy_that_is_forgotten_beside_a_program() -> None:
    stores, names = [MemoryStore() for _ in range(4)], ("b0", "b1", "b2", "b3")
    for number, children in enumerate(((0, 1, 2, 3), (1, 2, 3), (2, 3), (3,)), 2):
        async with opened(stores, children, names) as afr:
            await made(afr, number)
    async with opened(stores, (1, 2, 3), names) as afr:
        async with opened(stores, (1, 2, 3), names) as command:
            await command.take_out("b0")
        for child in (0, 1, 2, 0, 1, 2):
            afr.monitor.probe(child)
        must(afr.replicas.up == {0, 1, 2}, "heal-from-good-source", "a good copy is taken for an older state")


def a_copy_that_is_back_passes_no_milestone() -> AbstractContextManager[object]:
    return mock.patch.object(Generations, "came_up")


async def a_snapshot_that_is_put_back_soon() -> None:
    async with stage(copies=3, clients=1) as (one,):
        snapshot = copy.deepcopy(one.bricks[1].store)
        one.connections[1].go_down()
        one.connections[1].come_up()
        await anyio.sleep(5)
        await made(one.afr, 1)
        one.connections[1].go_down()
        one.bricks[1].store = snapshot
        one.connections[1].come_up()
        await anyio.sleep(1)
        must(1 not in one.afr.replicas.up, "heal-from-good-source", "an older state is taken for a good copy")


def all_on_an_old_disk_is_old() -> AbstractContextManager[object]:
    return mock.patch.object(LastUse, "is_later_than_last_change", return_value=True)


async def an_edit_on_a_disk_that_is_restored() -> None:
    stores, gfid = [MemoryStore(), MemoryStore()], Gfid(b"f" * 16)
    async with opened(stores) as afr:
        await afr.mknod(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
    backup = copy.deepcopy(stores[1])
    async with opened(stores) as afr:
        await made(afr, 1)
    async with opened([stores[0], backup]) as afr:
        await afr.seams.clock.sleep(2)
        (_, brick) = afr.children
        await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid, os.O_RDWR), BY_HAND, 0)
        await afr.seams.clock.sleep(2)
        await afr.writev(Call(), Fd(gfid, os.O_RDWR), b"today's", 0)
        await afr.accept("b1")
        must((await afr.heal(full=True)).clean, "heal-converges", "it is not healed")
    found = [inode.content for inode in stores[0].image().values()]
    must(
        BY_HAND in found and b"today's" in found,
        "no-lost-versions",
        "what somebody wrote on the old disk was overwritten",
    )


def a_disk_that_is_being_filled_knows_all_names() -> AbstractContextManager[object]:
    real = entry_heal.directory_state

    def with_all(*args: Any) -> judge.Directory:
        directory = real(*args)
        directory.sources |= directory.resyncing & directory.members
        return directory

    return mock.patch.object(entry_heal, "directory_state", with_all)


async def old_files_on_a_disk_that_is_accepted() -> None:
    stores = [MemoryStore() for _ in range(4)]
    for number, text in enumerate((b"today's", BY_HAND)):
        async with opened(stores[2 * number : 2 * number + 2], seed=number) as afr:  # each with ids of its own
            folder, file = (Gfid(bytes((letter, number)) * 8) for letter in b"df")
            await afr.mkdir(Call(xdata={"gfid-req": folder}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
            await afr.mknod(Call(xdata={"gfid-req": file}), Loc(parent=folder, name=b"f"), 0o100644, 0, 0)
            await afr.writev(Call(), Fd(file, os.O_RDWR), text, 0)
    async with opened([stores[0], stores[3]], seed=2) as afr:
        await afr.accept("b1", join=True)
        must((await afr.heal(full=True)).clean, "sound-blame", "nobody can read a file, as an old disk has another one")


BY_HAND_MUTANTS = (
    Mutant(
        "L62",
        "the old files on a disk that is being filled count as much as those of the volume",
        a_disk_that_is_being_filled_knows_all_names,
        by_scenario(old_files_on_a_disk_that_is_accepted),
    ),
    Mutant(
        "L17",
        "a heal removes whatever a copy that missed something alone has",
        what_a_blamed_copy_alone_has_is_removed,
        by_scenario(a_file_put_into_a_copy_that_is_away),
    ),
    Mutant(
        "L18",
        "a count says how many names a copy missed, and nobody which",
        nobody_says_which_names_were_missed,
        by_scenario(a_file_removed_while_a_copy_is_away),
    ),
    Mutant(
        "L19",
        "a name is removed from each copy, whatever stands there",
        whoever_removes_a_name_has_seen_all_that_stands_there,
        by_scenario(a_file_put_in_the_place_of_one_that_is_removed),
    ),
    Mutant(
        "L20",
        "a directory lists what one copy has",
        only_one_copy_is_listed,
        by_scenario(a_file_that_only_the_second_copy_has),
    ),
    Mutant(
        "L21",
        "a file that was renamed on one copy becomes a hard link",
        equal_gfids_are_hard_links,
        by_scenario(a_file_renamed_on_one_copy),
    ),
    Mutant(
        "L50",
        "a heal removes what a killed one has hidden",
        what_a_killed_heal_has_hidden_may_go,
        by_scenario(a_file_that_only_a_killed_heal_has_left),
    ),
    Mutant(
        "L22",
        "a heal overwrites whatever a copy holds that missed something",
        a_blamed_copy_is_overwritten,
        by_scenario(an_edit_on_a_copy_that_is_away),
    ),
    Mutant(
        "L23",
        "a heal that was broken off looks like an edit",
        nobody_says_what_a_heal_has_begun,
        without_stamps(by_scenario(a_heal_that_is_broken_off)),
    ),
    Mutant(
        "L24",
        "a copy that was away takes writes, whatever it holds by now",
        a_copy_that_is_back_is_written_without_a_look,
        by_scenario(a_write_before_the_heal_of_an_edited_copy),
    ),
    Mutant(
        "L25",
        "who removes a file in conflict removes both versions",
        who_removes_a_conflict_takes_all_versions,
        by_scenario(a_conflict_that_is_removed),
    ),
    Mutant(
        "L26",
        "the version that loses is overwritten",
        the_loser_of_a_conflict_is_gone,
        by_scenario(a_conflict_that_is_decided),
    ),
    Mutant(
        "L27",
        "a file that is still being copied is a version of its own",
        a_file_that_is_still_being_copied_is_a_version,
        by_scenario(a_file_of_which_one_copy_is_shorter),
    ),
    Mutant(
        "L85",
        "a newer file is overwritten by an older one of which it is a prefix",
        newer_prefix_is_overwritten,
        by_scenario(truncated_file_beside_its_backup),
    ),
    Mutant(
        "L28",
        "a copy that the spec leaves out has missed nothing",
        who_is_not_in_the_spec_misses_nothing,
        by_scenario(a_copy_that_is_left_out),
    ),
    Mutant(
        "L29",
        "a disk that was restored from a backup is taken for a good copy",
        a_disk_is_never_older_than_it_was,
        by_scenario(a_disk_that_is_restored),
    ),
    Mutant(
        "L61",
        "when a copy is forgotten, a program looks for the milestones of the others at their old places",
        each_copy_keeps_its_place_for_ever,
        by_scenario(a_copy_that_is_forgotten_beside_a_program),
    ),
    Mutant(
        "L60",
        "a snapshot of a server is taken for the disk of today, if it is put back soon",
        a_copy_that_is_back_passes_no_milestone,
        by_scenario(a_snapshot_that_is_put_back_soon),
    ),
    Mutant(
        "L55",
        "an edit on a disk that was restored counts as a part of the backup",
        all_on_an_old_disk_is_old,
        by_scenario(an_edit_on_a_disk_that_is_restored),
    ),
    Mutant(
        "L58",
        "a copy that has a new name in the spec has missed nothing",
        what_is_said_of_a_copy_goes_with_its_name,
        by_scenario(a_copy_with_a_new_name),
    ),
)
