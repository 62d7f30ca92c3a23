"""Planted bugs in the handling of replicas that were edited out of band, omitted from the spec or rolled back."""

import copy
import errno
import os
from collections.abc import AsyncIterator, Collection, Sequence
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from typing import Any
from unittest import mock

import anyio

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require, without_stamps
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, NewAttributes
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.injection import Fate, FateKind
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.blame.fops import BlameFops
from volgraph.translators.cluster.afr.blame.heal import compare as comparing
from volgraph.translators.cluster.afr.blame.heal import data as healing_contents
from volgraph.translators.cluster.afr.blame.heal import entry as entry_heal
from volgraph.translators.cluster.afr.blame.heal.context import HealContext
from volgraph.translators.cluster.afr.blame.heal.entry_actions import EntryActions
from volgraph.translators.cluster.afr.blame.read.readdir import JoinedListing
from volgraph.translators.cluster.afr.blame.reconcile import entry as judge
from volgraph.translators.cluster.afr.blame.txn import transaction
from volgraph.translators.cluster.afr.blame.txn.dir_write import NameChange
from volgraph.translators.cluster.afr.mirror.listing import PARKED_PREFIX
from volgraph.translators.cluster.afr.mirror.membership import generations, monitor
from volgraph.translators.cluster.afr.mirror.membership.generations import Generations
from volgraph.translators.cluster.afr.mirror.membership.last_use import LastUse
from volgraph.translators.cluster.afr.mirror.membership.monitor import MembershipMonitor
from volgraph.translators.cluster.afr.mirror.policy import Policy
from volgraph.translators.cluster.afr.mirror.replicas import Replicas
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.translators.storage.memory import entry_ops as memory_names

EDITED = b"what a person wrote"


# --- out-of-band changes ---------------------------------------------------------------------------------------------


async def edit_on_brick(one: MirrorClient, child: int, gfid: Gfid) -> None:
    await one.bricks[child].writev(one.call, Fd(gfid, os.O_RDWR), EDITED, 0)


async def create_on_brick(one: MirrorClient, child: int, name: bytes) -> None:
    """Create a file directly on a brick, replacing any file of that name."""
    with suppress(FileNotFoundError):
        await one.bricks[child].unlink(Call(), one.at(name))
    gfid = one.afr.seams.new_gfid()
    await one.bricks[child].mknod(Call(xdata={"gfid-req": gfid}), one.at(name), 0o100644, 0, 0)
    await edit_on_brick(one, child, gfid)


def edit_survives(one: MirrorClient) -> bool:
    """Return whether any brick still has the out-of-band contents."""
    return any(inode.content == EDITED for brick in one.bricks for inode in brick.store.image().values())


def stub_async(target: object, name: str, result: Any = None) -> AbstractContextManager[object]:
    """Replace an async function with one that only returns `result`."""
    return mock.patch.object(target, name, mock.AsyncMock(return_value=result))


# --- entries ---------------------------------------------------------------------------------------------------------


def removes_all_extra_entries_of_sink() -> AbstractContextManager[object]:
    def stale(entry: judge.DirEntry, child: int) -> judge.Judging[judge.Rule | None]:
        yield from ()
        return None if child in entry.directory.sources else judge.Rule.REMOVED

    return mock.patch.object(judge, "why_stale", stale)


async def file_added_to_offline_replica() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        one.connections[1].go_down()
        await one.make(b"made")
        await create_on_brick(one, 1, b"photo")
        one.connections[1].come_up()
        require((await one.afr.heal()).clean and one.alike, "heal-converges", "the heal did not converge")
        require(edit_survives(one), "no-lost-versions", "a file added out of band was removed")


def skips_entry_journal() -> AbstractContextManager[object]:
    return mock.patch.object(NameChange, "journal_missed", return_value=None)


async def unlink_during_outage() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"f")
        one.connections[1].go_down()
        await one.unlink(b"f")
        one.connections[1].come_up()
        require((await one.afr.heal()).clean and one.alike, "heal-converges", "the heal did not converge")
        require(await fails(one.find(b"f")), "no-resurrection", "a removed file reappeared")


def unlink_ignores_expected_gfid() -> AbstractContextManager[object]:
    return mock.patch.object(memory_names, "check_expected", return_value=None)


