"""Planted bugs in what is read, and from which copy."""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from itertools import pairwise
from typing import Any
from unittest import mock

from tests.proofs.mutants.hunts import Mutant, broken, by_scenario, must, refused
from tests.proofs.mutants.stage import Person, stage
from volgraph.graph import ROOT_GFID, Acknowledged, Call, Entries, Fd, Gfid, Loc, Outcome, Renamed, Translator, fail
from volgraph.testing.sweeps.injection import failing
from volgraph.translators.cluster.afr import Afr, quorum
from volgraph.translators.cluster.afr import replicas as suspects
from volgraph.translators.cluster.afr.changelog import Kind, packed
from volgraph.translators.cluster.afr.locks.open_fds import OpenFiles
from volgraph.translators.cluster.afr.read import inode_read, inspection, lookup
from volgraph.translators.cluster.afr.read.readdir import JoinedListing
from volgraph.translators.cluster.afr.reconcile.entry import DirEntry, Judging, Selection
from volgraph.translators.cluster.afr.replica_set import ReplicaSet
from volgraph.translators.cluster.afr.replicas import Inspection, Replicas


async def blamed_by_each_other(one: Person, gfid: Gfid, kind: Kind) -> None:
    await one.mark(0, gfid, {"trusted.afr.b1": packed(kind, 1)})
    await one.mark(1, gfid, {"trusted.afr.b0": packed(kind, 1)})


# --- opening and looking up ------------------------------------------------------------------------------------------


def open_anywhere_will_do() -> AbstractContextManager[object]:
    def opened(self: OpenFiles, outcomes: Any, good: Any) -> Acknowledged:
        return next(outcome for outcome in outcomes if outcome.ok).reply  # type: ignore[no-any-return]

    return mock.patch.object(OpenFiles, "opened", opened)


async def an_open_that_most_refuse() -> None:
    async with stage(3) as (one,):
        await one.make(b"f", b"text")
        for connection in one.connections[1:]:
            connection.refuses["open"] = failing(errno.EIO)
        must(await refused(one.open(b"f")), "quorum-in-every-phase", "a file was opened on one copy of three")


def whoever_lacks_a_name_is_right() -> AbstractContextManager[object]:
    real = lookup.select_versions

    def select(entry: DirEntry) -> Judging[Selection]:
        if len(entry.objects) < len(entry.directory.members):
            return Selection({})
        return (yield from real(entry))

    return mock.patch.object(lookup, "select_versions", select)


async def a_name_that_one_copy_missed() -> None:
    async with stage(2, clients=2, quorum_type="none") as (one, two):
        await one.make(b"known")
        await two.find(b"known")
        one.connections[0].go_down()
        await one.make(b"f")
        must(not await refused(two.find(b"f")), "no-stale-reads", "a name that was made is not found")


def split_brain_is_no_error() -> AbstractContextManager[object]:
    return mock.patch.object(inspection, "raise_no_good_copy", lambda afr, gfid: frozenset(afr.replicas.up))


async def opening_what_is_split() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        await blamed_by_each_other(one, fd.gfid, Kind.DATA)
        must(
            await refused(one.open(b"f", os.O_RDWR | os.O_APPEND)),
            "split-brain-not-read",
            "a file in split-brain was opened",
        )


def blame_for_attributes_does_not_count() -> AbstractContextManager[object]:
    def readable(copies: Any) -> frozenset[int]:
        clean = set(copies)
        for copy in copies.values():
            clean -= {child for child in clean if copy.record.blames(child, quorum.contents_of(copy.iatt)[:1])}
        return frozenset(clean)

    return mock.patch.object(suspects, "readable", readable)


async def reading_what_is_split_in_attributes() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        one.connections[1].go_down()
        one.connections[1].come_up()
        await blamed_by_each_other(one, fd.gfid, Kind.METADATA)
        must(
            await refused(one.read(fd)),
            "split-brain-not-read",
            "contents were read though nobody knows whose owner is right",
        )


