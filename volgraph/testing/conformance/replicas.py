"""Contracts for what afr requires of a child beyond plain fops: the change journal, and the errnos of failures.

A child that violates one of these works until a replica goes offline. The heal may then restore deleted files.
"""

import errno
import os
import struct
from collections.abc import Awaitable, Iterable
from functools import partial
from typing import Any

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Capability,
    ChildDown,
    ChildUp,
    Gfid,
    Loc,
    State,
    Translator,
    children_first,
)
from volgraph.graph.errors import DAMAGED, is_outcome_unknown
from volgraph.graph.xdata import MISSED_KEY, PRE_IMAGE_KEY
from volgraph.translators.common.cluster import INTERNAL_PID
from volgraph.translators.common.missed_changes import (
    MOVED,
    NOTHING,
    MissedChange,
    PreImage,
    addressed_to,
    expecting,
    pack,
    page_of,
    part_of,
    replica_tag,
    unpack,
)

from ..replicators import is_afr
from .contents import read
from .harness import Broken, Chapter, FopBench, NotApplicable, Refusal, at, holds, keeps_journal, reply_lost, same
from .xattrs import ADD, PENDING_KEY, array, stored

# --- the journal ------------------------------------------------------------------------------------------------------

journal = Chapter()

OTHER_PENDING_KEY = "trusted.afr.conformance-client-2"
TAG, OTHER_TAG = replica_tag(PENDING_KEY), replica_tag(OTHER_PENDING_KEY)
MISSED_ENTRY, MISSED_DATA, NO_CHANGE = array(0, 0, 1), array(1, 0, 0), array(0, 0, 0)
REMOVED = MissedChange(b"removed", TAG, PreImage(Gfid(b"a removed object"), 5, 7_000_000_000))
CREATED = MissedChange(b"created \xff", TAG, NOTHING)
DROPPED = f"the journal is lost: forward the xdata key and the xattr {MISSED_KEY}, or heals will restore deleted files"


def internal(key: str, value: object) -> Call:
    """Return a call as afr makes it, with one xdata key."""
    return Call(pid=INTERNAL_PID, xdata={key: value})


async def blame(node: Translator, gfid: Gfid, *entries: MissedChange, **counters: bytes) -> None:
    """Add to the counters of an object, by default one missed entry of `PENDING_KEY`, and journal the entries."""
    await node.xattrop(internal(MISSED_KEY, pack(entries)), Loc(gfid), ADD, counters or {PENDING_KEY: MISSED_ENTRY})


async def journaled(node: Translator, gfid: Gfid, after: MissedChange | None = None) -> list[MissedChange]:
    """Return one page of an object's journal."""
    try:
        reply = await node.getxattr(internal(MISSED_KEY, page_of(gfid, after)), ROOT_LOC, MISSED_KEY)
    except OSError as error:
        raise Broken(f"{node.name}: {DROPPED} ({error})") from error
    return list(unpack(reply.values.get(MISSED_KEY)))


async def expect(node: Translator, gfid: Gfid, entries: Iterable[MissedChange], what: str) -> None:
    found, expected = await journaled(node, gfid), sorted(entries, key=lambda entry: (entry.name, entry.copy))
    holds(found or not expected, f"{node.name}: {DROPPED} ({what} is empty)")
    same(found, expected, what)


@journal(needs=Capability.JOURNAL)
async def xattrop_journals_the_entries_of_a_directory(bench: FopBench) -> None:
    directory = await bench.directory()
    await expect(bench.top, directory, [], "the journal of a new directory")
    await blame(bench.top, directory, REMOVED, CREATED)
    await expect(bench.top, directory, [REMOVED, CREATED], "the journal of the directory")
    same(await journaled(bench.top, directory, after=CREATED), [REMOVED], "the page after the first entry")
    same(await journaled(bench.top, directory, after=REMOVED), [], "the page after the last entry")


@journal(needs=Capability.JOURNAL)
async def fxattrop_journals_the_contents_of_a_file(bench: FopBench) -> None:
    fd = await bench.created()
    entry = MissedChange(b"", TAG, PreImage(fd.gfid, 0, 7_000_000_000))
    await bench.top.fxattrop(internal(MISSED_KEY, pack([entry])), fd, ADD, {PENDING_KEY: MISSED_DATA})
    await expect(bench.top, fd.gfid, [entry], "the journal of the file")