async def unlink_of_file_replaced_out_of_band() -> None:
    """The replica is blamed for the directory, so lookups do not consult it."""
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f")
        one.connections[1].go_down()
        await one.make(b"missed")
        await create_on_brick(one, 1, b"f")
        one.connections[1].come_up()
        await one.afr.unlink(one.call, Loc(fd.gfid, ROOT_GFID, b"f"))
        require(
            edit_survives(one),
            "no-lost-versions",
            "a file that the caller had never seen was removed with the one it had seen",
        )


def lists_one_replica() -> AbstractContextManager[object]:
    return stub_async(JoinedListing, "_names_of_others", [])


async def file_only_on_second_replica() -> None:
    async with mirror_clients(2, quorum_type="none", read_subvolume="b0") as (one,):
        await create_on_brick(one, 1, b"photo")
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        names = [entry.name for entry in (await one.afr.readdir(one.call, fd, 1 << 16, 0)).entries]
        require(names == [b"photo"], "no-lost-versions", "a file on only one replica is not listed")


def equal_gfids_are_hard_links() -> AbstractContextManager[object]:
    return stub_async(EntryActions, "renamed_out_of_band", False)


async def out_of_band_rename() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"f", b"text")
        await one.bricks[1].rename(Call(), one.at(b"f"), one.at(b"g"))
        require((await one.afr.heal(full=True)).clean and one.alike, "heal-converges", "the heal did not converge")
        await one.write_and_flush(await one.open(b"f"), b"new ")
        require(one.on_disk(0, b"g") == b"text", "no-lost-versions", "a write to one file changed another, too")


def never_unparks() -> AbstractContextManager[object]:
    async def keep_parked(self: EntryActions, child: int, name: bytes, iatt: object) -> bytes:
        return name

    return mock.patch.object(EntryActions, "unpark", keep_parked)


async def file_parked_by_killed_heal() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", EDITED)
        await one.bricks[1].rename(Call(), one.at(b"f"), one.at(PARKED_PREFIX + fd.gfid.hex().encode() + b"-f"))
        await one.bricks[0].unlink(Call(), one.at(b"f"))
        require((await one.afr.heal(full=True)).clean and one.alike, "heal-converges", "the heal did not converge")
        require(edit_survives(one), "no-lost-versions", "a file that a killed heal had hidden is gone")


# --- data ------------------------------------------------------------------------------------------------------------


def overwrites_edited_sink() -> AbstractContextManager[object]:
    return stub_async(healing_contents, "_check_edited_sinks", ([], set()))


async def edit_on_offline_replica() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"new")
        await edit_on_brick(one, 1, fd.gfid)
        one.connections[1].come_up()
        require((await one.afr.heal()).clean and one.alike, "heal-converges", "the heal did not converge")
        require(edit_survives(one), "no-lost-versions", "an out-of-band edit was overwritten")


def skips_heal_journal() -> AbstractContextManager[object]:
    return stub_async(HealContext, "journal_heal_targets")


async def interrupted_heal() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"newer")
        one.connections[1].come_up()
        one.connections[1].refuses["writev"] = Fate(FateKind.ERROR, errno.EIO)
        await one.afr.heal()
        one.connections[1].refuses.clear()
        require((await one.afr.heal()).clean and one.alike, "heal-converges", "the heal did not converge")
        names = sorted(one.bricks[0].store.image())
        require(names == ["/", "/f"], "heal-converges", f"an interrupted heal is treated as an edit: {names}")


def writes_to_unchecked_replica() -> AbstractContextManager[object]:
    return mock.patch.object(transaction, "check_stale_copies", return_value=())


async def write_before_heal_of_edited_replica() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[1].go_down()
        await one.write_and_flush(fd, b"new")
        await edit_on_brick(one, 1, fd.gfid)
        one.connections[1].come_up()
        await one.write_and_flush(await one.open(b"f"), b"###")
        require(edit_survives(one), "no-lost-versions", "two versions were mixed")


def unlink_ignores_conflict() -> AbstractContextManager[object]:
    return stub_async(BlameFops, "_protect_versions")


async def create_conflict(one: MirrorClient) -> Fd:
    fd = await one.make(b"f", b"old")
    await edit_on_brick(one, 1, fd.gfid)
    require(bool((await one.afr.heal(full=True)).split_brain), "split-brain-not-read", "two versions, and no conflict")
    return fd


