"""The change journal, which lists the entries each replica missed and their pre-images.

The replicas that applied a change store the journal entries for those that missed it. A replica whose journal is being
consulted is called a witness here. A heal compares a stale copy with its pre-image to distinguish a missed change from
an out-of-band edit. `volgraph.translators.common.missed_changes` defines the encoding.
"""

import errno
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice

import attrs

from volgraph.graph import (
    NULL_GFID,
    ROOT_LOC,
    Call,
    Gfid,
    Iatt,
    Loc,
    Translator,
    Xattrs,
    fan_out,
)
from volgraph.graph.errors import ABSENT, DAMAGED
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.graph.xdata import DRIFT_KEY, MISSED_KEY, UNCHANGED
from volgraph.translators.common.missed_changes import (
    ALL_REPLICAS,
    LACKED,
    NOTHING,
    UNKNOWN,
    MissedChange,
    PreImage,
    part_of,
    unpack,
)

from ..mirror.changelog import CONTENTS, COUNTERS, Changelog, Journal, Kind
from ..mirror.journal import NO_JOURNAL, Support, journal_page, journal_support, read_journal
from ..mirror.lock_types import EntryLock
from ..mirror.locks.held import HeldLocks, held
from ..mirror.query import UNAVAILABLE, copies_of
from ..mirror.quorum import Copy
from ..mirror.scan import find_on, probe
from .inspection import look
from .rules import accusers, later_than_accusers, stamp_rules_out_edit
from .state import BlameMirror

log = get_logger("afr")

LONG = 1000
"""The maximum number of journal entries that one xattrop may delete. More would stall the brick's other callers."""

type AppliedEntry = tuple[MissedChange, Sequence[int]]
"""A journal entry and the replicas it applies to."""


async def merged_journal(afr: BlameMirror, call: Call, gfid: Gfid, optional: Collection[int] = ()) -> Journal:
    """Return an object's journal, merged from all online replicas. The `optional` ones are skipped if they fail."""
    return _merged(await _read_all(afr, call, gfid, read_journal, optional))


async def first_journal_page(afr: BlameMirror, call: Call, gfid: Gfid) -> Journal:
    """Like `merged_journal`, but read only the first page of each journal."""
    return _merged(await _read_all(afr, call, gfid, partial(journal_page, after=None)))


def _merged(entries: Sequence[AppliedEntry]) -> Journal:
    found: dict[bytes, dict[int, PreImage]] = {}
    for entry, children in entries:
        for child in children:
            parts = found.setdefault(entry.name, {})
            parts[child] = parts.get(child, entry.pre_image).joined(entry.pre_image)
    return found


async def _read_all(
    afr: BlameMirror,
    call: Call,
    gfid: Gfid,
    read: Callable[[Translator, Call, Gfid], Awaitable[list[MissedChange]]],
    optional: Collection[int] = (),
) -> list[AppliedEntry]:
    """Read the journal entries of all online replicas.

    A replica that goes offline meanwhile is skipped while a quorum remains, so that a directory listing does not fail
    because of it. So is an `optional` one that fails: a client must not depend on the disk of a stale replica.
    """
    found = list[AppliedEntry]()
    for witness in sorted(afr.replicas.up):
        try:
            entries = await read(afr.children[witness], call, gfid)
            found += await _applied(afr, call, gfid, witness, entries)
        except OSError as error:
            log_ignored(log, error)
            is_needed = witness in afr.replicas.up and witness not in optional
            if is_needed or not afr.replicas.quorum.met(afr.replicas.up):
                raise
    return found


def contents_pre_images(pages: Iterable[Xattrs]) -> dict[str, PreImage]:
    """Merge the witnesses' first journal pages of a file. Return the pre-image of its contents by replica tag."""
    found = dict[str, PreImage]()
    for entry in (entry for page in pages for entry in unpack(page.values.get(MISSED_KEY))):
        if entry.name == CONTENTS:
            found[entry.copy] = found.get(entry.copy, entry.pre_image).joined(entry.pre_image)
    return found


async def pre_images_at(
    afr: BlameMirror, call: Call, gfid: Gfid, name: bytes, optional: Collection[int] = ()
) -> Mapping[int, PreImage]:
    """Return the journaled pre-images of one directory entry, by replica. `optional` is as for `merged_journal`."""
    before = MissedChange(
        name[:-1] + bytes((name[-1] - 1,)) + b"\xff" * (NAME_BYTES_MAX - len(name)), ALL_REPLICAS, NOTHING
    )

    async def read(node: Translator, call: Call, gfid: Gfid) -> list[MissedChange]:
        return [entry for entry in await journal_page(node, call, gfid, before, name) if entry.name == name]

    return _merged(await _read_all(afr, call, gfid, read, optional)).get(name, {})


