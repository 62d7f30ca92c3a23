"""Planted bugs in lookups, reads and the choice of the read replica."""

import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import pairwise
from typing import Any
from unittest import mock

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require, violated
from volgraph.graph import ROOT_GFID, Acknowledged, Call, Entries, Fd, Gfid, Loc, Renamed, Translator, fail
from volgraph.testing.sweeps.injection import failing
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.blame import inspection
from volgraph.translators.cluster.afr.blame.fops import BlameFops
from volgraph.translators.cluster.afr.blame.read import inode_read, lookup
from volgraph.translators.cluster.afr.blame.read.readdir import JoinedListing
from volgraph.translators.cluster.afr.blame.reconcile.entry import DirEntry, Judging, Selection
from volgraph.translators.cluster.afr.mirror import quorum
from volgraph.translators.cluster.afr.mirror import replicas as suspects
from volgraph.translators.cluster.afr.mirror.changelog import Kind, packed
from volgraph.translators.cluster.afr.mirror.query import Lookups, Partition
from volgraph.translators.cluster.afr.mirror.replica_set import ReplicaSet
from volgraph.translators.cluster.afr.mirror.replicas import Inspection, Replicas


async def set_mutual_blame(one: MirrorClient, gfid: Gfid, kind: Kind) -> None:
    await one.mark(0, gfid, {"trusted.afr.b1": packed(kind, 1)})
    await one.mark(1, gfid, {"trusted.afr.b0": packed(kind, 1)})


# --- opening and looking up ------------------------------------------------------------------------------------------


def opens_without_quorum() -> AbstractContextManager[object]:
    def opened(self: BlameFops, outcomes: Any, good: Any) -> Acknowledged:
        return next(outcome for outcome in outcomes if outcome.ok).reply  # type: ignore[no-any-return]

    return mock.patch.object(BlameFops, "_opened", opened)


async def open_fails_on_majority() -> None:
    async with mirror_clients(3) as (one,):
        await one.make(b"f", b"text")
        for connection in one.connections[1:]:
            connection.refuses["open"] = failing(errno.EIO)
        require(await fails(one.open(b"f")), "quorum-in-every-phase", "a file was opened on one replica of three")


def missing_entry_wins() -> AbstractContextManager[object]:
    real = lookup.select_versions

    def select(entry: DirEntry) -> Judging[Selection]:
        if len(entry.objects) < len(entry.directory.members):
            return Selection({})
        return (yield from real(entry))

    return mock.patch.object(lookup, "select_versions", select)


async def create_missed_by_one_replica() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        await one.make(b"known")
        await two.find(b"known")
        one.connections[0].go_down()
        await one.make(b"f")
        require(not await fails(two.find(b"f")), "no-stale-reads", "an existing entry is not found")


def ignores_split_brain() -> AbstractContextManager[object]:
    return mock.patch.object(inspection, "raise_no_good_copy", lambda afr, gfid: frozenset(afr.replicas.up))


async def open_in_split_brain() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        await set_mutual_blame(one, fd.gfid, Kind.DATA)
        require(
            await fails(one.open(b"f", os.O_RDWR | os.O_APPEND)),
            "split-brain-not-read",
            "a file in split-brain was opened",
        )


def ignores_metadata_blame() -> AbstractContextManager[object]:
    def readable(copies: Any) -> frozenset[int]:
        clean = set(copies)
        for copy in copies.values():
            clean -= {child for child in clean if copy.record.blames(child, quorum.contents_of(copy.iatt)[:1])}
        return frozenset(clean)

    return mock.patch.object(suspects, "readable", readable)


async def read_in_metadata_split_brain() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        one.connections[1].go_down()
        one.connections[1].come_up()
        await set_mutual_blame(one, fd.gfid, Kind.METADATA)
        require(
            await fails(one.read(fd)),
            "split-brain-not-read",
            "a file in metadata split-brain was read",
        )


