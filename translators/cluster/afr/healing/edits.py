"""Files that a person or a program has edited on a disk itself, past the volume. If only one copy was edited, the
others get the edit.

Each brick remembers how its copy looked when all copies were last known to be equal (graph/last_equal.py). A heal that
compares a file writes that down, and so does one that has followed an edit. Ordinary writes do not. So after a change
through the volume no copy fits what is remembered, and two different copies are a conflict again.

An edit is followed only if all of this holds. Otherwise a restored backup would overwrite the work of today:

1. Every other copy is as it was then: size, time and bytes. All bricks remember the same comparison.
2. The edited copy has a later time. With an earlier one it was restored.
3. No copy is an older state of itself, or incomplete. The afr reads no such copy; see `children`.
4. No program is still writing: the copy looks the same two seconds after the last write.
5. It is not one of very many (see `counted_edits`).
6. It is not just the first blocks of the old file. `cp` leaves that of a file that a dying disk cannot read to its end.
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
    """What each brick says of its copy of a file. Empty: not every copy is here, or a brick keeps no such record."""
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
    """Let the bricks remember that all copies hold bytes of this checksum. The `states` are of the time before these
    were read: a brick refuses if its copy has changed since."""
    rows = _rows_of_one_time(states)
    if not healing.followed and rows and all(_fits(states[child]) for child in rows):
        return  # this is known already
    now, answers = healing.afr.seams.clock.time_ns(), Answers[Acknowledged]()
    call = healing.call.with_xdata({BYPASS_KEY: 1}) if healing.afr.is_inner else healing.call
    for child, state in sorted(states.items()):
        values = {LAST_EQUAL_KEY: Equality(state.look, checksum, now, healing.followed).pack()}
        answers.wind([healing.child(child)], Translator.setxattr, call, healing.loc, values)
    await answers.all()


async def was_on_all_copies(healing: Healing, child: int) -> bool:
    """Does a copy hold the bytes that all copies had when they were last known to be equal? Then the volume has changed
    them since, and no person has written them. Not if the other copy still has the time of then: its disk may have
    damaged it, and these may be the last good bytes.

    Only the other copies are asked. An older disk may be the right one here by the word of a person: what the copy
    itself remembers may be a later time, and its bytes the only ones of that time.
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
    """What each brick remembers, if all of them remember the same comparison. Else empty."""
    rows = {child: state.last for child, state in states.items() if state.last is not None}
    same = len(rows) == len(states) and len({(row.compared_ns, row.checksum) for row in rows.values()}) == 1
    return rows if same else {}


async def _states_to_judge_by(healing: Healing) -> Mapping[int, CopyState]:
    """As `states_of`. Also empty if a copy is incomplete, or has lost its power: what it holds may be no edit, but an
    older state."""
    return {} if healing.afr.copies.unfilled or healing.afr.suspects.children else await states_of(healing)


def _fits(state: CopyState) -> bool:
    """Is the copy untouched since all were equal?"""
    return state.last is not None and state.last.rested and state.look == state.last.look


async def copies_that_count(
    healing: Healing, groups: Sequence[frozenset[int]], reads: bool = True
) -> frozenset[int] | None:
    """Which copies of a file are right if they differ. Each of the `groups` holds copies that are alike. `reads` False:
    a caller waits, so the file is not read.

    None: nothing is remembered of this file. Empty: a person decides. `healing.because` says why. NotNow: all edits are
    counted first.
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
    """What speaks against following the `changed` copies, for people. Empty: nothing does. NotNow: as above."""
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
    """Wait until the last write is two seconds ago. False: there was another one."""
    left = max(REST_NS - (state.now_ns - state.look.mtime_ns) for state in before.values())
    if left <= 0:
        return True
    await healing.afr.seams.clock.sleep(min(left, REST_NS) / 1e9)
    after = await states_of(healing)
    return all(child in after and after[child].look == state.look for child, state in before.items())


def _are_too_many(healing: Healing, states: Mapping[int, CopyState], how: str) -> bool:
    """Count one more edit. NotNow: none is followed before all are counted."""
    edits = healing.run.edits
    edits.files.add(healing.gfid)
    if edits.counting:
        raise NotNow(f"{how}: waits until all edits are counted")
    return edits.are_too_many(max(state.followed for state in states.values()))


async def access_that_counts(healing: Healing) -> frozenset[int] | None:
    """Which copies are right if they differ in mode or owner alone. None: a person decides. NotNow: as above."""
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