async def unlink_of_conflicting_file() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        gfid = (await create_conflict(one)).gfid
        await one.find(b"f")
        require(
            await fails(one.afr.unlink(one.call, Loc(gfid, ROOT_GFID, b"f"))),
            "split-brain-not-read",
            "a file in split-brain was removed",
        )


def saves_no_conflict_copy() -> AbstractContextManager[object]:
    return stub_async(healing_contents, "save_data_as_conflict", ROOT_GFID)


async def resolve_conflict_by_policy() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await create_conflict(one)
        report = await one.afr.heal(policy=Policy.parse("source=b0", ["b0", "b1"]))
        require(report.clean and one.alike, "heal-converges", f"the conflict is not resolved: {report}")
        require(edit_survives(one), "no-lost-versions", "the version that lost is gone")


def prefix_is_conflict() -> AbstractContextManager[object]:
    compare = comparing.compare_bytes

    async def compared(*arguments: Any) -> comparing.Comparison:
        found = await compare(*arguments)
        return found if found.alike else comparing.Comparison(found.groups, frozenset())

    return mock.patch("volgraph.translators.cluster.afr.blame.heal.sources.compare_bytes", compared)


async def older_prefix_on_one_replica() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"all of it")
        await one.bricks[1].ftruncate(one.call, fd, 3)
        await one.bricks[1].fsetattr(one.call, fd, NewAttributes(mtime_ns=1))
        require(
            (await one.afr.heal(full=True)).clean and one.alike,
            "heal-converges",
            "a prefix is treated as a conflict",
        )


def newer_prefix_is_overwritten() -> AbstractContextManager[object]:
    return mock.patch("volgraph.translators.cluster.afr.blame.heal.sources.newer_and_shorter", return_value=frozenset())


async def truncated_file_and_older_backup() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"all of it")
        await one.bricks[1].ftruncate(one.call, fd, 3)
        await one.bricks[0].fsetattr(one.call, fd, NewAttributes(mtime_ns=1))
        await one.afr.heal(full=True)
        require(not one.alike, "no-lost-versions", "the backup has replaced the newer file")


# --- whole disks -----------------------------------------------------------------------------------------------------


@asynccontextmanager
async def opened(
    stores: Sequence[MemoryStore],
    children: Collection[int] = (0, 1),
    names: Sequence[str] = ("b0", "b1"),
    seed: int = 0,
    mirror: str = "mirror",
) -> AsyncIterator[Afr]:
    """Open a mirror over the selected stores."""
    bricks = [Memory(names[child], store=stores[child]) for child in children]
    afr = blame_mirror(mirror, bricks, quorum_type="none", self_heal_daemon=False)
    async with Graph(afr, simulated(seed)) as graph:
        await graph.heard_from_all(30)
        yield afr


async def make_directory(afr: Afr, number: int) -> None:
    new = Call(xdata={"gfid-req": Gfid(bytes([number]) * 16)})
    await afr.mkdir(new, Loc(parent=ROOT_GFID, name=b"%d" % number), 0o755, 0)


def omitted_replica_is_not_blamed() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "left_out", frozenset())


async def replica_omitted_from_spec() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await make_directory(afr, 1)
    async with opened(stores, [0]) as afr:
        await afr.rmdir(Call(), Loc(parent=ROOT_GFID, name=b"1"))
    async with opened(stores) as afr:
        await afr.heal()
        require(
            stores[0].image().keys() == stores[1].image().keys() == {"/"},
            "no-resurrection",
            "a removed directory reappeared",
        )


def blame_follows_spec_name() -> AbstractContextManager[object]:
    return mock.patch.object(monitor, "known_keys", lambda children, stored: tuple(children))


def history_follows_spec_name() -> AbstractContextManager[object]:
    return mock.patch.object(monitor, "choose_names", lambda spec, roots, above: spec)


async def mirror_renamed_in_spec() -> None:
    await replica_renamed_in_spec("photos")


async def replica_renamed_in_spec(mirror: str = "mirror") -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await make_directory(afr, 1)
    async with opened(stores, [0]) as afr:
        await make_directory(afr, 2)
    async with opened(stores, names=("b0", "usb-disk"), mirror=mirror) as afr:
        await afr.lookup(Call(), ROOT_LOC)
        require(
            afr.replicas.known_readable(ROOT_GFID) == {0},
            "heal-from-good-source",
            "a stale replica is read under its new name",
        )