@contextmanager
def one_eio_fails_lookup() -> Iterator[None]:
    reject_if_stale = lookup.reject_if_stale

    async def strict(afr: ReplicaSet, gfid: Gfid, unknown: dict[int, OSError], copies: Any) -> None:
        if any(error.errno == errno.EIO for error in unknown.values()):
            raise fail(errno.EIO, "split-brain?")
        await reject_if_stale(afr, gfid, unknown, copies)

    with mock.patch.object(lookup, "reject_if_stale", strict):
        yield


async def lookup_with_one_failing_brick() -> None:
    async with mirror_clients(3) as (one,):
        await one.make(b"f", b"text")
        one.connections[1].refuses["lookup"] = failing(errno.EIO)
        require(
            not await fails(one.find(b"f")),
            "posix-semantics",
            "two good copies of three are not enough to find a file",
        )


def lookup_is_never_strict() -> AbstractContextManager[object]:
    return mock.patch.object(lookup, "may_be_undone", return_value=False)


async def lookup_after_failed_write() -> None:
    async with mirror_clients(3, clients=2, strict_reads=True, read_subvolume="b0") as (one, two):
        fd = await one.make(b"f", b"old")
        for connection in one.connections[1:]:
            connection.refuses["writev"] = failing(errno.EIO)
        require(
            await fails(one.write(fd, b"newer")), "quorum-in-every-phase", "a write succeeded on one replica of three"
        )
        for connection in one.connections:
            connection.go_down()
        two.connections[2].go_down()
        size = (await two.find(b"f")).size
        two.connections[2].come_up()
        two.connections[0].go_down()
        require(
            (await two.find(b"f")).size == size, "monotonic-reads", "a write that failed was seen, and then it was gone"
        )


def skips_read_confirmation() -> AbstractContextManager[object]:
    return mock.patch.object(inode_read, "matches_quorum", return_value=True)


async def failed_write_races_read() -> None:
    async with mirror_clients(3, clients=2, strict_reads=True, read_subvolume="b2") as (one, two):
        fd, theirs = await one.make(b"f", b"old"), await two.open(b"f")
        two.connections[2].before["readv"] = 1.0
        for connection in one.connections[:2]:
            connection.refuses["writev"] = failing(errno.EIO)
        seen = two.afr.tasks.start(two.read(theirs))
        await two.afr.seams.clock.sleep(0.5)
        require(
            await fails(one.write(fd, b"new")), "quorum-in-every-phase", "a write succeeded on one replica of three"
        )
        for connection in one.connections:
            connection.go_down()
        require(
            await seen == await two.read(theirs),
            "monotonic-reads",
            "a write that failed was read, and then it was gone",
        )


# --- cached readable replicas -----------------------------------------------------------------------------------------


def stale_replica_stays_readable() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "missed", return_value=None)


async def read_replica_misses_write() -> None:
    async with mirror_clients(2, quorum_type="none", read_subvolume="b0") as (one,):
        fd = await one.make(b"f", b"old")
        await one.read(fd)
        one.connections[0].refuses["writev"] = failing(errno.EIO)
        await one.write(fd, b"new")
        require(await one.read(fd) == b"new", "no-stale-reads", "read from a replica that has just missed a write")


@contextmanager
def rename_resets_readable_set() -> Iterator[None]:
    rename = Afr.rename

    async def renamed(self: Afr, call: Call, old: Loc, new: Loc) -> Renamed:
        reply = await rename(self, call, old, new)
        state = self.replicas.inodes[reply.iatt.gfid]
        state.epoch, state.readable = self.replicas.epoch, frozenset(self.replicas.up)
        return reply

    with mock.patch.object(Afr, "rename", renamed):
        yield


async def rename_with_stale_replica() -> None:
    async with mirror_clients(2, quorum_type="none", read_subvolume="b0") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"new")
        one.connections[0].come_up()
        await one.rename(b"f", b"g")
        require(
            await one.read(fd) == b"new", "no-stale-reads", "read from a replica that missed a write, after a rename"
        )


@contextmanager
def caches_failed_inspection() -> Iterator[None]:
    inspect = inspection.inspect

    async def mutated(afr: ReplicaSet, call: Call, gfid: Gfid) -> Inspection:
        try:
            return await inspect(afr, call, gfid)
        except OSError:
            state = afr.replicas.inodes[gfid]
            state.epoch, state.readable = afr.replicas.epoch, frozenset()
            raise

    with mock.patch.object(inspection, "inspect", mutated):
        yield


