"""Comparison of copies that have no changelog counters, and journaling of the differences found.

Such copies differ after an out-of-band edit or disk corruption. The rules are:

1. There is a baseline, and only one copy has changed since: that copy is the source (see `sources_by_baseline`).
2. The other copies are prefixes of one copy, and none is newer: it is the source, since the file has only grown. This
   does not apply if a shorter copy grants more access, or is on a shared replica, whose other clients may have
   truncated the file. If all replicas have lost power, a prefix may be newer: it has kept only the mtime of an append.
3. Otherwise each copy is a version: a split-brain, which the operator resolves.

The module also detects two cases in which existing counters mislead: they were restored from a backup, or the file was
written out of band long after an in-doubt change.
"""

import errno
from collections.abc import Callable, Collection, Mapping, Sequence
from itertools import combinations, product

from volgraph.graph import Acknowledged, Answers, Gfid, Iatt, NewAttributes, Translator, fail
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.xdata import BASELINE_KEY, BYPASS_KEY, DRIFT_KEY, ENCODED_KEY, UNCHANGED
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, clear, flag
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    ambiguous,
    difference,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import device, has_all
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.policy import Undecided
from volgraph.translators.cluster.afr.mirror.query import DEFINITE
from volgraph.translators.cluster.afr.mirror.quorum import lacking
from volgraph.translators.cluster.afr.mirror.replicas import QUICK_BYTES_MAX, SAME_TIME_NS
from volgraph.translators.common.baseline import QUIESCENT_NS, Baseline, BaselineState
from volgraph.translators.common.missed_changes import (
    CLOCKS_DIFFER_NS,
    NOTHING,
    PreImage,
    ours,
)

from ..journal import blame_contents, keeps_journal, merged_journal
from ..rules import accusers, later_than_accusers, witnessed
from .compare import (
    BLOCK_BYTES,
    READ_ERRNOS,
    checksums,
    compare_bytes,
    differ_only_in_afr_keys,
    difference_of_xattrs,
    has_only_damage,
    is_torn,
    new_checksum,
    newer_and_shorter,
    repeated_blocks,
    sums_of_piece,
    targets,
    unreadable_copies,
)
from .conflict_copies import replace_symlink
from .context import HealContext, HealDeferred

log = get_logger("afr")

# --- propagating out-of-band edits ------------------------------------------------------------------------------------
# Propagation of out-of-band edits: changes made directly on one disk, bypassing the volume.
#
# Each brick stores a baseline (`BASELINE_KEY`): the state of its copy when all copies were last known to be equal. A
# heal writes the baseline when it has compared a file or propagated an edit. Ordinary writes do not, so after a change
# through the volume no copy matches its baseline, and two differing copies are a split-brain again.
#
# An edit is propagated only if all of the following hold. Otherwise a restored backup would overwrite current work.
#
# 1. Every other copy matches its baseline in size, mtime and contents, and all baselines come from the same comparison.
# 2. The edited copy has a later mtime. An earlier one means that it was restored.
# 3. No replica is rolled back or incomplete. The afr does not read such replicas.
# 4. Nothing is still writing: the copy is unchanged two seconds after the last write.
# 5. It is not one of very many edits (see `EditLimit`).
# 6. It is not merely the first blocks of the old file, which is what `cp` leaves when a failing disk cannot be read to
#    the end.

SECTOR_BYTES = 512


async def states_of(healing: HealContext) -> Mapping[int, BaselineState]:
    """Return the current state and baseline of a file on each brick.

    The result is empty if a replica is missing or a brick does not support baselines.
    """
    if not healing.run.findings.baselines_supported or healing.nonmembers or healing.afr.replicas.left_out:
        return {}
    answers = await healing.on_each(healing.copies, Translator.getxattr, healing.call, healing.loc, BASELINE_KEY)
    if any(outcome.errno in (errno.ENODATA, errno.EOPNOTSUPP) for outcome in answers.values()):
        healing.run.findings.baselines_supported = False
    with ignoring(log, *DEFINITE):
        return {
            child: BaselineState.unpack(outcome.reply.values.get(BASELINE_KEY)) for child, outcome in answers.items()
        }
    return {}