def ignores_rollback() -> AbstractContextManager[object]:
    return mock.patch.object(generations, "proves_rollback", return_value=False)


async def brick_restored_from_backup() -> None:
    stores = [MemoryStore(), MemoryStore()]
    async with opened(stores) as afr:
        await make_directory(afr, 1)
    backup = copy.deepcopy(stores[1])
    async with opened(stores) as afr:
        await make_directory(afr, 2)
    async with opened([stores[0], backup]) as afr:
        require(afr.replicas.up == {0}, "heal-from-good-source", "a rolled-back replica is treated as current")


def uses_stale_positions() -> AbstractContextManager[object]:
    def by_the_spec(known: MembershipMonitor, child: int) -> Sequence[int]:
        return range(len(known._afr.replicas.keys.pending))

    return mock.patch.object(MembershipMonitor, "positions_on", by_the_spec)


async def replica_removed_by_another_process() -> None:
    stores, names = [MemoryStore() for _ in range(4)], ("b0", "b1", "b2", "b3")
    for number, children in enumerate(((0, 1, 2, 3), (1, 2, 3), (2, 3), (3,)), 2):
        async with opened(stores, children, names) as afr:
            await make_directory(afr, number)
    async with opened(stores, (1, 2, 3), names) as afr:
        async with opened(stores, (1, 2, 3), names) as command:
            await command.take_out("b0")
        for child in (0, 1, 2, 0, 1, 2):
            afr.monitor.probe(child)
        require(afr.replicas.up == {0, 1, 2}, "heal-from-good-source", "a current replica is treated as rolled back")


def reconnect_keeps_generation() -> AbstractContextManager[object]:
    return mock.patch.object(Generations, "came_up")


async def recent_snapshot_restored() -> None:
    async with mirror_clients(copies=3, clients=1) as (one,):
        snapshot = copy.deepcopy(one.bricks[1].store)
        one.connections[1].go_down()
        one.connections[1].come_up()
        await anyio.sleep(5)
        await make_directory(one.afr, 1)
        one.connections[1].go_down()
        one.bricks[1].store = snapshot
        one.connections[1].come_up()
        await anyio.sleep(1)
        require(1 not in one.afr.replicas.up, "heal-from-good-source", "a rolled-back replica is treated as current")


def ignores_edits_after_restore() -> AbstractContextManager[object]:
    return mock.patch.object(LastUse, "is_later_than_last_change", return_value=True)


async def edit_on_restored_brick() -> None:
    stores, gfid = [MemoryStore(), MemoryStore()], Gfid(b"f" * 16)
    async with opened(stores) as afr:
        await afr.mknod(Call(xdata={"gfid-req": gfid}), Loc(parent=ROOT_GFID, name=b"f"), 0o100644, 0, 0)
    backup = copy.deepcopy(stores[1])
    async with opened(stores) as afr:
        await make_directory(afr, 1)
    async with opened([stores[0], backup]) as afr:
        await afr.seams.clock.sleep(2)
        (_, brick) = afr.children
        await brick.writev(Call(client=OUT_OF_BAND), Fd(gfid, os.O_RDWR), EDITED, 0)
        await afr.seams.clock.sleep(2)
        await afr.writev(Call(), Fd(gfid, os.O_RDWR), b"today's", 0)
        await afr.accept("b1")
        require((await afr.heal(full=True)).clean, "heal-converges", "the heal did not converge")
    found = [inode.content for inode in stores[0].image().values()]
    require(
        EDITED in found and b"today's" in found,
        "no-lost-versions",
        "an edit on the restored brick was overwritten",
    )


def resyncing_replica_is_entry_source() -> AbstractContextManager[object]:
    real = entry_heal.directory_state

    def with_all(*args: Any) -> judge.Directory:
        directory = real(*args)
        directory.sources |= directory.resyncing & directory.members
        return directory

    return mock.patch.object(entry_heal, "directory_state", with_all)