async def transient_lookup_failure() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        one.connections[1].go_down()
        one.connections[1].come_up()
        for connection in one.connections:
            connection.refuses["lookup"] = failing(errno.EIO)
        await fails(one.read(fd))
        for connection in one.connections:
            connection.refuses.clear()
        require(
            not await fails(one.read(fd)), "bounded-time", "one failed inspection makes a file permanently unreadable"
        )


def fstat_uses_any_replica() -> AbstractContextManager[object]:
    async def fstat(self: Afr, call: Call, fd: Fd) -> Any:
        return await self.children[min(self.replicas.up)].fstat(call, fd)

    return mock.patch.object(Afr, "fstat", fstat)


async def replica_misses_extending_write() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"four")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"twelve bytes")
        one.connections[0].come_up()
        size = (await one.afr.fstat(one.call, fd)).iatt.size
        require(size == 12, "no-stale-reads", f"the size is {size}, not 12")


def takes_unknown_for_absent() -> AbstractContextManager[object]:
    partition = Lookups.partition

    def lossy(self: Lookups) -> Partition:
        found, absent, unknown = partition(self)
        return Partition(found, absent | unknown.keys(), {})

    return mock.patch.object(Lookups, "partition", lossy)


async def only_current_copy_fails_its_lookup() -> None:
    async with mirror_clients(2, clients=2, quorum_type="none") as (one, two):
        fd = await one.make(b"f", b"old")
        one.connections[0].go_down()
        await one.afr.setxattr(one.call, Loc(fd.gfid), {"user.colour": b"red"})
        two.connections[1].refuses["lookup"] = failing(errno.EIO)
        require(await fails(two.afr.stat(two.call, Loc(fd.gfid))), "no-stale-reads", "the stale copy was read")


# --- unlinked files and listings -------------------------------------------------------------------------------------


def inspects_without_fd() -> AbstractContextManager[object]:
    async def readable_for(afr: ReplicaSet, call: Call, target: Any, fresh: bool = False) -> frozenset[int]:
        return await inspection.readable_copies(afr, call, target.gfid, fresh)

    return mock.patch.object(inode_read, "readable_for", readable_for)


async def read_unlinked_open_file() -> None:
    async with mirror_clients(2, quorum_type="none") as (one,):
        await one.make(b"f", b"text")
        fd = await one.open(b"f")
        await one.unlink(b"f")
        one.connections[1].go_down()
        require(
            not await fails(one.read(fd)), "posix-semantics", "an open file that was unlinked cannot be read any more"
        )


def listing_fails_over_with_same_offset() -> AbstractContextManager[object]:
    async def listed(
        self: BlameFops,
        call: Call,
        fd: Fd,
        size: int,
        offset: int,
        ask: Callable[[Translator, int], Awaitable[Entries]],
    ) -> Entries:
        return await inode_read.read(self._afr, call, fd, lambda child: ask(child, offset))

    return mock.patch.object(BlameFops, "_list", listed)


def complete_listing_cannot_resume() -> AbstractContextManager[object]:
    page = JoinedListing.page

    async def ending_early(self: JoinedListing, *args: Any) -> Entries:
        return Entries([], end=True) if self._is_complete else await page(self, *args)

    return mock.patch.object(JoinedListing, "page", ending_early)


async def seek_back_after_end() -> None:
    async with mirror_clients(2) as (one,):
        for number in range(3):
            await one.make(b"%d" % number)
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        for entry, following in pairwise((await one.afr.readdir(one.call, fd, 1 << 16, 0)).entries):
            names = [each.name for each in (await one.afr.readdir(one.call, fd, 1, entry.offset)).entries]
            require(names == [following.name], "posix-semantics", f"listed after {entry.name!r}: {names}")