async def store_baseline(healing: HealContext, states: Mapping[int, BaselineState], checksum: bytes) -> None:
    """Store a baseline with this checksum on every brick.

    `states` must have been read before the contents were: a brick refuses if its copy has changed since.
    """
    rows = _common_baselines(states)
    if not healing.propagates_edit and rows and all(_fits(states[child]) for child in rows):
        return  # the baseline is current
    now, answers = healing.afr.seams.clock.time_ns(), Answers[Acknowledged]()
    call = healing.call.with_xdata({BYPASS_KEY: 1}) if healing.afr.is_inner else healing.call
    for child, state in sorted(states.items()):
        values = {BASELINE_KEY: Baseline(state.look, checksum, now, healing.propagates_edit).pack()}
        answers.wind([healing.child(child)], Translator.setxattr, call, healing.loc, values)
    await answers.all()


async def matches_baseline(healing: HealContext, child: int) -> bool:
    """Return whether a copy holds the contents of the baseline, and so was not edited out of band.

    The volume has then changed the file since. Return False if the other copy still has the baseline's mtime: its disk
    may have corrupted it, and these may be the last good contents.

    Only the baselines of the other replicas are used. The operator may have declared an older disk to be the good one.
    This copy's own baseline may then be from a later time, and its contents the only ones left from that time.
    """
    for witness in sorted(healing.copies.keys() - {child}):
        answers = await healing.on_each([witness], Translator.getxattr, healing.call, healing.loc, BASELINE_KEY)
        with best_effort(log):  # without proof, the copy is saved as a conflict copy
            last = BaselineState.unpack(answers[witness].reply.values.get(BASELINE_KEY)).last
            file = {child: healing.copies[child].iatt}
            if last is not None and last.look.mtime_ns == healing.copies[witness].iatt.mtime_ns:
                return False
            if last is not None and last.look.size == file[child].size:
                return (await checksums(healing.afr, healing.call, file))[child] == last.checksum
    return False


def _common_baselines(states: Mapping[int, BaselineState]) -> Mapping[int, Baseline]:
    """Return the baseline of each brick if all come from the same comparison, and an empty mapping otherwise."""
    rows = {child: state.last for child, state in states.items() if state.last is not None}
    same = len(rows) == len(states) and len({(row.compared_ns, row.checksum) for row in rows.values()}) == 1
    return rows if same else {}


async def _trusted_states(healing: HealContext) -> Mapping[int, BaselineState]:
    """Return `states_of`, or nothing while a replica is resyncing or suspect.

    What such a replica holds may be an older state rather than an edit.
    """
    return {} if healing.afr.replicas.resyncing or healing.afr.suspects.children else await states_of(healing)


def _fits(state: BaselineState) -> bool:
    """Return whether the copy is untouched since its baseline."""
    return state.last is not None and state.last.rested and state.look == state.last.look


async def sources_by_baseline(
    healing: HealContext, groups: Sequence[frozenset[int]], reads: bool = True
) -> frozenset[int] | None:
    """Use the baselines to choose the sources among differing copies of a file.

    `groups` partitions the copies by contents. If `reads` is False, a caller is waiting and the file is not read.

    Return None if the baselines give no answer, and an empty set if the operator must decide; `healing.cause` then
    has the reason. Raises HealDeferred until all edits have been counted.
    """
    states = await _trusted_states(healing)
    rows = _common_baselines(states)
    unwritten = {child for child, row in rows.items() if states[child].look.contents == row.look.contents}
    if reads:
        sums = await checksums(healing.afr, healing.call, {child: healing.copies[child].iatt for child in unwritten})
        intact = frozenset(child for child in unwritten if sums[child] == rows[child].checksum)
    else:
        intact = frozenset(child for child in unwritten if _fits(states[child]))
    changed = frozenset(rows) - intact
    if not intact or not changed:
        return None
    names = healing.names(sorted(changed))
    if all(_fits(states[child]) for child in changed):
        healing.cause = f"the data is corrupt on {names}; check that disk"
        return intact
    if await _is_truncated_copy(healing, min(changed), min(intact), reads):
        healing.cause = f"shorter on {names}: the file was truncated, or that disk was copied with errors"
        return frozenset()
    healing.cause = await _objection(healing, {child: states[child] for child in changed}, rows, groups)
    if healing.cause:
        return frozenset()
    healing.cause, healing.propagates_edit = f"edited on {names}", True
    return changed


