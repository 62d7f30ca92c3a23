"""Comparing copies that bear no marks, and putting the difference on record.

Such copies differ if a person has changed one of them, or if a disk has.

1. It is remembered that the copies were equal, and only one has changed since: it is right (see `edits`).
2. One copy has all that the others have, and more: it is right. The others were still being copied. Not if one
   of them has other users: these may have shortened the file.
3. Each copy has something that another one lacks: a conflict, which a person decides.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Collection, Mapping, Sequence

from volgraph.graph import Gfid, Iatt, NewAttributes, Translator, fail
from volgraph.graph.last_equal import LAST_EQUAL_KEY, CopyState
from volgraph.graph.missed import CLOCKS_DIFFER_NS, NOTHING, Missed, Stood, copy_tag, ours

from ..changelog import Kind, packed, taken_back
from ..copies import QUICK_BYTES_MAX, SAME_TIME_NS
from ..on_record import owe_contents
from .comparing import (
    BLOCK_BYTES,
    compare_bytes,
    device,
    difference_of_xattrs,
    new_checksum,
    sums_of_piece,
    targets,
)
from .edits import access_that_counts, copies_that_count, remember, states_of
from .healing import Healing, NotNow, lacking
from .keeping import replace_symlink
from .notes import Seen, differ_only_in_afr_keys, has_all
from .report import difference
from .resolving import Undecided
from .unreadable import CANNOT_READ, unreadable_copies

PAUSE_SHARE = 0.2
"""The pause after each piece, as a share of the time that it took to read the piece."""
END_BYTES = 64 << 10
"""So much of each end of a file is read to see whether two files of one size and time are copies of each other."""
TICKS_NS = (1, 100, 1000, 10**7, 10**9, SAME_TIME_NS)
"""File systems and programs that copy files round a time to one of these."""


async def examine_contents(healing: Healing, quick: bool = False) -> None:
    """Compare the bytes of a file. Its lock must be held, because one copy is longer than the others for a moment
    during every write.

    `quick` is for a caller that waits. Then files of equal size and time count as equal; if they have only just got one
    gfid, `_seem_copied` has to agree, and they are flagged as unverified. Long files of different sizes are not read:
    if the bricks remember nothing of them, the shorter ones are blamed, and the heal reads them later.
    """
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if len(iatts) < 2 or healing.marked(Kind.DATA):
        return
    is_new = healing.gfid in healing.afr.copies.saved_anew
    if quick and _seem_alike(iatts) and (not is_new or await _seem_copied(healing, iatts)):
        if is_new and healing.size > 2 * END_BYTES:
            for child in sorted(iatts):
                await healing.add(child, healing.loc, {healing.afr.copies.keys.unverified: packed(Kind.DATA, 1)})
        return
    longest = max(iatts, key=lambda child: iatts[child].size)
    shorter = {child for child, iatt in iatts.items() if iatt.size < iatts[longest].size}
    if quick and shorter and min(iatt.size for iatt in iatts.values()) > QUICK_BYTES_MAX:
        right = await copies_that_count(healing, [frozenset((child,)) for child in iatts], reads=False)
        if right is None and shorter.isdisjoint(healing.afr.choice.shared):
            # Most likely the file is still being copied. If not, the heal will find that out, and keep both versions.
            await _blame(healing, iatts.keys() - shorter, shorter, NOTHING)
            return
    else:
        try:
            compared = await compare_bytes(healing.afr, healing.call, iatts)
        except OSError as error:
            unreadable = await unreadable_copies(healing, error)
            if not _seem_alike(iatts):  # it may hold a newer version, of which a part can still be read
                raise fail(error.errno or errno.EIO, f"not read on {healing.names(unreadable)}") from error
            await _blame(healing, iatts.keys() - unreadable, unreadable, ours(healing.gfid))
            healing.because = f"{healing.names(unreadable)} could not read it: look at that disk"
            return
        if compared.alike:
            return
        right = await copies_that_count(healing, compared.groups)
        if right is None and healing.afr.choice.shared & iatts.keys() <= compared.whole:
            right = compared.whole
    if right:
        await _blame(healing, right, iatts.keys() - right, ours(healing.gfid))
    else:
        await mark_conflict(healing)
    healing.afr.copies.ask_again(healing.gfid)


async def mark_verified(healing: Healing) -> None:
    """Clear the `unverified` flag of a file whose replicas have all been compared, or are blamed where they differ."""
    for child, copy in sorted(healing.found.items()) if not healing.away else ():
        if any(copy.record.unverified):
            await healing.add(
                child, healing.loc, {healing.afr.copies.keys.unverified: taken_back(copy.record.unverified)}
            )
            healing.afr.copies.unverified.pop(healing.gfid, None)


async def contents_seem_alike(healing: Healing) -> bool:
    """Compare the bytes piece by piece, without a lock, so that clients can go on writing. A pause after each piece
    leaves the disks to them. A piece that differs is compared again under the lock, because one copy may just have been
    written before the others. If no piece differs, the bricks remember that."""
    try:
        return await _pieces_seem_alike(healing)
    except OSError as error:
        if error.errno not in CANNOT_READ:
            raise
        return False


async def _pieces_seem_alike(healing: Healing) -> bool:
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if len({iatt.size for iatt in iatts.values()}) != 1:
        return False
    size, children = next(iter(iatts.values())).size, frozenset(iatts)
    clock, whole, states = healing.afr.seams.clock, new_checksum(), await states_of(healing)
    began = clock.monotonic()
    for offset in range(0, size, BLOCK_BYTES):
        await clock.sleep(PAUSE_SHARE * (clock.monotonic() - began))
        length = min(BLOCK_BYTES, size - offset)
        healing.run.pace.went_through(length)
        await healing.run.pace.rest(healing.afr)
        began = clock.monotonic()
        piece = healing.afr, healing.call, iatts, children, offset, length
        sums = await sums_of_piece(*piece)
        if len(set(sums.values())) > 1:
            async with healing.holding(Kind.DATA):
                sums = await sums_of_piece(*piece)
            if len(set(sums.values())) > 1:
                return False
        whole.update(sums[min(sums)])
    if len(_groups_of_equals(healing)) < 2 and await _was_read_to_the_end(healing, states, size):
        await remember(healing, states, whole.digest())
    return True


async def _was_read_to_the_end(healing: Healing, states: Mapping[int, CopyState], size: int) -> bool:
    """Return whether no replica had grown beyond `size` when its brick reported these `states`.

    Below a translator such as a cipher, a brick stores another size than the replica shows. Then the present size
    decides, since a brick refuses to remember a file that has changed after its report.
    """
    others = [child for child, state in states.items() if state.look.size != size]
    now = await healing.on_each(others, Translator.stat, healing.call, healing.loc)
    return all(each.value is not None and each.value.iatt.size == size for each in now.values())


async def _blame(healing: Healing, good: Collection[int], others: Collection[int], stood: Stood) -> None:
    """Let the good copies blame the others for the bytes. `stood` is put on record for these: after `ours` the heal
    overwrites them, after `NOTHING` it compares them first."""
    missed = [Missed(b"", copy_tag(healing.afr.copies.keys.pending[child]), stood) for child in others]
    for witness in sorted(good):
        await healing.add(witness, healing.loc, healing.afr.copies.keys.owed(others, [Kind.DATA]), missed)
    await healing.inspect()
    healing.require_all()  # a program may have removed the object since
    healing.afr.copies.missed(healing.gfid, others)


def was_changed_by_others(healing: Healing) -> bool:
    """Do the copies of a file differ in size or time, of which one has other users? These leave no marks."""
    files = {child: copy.iatt for child, copy in healing.copies.items() if copy.iatt.is_file}
    return not healing.afr.choice.shared.isdisjoint(files) and not healing.stand_ins and not _seem_alike(files)


def may_hide_an_edit(healing: Healing) -> bool:
    """Has a copy of a file a later time than a good one, though it has missed only changes of attributes? A person may
    have written it. The heal would give it the old time, and nothing would show the edit any more."""
    if healing.stand_ins or healing.marked(Kind.DATA):
        return False
    times = {child: copy.iatt.mtime_ns for child, copy in healing.found.items() if copy.iatt.is_file}
    behind = lacking(healing.found)
    good = [time for child, time in times.items() if child not in behind]
    return bool(good) and any(times[child] > max(good) + CLOCKS_DIFFER_NS for child in behind & times.keys())


def _seem_alike(iatts: Mapping[int, Iatt]) -> bool:
    times = [iatt.mtime_ns for iatt in iatts.values()]
    return len({iatt.size for iatt in iatts.values()}) == 1 and max(times) - min(times) <= SAME_TIME_NS


async def _seem_copied(healing: Healing, iatts: Mapping[int, Iatt]) -> bool:
    """Do files of one size look as `cp -a` leaves them: with one time, and equal at both ends? The rest is not read, or
    the first listing of two full disks would read all that is on them."""
    first = iatts[min(iatts)]
    if not all(_is_one_time(first.mtime_ns, iatt.mtime_ns) for iatt in iatts.values()):
        return False
    length = min(first.size, END_BYTES)
    for offset in sorted({0, first.size - length}) if length else ():
        sums = await sums_of_piece(healing.afr, healing.call, iatts, iatts, offset, length)
        if len(set(sums.values())) > 1:
            return False
    return True


def _is_one_time(one: int, two: int) -> bool:
    """Are two times equal, or is one the other, rounded?"""
    return any(abs(one - two) < tick and 0 in (one % tick, two % tick) for tick in TICKS_NS)


async def mark_conflict(healing: Healing) -> None:
    """Let every copy blame every other one. Then none is read, written or healed until a person decides. That holds
    even if a copy comes back that knows better, because what the others hold is the work of a person."""
    for child in sorted(healing.copies):
        await owe_contents(healing.afr, healing.call, healing.gfid, child, healing.copies, [Kind.DATA])
    await healing.inspect()
    healing.require_all()  # a program may have removed the object since
    healing.afr.copies.missed(healing.gfid, healing.copies)


async def seem_alike(healing: Healing, kind: Kind) -> bool:
    """Are the copies equal, as far as can be seen without a lock? False: they have to be compared under it."""
    if kind is Kind.DATA:
        return await contents_seem_alike(healing)
    return kind is Kind.METADATA and _attributes_seem_alike(healing)


def _attributes_seem_alike(healing: Healing) -> bool:
    if any(copy.iatt.is_symlink for copy in healing.copies.values()):
        return False
    times = [copy.iatt.mtime_ns for child, copy in healing.copies.items() if _has_time_of_writes(healing, child)]
    return len(_groups_of_equals(healing)) < 2 and max(times, default=0) - min(times, default=0) <= SAME_TIME_NS


def _has_time_of_writes(healing: Healing, child: int) -> bool:
    return healing.copies[child].iatt.is_file and child not in healing.stand_ins


async def examine_target(healing: Healing, found: Callable[[Gfid], None]) -> None:
    """Compare the targets of a symlink's copies. If they differ, those on complete disks are right, if they agree: a
    disk that is being filled may have come with old ones. Otherwise the policy chooses. SplitBrain: there is no policy,
    or it cannot tell."""
    copies = sorted(healing.copies)
    if len(copies) < 2 or not healing.copies[copies[0]].iatt.is_symlink:
        return
    found_targets = await targets(healing.call, [healing.child(child) for child in copies], healing.gfid)
    target_on = dict(zip(copies, found_targets, strict=True))
    if len(set(found_targets)) > 1:
        groups = [frozenset(c for c in copies if target_on[c] == target) for target in dict.fromkeys(found_targets)]
        complete = healing.copies.keys() - healing.afr.copies.unfilled
        agreed = next((group for group in groups if complete and complete <= group), None)
        right = agreed or choose(healing, groups, "the copies have different targets")
        for child in sorted(healing.copies.keys() - right):
            found(await replace_symlink(healing, child, target_on[min(right)], healing.policy.discard))
        await healing.inspect()
        healing.require_all()  # a program may have removed the object since


async def examine_attributes(healing: Healing) -> None:
    """Compare the attributes of all copies.

    1. Some copies only lack what translators keep on the object: the others are right.
    2. Owner, mode or extended attributes differ otherwise: the policy chooses. SplitBrain: there is no policy, or it
       cannot tell. Then the object stays as it is, and can still be read and written.
    3. Only the times differ: the oldest is right, as a newer one tells when the copy was made.
    """
    copies = healing.copies
    if len(copies) < 2 or healing.marked(Kind.METADATA):
        return
    groups = _groups_of_equals(healing)
    if len(groups) > 1:
        why = other_attributes(healing)
        right = _with_all_notes(healing, groups) or await _changed_access(healing) or choose(healing, groups, why)
        await healing.blame(Kind.METADATA, right, copies.keys() - right)
        return
    times = {child: copy.iatt.mtime_ns for child, copy in copies.items() if child not in healing.stand_ins}
    if copies[min(copies)].iatt.is_file and times and max(times.values()) - min(times.values()) > SAME_TIME_NS:
        older = NewAttributes(mtime_ns=min(times.values()))
        newer = [child for child, time in times.items() if time > min(times.values())]
        call = healing.call.with_xdata({LAST_EQUAL_KEY: 1})
        await healing.done_on(newer, Translator.setattr, call, healing.loc, older)


def _with_all_notes(healing: Healing, groups: Sequence[frozenset[int]]) -> frozenset[int] | None:
    """The copies of which the others only lack notes of translators. None: there are no such copies."""
    seen = {child: Seen(copy.iatt, healing.xattrs[child]) for child, copy in healing.copies.items()}
    firsts = [seen[min(group)] for group in groups]
    return next((group for group in groups if has_all(healing.afr.copies.keys, seen[min(group)], firsts)), None)


async def _changed_access(healing: Healing) -> frozenset[int] | None:
    """The copies whose mode or owner was changed on the disk itself, if the attributes differ in nothing else. None:
    they do, or it is not known which copy was changed."""
    copies, first = sorted(healing.copies), min(healing.copies)
    if healing.right or healing.resolving or not healing.copies[first].iatt.is_file:
        return None
    if any(_other_difference(healing, first, child) for child in copies):
        return None
    return await access_that_counts(healing)


def choose(healing: Healing, groups: Sequence[frozenset[int]], why: str) -> frozenset[int]:
    """The copies that the policy chooses. Each of the `groups` holds copies that are alike. `why` says what differs.
    SplitBrain: there is no policy, or it cannot tell."""
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if healing.right:  # chosen for another difference: a version is chosen as a whole
        right = next((group for group in groups if group & healing.right), None)
        if right is None:
            raise NotNow(f"{healing.names(sorted(healing.right))} must be up first")
        return right
    try:
        healing.right = healing.chosen(iatts, groups)
    except Undecided as undecided:
        raise healing.conflict(f"{why}; {undecided}" if str(undecided) else why) from None
    return healing.right


def latest_of_equal_directories(healing: Healing) -> frozenset[int] | None:
    """Return the replica of a directory that was changed last, if an operator would have nothing to choose between.

    That holds if the replicas differ only in their times, as after a unify above has recreated a directory, and in the
    keys of mirrors above, which are merged.
    """
    copies = healing.copies
    if healing.away or healing.right or not copies[min(copies)].iatt.is_dir:
        return None
    first, *others = (Seen(copy.iatt, healing.xattrs[child]) for child, copy in copies.items())
    if not all(differ_only_in_afr_keys(healing.afr.copies.keys, first, other) for other in others):
        return None
    return frozenset((max(sorted(copies), key=lambda child: copies[child].iatt.mtime_ns),))


def other_attributes(healing: Healing) -> str:
    """How the attributes of the copies differ, for people."""
    groups = _groups_of_equals(healing)
    return _difference(healing, min(groups[0]), min(groups[1])) if len(groups) > 1 else "the attributes differ"


def _groups_of_equals(healing: Healing) -> Sequence[frozenset[int]]:
    """The copies in groups of equal attributes, that of the first child first."""
    groups: list[set[int]] = []
    for child in sorted(healing.copies):
        group = next((group for group in groups if not _difference(healing, min(group), child)), None)
        if group is None:
            groups.append({child})
        else:
            group.add(child)
    return [frozenset(group) for group in groups]


def _difference(healing: Healing, one: int, two: int) -> str:
    """The first difference between the attributes of two copies, for people. Empty: there is none."""
    a, b = healing.copies[one].iatt, healing.copies[two].iatt
    first, second = healing.name(one), healing.name(two)
    return difference(first, a, second, b) or _other_difference(healing, one, two)


def _other_difference(healing: Healing, one: int, two: int) -> str:
    """The same without owner and mode."""
    a, b = healing.copies[one].iatt, healing.copies[two].iatt
    first, second = healing.name(one), healing.name(two)
    if device(a) != device(b):
        return f"it is another device on {first} than on {second}"
    return difference_of_xattrs(healing.afr.copies.keys, first, healing.xattrs[one], second, healing.xattrs[two])