@contextmanager
def one_sick_disk_fails_all() -> Iterator[None]:
    copies_of = inspection.copies_of

    def strict(keys: Any, outcomes: dict[int, Outcome[Any]]) -> Any:
        if any(outcome.errno == errno.EIO for outcome in outcomes.values()):
            raise fail(errno.EIO, "split-brain?")
        return copies_of(keys, outcomes)

    with mock.patch.object(lookup, "copies_of", strict):
        yield


async def one_disk_that_is_sick() -> None:
    async with stage(3) as (one,):
        await one.make(b"f", b"text")
        one.connections[1].refuses["lookup"] = failing(errno.EIO)
        must(
            not await refused(one.find(b"f")),
            "posix-semantics",
            "two good copies of three are not enough to find a file",
        )


def a_lookup_is_never_strict() -> AbstractContextManager[object]:
    return mock.patch.object(lookup, "may_be_undone", return_value=False)


async def a_write_that_failed_is_looked_up() -> None:
    async with stage(3, clients=2, strict_reads=True, read_subvolume="b0") as (one, two):
        fd = await one.make(b"f", b"old")
        for connection in one.connections[1:]:
            connection.refuses["writev"] = failing(errno.EIO)
        must(await refused(one.write(fd, b"newer")), "quorum-in-every-phase", "a write succeeded on one copy of three")
        for connection in one.connections:
            connection.go_down()
        two.connections[2].go_down()
        size = (await two.find(b"f")).size
        two.connections[2].come_up()
        two.connections[0].go_down()
        must(
            (await two.find(b"f")).size == size, "monotonic-reads", "a write that failed was seen, and then it was gone"
        )


def what_was_certain_stays_so() -> AbstractContextManager[object]:
    return mock.patch.object(inode_read, "matches_quorum", return_value=True)


async def a_write_that_fails_while_a_read_is_on_its_way() -> None:
    async with stage(3, clients=2, strict_reads=True, read_subvolume="b2") as (one, two):
        fd, theirs = await one.make(b"f", b"old"), await two.open(b"f")
        two.connections[2].before["readv"] = 1.0
        for connection in one.connections[:2]:
            connection.refuses["writev"] = failing(errno.EIO)
        seen = two.afr.tasks.start(two.read(theirs))
        await two.afr.seams.clock.sleep(0.5)
        must(await refused(one.write(fd, b"new")), "quorum-in-every-phase", "a write succeeded on one copy of three")
        for connection in one.connections:
            connection.go_down()
        must(
            await seen == await two.read(theirs),
            "monotonic-reads",
            "a write that failed was read, and then it was gone",
        )


# --- what is known of copies -----------------------------------------------------------------------------------------


def who_missed_a_write_is_read_on() -> AbstractContextManager[object]:
    return mock.patch.object(Replicas, "missed", return_value=None)


async def a_write_that_the_read_child_missed() -> None:
    async with stage(2, quorum_type="none", read_subvolume="b0") as (one,):
        fd = await one.make(b"f", b"old")
        await one.read(fd)
        one.connections[0].refuses["writev"] = failing(errno.EIO)
        await one.write(fd, b"new")
        must(await one.read(fd) == b"new", "no-stale-reads", "read from a copy that has just missed a write")


@contextmanager
def a_rename_makes_every_copy_good() -> Iterator[None]:
    rename = Afr.rename

    async def renamed(self: Afr, call: Call, old: Loc, new: Loc) -> Renamed:
        reply = await rename(self, call, old, new)
        state = self.replicas.inodes[reply.iatt.gfid]
        state.epoch, state.readable = self.replicas.epoch, frozenset(self.replicas.up)
        return reply

    with mock.patch.object(Afr, "rename", renamed):
        yield


async def a_stale_copy_that_is_renamed() -> None:
    async with stage(2, quorum_type="none", read_subvolume="b0") as (one,):
        fd = await one.make(b"f", b"old")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"new")
        one.connections[0].come_up()
        await one.rename(b"f", b"g")
        must(await one.read(fd) == b"new", "no-stale-reads", "read from a copy that missed a write, after a rename")