async def _is_truncated_copy(healing: HealContext, changed: int, intact: int, reads: bool) -> bool:
    files = {child: healing.copies[child].iatt for child in (changed, intact)}
    if files[changed].size >= files[intact].size or files[changed].size % SECTOR_BYTES:
        return False
    return not reads or intact in (await compare_bytes(healing.afr, healing.call, files)).whole


async def _objection(
    healing: HealContext,
    changed: Mapping[int, BaselineState],
    rows: Mapping[int, Baseline],
    groups: Sequence[frozenset[int]],
) -> str:
    """Return the reason not to propagate the `changed` copies, or "" if there is none.

    Raises HealDeferred until all edits have been counted.
    """
    names = healing.names(sorted(changed))
    if not any(group.issuperset(changed) for group in groups):
        return f"edited in different ways on {names}"
    later = min(state.look.mtime_ns - rows[child].look.mtime_ns for child, state in changed.items())
    if later < 0:
        return f"changed only on {names}, with an earlier mtime, as if restored from a backup"
    if later == 0:
        return f"changed only on {names}, with the same mtime: disk corruption, or an edit that preserved it"
    if not await _wait_until_quiet(healing, changed):
        return f"still being written on {names}"
    if _are_too_many(healing, changed, f"edited on {names}"):
        return f"edited on {names}, like many other files, which suggests a restore or ransomware"
    return ""


async def _wait_until_quiet(healing: HealContext, before: Mapping[int, BaselineState]) -> bool:
    """Wait until two seconds have passed since the last write. Return False if there was another write."""
    left = max(QUIESCENT_NS - (state.now_ns - state.look.mtime_ns) for state in before.values())
    if left <= 0:
        return True
    await healing.afr.seams.clock.sleep(min(left, QUIESCENT_NS) / 1e9)
    after = await states_of(healing)
    return all(child in after and after[child].look == state.look for child, state in before.items())


def _are_too_many(healing: HealContext, states: Mapping[int, BaselineState], how: str) -> bool:
    """Count this edit, and return whether there are too many. Raises HealDeferred until all have been counted."""
    edits = healing.run.findings.edits
    edits.files.add(healing.gfid)
    if edits.counting:
        raise HealDeferred(f"{how}: deferred until all edits are counted")
    return edits.are_too_many(max(state.followed for state in states.values()))


async def access_sources_by_baseline(healing: HealContext) -> frozenset[int] | None:
    """Use the baselines to choose the sources among copies that differ only in mode or owner.

    Return None if the operator must decide. Raises HealDeferred until all edits have been counted.
    """
    states = await _trusted_states(healing)
    rows = _common_baselines(states)
    changed = frozenset(child for child, row in rows.items() if states[child].look.access != row.look.access)
    if len(changed) == len(rows) or len({states[child].look.access for child in changed}) != 1:
        return None
    names = healing.names(sorted(changed))
    how = f"mode or owner changed on {names}"
    if _are_too_many(healing, states, how):
        return None
    healing.cause, healing.propagates_edit = healing.cause or how, True
    healing.rules[Kind.METADATA] = f"the copies differ ({how})"
    return changed


# --- comparing contents and attributes --------------------------------------------------------------------------------

PAUSE_SHARE = 0.2
"""The pause after each block, as a fraction of the time taken to read it."""
END_BYTES = 64 << 10
"""How much of each end is read to check that two files of equal size and mtime are copies of each other."""
TICKS_NS = (1, 100, 1000, 10**7, 10**9, SAME_TIME_NS)
"""The granularities to which file systems and copy tools round timestamps."""