async def is_stamped(afr: BlameMirror, child: int, iatt: Iatt, pre_image: PreImage, may_be_newer: bool = False) -> bool:
    """Ask a replica whether the volume itself last wrote its file, and apply `stamp_rules_out_edit`."""
    may_be_newer = may_be_newer or afr.monitor.has_other_histories  # their writes are stamped too
    facts = iatt, pre_image, child in afr.replicas.resyncing, may_be_newer
    if not stamp_rules_out_edit(UNCHANGED, *facts):
        return False  # no reply would count
    return stamp_rules_out_edit(await drift_of(afr, child, iatt.gfid), *facts)


async def drift_of(afr: BlameMirror, child: int, gfid: Gfid) -> object:
    """Return a replica's reply to `DRIFT_KEY`, or None if it lacks the file or its stamp."""
    try:
        reply = await afr.children[child].stat(afr.replicas.own_call().with_xdata({DRIFT_KEY: 1}), Loc(gfid))
    except OSError as error:
        if error.errno not in ABSENT:
            raise
        return None
    return (reply.xdata or {}).get(DRIFT_KEY)


async def _has_restored_accusers(afr: BlameMirror, child: int, copies: Mapping[int, Copy]) -> bool:
    """Return whether unjournaled blame of a complete copy may have been restored from a backup, along with the file.

    The stamps show that: the volume wrote this copy last, but none of those that blame it.
    """
    copy, blaming = copies[child], sorted(accusers(copies, child))
    if not blaming or not copy.iatt.size or any(copy.record.incomplete):
        return False
    if afr.suspects.children or child in afr.replicas.resyncing:
        return False  # such blame needs no journal entry
    for accuser in blaming:
        if await drift_of(afr, accuser, copy.iatt.gfid) == UNCHANGED:
            return False
        if await journal_support(afr.children[accuser], afr.replicas.own_call()) is not Support.FULL:
            return False
    return await drift_of(afr, child, copy.iatt.gfid) == UNCHANGED


async def _is_unedited(
    afr: BlameMirror, child: int, iatt: Iatt, pre_image: PreImage, may_be_newer: bool = False
) -> bool:
    """Return whether a replica holds the journaled object without an out-of-band edit.

    The comparison of size and mtime needs no round trip, and also covers unstamped files and GlusterFS.
    Callers that need to know which version a replica holds must use that comparison alone.
    """
    return await afr.clocks.is_still(child, iatt, pre_image) or await is_stamped(
        afr, child, iatt, pre_image, may_be_newer
    )


async def matches_journal(afr: BlameMirror, child: int, copies: Mapping[int, Copy], pre_image: PreImage | None) -> bool:
    """Return whether a replica's file still holds what the volume left there, so that a heal may overwrite it.

    `pre_image` is the journal entry for its contents. A heal may have created the file after that entry was written.
    """
    copy = copies[child]
    if pre_image is None and await _has_restored_accusers(afr, child, copies):
        return False
    if pre_image is None or pre_image == UNKNOWN:
        return not copy.record.created_by_heal or copy.record.unchanged_since_heal(copy.iatt)
    # With a dirty flag, a later mtime is that of a write which the replica executed late.
    may_be_newer = child in later_than_accusers(copies) and not copy.record.dirty[Kind.DATA]
    return copy.record.unchanged_since_heal(copy.iatt) or await _is_unedited(
        afr, child, copy.iatt, pre_image, may_be_newer
    )


async def holds_pre_image(afr: BlameMirror, child: int, iatt: Iatt, pre_image: PreImage) -> bool:
    """Return whether a replica still holds the journaled pre-image of a directory entry.

    The volume may have changed the file's contents on that replica since. In that case the file's own journal entry
    gives its state at removal, or the copy is flagged as created by a heal.
    """
    if await _is_unedited(afr, child, iatt, pre_image):
        return True
    if pre_image == LACKED:
        return False
    final_state = (await merged_journal(afr, afr.replicas.own_call(), iatt.gfid)).get(CONTENTS, {}).get(child)
    if final_state is not None and await _is_unedited(afr, child, iatt, final_state):
        return True
    is_journaled = final_state is not None or any(iatt.gfid == each.gfid for each in pre_image.each)
    return iatt.is_file and is_journaled and await _unchanged_since_heal(afr, child, iatt.gfid)


