"""The concurrent part of a scrub: confirming that the replicas of an object agree, as they do for nearly all.

Nothing is repaired here. An object that has a counter, differs, fails or is large stays in the queue, and the daemon
heals it alone. So no repair overlaps another, and the result is that of a serial scrub in another order.
"""

import math
from collections.abc import Awaitable, Callable, Sequence
from functools import partial

from volgraph.graph import Gfid, Iatt
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, open_window, run_concurrently
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.heal.throttle import ScrubThrottle
from volgraph.translators.cluster.afr.mirror.listing import HIDDEN, entries_of
from volgraph.translators.cluster.afr.mirror.quorum import contents_of
from volgraph.translators.common.cluster import is_conflict_copy

from ..state import BlameMirror
from .context import HealContext
from .renames import has_move_counters
from .resync import heal_nested_split_brain
from .run import Run
from .sources import seem_alike

log = get_logger("afr")

GROUP_MAX = 128
"""The number of objects that are looked up together."""
COMPARISONS_MAX = 32
"""The number of concurrent comparisons. Each may hold a file open on every brick of a server."""
GROUP_SECONDS = 1.0
"""No comparison starts later than this after the first of its group, since other heals wait for the whole group."""
LISTING_FACTOR = 16
"""The approximate ratio of a listing's size in memory to the size of its directory."""


def can_overlap_comparisons(afr: BlameMirror, run: Run) -> bool:
    """Return whether a scrub has round trips to save, is not throttled, and can expect the replicas to agree."""
    is_throttled = run.pace.rate < math.inf or isinstance(run.pace, ScrubThrottle)
    is_degraded = not afr.replicas.all_online or afr.suspects.children or afr.suspects.rebuilding
    return bool(afr.servers) and not (is_throttled or is_degraded or run.renames.misplaced)


def bytes_to_read(iatt: Iatt) -> int:
    """Return the share of the bytes in flight that it takes to compare a file or to list a directory."""
    return iatt.size * (LISTING_FACTOR if iatt.is_dir else 1)


async def compare_group(afr: BlameMirror, run: Run, gfids: Sequence[Gfid]) -> dict[Gfid, bool]:
    """Return whether each object is confirmed to be in sync. Those for which no time was left are omitted."""
    group = [HealContext(afr, gfid, afr.replicas.own_call(), run) for gfid in gfids]
    has_no_counters, in_sync = dict[Gfid, bool](), dict[Gfid, bool]()
    await run_concurrently(partial(_check, _has_no_counters, has_no_counters), group, COMPARISONS_MAX)
    now = afr.seams.clock.monotonic
    deadline = now() + GROUP_SECONDS
    async with open_window(COMPARISONS_MAX) as window:
        for healing in group:
            size = max((bytes_to_read(copy.iatt) for copy in healing.found.values()), default=0)
            if not has_no_counters[healing.gfid] or size > BYTES_IN_FLIGHT:
                in_sync[healing.gfid] = False
                continue
            await window.wait_for_space(size)
            if now() > deadline:
                break
            await window.start(partial(_check, _replicas_agree, in_sync, healing), size)
    return in_sync


async def _check(
    test: Callable[[HealContext], Awaitable[bool]], results: dict[Gfid, bool], healing: HealContext
) -> None:
    results[healing.gfid] = False
    try:
        results[healing.gfid] = await test(healing)
    except Exception as error:  # even a bug must fail only this object, whose heal repeats the step and reports it
        log_ignored(log, error)


async def _has_no_counters(healing: HealContext) -> bool:
    """Inspect an object. Return whether every replica has it, and none has a counter or flag for it."""
    await healing.inspect()
    await heal_nested_split_brain(healing)  # turns one into counters at this level
    healing.require_all()
    is_flagged = any(copy.record.marked or any(copy.record.unverified) for copy in healing.found.values())
    is_new = healing.gfid in healing.afr.replicas.uncompared
    return not (healing.nonmembers or is_flagged or is_new or has_move_counters(healing))


async def _replicas_agree(healing: HealContext) -> bool:
    kinds = contents_of(healing.found[0].iatt)
    for kind in kinds:
        healing.select_kind(kind)
        if not await (_entries_agree(healing) if kind is Kind.ENTRY else seem_alike(healing, kind)):
            return False
    if healing.run.findings.edits.counting and Kind.DATA in kinds:
        healing.run.findings.edits.compared += 1
    return True


async def _entries_agree(healing: HealContext) -> bool:
    """Return whether all replicas list the same objects, and no entry needs the healer's attention.

    The directory is not locked. If a client's change makes the listings differ, the heal compares them under the lock.
    """
    listings = list[dict[bytes, tuple[Gfid, int]]]()
    for child in healing.members:
        entries = await entries_of(healing.child(child), healing.call, healing.gfid, attributes=True)
        listings.append({entry.name: (entry.iatt.gfid, entry.iatt.kind) for entry in entries if entry.iatt is not None})
        if len(listings[-1]) < len(entries) or listings[-1] != listings[0]:
            return False
    if any(name.startswith(HIDDEN) or is_conflict_copy(name) for name in listings[0]) or await healing.journal():
        return False
    healing.run.findings.names |= {gfid: (healing.gfid, name) for name, (gfid, _) in listings[0].items()}
    return True