async def examine_contents(healing: HealContext, quick: bool = False) -> None:
    """Compare the contents of a file, and blame the copies that differ.

    The file must be locked, because one copy is briefly longer than the others during a write.

    `quick` is for a waiting caller. Files of equal size and mtime then count as equal; if they have only just been
    given a common gfid, `_seem_copied` must agree, and they are flagged as unverified. Large files of different sizes
    are not read: without a baseline the shorter ones are blamed unless they are newer, and the heal reads them later.
    """
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if len(iatts) < 2 or healing.marked(Kind.DATA):
        return
    is_new = healing.gfid in healing.afr.replicas.uncompared
    if quick and _seem_alike(iatts) and (not is_new or await _seem_copied(healing, iatts)):
        if is_new and healing.size > 2 * END_BYTES:
            await healing.store(flag(healing.keys.unverified), iatts)
        return
    longest = max(iatts, key=lambda child: iatts[child].size)
    shorter = {child for child, iatt in iatts.items() if iatt.size < iatts[longest].size}
    is_large = min(iatt.size for iatt in iatts.values()) > QUICK_BYTES_MAX
    if quick and shorter and is_large and ENCODED_KEY not in healing.xattrs[longest]:
        await _examine_by_size(healing, iatts, shorter)
    else:
        await _examine_by_reading(healing, iatts)


async def _examine_by_size(healing: HealContext, iatts: Mapping[int, Iatt], shorter: Collection[int]) -> None:
    """Decide between copies of different sizes without reading them."""
    right = await sources_by_baseline(healing, [frozenset((child,)) for child in iatts], reads=False)
    if right is None and _may_extend(healing, iatts, iatts.keys() - shorter):
        # The file has probably grown. If not, the heal will notice and keep both versions.
        await _blame(healing, iatts.keys() - shorter, shorter, NOTHING)
        return
    await _record_verdict(healing, iatts, right)


async def _examine_by_reading(healing: HealContext, iatts: Mapping[int, Iatt]) -> None:
    try:
        compared = await compare_bytes(healing.afr, healing.call, iatts)
        if not compared.alike and any([await is_torn(healing, child) for child in iatts]):
            raise fail(errno.EBADMSG, healing.gfid)  # beyond the part that was compared
    except OSError as error:
        await _blame_unreadable(healing, iatts, error)
        return
    if compared.alike:
        return
    right = await sources_by_baseline(healing, compared.groups)
    if right is None and _may_extend(healing, iatts, compared.whole):
        right = compared.whole
    await _record_verdict(healing, iatts, right)


async def _blame_unreadable(healing: HealContext, iatts: Mapping[int, Iatt], error: OSError) -> None:
    """Blame the copies that made a comparison fail with `error`. Raise if one may hold data that the others lack."""
    unreadable = await unreadable_copies(healing, error)
    good = min(iatts.keys() - unreadable)
    if not _seem_alike(iatts) and not all([await has_only_damage(healing, each, good) for each in unreadable]):
        # It may be a newer version that is still partly readable.
        raise fail(error.errno or errno.EIO, f"cannot read the file on {healing.names(unreadable)}") from error
    healing.cause = f"unreadable on {healing.names(unreadable)}; check that disk"
    await _blame(healing, iatts.keys() - unreadable, unreadable, ours(healing.gfid))


async def _record_verdict(healing: HealContext, iatts: Mapping[int, Iatt], right: Collection[int] | None) -> None:
    """Make the `right` copies blame the others, or record a conflict if there are none."""
    if right:
        await _blame(healing, right, iatts.keys() - right, ours(healing.gfid))
    else:
        await mark_conflict(healing)
    healing.afr.replicas.invalidate(healing.gfid)


def _all_lost_power(healing: HealContext) -> bool:
    return len(healing.afr.suspects.children) == len(healing.afr.children)


def _may_extend(healing: HealContext, iatts: Mapping[int, Iatt], longest: Collection[int]) -> bool:
    """Return whether the `longest` copies may overwrite the others, provided that those are their prefixes."""
    shorter = iatts.keys() - longest
    access = {child: Access.from_iatt(iatt, healing.xattrs[child]) for child, iatt in iatts.items()}
    exposes = any(healing.is_more_open(access, sink, source) for sink, source in product(shorter, longest))
    seems_truncated = newer_and_shorter(iatts) and not _all_lost_power(healing)
    return not exposes and shorter.isdisjoint(healing.afr.choice.shared) and not seems_truncated


async def mark_verified(healing: HealContext) -> None:
    """Clear the `unverified` flag of a file whose replicas have all been compared, or are blamed where they differ."""
    if healing.nonmembers:
        return
    for child, copy in sorted(healing.found.items()):
        if any(copy.record.unverified):
            await healing.store(clear({healing.keys.unverified: copy.record.unverified}), [child])
            healing.afr.replicas.unverified.pop(healing.gfid, None)


