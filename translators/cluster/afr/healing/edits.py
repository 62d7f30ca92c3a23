"""Propagation of out-of-band edits: changes made directly on one disk, bypassing the volume.

Each brick stores a baseline (`LAST_EQUAL_KEY`): the state of its copy when all copies were last known to be equal. A
heal writes the baseline when it has compared a file or propagated an edit. Ordinary writes do not, so after a change
through the volume no copy matches its baseline, and two differing copies are a split-brain again.

An edit is propagated only if all of the following hold. Otherwise a restored backup would overwrite current work.

1. Every other copy matches its baseline in size, mtime and contents, and all baselines come from the same comparison.
2. The edited copy has a later mtime. An earlier one means that it was restored.
3. No replica is rolled back or incomplete. The afr does not read such replicas.
4. Nothing is still writing: the copy is unchanged two seconds after the last write.
5. It is not one of very many edits (see `CountedEdits`).
6. It is not merely the first blocks of the old file, which is what `cp` leaves when a failing disk cannot be read to
   the end.
"""

from __future__ import annotations

import errno
from collections.abc import Mapping, Sequence
from contextlib import suppress

from volgraph.graph import Acknowledged, Answers, Translator
from volgraph.graph.drift import BYPASS_KEY
from volgraph.graph.last_equal import LAST_EQUAL_KEY, REST_NS, CopyState, Equality

from .comparing import checksums, compare_bytes
from .healing import Healing, NotNow

SECTOR_BYTES = 512


async def states_of(healing: Healing) -> Mapping[int, CopyState]:
    """Return the current state and baseline of a file on each brick.

    The result is empty if a replica is missing or a brick does not support baselines.
    """
    if not healing.run.bricks_remember or healing.away or healing.afr.copies.left_out:
        return {}
    answers = await healing.on_each(healing.copies, Translator.getxattr, healing.call, healing.loc, LAST_EQUAL_KEY)
    if any(outcome.errno in (errno.ENODATA, errno.EOPNOTSUPP) for outcome in answers.values()):
        healing.run.bricks_remember = False
    try:
        return {child: CopyState.unpack(outcome.reply.values.get(LAST_EQUAL_KEY)) for child, outcome in answers.items()}
    except OSError:
        return {}


async def remember(healing: Healing, states: Mapping[int, CopyState], checksum: bytes) -> None:
    """Store a baseline with this checksum on every brick.

    `states` must have been read before the contents were: a brick refuses if its copy has changed since.
    """
    rows = _rows_of_one_time(states)
    if not healing.followed and rows and all(_fits(states[child]) for child in rows):
        return  # the baseline is current
    now, answers = healing.afr.seams.clock.time_ns(), Answers[Acknowledged]()
    call = healing.call.with_xdata({BYPASS_KEY: 1}) if healing.afr.is_inner else healing.call
    for child, state in sorted(states.items()):
        values = {LAST_EQUAL_KEY: Equality(state.look, checksum, now, healing.followed).pack()}
        answers.wind([healing.child(child)], Translator.setxattr, call, healing.loc, values)
    await answers.all()


async def was_on_all_copies(healing: Healing, child: int) -> bool:
    """Return whether a copy holds the contents of the baseline, and so was not edited out of band.

    The volume has then changed the file since. Return False if the other copy still has the baseline's mtime: its disk
    may have corrupted it, and these may be the last good contents.

    Only the baselines of the other replicas are used. The operator may have declared an older disk to be the good one.
    This copy's own baseline may then be from a later time, and its contents the only ones left from that time.
    """
    for witness in sorted(healing.copies.keys() - {child}):
        answers = await healing.on_each([witness], Translator.getxattr, healing.call, healing.loc, LAST_EQUAL_KEY)
        with suppress(OSError):
            last = CopyState.unpack(answers[witness].reply.values.get(LAST_EQUAL_KEY)).last
            file = {child: healing.copies[child].iatt}
            if last is not None and last.look.mtime_ns == healing.copies[witness].iatt.mtime_ns:
                return False
            if last is not None and last.look.size == file[child].size:
                return (await checksums(healing.afr, healing.call, file))[child] == last.checksum
    return False


def _rows_of_one_time(states: Mapping[int, CopyState]) -> Mapping[int, Equality]:
    """Return the baseline of each brick if all come from the same comparison, and an empty mapping otherwise."""
    rows = {child: state.last for child, state in states.items() if state.last is not None}
    same = len(rows) == len(states) and len({(row.compared_ns, row.checksum) for row in rows.values()}) == 1
    return rows if same else {}