@contextmanager
def who_cannot_be_asked_is_never_good_again() -> Iterator[None]:
    inspect = inspection.inspect

    async def once(afr: ReplicaSet, call: Call, gfid: Gfid) -> Inspection:
        try:
            return await inspect(afr, call, gfid)
        except OSError:
            state = afr.replicas.inodes[gfid]
            state.epoch, state.readable = afr.replicas.epoch, frozenset()
            raise

    with mock.patch.object(inspection, "inspect", once):
        yield


async def a_moment_in_which_nobody_answers() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"text")
        one.connections[1].go_down()
        one.connections[1].come_up()
        for connection in one.connections:
            connection.refuses["lookup"] = failing(errno.EIO)
        await refused(one.read(fd))
        for connection in one.connections:
            connection.refuses.clear()
        must(not await refused(one.read(fd)), "bounded-time", "one failed inspection makes a file unreadable for good")


def attributes_come_from_any_copy() -> AbstractContextManager[object]:
    async def fstat(self: Afr, call: Call, fd: Fd) -> Any:
        return await self.children[min(self.replicas.up)].fstat(call, fd)

    return mock.patch.object(Afr, "fstat", fstat)


async def a_copy_that_missed_an_extension() -> None:
    async with stage(2, quorum_type="none") as (one,):
        fd = await one.make(b"f", b"four")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"twelve bytes")
        one.connections[0].come_up()
        size = (await one.afr.fstat(one.call, fd)).iatt.size
        must(size == 12, "no-stale-reads", f"the size is told as {size}, and it is 12")


# --- files without a name, and listings ------------------------------------------------------------------------------


def a_file_is_found_by_its_name_alone() -> AbstractContextManager[object]:
    async def readable_for(afr: ReplicaSet, call: Call, target: Any, fresh: bool = False) -> frozenset[int]:
        return await inspection.readable_copies(afr, call, target.gfid, fresh)

    return mock.patch.object(inode_read, "readable_for", readable_for)


async def a_file_unlinked_while_open() -> None:
    async with stage(2, quorum_type="none") as (one,):
        await one.make(b"f", b"text")
        fd = await one.open(b"f")
        await one.unlink(b"f")
        one.connections[1].go_down()
        must(
            not await refused(one.read(fd)), "posix-semantics", "an open file that was unlinked cannot be read any more"
        )


def any_copy_goes_on_with_a_listing() -> AbstractContextManager[object]:
    async def listed(
        self: Afr, call: Call, fd: Fd, size: int, offset: int, ask: Callable[[Translator, int], Awaitable[Entries]]
    ) -> Entries:
        return await inode_read.read(self, call, fd, lambda child: ask(child, offset))

    return mock.patch.object(Afr, "_list", listed)


def a_complete_listing_cannot_be_resumed() -> AbstractContextManager[object]:
    page = JoinedListing.page

    async def ending_early(self: JoinedListing, *args: Any) -> Entries:
        return Entries([], end=True) if self._is_complete else await page(self, *args)

    return mock.patch.object(JoinedListing, "page", ending_early)


async def a_seek_backwards_after_the_end() -> None:
    async with stage(2) as (one,):
        for number in range(3):
            await one.make(b"%d" % number)
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        for entry, following in pairwise((await one.afr.readdir(one.call, fd, 1 << 16, 0)).entries):
            names = [each.name for each in (await one.afr.readdir(one.call, fd, 1, entry.offset)).entries]
            must(names == [following.name], "posix-semantics", f"listed after {entry.name!r}: {names}")


async def a_listing_whose_child_goes_away() -> None:
    async with stage(2, quorum_type="none", read_subvolume="b0") as (one,):
        one.connections[1].go_down()
        for number in range(5):
            await one.make(b"%d" % number)
        await one.unlink(b"0")
        one.connections[1].come_up()
        must((await one.afr.heal()).clean, "heal-converges", "the directory is not healed")
        fd = Fd(ROOT_GFID, is_dir=True)
        await one.afr.opendir(one.call, Loc(ROOT_GFID), fd)
        first = (await one.afr.readdir(one.call, fd, 1, 0)).entries[0]
        one.connections[0].go_down()
        try:
            rest = (await one.afr.readdir(one.call, fd, 1 << 16, first.offset)).entries
        except OSError:
            return
        names = sorted([first.name, *(entry.name for entry in rest)])
        must(names == [b"1", b"2", b"3", b"4"], "posix-semantics", f"listed: {names}")