async def contents_seem_alike(healing: HealContext) -> bool:
    """Compare the contents block by block without a lock, so that clients can keep writing.

    A pause after each block leaves the disks to them. A block that differs is compared again under the lock, because a
    write may have reached one copy before the others. If no block differs, a new baseline is stored.
    """
    try:
        return await _pieces_seem_alike(healing)
    except OSError as error:
        if error.errno not in READ_ERRNOS:
            raise
        return False


async def _pieces_seem_alike(healing: HealContext) -> bool:
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    if len({iatt.size for iatt in iatts.values()}) != 1:
        return False
    size, children = next(iter(iatts.values())).size, frozenset(iatts)
    clock, whole, states = healing.afr.seams.clock, new_checksum(), await states_of(healing)
    began, offset = clock.monotonic(), 0
    while offset < size:
        await clock.sleep(PAUSE_SHARE * (clock.monotonic() - began))
        length = min(BLOCK_BYTES, size - offset)
        healing.run.pace.account_bytes(length)
        await healing.run.pace.rest(healing.afr)
        began = clock.monotonic()
        blocks = await repeated_blocks(healing.afr, healing.call, iatts, offset, size)
        piece = healing.afr, healing.call, iatts, children, offset, length
        sums = await sums_of_piece(*piece)
        if len(set(sums.values())) > 1:
            async with healing.holding(Kind.DATA):
                sums = await sums_of_piece(*piece)
            if len(set(sums.values())) > 1:
                return False
        whole.update(sums[min(sums)] * blocks)
        offset += blocks * BLOCK_BYTES
    if len(_groups_of_equals(healing)) < 2 and await _was_read_to_the_end(healing, states, size):
        await _note_foreign_times(healing)  # a baseline stamps every copy
        await store_baseline(healing, states, whole.digest())
    return True


async def _was_read_to_the_end(healing: HealContext, states: Mapping[int, BaselineState], size: int) -> bool:
    """Return whether no replica had grown beyond `size` when its brick reported these `states`.

    Below a translator such as a cipher, a brick stores another size than the replica shows. Then the present size
    decides, since a brick refuses to remember a file that has changed after its report.
    """
    others = [child for child, state in states.items() if state.look.size != size]
    now = await healing.on_each(others, Translator.stat, healing.call, healing.loc)
    return all(each.value is not None and each.value.iatt.size == size for each in now.values())


def comparison_rule(healing: HealContext) -> str:
    """Word the result of comparing contents for the log. Without a known cause, the longest copy has won."""
    return f"the copies differ ({healing.cause or 'the source is longer, as if appended to out of band'})"


async def _blame(healing: HealContext, good: Collection[int], others: Collection[int], pre_image: PreImage) -> None:
    """Make the `good` copies blame the `others` for data, with the pre-image `pre_image`.

    With `ours` the heal overwrites the others; with `NOTHING` it compares them first.
    """
    rule = healing.rules[Kind.DATA] = comparison_rule(healing)
    if not healing.compares:  # the heal follows later, perhaps in another process, and will see only the blame
        healing.log(HealStep.MARK_STALE, others, good, rule)
    await healing.store(healing.keys.blame(others, [Kind.DATA], {CONTENTS: pre_image}), good)
    await healing.refresh()
    healing.afr.replicas.missed(healing.gfid, others)


def was_changed_by_others(healing: HealContext) -> bool:
    """Return whether copies of a file differ in size or mtime while one is on a shared replica.

    The other clients of that replica leave no changelog counters.
    """
    files = {child: copy.iatt for child, copy in healing.copies.items() if copy.iatt.is_file}
    return not healing.afr.choice.shared.isdisjoint(files) and not healing.file_arbiters and not _seem_alike(files)


def may_hide_an_edit(healing: HealContext) -> bool:
    """Return whether a copy that missed only metadata changes has a later mtime than the good copies.

    It may have been edited out of band. The heal would reset its mtime, and nothing would reveal the edit any more.
    """
    if healing.file_arbiters or healing.marked(Kind.DATA):
        return False
    times = {child: copy.iatt.mtime_ns for child, copy in healing.found.items() if copy.iatt.is_file}
    behind = lacking(healing.found)
    good = [time for child, time in times.items() if child not in behind]
    return bool(good) and any(times[child] > max(good) + CLOCKS_DIFFER_NS for child in behind & times.keys())