async def was_removed(afr: BlameMirror, child: int, iatt: Iatt) -> bool:
    """Return whether a file that no other replica has still matches its journaled state at removal."""
    final_state = (await merged_journal(afr, afr.replicas.own_call(), iatt.gfid)).get(CONTENTS, {}).get(child)
    return final_state is not None and final_state != UNKNOWN and await afr.clocks.is_still(child, iatt, final_state)


async def _unchanged_since_heal(afr: BlameMirror, child: int, gfid: Gfid) -> bool:
    asking = afr.replicas.own_call().with_xdata({afr.replicas.keys.incomplete: COUNTERS.size})
    found = await afr.children[child].lookup(asking, Loc(gfid))
    return Changelog.read(afr.replicas.keys, found.xdata).unchanged_since_heal(found.iatt)


async def missed_nothing_at(
    afr: BlameMirror, call: Call, gfid: Gfid, name: bytes, children: Collection[int]
) -> frozenset[int]:
    """Return those of `children` that have journal entries in this directory but missed nothing at `name`.

    Resyncing replicas are excluded, because the journal does not list everything they lack.
    """
    missed, named = await pre_images_at(afr, call, gfid, name), set[int]()
    unchanged = frozenset(child for child in children if missed.get(child, LACKED) == LACKED)
    if unchanged:
        for _, blamed in await _read_all(afr, call, gfid, partial(journal_page, after=None)):
            named.update(blamed)
    return (unchanged & named) - afr.replicas.resyncing


async def _applied(
    afr: BlameMirror, call: Call, gfid: Gfid, witness: int, entries: Sequence[MissedChange]
) -> list[AppliedEntry]:
    """Pair each of a witness's journal entries with the replicas it applies to.

    An entry that names no replica applies to those that the witness blames. With three replicas the two good ones list
    the same names, so if each entry applied to all others, every replica would count as stale and nothing could be
    healed.

    Such an entry has no pre-image. It proves a removal only if the witness had all of that replica's entries. A witness
    that the replica blames in turn may be a new brick, on which a client found the name free.
    """
    about = {afr.replicas.keys.tag(child): [child] for child in range(len(afr.replicas.keys.pending))}
    unnamed = [entry for entry in entries if entry.copy == ALL_REPLICAS]
    blamed = await _blamed(afr, call, gfid, witness) if unnamed else []
    ahead = [child for child in blamed if await _blames_for_entries(afr, call, gfid, child, witness)]
    about[ALL_REPLICAS] = [child for child in blamed if child not in ahead]
    doubted = [(attrs.evolve(entry, pre_image=NOTHING), ahead) for entry in unnamed] if ahead else []
    return [*((entry, about.get(entry.copy, ())) for entry in entries), *doubted]


async def _blames_for_entries(afr: BlameMirror, call: Call, gfid: Gfid, child: int, witness: int) -> bool:
    """Return whether `child` blames the witness for the directory's entries, or is online but cannot be read."""
    if child not in afr.replicas.up:
        return False
    try:
        copy = await probe(afr, child, Loc(gfid), call)
    except OSError as error:
        log_ignored(log, error)
        return True
    return copy is not None and bool(copy.record.pending[witness][Kind.ENTRY])


async def _blamed(afr: BlameMirror, call: Call, gfid: Gfid, witness: int) -> list[int]:
    """Return the replicas that a witness blames for an object, or all others if it lacks the object."""
    copy, everyone = await probe(afr, witness, Loc(gfid), call), range(len(afr.children))
    if copy is None:
        return [child for child in everyone if child != witness]
    return [child for child in everyone if any(copy.record.pending[child])]


async def forget(
    afr: BlameMirror,
    call: Call,
    gfid: Gfid,
    copies: Iterable[int],
    witnesses: Iterable[int],
    locks: HeldLocks | None = None,
) -> None:
    """Delete an object's journal entries for replicas that have been healed. A caller of `held` passes its `locks`."""
    nodes = [(locks or afr.replicas).node(witness) for witness in sorted(witnesses)]
    for child in copies:
        asking = call.with_xdata({MISSED_KEY: part_of(gfid, afr.replicas.keys.tag(child))})
        more = nodes
        while more:
            outcomes = await fan_out(more, Translator.removexattr, asking, ROOT_LOC, MISSED_KEY)
            more = [outcome.child for outcome in outcomes if outcome.errno == errno.EAGAIN]
            for outcome in outcomes:
                if outcome.error is not None and outcome.errno not in (*NO_JOURNAL, errno.EPERM, errno.EAGAIN):
                    raise outcome.error


