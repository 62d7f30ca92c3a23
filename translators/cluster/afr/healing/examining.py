"""Comparison of copies that have no changelog counters, and journaling of the differences found.

Such copies differ after an out-of-band edit or disk corruption. The rules are:

1. There is a baseline, and only one copy has changed since: that copy is the source (see `copies_that_count`).
2. The other copies are prefixes of one copy: it is the source, since the others were still being copied. This does not
   apply if a shorter copy is on a shared replica, whose other clients may have truncated the file.
3. Each copy has data that another lacks: a split-brain, which the operator resolves.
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
"""The pause after each block, as a fraction of the time taken to read it."""
END_BYTES = 64 << 10
"""How much of each end is read to check that two files of equal size and mtime are copies of each other."""
TICKS_NS = (1, 100, 1000, 10**7, 10**9, SAME_TIME_NS)
"""The granularities to which file systems and copy tools round timestamps."""


async def examine_contents(healing: Healing, quick: bool = False) -> None:
    """Compare the contents of a file, and blame the copies that differ.

    The file must be locked, because one copy is briefly longer than the others during a write.

    `quick` is for a waiting caller. Files of equal size and mtime then count as equal; if they have only just been
    given a common gfid, `_seem_copied` must agree, and they are flagged as unverified. Large files of different sizes
    are not read: without a baseline the shorter ones are blamed, and the heal reads them later.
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
            # The file is probably still being copied. If not, the heal will notice and keep both versions.
            await _blame(healing, iatts.keys() - shorter, shorter, NOTHING)
            return
    else:
        try:
            compared = await compare_bytes(healing.afr, healing.call, iatts)
        except OSError as error:
            unreadable = await unreadable_copies(healing, error)
            if not _seem_alike(iatts):  # it may be a newer version that is still partly readable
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
    """Compare the contents block by block without a lock, so that clients can keep writing.

    A pause after each block leaves the disks to them. A block that differs is compared again under the lock, because a
    write may have reached one copy before the others. If no block differs, a new baseline is stored.
    """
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
    """Make the `good` copies blame the `others` for data, with the pre-image `stood`.

    With `ours` the heal overwrites the others; with `NOTHING` it compares them first.
    """
    missed = [Missed(b"", copy_tag(healing.afr.copies.keys.pending[child]), stood) for child in others]
    for witness in sorted(good):
        await healing.add(witness, healing.loc, healing.afr.copies.keys.owed(others, [Kind.DATA]), missed)
    await healing.inspect()
    healing.require_all()  # a client may have removed the object meanwhile
    healing.afr.copies.missed(healing.gfid, others)


def was_changed_by_others(healing: Healing) -> bool:
    """Return whether copies of a file differ in size or mtime while one is on a shared replica.

    The other clients of that replica leave no changelog counters.
    """
    files = {child: copy.iatt for child, copy in healing.copies.items() if copy.iatt.is_file}
    return not healing.afr.choice.shared.isdisjoint(files) and not healing.stand_ins and not _seem_alike(files)


def may_hide_an_edit(healing: Healing) -> bool:
    """Return whether a copy that missed only metadata changes has a later mtime than the good copies.

    It may have been edited out of band. The heal would reset its mtime, and nothing would reveal the edit any more.
    """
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
    """Return whether files of equal size look like the result of `cp -a`: the same mtime, and equal at both ends.

    The rest is not read, or the first listing of two full disks would read everything on them.
    """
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
    """Return whether two timestamps are equal, or one is a rounded form of the other."""
    return any(abs(one - two) < tick and 0 in (one % tick, two % tick) for tick in TICKS_NS)


async def mark_conflict(healing: Healing) -> None:
    """Put a file into split-brain by making every copy blame all others.

    No copy is then read, written or healed until the operator decides. That holds even if a more recent replica
    returns, because what the others hold was written out of band.
    """
    for child in sorted(healing.copies):
        await owe_contents(healing.afr, healing.call, healing.gfid, child, healing.copies, [Kind.DATA])
    await healing.inspect()
    healing.require_all()  # a client may have removed the object meanwhile
    healing.afr.copies.missed(healing.gfid, healing.copies)


async def seem_alike(healing: Healing, kind: Kind) -> bool:
    """Return whether the copies look equal without a lock. If not, they must be compared under the lock."""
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
    """Compare the targets of a symlink, and repair those that differ.

    The replicas that are not resyncing win if they agree, since a resyncing disk may have come with old symlinks.
    Otherwise the policy chooses. Raises SplitBrain if there is no policy or it cannot decide.
    """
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
        healing.require_all()  # a client may have removed the object meanwhile


async def examine_attributes(healing: Healing) -> None:
    """Compare the attributes of all copies.

    1. Some copies only lack translator xattrs: the others are the sources.
    2. Owner, mode or xattrs differ in another way: the baseline may show which copy was changed, or else the policy
       chooses. Raises SplitBrain if there is no policy or it cannot decide. The object then stays as it is, and can
       still be read and written.
    3. Only the mtimes differ: the oldest wins, since a newer one is the time at which the file was copied.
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
    """Return the group from which the others differ only by lacking translator xattrs, or None."""
    seen = {child: Seen(copy.iatt, healing.xattrs[child]) for child, copy in healing.copies.items()}
    firsts = [seen[min(group)] for group in groups]
    return next((group for group in groups if has_all(healing.afr.copies.keys, seen[min(group)], firsts)), None)


async def _changed_access(healing: Healing) -> frozenset[int] | None:
    """Return the copies whose mode or owner was changed out of band.

    Return None if other attributes differ too, or if it is not known which copy was changed.
    """
    copies, first = sorted(healing.copies), min(healing.copies)
    if healing.right or healing.resolving or not healing.copies[first].iatt.is_file:
        return None
    if any(_other_difference(healing, first, child) for child in copies):
        return None
    return await access_that_counts(healing)


def choose(healing: Healing, groups: Sequence[frozenset[int]], why: str) -> frozenset[int]:
    """Return the group of identical copies that the policy chooses.

    `why` describes the difference. Raises SplitBrain if there is no policy or it cannot decide.
    """
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if healing.right:  # already chosen for another difference; a version wins as a whole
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
    """Describe how the attributes of the copies differ."""
    groups = _groups_of_equals(healing)
    return _difference(healing, min(groups[0]), min(groups[1])) if len(groups) > 1 else "the attributes differ"


def _groups_of_equals(healing: Healing) -> Sequence[frozenset[int]]:
    """Group the copies by equal attributes. The group of the first child comes first."""
    groups: list[set[int]] = []
    for child in sorted(healing.copies):
        group = next((group for group in groups if not _difference(healing, min(group), child)), None)
        if group is None:
            groups.append({child})
        else:
            group.add(child)
    return [frozenset(group) for group in groups]


def _difference(healing: Healing, one: int, two: int) -> str:
    """Describe the first difference between the attributes of two copies. Return "" if there is none."""
    a, b = healing.copies[one].iatt, healing.copies[two].iatt
    first, second = healing.name(one), healing.name(two)
    return difference(first, a, second, b) or _other_difference(healing, one, two)


def _other_difference(healing: Healing, one: int, two: int) -> str:
    """Like `_difference`, but ignore owner and mode."""
    a, b = healing.copies[one].iatt, healing.copies[two].iatt
    first, second = healing.name(one), healing.name(two)
    if device(a) != device(b):
        return f"it is another device on {first} than on {second}"
    return difference_of_xattrs(healing.afr.copies.keys, first, healing.xattrs[one], second, healing.xattrs[two])