def _seem_alike(iatts: Mapping[int, Iatt]) -> bool:
    times = [iatt.mtime_ns for iatt in iatts.values()]
    return len({iatt.size for iatt in iatts.values()}) == 1 and max(times) - min(times) <= SAME_TIME_NS


async def _seem_copied(healing: HealContext, iatts: Mapping[int, Iatt]) -> bool:
    """Return whether files of equal size look like the result of `cp -a`: the same mtime, and equal at both ends.

    The rest is not read, or the first listing of two full disks would read everything on them.
    """
    first = iatts[min(iatts)]
    if not all(_is_same_timestamp(first.mtime_ns, iatt.mtime_ns) for iatt in iatts.values()):
        return False
    length = min(first.size, END_BYTES)
    if not length:
        return True
    for offset in sorted({0, first.size - length}):
        sums = await sums_of_piece(healing.afr, healing.call, iatts, iatts, offset, length)
        if len(set(sums.values())) > 1:
            return False
    return True


def _is_same_timestamp(one: int, two: int) -> bool:
    """Return whether two timestamps are equal, or one is a rounded form of the other."""
    return any(abs(one - two) < tick and 0 in (one % tick, two % tick) for tick in TICKS_NS)


async def mark_conflict(healing: HealContext) -> None:
    """Put a file into split-brain by making every copy blame all others.

    No copy is then read, written or healed until the operator decides. That holds even if a more recent replica
    returns, because what the others hold was written out of band.
    """
    for child in sorted(healing.copies):
        await blame_contents(healing.afr, healing.call, healing.gfid, child, healing.copies, [Kind.DATA])
    await healing.refresh()
    healing.afr.replicas.missed(healing.gfid, healing.copies)


async def seem_alike(healing: HealContext, kind: Kind) -> bool:
    """Return whether the copies look equal without a lock. If not, they must be compared under the lock."""
    if kind is Kind.DATA:
        return await contents_seem_alike(healing)
    return kind is Kind.METADATA and _attributes_seem_alike(healing)


def _attributes_seem_alike(healing: HealContext) -> bool:
    if any(copy.iatt.is_symlink for copy in healing.copies.values()):
        return False
    return len(_groups_of_equals(healing)) < 2 and not _differing_mtimes(healing)


def _differing_mtimes(healing: HealContext) -> dict[int, int]:
    """Return the mtime of each copy of a file that has its data, or nothing if they agree."""
    times = {
        child: copy.iatt.mtime_ns
        for child, copy in healing.copies.items()
        if copy.iatt.is_file and child not in healing.file_arbiters
    }
    return times if times and max(times.values()) - min(times.values()) > SAME_TIME_NS else {}


async def _note_foreign_times(healing: HealContext) -> None:
    """Add a file to `Findings.foreign_times` if its mtimes differ, unless stamps show that the volume set them all."""
    if times := _differing_mtimes(healing):
        stats = await healing.on_each(times, Translator.stat, healing.call.with_xdata({DRIFT_KEY: 1}), healing.loc)
        if any((each.reply.xdata or {}).get(DRIFT_KEY) != UNCHANGED for each in stats.values()):
            healing.run.findings.foreign_times.add(healing.gfid)


async def examine_target(healing: HealContext, found: Callable[[Gfid], None]) -> None:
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
        complete = healing.copies.keys() - healing.afr.replicas.resyncing
        agreed = next((group for group in groups if complete and complete <= group), None)
        right = agreed or choose(healing, groups, "the copies have different targets")
        for child in sorted(healing.copies.keys() - right):
            rule = f"{healing.name(child)} is being resynced" if agreed else healing.policy_rule
            found(await replace_symlink(healing, child, min(right), target_on[min(right)], rule))
        await healing.refresh()