@journal(needs=Capability.JOURNAL)
async def journal_keeps_first_entry_for_each_name(bench: FopBench) -> None:
    """The replica still has the object that was at the name before the first change that it missed."""
    directory = await bench.directory()
    await blame(bench.top, directory, REMOVED)
    await blame(bench.top, directory, MissedChange(REMOVED.name, TAG, PreImage(bench.new_gfid(), 1, 0)))
    await expect(bench.top, directory, [REMOVED], "the journal after a second change of one name")


@journal(needs=Capability.JOURNAL)
async def journal_of_healed_replica_is_deleted(bench: FopBench) -> None:
    """Either on request or when its counters return to zero. The entries of other replicas stay."""
    other = MissedChange(b"other", OTHER_TAG, NOTHING)
    requested, cleared = await bench.directory(b"requested"), await bench.directory(b"cleared")
    for directory in (requested, cleared):
        await blame(
            bench.top, directory, REMOVED, other, **{PENDING_KEY: MISSED_ENTRY, OTHER_PENDING_KEY: MISSED_ENTRY}
        )
    await bench.top.removexattr(internal(MISSED_KEY, part_of(requested, TAG)), ROOT_LOC, MISSED_KEY)
    await expect(bench.top, requested, [other], "the journal after removexattr")
    counters = struct.unpack(
        ">III", (await stored(bench, cleared))[PENDING_KEY]
    )  # a server may have raised more than one
    await bench.top.xattrop(
        Call(pid=INTERNAL_PID), Loc(cleared), ADD, {PENDING_KEY: array(*(-each for each in counters))}
    )
    await expect(bench.top, cleared, [other], "the journal after the counters were cleared")


async def removed_directory(bench: FopBench) -> Gfid:
    """Return the gfid of a removed directory whose journal has `REMOVED`."""
    directory = await bench.directory(b"gone")
    await blame(bench.top, directory, REMOVED)
    await bench.top.rmdir(bench.call(), Loc(directory, ROOT_GFID, b"gone"))
    return directory


@journal(needs=Capability.JOURNAL)
async def journal_survives_removal_of_its_directory(bench: FopBench) -> None:
    directory = await removed_directory(bench)
    await expect(bench.top, directory, [REMOVED], "the journal of a removed directory")
    await blame(bench.top, ROOT_GFID, addressed_to(directory, CREATED))
    await expect(bench.top, directory, [REMOVED, CREATED], "the journal after an entry was addressed to it")


@journal(needs=Capability.JOURNAL)
async def journal_and_pending_counters_survive_restart(bench: FopBench) -> None:
    if any(node.remote for node in children_first(bench.top)):
        raise NotApplicable("a server cannot be restarted from its client")
    gone, directory, file = await removed_directory(bench), await bench.directory(), await bench.file(data=b"DATA")
    contents = MissedChange(b"", TAG, PreImage(file, 0, 7_000_000_000))
    await blame(bench.top, directory, REMOVED, CREATED)
    await blame(bench.top, file, contents, **{PENDING_KEY: MISSED_DATA})

    async def after_restart(bench: FopBench) -> None:
        if not {b"directory", b"file"}.intersection(await bench.names()):
            raise NotApplicable("the stack is empty when it is constructed again with the same arguments")
        same([await bench.found(b"directory"), await bench.found(b"file")], [directory, file], "gfids after a restart")
        for gfid, counters in ((directory, MISSED_ENTRY), (file, MISSED_DATA)):
            same((await stored(bench, gfid)).get(PENDING_KEY), counters, "counters after a restart")
        await expect(bench.top, directory, [REMOVED, CREATED], "the journal of a directory after a restart")
        await expect(bench.top, file, [contents], "the journal of a file after a restart")
        await expect(bench.top, gone, [REMOVED], "the journal of a removed directory after a restart")

    bench.after_restart = after_restart


@journal(needs=Capability.JOURNAL)
async def unlink_rmdir_and_rename_return_pre_images(bench: FopBench) -> None:
    """Only gfids are compared, since a brick reports the size that it stores."""

    async def reported(reply: Awaitable[Any]) -> dict[bytes, Gfid]:
        return {entry.name: entry.pre_image.gfid for entry in unpack(((await reply).xdata or {}).get(PRE_IMAGE_KEY))}

    top, asking, what = bench.top, partial(internal, PRE_IMAGE_KEY), f"{PRE_IMAGE_KEY} in the reply to"
    old, new, directory = await bench.file(b"old", b"1"), await bench.file(b"new", b"2"), await bench.directory()
    renamed = top.rename(asking(expecting(new, old)), Loc(old, ROOT_GFID, b"old"), Loc(new, ROOT_GFID, b"new"))
    same(await reported(renamed), {b"": new, MOVED: old}, f"{what} rename")
    same(await reported(top.unlink(asking(expecting(old)), Loc(old, ROOT_GFID, b"new"))), {b"": old}, f"{what} unlink")
    removed = top.rmdir(asking(expecting(directory)), Loc(directory, ROOT_GFID, b"directory"))
    same(await reported(removed), {b"": directory}, f"{what} rmdir")