async def outage_during_listing() -> None:
    async with mirror_clients(2, quorum_type="none", read_subvolume="b0") as (one,):
        one.connections[1].go_down()
        for number in range(5):
            await one.make(b"%d" % number)
        await one.unlink(b"0")
        one.connections[1].come_up()
        require((await one.afr.heal()).clean, "heal-converges", "the directory is not healed")
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        first = (await one.afr.readdir(one.call, fd, 1, 0)).entries[0]
        one.connections[0].go_down()
        try:
            rest = (await one.afr.readdir(one.call, fd, 1 << 16, first.offset)).entries
        except OSError:
            return
        names = sorted([first.name, *(entry.name for entry in rest)])
        require(names == [b"1", b"2", b"3", b"4"], "posix-semantics", f"listed: {names}")


def trusts_a_reply_from_before_the_heal() -> AbstractContextManager[object]:
    return mock.patch.object(lookup, "_confirm", mock.AsyncMock())


async def heal_overtakes_lookup() -> None:
    """The stale replica replies with a removed file, and is healed before the reader asks for the journal."""
    async with mirror_clients(clients=2, quorum_type="none") as (healer, reader):
        await healer.make(b"f", b"text")
        healer.connections[1].go_down()
        await healer.unlink(b"f")
        healer.connections[1].come_up()
        reader.connections[0].before["getxattr"] = 2
        found = reader.afr.tasks.start(reader.find(b"f"))
        await reader.afr.seams.clock.sleep(1)
        require((await healer.afr.heal()).clean, "heal-converges", "the removal is not healed")
        with suppress(FileNotFoundError):
            await found
            violated("acked-writes-kept", "a lookup finds the removed file")


READS = (
    Mutant(
        "L34",
        "a strict lookup returns the effect of a failed write on one replica",
        lookup_is_never_strict,
        by_scenario(lookup_after_failed_write),
    ),
    Mutant(
        "L35",
        "a strict read misses a change made after it inspected the replicas",
        skips_read_confirmation,
        by_scenario(failed_write_races_read),
    ),
    Mutant("F06", "a file opens on a minority", opens_without_quorum, by_scenario(open_fails_on_majority)),
    Mutant(
        "F09",
        "an entry is not found because one replica lacks it",
        missing_entry_wins,
        by_scenario(create_missed_by_one_replica),
    ),
    Mutant("F23", "a file in split-brain opens for appending", ignores_split_brain, by_scenario(open_in_split_brain)),
    Mutant(
        "F24",
        "contents are read though attributes are in split-brain",
        ignores_metadata_blame,
        by_scenario(read_in_metadata_split_brain),
    ),
    Mutant(
        "F26",
        "EIO from one brick is treated as a split-brain",
        one_eio_fails_lookup,
        by_scenario(lookup_with_one_failing_brick),
    ),
    Mutant(
        "F50",
        "a replica that has just missed a write stays readable",
        stale_replica_stays_readable,
        by_scenario(read_replica_misses_write),
    ),
    Mutant(
        "F51",
        "a rename makes all replicas of the file readable",
        rename_resets_readable_set,
        by_scenario(rename_with_stale_replica),
    ),
    Mutant(
        "F52",
        "one failed inspection makes a file permanently unreadable",
        caches_failed_inspection,
        by_scenario(transient_lookup_failure),
    ),
    Mutant(
        "F54",
        "fstat returns the size from a stale replica",
        fstat_uses_any_replica,
        by_scenario(replica_misses_extending_write),
    ),
    Mutant(
        "F55",
        "an unlinked open file is inspected by lookup instead of through its fd",
        inspects_without_fd,
        by_scenario(read_unlinked_open_file),
    ),
    Mutant(
        "F56",
        "a listing continues on a replica with different offsets",
        listing_fails_over_with_same_offset,
        by_scenario(outage_during_listing),
    ),
    Mutant(
        "L84",
        "a listing that is resumed after it has reached its end omits entries",
        complete_listing_cannot_resume,
        by_scenario(seek_back_after_end),
    ),
    Mutant(
        "L80",
        "a removed entry is taken for an out-of-band addition once a heal has cleared the journal",
        trusts_a_reply_from_before_the_heal,
        by_scenario(heal_overtakes_lookup),
    ),
    Mutant(
        "L88",
        "a replica whose lookup fails counts as lacking the object",
        takes_unknown_for_absent,
        by_scenario(only_current_copy_fails_its_lookup),
    ),
)