async def examine_attributes(healing: HealContext) -> None:
    """Compare the attributes of all copies.

    1. Some copies only lack translator xattrs: the others are the sources.
    2. Owner, mode or xattrs differ in another way: the baseline may show which copy was changed, or else the policy
       chooses. Raises SplitBrain if there is no policy or it cannot decide. The object then stays as it is, and can
       still be read and written.
    3. Only the mtimes differ: the oldest wins, since a newer one is the time at which the file was copied. If the
       volume has set them all, the clocks differ, and each replica keeps its own order of times.
    """
    copies = healing.copies
    if len(copies) < 2 or healing.marked(Kind.METADATA):
        return
    groups = _groups_of_equals(healing)
    if len(groups) > 1:
        why = other_attributes(healing)
        right = (
            _with_all_translator_xattrs(healing, groups)
            or await _changed_access(healing)
            or choose(healing, groups, why)
        )
        healing.rules.setdefault(Kind.METADATA, "only internal xattrs of other translators are missing")
        await healing.blame(Kind.METADATA, right, copies.keys() - right)
        return
    await _note_foreign_times(healing)
    if (times := _differing_mtimes(healing)) and healing.gfid in healing.run.findings.foreign_times:
        older = NewAttributes(mtime_ns=min(times.values()))
        newer = [child for child, time in times.items() if time > min(times.values())]
        call = healing.call.with_xdata({BASELINE_KEY: 1})
        healing.log(
            HealStep.OVERWRITE_METADATA, newer, times.keys() - newer, "only the mtimes differ, and the oldest wins"
        )
        await healing.done_on(newer, Translator.setattr, call, healing.loc, older)


def _with_all_translator_xattrs(healing: HealContext, groups: Sequence[frozenset[int]]) -> frozenset[int] | None:
    """Return the group from which the others differ only by lacking translator xattrs, or None."""
    seen = {group: healing.attributes(healing.best_source(group)) for group in groups}
    return next((group for group in groups if has_all(healing.keys, seen[group], seen.values())), None)


async def _changed_access(healing: HealContext) -> frozenset[int] | None:
    """Return the copies whose mode or owner was changed out of band.

    Return None if other attributes differ too, or if it is not known which copy was changed.
    """
    copies, first = sorted(healing.copies), min(healing.copies)
    if healing.winners or healing.resolving or not healing.copies[first].iatt.is_file:
        return None
    if any(_other_difference(healing, first, child) for child in copies):
        return None
    return await access_sources_by_baseline(healing)


def choose(healing: HealContext, groups: Sequence[frozenset[int]], why: str) -> frozenset[int]:
    """Return the group of identical copies that the policy chooses.

    `why` describes the difference. Raises SplitBrain if there is no policy or it cannot decide.
    """
    iatts = {child: copy.iatt for child, copy in healing.copies.items()}
    healing.rules[healing.kind] = healing.policy_rule
    if healing.winners:  # already chosen for another difference; a version wins as a whole
        right = next((group for group in groups if group & healing.winners), None)
        if right is None:
            raise HealDeferred(f"{healing.names(sorted(healing.winners))} must be online first")
        return right
    try:
        healing.winners = healing.chosen(iatts, groups)
    except Undecided as undecided:
        raise healing.conflict(f"{why}; {undecided}" if str(undecided) else why) from None
    return healing.winners


def latest_of_equal_directories(healing: HealContext) -> frozenset[int] | None:
    """Return the replica of a directory that was changed last, if an operator would have nothing to choose between.

    That holds if the replicas differ only in their times, as after a unify above has recreated a directory, and in the
    keys of mirrors above, which are merged.
    """
    copies = healing.copies
    if healing.nonmembers or healing.winners or not copies[min(copies)].iatt.is_dir:
        return None
    pairs = combinations(map(healing.attributes, copies), 2)
    if not all(differ_only_in_afr_keys(healing.keys, *pair) for pair in pairs):
        return None
    return frozenset((max(sorted(copies), key=lambda child: copies[child].iatt.mtime_ns),))


def other_attributes(healing: HealContext) -> str:
    """Describe how the attributes of the copies differ."""
    differences = (_difference(healing, *pair) for pair in combinations(sorted(healing.copies), 2))
    return next(filter(None, differences), "the attributes differ")