@journal(needs=Capability.JOURNAL)
async def removing_or_replacing_unexpected_gfid_is_estale(bench: FopBench) -> None:
    """It may exist on this replica only."""
    file, other = await bench.file(b"file"), await bench.file(b"other")
    wrong, place = bench.new_gfid(), at(ROOT_GFID, b"file")
    await bench.refuses(errno.ESTALE, bench.top.unlink, internal(PRE_IMAGE_KEY, expecting(wrong)), place)
    replacing = internal(PRE_IMAGE_KEY, expecting(wrong, other))
    await bench.refuses(errno.ESTALE, bench.top.rename, replacing, at(ROOT_GFID, b"other"), place)
    same(await bench.found(b"file"), file, "gfid after the refusals")


@journal()
async def every_replica_of_mirror_stores_journal(bench: FopBench) -> None:
    """The other legs would hide the loss from the contracts above. A leg may declare that it `loses` the journal."""
    legs = [leg for node in children_first(bench.top) if is_afr(node) for leg in node.children]
    for leg in filter(keeps_journal, legs):
        directory = bench.new_gfid()
        await blame(leg, ROOT_GFID, addressed_to(directory, REMOVED), **{PENDING_KEY: NO_CHANGE})
        await expect(leg, directory, [REMOVED], "the journal of a leg")


# --- errnos -----------------------------------------------------------------------------------------------------------
# A translator may hide a failure of its bricks by a cache or a retry. If it fails, the errno must keep its meaning.

errnos = Chapter(faults=True)


async def error_of(fop: Awaitable[object]) -> OSError | None:
    try:
        await fop
    except OSError as error:
        return error
    return None


@errnos()
async def damage_is_reported_as_ebadmsg_or_euclean(bench: FopBench) -> None:
    """A mirror repairs such a replica. EIO may also mean a split-brain below, which it must not overwrite."""
    if any(each.exclusive for each in children_first(bench.top)):
        raise NotApplicable("a mirror in the stack handles damage itself")
    for code in sorted(DAMAGED):
        fd = await bench.opened(await bench.file(b"file%d" % code, b"DATA"), os.O_RDONLY)
        with bench.disks.failing(readv=Refusal(code)):
            error = await error_of(read(bench, fd))
            holds(error is None or error.errno in DAMAGED, f"readv: the brick's {Refusal(code)} became {error!r}")


@errnos()
async def lookup_on_unreachable_brick_is_enotconn(bench: FopBench) -> None:
    """ENOENT would make a mirror take the file for missing on this replica."""
    await bench.file()
    with bench.disks.failing(lookup=Refusal(errno.ENOTCONN)):
        try:
            holds(await bench.found(b"file"), "lookup: the brick's ENOTCONN became ENOENT")
        except OSError as error:
            same(error.errno, errno.ENOTCONN, "errno of lookup")


@errnos()
async def lost_reply_is_reported_as_unknown_outcome(bench: FopBench) -> None:
    """After any other error, a mirror assumes that the replica has not changed."""

    async def write() -> None:
        await bench.top.writev(bench.call(), fd, b"DATA", 0)
        await bench.top.fsync(bench.call(), fd, 0)

    fd = await bench.created()
    with bench.disks.failing(writev=reply_lost):
        error = await error_of(write())
        holds(error is None or is_outcome_unknown(error), f"writev: the brick's ENOTCONN became {error!r}")


@errnos()
async def child_down_and_child_up_events_are_propagated(bench: FopBench) -> None:
    """A mirror heals a replica when it reports `ChildUp` again."""
    nodes = children_first(bench.top)
    if any(node.remote for node in nodes):
        raise NotApplicable("a client reports its own state")
    bricks = [node for node in nodes if not node.below]
    for brick in bricks:
        brick.rise(ChildDown(brick, "taken offline by the contract"))
    await bench.reaches(State.DOWN, "does not report ChildDown after all its bricks did")
    for brick in bricks:
        brick.rise(ChildUp(brick))
    await bench.reaches(State.UP, "does not report ChildUp after all its bricks did")