def trusts_a_reply_from_before_the_heal() -> AbstractContextManager[object]:
    return mock.patch.object(lookup, "_confirm", mock.AsyncMock())


async def a_heal_that_overtakes_a_lookup() -> None:
    """The stale replica replies with a removed file, and is healed before the reader asks for the journal."""
    async with stage(clients=2, quorum_type="none") as (healer, reader):
        await healer.make(b"f", b"text")
        healer.connections[1].go_down()
        await healer.unlink(b"f")
        healer.connections[1].come_up()
        reader.connections[0].before["getxattr"] = 2
        found = reader.afr.tasks.start(reader.find(b"f"))
        await reader.afr.seams.clock.sleep(1)
        must((await healer.afr.heal()).clean, "heal-converges", "the removal is not healed")
        with suppress(FileNotFoundError):
            await found
            broken("acked-writes-kept", "a lookup finds the removed file")


READING = (
    Mutant(
        "L34",
        "a lookup shows what a failed write has left on one copy, though reads are strict",
        a_lookup_is_never_strict,
        by_scenario(a_write_that_failed_is_looked_up),
    ),
    Mutant(
        "L35",
        "a strict read does not notice what has changed since the copies were asked",
        what_was_certain_stays_so,
        by_scenario(a_write_that_fails_while_a_read_is_on_its_way),
    ),
    Mutant("F06", "a file opens on a minority", open_anywhere_will_do, by_scenario(an_open_that_most_refuse)),
    Mutant(
        "F09",
        "a name is not found because one copy lacks it",
        whoever_lacks_a_name_is_right,
        by_scenario(a_name_that_one_copy_missed),
    ),
    Mutant(
        "F23", "a file in split-brain opens for appending", split_brain_is_no_error, by_scenario(opening_what_is_split)
    ),
    Mutant(
        "F24",
        "contents are read though attributes are in split-brain",
        blame_for_attributes_does_not_count,
        by_scenario(reading_what_is_split_in_attributes),
    ),
    Mutant(
        "F26",
        "one sick disk is taken for a split-brain",
        one_sick_disk_fails_all,
        by_scenario(one_disk_that_is_sick),
    ),
    Mutant(
        "F50",
        "a copy that has just missed a write is read on",
        who_missed_a_write_is_read_on,
        by_scenario(a_write_that_the_read_child_missed),
    ),
    Mutant(
        "F51",
        "a rename makes what is known of the copies of a file new again",
        a_rename_makes_every_copy_good,
        by_scenario(a_stale_copy_that_is_renamed),
    ),
    Mutant(
        "F52",
        "one failed inspection leaves no good copy for ever",
        who_cannot_be_asked_is_never_good_again,
        by_scenario(a_moment_in_which_nobody_answers),
    ),
    Mutant(
        "F54",
        "the size of a file is told by a copy that missed its growth",
        attributes_come_from_any_copy,
        by_scenario(a_copy_that_missed_an_extension),
    ),
    Mutant(
        "F55",
        "an open file that was unlinked is looked for by its name",
        a_file_is_found_by_its_name_alone,
        by_scenario(a_file_unlinked_while_open),
    ),
    Mutant(
        "F56",
        "a listing goes on where another copy has other offsets",
        any_copy_goes_on_with_a_listing,
        by_scenario(a_listing_whose_child_goes_away),
    ),
    Mutant(
        "L84",
        "a listing that is resumed after it has reached its end omits entries",
        a_complete_listing_cannot_be_resumed,
        by_scenario(a_seek_backwards_after_the_end),
    ),
    Mutant(
        "L80",
        "a removed entry is taken for an out-of-band addition once a heal has cleared the journal",
        trusts_a_reply_from_before_the_heal,
        by_scenario(a_heal_that_overtakes_a_lookup),
    ),
)