def _groups_of_equals(healing: HealContext) -> Sequence[frozenset[int]]:
    """Group the copies by equal attributes. The group of the first child comes first."""
    groups: list[set[int]] = []
    alone = ambiguous({child: healing.attributes(child) for child in healing.copies})

    def fits(child: int, group: set[int]) -> bool:
        return alone.isdisjoint({child, *group}) and not any(_difference(healing, each, child) for each in group)

    for child in sorted(healing.copies):
        group = next((group for group in groups if fits(child, group)), None)
        if group is None:
            groups.append({child})
        else:
            group.add(child)
    return [frozenset(group) for group in groups]


def _difference(healing: HealContext, one: int, two: int) -> str:
    """Describe the first difference between the attributes of two copies. Return "" if there is none."""
    a, b = healing.attributes(one), healing.attributes(two)
    first, second = healing.name(one), healing.name(two)
    return difference(first, a, second, b) or _other_difference(healing, one, two)


def _other_difference(healing: HealContext, one: int, two: int) -> str:
    """Like `_difference`, but ignore owner and mode."""
    a, b = healing.copies[one].iatt, healing.copies[two].iatt
    first, second = healing.name(one), healing.name(two)
    if device(a) != device(b):
        return f"the device number differs on {first} and {second}"
    return difference_of_xattrs(healing.afr.replicas.keys, first, healing.xattrs[one], second, healing.xattrs[two])


# --- counters restored from a backup ----------------------------------------------------------------------------------
# A backup taken while a replica was offline has files that blame that replica. If such a file is restored later, it
# blames the replica again, although that was healed long ago and may have current data. The change journal is not
# restored with a file, which distinguishes such counters from real ones.


async def detect_restored_counters(healing: HealContext, quick: bool = False) -> None:
    """Put a file into split-brain if its counters appear to come from a backup.

    That is the case if a blamed copy was written after all its accusers, has different contents, and has no journal
    entry. The file must be locked. With `quick`, a caller is waiting, so a large file is not read.
    """
    afr, copies = healing.afr, healing.copies
    later = later_than_accusers(copies) - afr.replicas.resyncing - afr.choice.shared
    if not later:
        return
    journal = (await merged_journal(afr, healing.call, healing.gfid)).get(CONTENTS, {})
    for child in sorted(later - journal.keys()):
        blaming = sorted(accusers(copies, child))
        if not all([await keeps_journal(healing.child(each), healing.call) for each in blaming]):
            continue
        files = {each: copies[each].iatt for each in (blaming[0], child)}
        is_long = quick and min(iatt.size for iatt in files.values()) > QUICK_BYTES_MAX
        if is_long or not (await compare_bytes(afr, healing.call, files)).alike:
            await mark_conflict(healing)
            return


# --- out-of-band writes long after an in-doubt change -----------------------------------------------------------------
# After an in-doubt change a rule picks one copy, since no caller was told of a success. But the rule may discard only
# the effects of that change. A user whose process was killed may well continue working on the files of one disk.
#
# Timestamps decide only whether a version is saved as a conflict copy, never which one wins. So a wrong clock loses
# nothing that the rule would keep.

LATER_NS = 60 * 10**9
"""The volume's own change reaches every replica within this time, even a server that hangs until it times out."""


async def was_written_later(healing: HealContext, kind: Kind, child: int, file: Iatt) -> bool:
    """Return whether a replica's file was written long after the in-doubt change of the object being healed.

    Each copy that saw the change was modified then or later, so the earliest of their ctimes is the best estimate.
    """
    written_ns = min(file.mtime_ns, file.ctime_ns)  # a client may set an mtime in the future
    for marked in (each for each, count in witnessed(healing.copies, kind).items() if count):
        later_ns = written_ns - healing.copies[marked].iatt.ctime_ns
        if later_ns > LATER_NS and later_ns - await _max_clock_lead(healing, child, marked) > LATER_NS:
            return True
    return False


async def _max_clock_lead(healing: HealContext, one: int, other: int) -> int:
    """Return an upper bound, in ns, for how far the clock of replica `one` is ahead of that of `other`."""
    clocks = healing.afr.clocks
    if one == other:
        return 0
    pairs = product(await clocks.clock_offsets(one), await clocks.clock_offsets(other))
    return max((mine - its for mine, its in pairs), default=0)