async def _states_to_judge_by(healing: Healing) -> Mapping[int, CopyState]:
    """Return `states_of`, or nothing while a replica is resyncing or unclean.

    What such a replica holds may be an older state rather than an edit.
    """
    return {} if healing.afr.copies.unfilled or healing.afr.suspects.children else await states_of(healing)


def _fits(state: CopyState) -> bool:
    """Return whether the copy is untouched since its baseline."""
    return state.last is not None and state.last.rested and state.look == state.last.look


async def copies_that_count(
    healing: Healing, groups: Sequence[frozenset[int]], reads: bool = True
) -> frozenset[int] | None:
    """Use the baselines to choose the sources among differing copies of a file.

    `groups` partitions the copies by contents. If `reads` is False, a caller is waiting and the file is not read.

    Return None if the baselines give no answer, and an empty set if the operator must decide; `healing.because` then
    has the reason. Raises NotNow until all edits have been counted.
    """
    states = await _states_to_judge_by(healing)
    rows = _rows_of_one_time(states)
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
        healing.because = f"{names} returned other bytes than it was given: look at that disk"
        return intact
    if await _is_broken_off(healing, min(changed), min(intact), reads):
        healing.because = f"only its beginning is on {names}: was that disk copied with errors, or the file cut off?"
        return frozenset()
    healing.because = await _objection(healing, {child: states[child] for child in changed}, rows, groups)
    if healing.because:
        return frozenset()
    healing.because, healing.followed = f"edited on {names}", True
    return changed


async def _is_broken_off(healing: Healing, changed: int, intact: int, reads: bool) -> bool:
    files = {child: healing.copies[child].iatt for child in (changed, intact)}
    if files[changed].size >= files[intact].size or files[changed].size % SECTOR_BYTES:
        return False
    return not reads or intact in (await compare_bytes(healing.afr, healing.call, files)).whole


async def _objection(
    healing: Healing,
    changed: Mapping[int, CopyState],
    rows: Mapping[int, Equality],
    groups: Sequence[frozenset[int]],
) -> str:
    """Return the reason not to propagate the `changed` copies, or "" if there is none.

    Raises NotNow until all edits have been counted.
    """
    names = healing.names(sorted(changed))
    if not any(group.issuperset(changed) for group in groups):
        return f"edited in different ways on {names}"
    later = min(state.look.mtime_ns - rows[child].look.mtime_ns for child, state in changed.items())
    if later < 0:
        return f"changed on {names} alone, with an earlier time: restored from a backup?"
    if later == 0:
        return f"changed on {names} alone, with its old time: a damaged disk, or an edit that kept it?"
    if not await _has_rested(healing, changed):
        return f"still being written on {names}"
    if _are_too_many(healing, changed, f"edited on {names}"):
        return f"edited on {names}, like very many files: were they restored, or encrypted?"
    return ""


async def _has_rested(healing: Healing, before: Mapping[int, CopyState]) -> bool:
    """Wait until two seconds have passed since the last write. Return False if there was another write."""
    left = max(REST_NS - (state.now_ns - state.look.mtime_ns) for state in before.values())
    if left <= 0:
        return True
    await healing.afr.seams.clock.sleep(min(left, REST_NS) / 1e9)
    after = await states_of(healing)
    return all(child in after and after[child].look == state.look for child, state in before.items())


def _are_too_many(healing: Healing, states: Mapping[int, CopyState], how: str) -> bool:
    """Count this edit, and return whether there are too many. Raises NotNow until all have been counted."""
    edits = healing.run.edits
    edits.files.add(healing.gfid)
    if edits.counting:
        raise NotNow(f"{how}: waits until all edits are counted")
    return edits.are_too_many(max(state.followed for state in states.values()))


async def access_that_counts(healing: Healing) -> frozenset[int] | None:
    """Use the baselines to choose the sources among copies that differ only in mode or owner.

    Return None if the operator must decide. Raises NotNow until all edits have been counted.
    """
    states = await _states_to_judge_by(healing)
    rows = _rows_of_one_time(states)
    changed = frozenset(child for child, row in rows.items() if states[child].look.access != row.look.access)
    if len(changed) == len(rows) or len({states[child].look.access for child in changed}) != 1:
        return None
    names = healing.names(sorted(changed))
    how = f"mode or owner changed on {names}"
    if _are_too_many(healing, states, how):
        return None
    healing.because, healing.followed = healing.because or how, True
    return changed