async def join_brick_with_old_files() -> None:
    stores = [MemoryStore() for _ in range(4)]
    for number, text in enumerate((b"today's", EDITED)):
        async with opened(stores[2 * number : 2 * number + 2], seed=number) as afr:  # distinct seeds give distinct ids
            directory, file = (Gfid(bytes((letter, number)) * 8) for letter in b"df")
            await afr.mkdir(Call(xdata={"gfid-req": directory}), Loc(parent=ROOT_GFID, name=b"d"), 0o755, 0)
            await afr.mknod(Call(xdata={"gfid-req": file}), Loc(parent=directory, name=b"f"), 0o100644, 0, 0)
            await afr.writev(Call(), Fd(file, os.O_RDWR), text, 0)
    async with opened([stores[0], stores[3]], seed=2) as afr:
        await afr.accept("b1", join=True)
        require(
            (await afr.heal(full=True)).clean, "sound-blame", "an old file on the joined brick causes a split-brain"
        )


OUT_OF_BAND_CHANGES = (
    Mutant(
        "L62",
        "old files on a resyncing replica rank equally with the volume's",
        resyncing_replica_is_entry_source,
        by_scenario(join_brick_with_old_files),
    ),
    Mutant(
        "L17",
        "a heal removes every entry that only a blamed replica has",
        removes_all_extra_entries_of_sink,
        by_scenario(file_added_to_offline_replica),
    ),
    Mutant(
        "L18",
        "missed entry changes are counted but not journaled",
        skips_entry_journal,
        by_scenario(unlink_during_outage),
    ),
    Mutant(
        "L19",
        "an unlink removes the entry from each replica without checking its gfid",
        unlink_ignores_expected_gfid,
        by_scenario(unlink_of_file_replaced_out_of_band),
    ),
    Mutant(
        "L20",
        "a listing has only one replica's entries",
        lists_one_replica,
        by_scenario(file_only_on_second_replica),
    ),
    Mutant(
        "L21",
        "a file renamed on one replica becomes a hard link",
        equal_gfids_are_hard_links,
        by_scenario(out_of_band_rename),
    ),
    Mutant(
        "L50",
        "a heal removes a file that a killed heal had parked",
        never_unparks,
        by_scenario(file_parked_by_killed_heal),
    ),
    Mutant(
        "L22",
        "a heal overwrites a sink without checking for out-of-band edits",
        overwrites_edited_sink,
        by_scenario(edit_on_offline_replica),
    ),
    Mutant(
        "L23",
        "an interrupted heal looks like an out-of-band edit",
        skips_heal_journal,
        without_stamps(by_scenario(interrupted_heal)),
    ),
    Mutant(
        "L24",
        "a returning replica receives writes without a check for edits",
        writes_to_unchecked_replica,
        by_scenario(write_before_heal_of_edited_replica),
    ),
    Mutant(
        "L25",
        "unlinking a file in conflict removes both versions",
        unlink_ignores_conflict,
        by_scenario(unlink_of_conflicting_file),
    ),
    Mutant(
        "L26",
        "the losing version is overwritten without a conflict copy",
        saves_no_conflict_copy,
        by_scenario(resolve_conflict_by_policy),
    ),
    Mutant(
        "L27",
        "a partially copied file is treated as a conflicting version",
        prefix_is_conflict,
        by_scenario(older_prefix_on_one_replica),
    ),
    Mutant(
        "L85",
        "a newer file is overwritten by an older one of which it is a prefix",
        newer_prefix_is_overwritten,
        by_scenario(truncated_file_and_older_backup),
    ),
    Mutant(
        "L28",
        "a replica that the spec omits is not blamed",
        omitted_replica_is_not_blamed,
        by_scenario(replica_omitted_from_spec),
    ),
    Mutant(
        "L29",
        "a brick restored from a backup is treated as current",
        ignores_rollback,
        by_scenario(brick_restored_from_backup),
    ),
    Mutant(
        "L61",
        "after a replica is removed, a running client reads generation numbers at their old positions",
        uses_stale_positions,
        by_scenario(replica_removed_by_another_process),
    ),
    Mutant(
        "L60",
        "a rollback to a recent snapshot of a server is not detected",
        reconnect_keeps_generation,
        by_scenario(recent_snapshot_restored),
    ),
    Mutant(
        "L55",
        "an edit on a restored brick is treated as part of the backup",
        ignores_edits_after_restore,
        by_scenario(edit_on_restored_brick),
    ),
    Mutant(
        "L58",
        "renaming a replica in the spec drops its blame",
        blame_follows_spec_name,
        by_scenario(replica_renamed_in_spec),
    ),
    Mutant(
        "L131",
        "renaming the mirror in the spec starts a second history",
        history_follows_spec_name,
        by_scenario(mirror_renamed_in_spec),
    ),
)