async def blame_contents(
    afr: BlameMirror,
    call: Call,
    gfid: Gfid,
    child: int,
    witnesses: Iterable[int],
    kinds: Sequence[Kind] = (Kind.DATA, Kind.METADATA),
    locks: HeldLocks | None = None,
) -> None:
    """Blame a replica for an object's contents, and journal its copy as written out of band.

    The heal then compares the contents and saves a conflict copy if they differ. Earlier journal entries for the
    replica no longer apply and are deleted.
    """
    witnesses = sorted(set(witnesses) - {child})
    await forget(afr, call, gfid, [child], witnesses, locks)
    update = afr.replicas.keys.blame([child], kinds, {CONTENTS: NOTHING})
    for witness in witnesses:
        await update.store((locks or afr.replicas).node(witness), call, Loc(gfid))


# --- entries that only some replicas have -----------------------------------------------------------------------------
# They are journaled, so that the next heal creates them on the other replicas.

LACKING = frozenset((errno.ENOENT, *DAMAGED))
"""The errors of a replica that needs to receive the entry. If it is damaged there, the heal reports that."""


async def blame_missing_entries(afr: BlameMirror, gfid: Gfid, found: Mapping[int, bytes]) -> None:
    """Blame the replicas that lack these entries, so that the next heal checks the directory.

    `found` maps some children to one name that they have and others lack.

    The directory is locked first and the names are looked up again, because an entry that is being created exists on
    only some replicas. If a client died during that, its dirty flag triggers the heal. Blame would then spoil the vote:
    a different replica would win in each directory of a move.
    """
    call, held_by = afr.replicas.own_call(), sorted(afr.replicas.up)
    with best_effort(log), afr.protocol.transactions.released((gfid,)):
        async with held(afr, held_by, call, EntryLock(Loc(gfid), None), afr.stored_name, wait=True) as locks:
            copies = copies_of(afr.replicas.keys, (await look(afr, call, Loc(gfid))).definite(UNAVAILABLE))
            for holder, name in found.items():
                if holder in copies and copies[holder].record.dirty[Kind.ENTRY]:
                    continue
                outcomes = await look(afr, call, Loc(parent=gfid, name=name))
                lacking = [child for child, outcome in outcomes.items() if outcome.errno in LACKING]
                pending = copies[holder].record.pending if holder in copies else ()
                lacking = [child for child in lacking if not (pending and pending[child][Kind.ENTRY])]
                there = holder in outcomes and outcomes[holder].errno in (0, errno.ENODATA)
                if lacking and there:
                    # Without the journal entry, all entries of the blamed replica would count as outdated.
                    update = afr.replicas.keys.blame(lacking, [Kind.ENTRY], {name: LACKED})
                    await update.store(locks.node(holder), call, Loc(gfid))
                    afr.replicas.invalidate(gfid)
    afr.healer.wake()


# --- forecast of removals ---------------------------------------------------------------------------------------------
# `status` reports what a heal will remove from a stale replica, so that the operator can save it first.
#
# Only what is cheap to find is counted: the entries themselves, not the trees below them.

DIRECTORIES_MAX = 20
NAMES_MAX = 200


async def names_to_remove(afr: BlameMirror, directories: Sequence[Gfid]) -> Counter[str]:
    """Count, by replica, the remaining entries whose objects the volume has removed. There may be more."""
    found = Counter[str]()
    for directory in directories[:DIRECTORIES_MAX]:
        missed = await first_journal_page(afr, afr.replicas.own_call(), directory)
        for name, parts in islice(missed.items(), NAMES_MAX):
            for child, pre_image in parts.items():
                if child not in afr.replicas.up or pre_image.gfid == NULL_GFID:
                    continue
                others = sorted(afr.replicas.up - parts.keys())
                # If the name or the gfid still exists, the object was replaced or moved.
                places = (Loc(parent=directory, name=name), Loc(pre_image.gfid))
                gone = [await _is_gone(afr, other, place) for other in others for place in places]
                found[afr.replicas.name_of(child)] += bool(gone) and all(gone)
    return +found


async def _is_gone(afr: BlameMirror, child: int, place: Loc) -> bool:
    try:
        return await find_on(afr.children[child], afr.replicas.own_call(), place) is None
    except OSError as error:
        log_ignored(log, error)
        return False


async def keeps_journal(node: Translator, call: Call) -> bool:
    """Return whether the node keeps any change journal, as volgraph bricks do."""
    return await journal_support(node, call) is not Support.NONE
