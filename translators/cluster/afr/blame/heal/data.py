"""Data and metadata self-heal of a single object.

A sink is flagged as partial before its first byte changes. Out-of-band edits of a sink are saved as conflict copies
before they are overwritten. As far as possible, a file is healed completely or not at all.
"""

import errno
import math
import os
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping, Set
from functools import partial
from typing import Any

import anyio
from attrs import define, field

from volgraph.graph import (
    Buffer,
    Fd,
    Fop,
    Gfid,
    Iatt,
    NewAttributes,
    Outcome,
    ReplyFuture,
    Translator,
    Written,
    Xdata,
    children_first,
    fail,
    read_in_full,
)
from volgraph.graph.errors import DAMAGED
from volgraph.graph.helpers import CAPABILITY
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import BYTES_IN_FLIGHT, run_concurrently
from volgraph.graph.runtime.futures import all_settled
from volgraph.graph.runtime.tasks import checkpoint, has_event_loop
from volgraph.graph.xdata import XATTR_BARRIER_KEY, Rewrite
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    SETID_BITS,
    attributes_for,
    have_same_access,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import device, xattrs_to_share
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.membership.resync import report_data_loss
from volgraph.translators.cluster.afr.mirror.quorum import Copy, failed_syncs
from volgraph.translators.cluster.afr.mirror.report import NOWHERE_WHOLE, on_replicas
from volgraph.translators.common.missed_changes import NOTHING, PreImage, ours

from ..journal import is_stamped, matches_journal
from ..rules import Direction, best_file
from ..state import BlameMirror
from .compare import (
    BLOCK_BYTES,
    HOLES_UNSUPPORTED,
    compare_bytes,
    copies_equal_to,
    copy_journal_from_above,
    group_by_contents,
    is_disk,
    is_torn,
    keep_keys_from_above,
    next_extent,
    targets,
)
from .conflict_copies import (
    CANNOT_BE_KEPT,
    has_more_blocks,
    save_data_as_conflict,
    set_aside_if_outvoted,
    set_attributes,
)
from .context import HealBlocked, HealContext, HealDeferred
from .databases import check_edited_file
from .renames import protect_archived_file, require_same_name
from .sources import (
    choose,
    comparison_rule,
    detect_restored_counters,
    examine_attributes,
    examine_contents,
    examine_target,
    latest_of_equal_directories,
    matches_baseline,
    other_attributes,
    sources_by_baseline,
    was_written_later,
)

# --- shielding a heal from interruption -------------------------------------------------------------------------------
# While a copy is being overwritten it is neither the old version nor the new one. If the heal stops there and the good
# disk is lost, no disk has a complete version. Only a power loss, a killed process or a lost disk may cause that, not a
# `volgraph ls` that starts to heal a 50 GB file:
#
# - In the background, a process that may exit soon does not overwrite an old version of a large file. `volgraph status`
#   lists the file.
# - A heal that is cancelled while overwriting an old version finishes the file, if that takes only a few seconds.


log = get_logger("afr")

LONG_BYTES = 16 << 20
"""The threshold for a large file. A slow USB stick takes a few seconds to write this much."""
EXIT_DELAY_SECONDS = 10.0
"""The longest that a heal may delay the exit of a process."""
LOGGED_DELAY_SECONDS = 1.0
"""A longer delay is logged."""


def require_time(healing: HealContext, judged: Direction) -> None:
    """Defer the heal if the process may exit soon and a complete old version of a large file would be overwritten."""
    if not healing.run.request.may_exit_soon() or healing.size <= LONG_BYTES:
        return
    unclear = judged.split or healing.in_doubt(Kind.DATA, judged.sources)
    if any(healing.has_version(child) for child in (healing.copies if unclear else judged.sinks)):
        raise HealDeferred("the file is large, and this process may exit before its heal ends")


async def run_shielded[R](afr: BlameMirror, heal: Coroutine[Any, Any, R], seconds_left: Callable[[], float]) -> R:
    """Run a heal. If the caller is cancelled, finish it anyway if that takes at most `EXIT_DELAY_SECONDS`."""
    if not has_event_loop():
        return await heal
    ended: ReplyFuture[R] = ReplyFuture()
    scope = anyio.CancelScope(shield=True)

    async def run() -> None:
        with scope:
            try:
                ended.resolve(await heal)
            except Exception as error:
                ended.reject(error)

    async with anyio.create_task_group() as group:
        group.start_soon(run)
        try:
            await all_settled([ended])  # its error is raised below, outside an exception group
        except anyio.get_cancelled_exc_class():
            left = seconds_left()
            if LOGGED_DELAY_SECONDS < left <= EXIT_DELAY_SECONDS:
                log.warning("%s: finishing the heal of a file first, which takes about %.0f s", afr.name, left)
            scope.deadline = anyio.current_time() + (EXIT_DELAY_SECONDS if left <= EXIT_DELAY_SECONDS else 0)
            raise
    return ended.result()


# --- data and metadata heal -------------------------------------------------------------------------------------------


LOCKED_SECONDS = 0.05
"""How long the heal of a large file holds the lock before it lets waiting clients write, plus one block."""
BURST_SHARE = 0.75
"""The share of the remaining time that a burst is planned for. The rest absorbs jitter."""
BURST_STEP_BYTES = 128 << 10
"""Bursts grow by less than a block, or they would never grow if a round trip exceeds `LOCKED_SECONDS`."""
DIFFERING_BLOCKS_MAX, UNCOMPARED_MAX = 4, 64
"""After more than `DIFFERING_BLOCKS_MAX` differing blocks in a row, send up to `UNCOMPARED_MAX` uncompared."""
SLOW_BYTES = 16 << 20
"""Assumed disk throughput in bytes per second, until the real one has been measured."""
EDITED_WHILE_STALE = "it may have been edited out of band while it was stale"


async def heal_data(healing: HealContext, found: Callable[[Gfid], None]) -> bool:
    """Heal the contents of a file. Return whether there was anything to heal.

    The sources are chosen as follows:

    1. Every copy is blamed: see `_resolve_split_brain`.
    2. Some copies are not blamed, and no change is in doubt: those copies.
    3. Some copies are not blamed, but a change is in doubt: the one among them that `best_file` chooses, and any that
       equal it. If none does, one is overwritten only after the others, so that two copies are complete at all times.

    A copy that a crash has torn is never a source. One whose sync has failed is a source only if there is no other, and
    is then rewritten from itself. All other copies are overwritten. An out-of-band edit in one of them is first saved
    as a conflict copy.
    """
    if healing.compares:
        await examine_contents(healing)
    if not healing.marked(Kind.DATA):
        return False
    await detect_restored_counters(healing)
    judged = healing.direction(Kind.DATA)
    may_choose = healing.resolving and healing.copies
    if judged.split and healing.file_arbiters and healing.nonmembers and not may_choose:
        raise HealDeferred(
            f"{healing.names(healing.nonmembers)} must be online first: no online replica has all the data"
        )
    require_time(healing, judged)
    direction = await _resolve_split_brain(healing, found) if judged.split else judged
    torn = await _torn_sources(healing, direction.sources)
    sources, sinks = set(direction.sources - torn), set(direction.sinks | torn)
    failed, era = sources & failed_syncs(healing.copies), healing.afr.replicas.unsynced.era
    sources = sources - failed or {best_file(healing.copies, failed)}
    sinks |= failed - sources
    source = min(sources)
    unchecked = () if judged.split else direction.sinks  # `_resolve_split_brain` has already dealt with the losers
    await require_same_name(healing, source, unchecked, found)
    await protect_archived_file(healing, source, unchecked)
    edited, postponed = list[int](), set[int]()
    if healing.in_doubt(Kind.DATA, sources):
        source = best_file(healing.copies, sources)
        edited += await _changed_since_doubt(healing, source, sources - {source})
        alike = {source, *await copies_equal_to(healing, source, sources - {source})}
        source = healing.source_of_times([source, *sorted(alike)])
        differing = sources - {source} - await _confirm_equal(healing, source, alike - {source})
        sources, sinks = sources - differing, sinks | differing
        if len(sources) == 1 and len(differing) > 1:
            postponed = {max(differing)}
    behind_and_edited, equal = await _check_edited_sinks(healing, source, unchecked)
    edited += behind_and_edited + await _edited_among(healing, source, failed - sources)
    await check_edited_file(healing, edited, found)
    await _save_edits(healing, source, edited, found)
    sinks -= equal
    sources |= equal
    if source in failed:
        await rewrite_source(healing, source)
    log_data_heal(healing, source, sinks - postponed)
    await healing.mark_superseded({source}, sinks)
    await healing.journal_heal_targets(healing.gfid, sources, sinks)
    await healing.blame(Kind.DATA, sources, sinks, {CONTENTS: ours(healing.gfid)})
    settled = not judged.split and not healing.in_doubt(Kind.DATA, sources)
    copier = DataCopier(healing, source, sinks - postponed, settled)
    await copier.run()
    await copier.rewrite_corrupt()
    healing.afr.replicas.unsynced.healed(healing.gfid, source, copier.sinks, era)
    await healing.clear_pending(Kind.DATA, sources | copier.sinks)
    healing.seconds_left = math.inf
    if postponed:
        await healing.reload()
        return await heal_data(healing, found)
    _raise_for_unhealed(healing, copier.errors)
    return True


async def rewrite_source(healing: HealContext, source: int) -> None:
    """Make what can be read of a copy durable, since its sync has failed and no other copy is better."""
    rule = "a sync failed on every current copy, so writes since the last successful one may be lost"
    healing.log(HealStep.OVERWRITE_DATA, [source], [source], rule)
    healing.afr.replicas.unsynced.lose(healing.gfid)
    await report_data_loss(healing.afr)
    copier = DataCopier(healing, source, {source}, allows_changes=False)
    await copier.run()
    _raise_for_unhealed(healing, copier.errors)


async def _edited_among(healing: HealContext, source: int, unblamed: Set[int]) -> list[int]:
    """Return those of the `unblamed` sinks that differ from the source, unless only the volume has written both."""
    edited = []
    for child in sorted(unblamed):
        files = {each: healing.copies[each].iatt for each in (source, child)}
        stamped = [await is_stamped(healing.afr, each, iatt, PreImage.of(iatt)) for each, iatt in files.items()]
        if not all(stamped) and not await copies_equal_to(healing, source, [child]):
            edited.append(child)
    return edited


def log_data_heal(healing: HealContext, source: int, sinks: Set[int]) -> None:
    """Log the copy of a file's contents: at INFO for the sinks that have any, and at DEBUG otherwise."""
    if not sinks:
        healing.log(HealStep.CONFIRM, healing.copies, [source], "the contents are equal")
    overwritten = {sink for sink in sinks if healing.copies[sink].iatt.size}
    healing.log_copy(HealStep.OVERWRITE_DATA, Kind.DATA, overwritten, source)
    healing.log_copy(HealStep.FILL_DATA, Kind.DATA, sinks - overwritten, source)


async def _save_edits(
    healing: HealContext, source: int, edited: Collection[int], found: Callable[[Gfid], None]
) -> None:
    for child in edited:
        try:
            found(await save_data_as_conflict(healing, child, [source], EDITED_WHILE_STALE))
        except FileNotFoundError as error:
            raise HealBlocked(
                f"no directory entry on {healing.name(child)}: its directory must be healed first"
            ) from error


async def _confirm_equal(healing: HealContext, source: int, others: Collection[int]) -> set[int]:
    """Give the source's times to `others`, which already have its contents, and sync them. Return where that worked.

    Most dirty flags are left between two writes. Overwriting equal copies would leave only one complete, and make the
    file unavailable to clients that do not reach it.
    """
    equal = await healing.restore_times(source, others)
    if healing.afr.ensure_durability and equal:
        equal &= await healing.done_on({source, *equal}, Translator.fsync, healing.call, Fd(healing.gfid, os.O_RDWR), 0)
    return equal


async def _torn_sources(healing: HealContext, sources: frozenset[int]) -> frozenset[int]:
    """Return the `sources` that a crash has left unreadable. Raise EBADMSG if all are, before any sink is touched."""
    crashed = sources if healing.in_doubt(Kind.DATA, sources) else sources & healing.afr.suspects.children
    torn = frozenset([child for child in sorted(crashed) if await is_torn(healing, child)])
    if torn == sources:
        error = OSError(errno.EBADMSG, f"cannot read the file on {healing.names(sorted(torn))}: a write was torn")
        raise on_replicas(error, [(healing.name(child), errno.EBADMSG) for child in sorted(torn)])
    return torn


async def _resolve_split_brain(healing: HealContext, found: Callable[[Gfid], None]) -> Direction:
    """Choose the sources of a file of which every copy is blamed.

    1. All copies are identical: all of them, unless an arbiter knows of later writes.
    2. Only one has changed since the baseline: that one (see `sources_by_baseline`).
    3. They differ in another way, or no copy is complete: those that the policy chooses. Every other version is saved
       as a conflict copy, or set aside if it was outvoted, unless the policy discards it. Raises SplitBrain if there is
       no policy or it cannot decide.
    """
    nowhere_whole = not await _select_versions(healing)
    files = {child: copy.iatt for child, copy in healing.copies.items() if child not in healing.without_version}
    compared = await compare_bytes(healing.afr, healing.call, files)
    if nowhere_whole:
        why = NOWHERE_WHOLE
    elif _arbiter_blames_all(healing, files):
        why = "according to the arbiter, the latest data was on a disk that has been replaced"
    elif compared.alike:
        return Direction(frozenset(files), healing.without_version)
    elif not healing.resolving and (edited := await sources_by_baseline(healing, compared.groups)):
        healing.rules[Kind.DATA] = comparison_rule(healing)
        return Direction(edited, frozenset(files) - edited)
    else:
        alone = f", {healing.names(compared.alone)} alone" if compared.alone else ""
        why = healing.cause or f"the versions differ{alone}"
    if not (nowhere_whole or healing.nonmembers):  # otherwise a returning replica may resolve the split-brain
        healing.afr.files.in_conflict(healing.gfid)
    winners = choose(healing, compared.groups, why)
    losers = await _losers_to_save(healing, [group for group in compared.groups if group != winners], why)
    if not nowhere_whole:
        healing.afr.files.decided(healing.gfid, winners)
    for child in losers:
        if not await set_aside_if_outvoted(healing, child):
            found(await save_data_as_conflict(healing, child, winners, healing.policy_rule))
    others = frozenset(files) - winners
    await healing.record_pre_image(PreImage.of(files[min(others or winners)]))
    return Direction(winners, others | healing.without_version)


async def _losers_to_save(healing: HealContext, groups: Collection[frozenset[int]], why: str) -> list[int]:
    """Return one replica of each losing version that is to be kept. Raise SplitBrain if one cannot be saved."""
    losers = [] if healing.policy.discard else [min(group) for group in groups]
    if any([await has_more_blocks(healing, child, healing.gfid) for child in losers]):
        raise healing.conflict(f"{why}; {CANNOT_BE_KEPT}")
    return losers


async def _select_versions(healing: HealContext) -> bool:
    """Set `healing.without_version`, and return whether any copy is complete.

    A partial copy is not a version if another copy is complete. HealDeferred is raised if a complete one may be
    offline. A copy that a heal created on a resyncing replica is not a version either, unless it is the only complete
    one. If all copies are partial, an empty one is not a version: a heal may just have created it, and it would win as
    the newest.
    """
    incomplete = frozenset(child for child, copy in healing.copies.items() if any(copy.record.incomplete))
    if incomplete and healing.nonmembers and not healing.resolving:
        offline, partial_copies = healing.names(healing.nonmembers), healing.names(incomplete)
        raise HealDeferred(f"{offline} must be online first: the copy on {partial_copies} is partial")
    resyncing = await _awaiting_resync(healing)
    whole = (healing.copies.keys() - incomplete - resyncing) or frozenset(filter(healing.has_version, resyncing))
    versions = whole or {child for child, copy in healing.copies.items() if copy.iatt.size}
    healing.without_version = frozenset(healing.copies.keys() - versions if versions else ())
    return bool(whole)


def _arbiter_blames_all(healing: HealContext, whole: Collection[int]) -> bool:
    """Return whether an arbiter blames every complete copy, and the replica with the missed writes was replaced."""
    arbiters = [healing.found[child] for child in healing.afr.replicas.keys.arbiters if child in healing.found]
    blames_all = any(all(arbiter.record.pending[child][Kind.DATA] for child in whole) for arbiter in arbiters)
    return blames_all and bool(healing.without_version)


async def _awaiting_resync(healing: HealContext) -> frozenset[int]:
    """Return the copies that a heal has created on resyncing replicas.

    They blame no other copy and are journaled as heal targets. The result is empty if there is no other copy, since
    they are then all that the operator can choose from.
    """
    pre_images = (await healing.journal()).get(CONTENTS, {})
    found = frozenset(
        child
        for child in healing.copies.keys() & healing.afr.replicas.resyncing
        if child in pre_images and pre_images[child].is_ours and not healing.copies[child].record.accuses
    )
    return found if found < healing.copies.keys() else frozenset()


async def _check_edited_sinks(healing: HealContext, source: int, sinks: Collection[int]) -> tuple[list[int], set[int]]:
    """Check the sinks that no longer match their pre-image.

    Return those that were edited out of band, and those that are identical to the source.
    """
    pre_images = (await healing.journal()).get(CONTENTS, {})
    healing.heal_targets = frozenset(child for child, pre_image in pre_images.items() if pre_image.is_ours)
    edited, equal = list[int](), set[int]()
    for child in sorted(sinks):
        files = {each: healing.copies[each].iatt for each in (source, child)}
        if not await matches_journal(healing.afr, child, healing.copies, pre_images.get(child)):
            if await is_torn(healing, child):
                continue  # a crash explains the mismatch, and the copy could not be saved
            compared = await compare_bytes(healing.afr, healing.call, files)
            was_arbiter = pre_images.get(child) == NOTHING and not files[child].size
            if compared.alike:
                equal.add(child)
            elif source in (compared.whole if was_arbiter or _may_be_partial(healing, child) else compared.superseding):
                continue  # the sink is a prefix of the source
            elif child not in healing.afr.replicas.resyncing or not await matches_baseline(healing, child):
                edited.append(child)
    return edited, equal - failed_syncs(healing.copies)


def _may_be_partial(healing: HealContext, child: int) -> bool:
    """Return whether an interrupted heal or write can explain why a copy is shorter than another, yet newer."""
    record = healing.copies[child].record
    return any(record.incomplete) or any(record.dirty) or child in healing.afr.suspects.children


async def _changed_since_doubt(healing: HealContext, source: int, others: Collection[int]) -> list[int]:
    """Return the `others` that differ from the source, if any copy was edited out of band after the in-doubt change.

    An edit of the source hides the time of that change, so each of the others may have been edited too.
    """
    files = {child: healing.copies[child].iatt for child in (source, *sorted(others))}
    if not others or not any([await _is_later_edit(healing, child) for child in files]):
        return []
    edited = list[int]()
    for child in sorted(others):
        for kept in (source, *edited):
            compared = await compare_bytes(healing.afr, healing.call, {each: files[each] for each in (kept, child)})
            if compared.alike or kept in compared.whole:
                break
        else:
            edited.append(child)
    return edited


async def _is_later_edit(healing: HealContext, child: int) -> bool:
    """Return whether a replica was written long after the change of unknown outcome, and not by that change itself."""
    copy = healing.copies[child]
    if not await was_written_later(healing, Kind.DATA, child, copy.iatt):
        return False
    return not await is_stamped(healing.afr, child, copy.iatt, PreImage.of(copy.iatt), not copy.record.dirty[Kind.DATA])


async def keep_edits(healing: HealContext, found: Callable[[Gfid], None]) -> None:
    """Save out-of-band edits of stale copies as conflict copies. The heal itself may follow later."""
    direction = healing.direction(Kind.DATA)
    if not direction.split and direction.sinks:
        edited, _ = await _check_edited_sinks(healing, min(direction.sources), direction.sinks)
        for child in edited:
            found(await save_data_as_conflict(healing, child, direction.sources, EDITED_WHILE_STALE))
        await healing.journal_heal_targets(healing.gfid, direction.sources, edited)


def _raise_for_unhealed(healing: HealContext, errors: Mapping[int, OSError]) -> None:
    """Raise an OSError that names each replica that could not be healed, with the reason."""
    if errors:
        reasons = [f"{healing.name(child)}: {error.strerror or error}" for child, error in sorted(errors.items())]
        code = errors[min(errors)].errno or errno.EIO
        failure = OSError(code, f"not healed on {'; on '.join(reasons)}")
        raise on_replicas(failure, [(healing.name(child), error.errno) for child, error in errors.items()])


@define(eq=False)
class BurstSizer:
    """Chooses how many bytes to send concurrently, from the time that the last burst took.

    That time is a latency plus a time per byte, so a burst that is `k` times as large takes at most `k` times as long.
    Bursts thus grow on a fast link, without overrunning their time on a slow one.
    """

    _bytes_per_second: float = field(init=False, default=0.0)
    _block_seconds: float = field(init=False, default=math.inf)
    """The time of the fastest burst. The first is a single block."""

    def record(self, size: int, seconds: float) -> None:
        if size >= BLOCK_BYTES and seconds > 0:
            self._bytes_per_second, self._block_seconds = size / seconds, min(seconds, self._block_seconds)

    def size_for(self, seconds: float) -> int:
        """Return the size of a burst that takes at most `seconds` longer than a single block."""
        if not self._bytes_per_second:
            return BLOCK_BYTES
        size = int(min(self._bytes_per_second * (self._block_seconds + BURST_SHARE * seconds), BYTES_IN_FLIGHT))
        return max(size - size % BURST_STEP_BYTES, BLOCK_BYTES)


@define(eq=False)
class DataCopier:
    """Copies the contents of a source over the sinks.

    Holes are neither read nor filled. For a large file, a remote sink is sent only the blocks that differ, unless
    its sync has failed: its checksums are then those of the page cache.

    The file is locked, but a long heal releases the lock periodically to let clients write. Their writes reach all
    copies alike, so blocks that are already copied stay equal, and the rest will become equal.
    """

    healing: HealContext
    source: int
    sinks: set[int]
    """The copies being rewritten. A copy is dropped from this set when a step fails on it."""
    allows_changes: bool
    """False if the choice of source is in doubt: the copies must then be equal before a client changes them."""
    errors: dict[int, OSError] = field(init=False, factory=dict)
    """The error of each sink that was dropped."""
    fd: Fd = field(init=False)
    _old_iatts: Mapping[int, Iatt] = field(init=False)
    """The attributes of each copy before the first write."""
    _capabilities: Mapping[int, Any] = field(init=False)
    """The file capabilities of each copy before the first write."""
    _locked_until: float = field(init=False)
    """When the lock is next released for waiting clients."""
    _failed_sinks: frozenset[int] = field(init=False)
    """The sinks whose sync has failed."""
    _remote_sinks: frozenset[int] = field(init=False)
    """The remote sinks. On a local disk, comparing a block takes as long as writing it."""
    _differing_blocks: int = field(init=False, default=0)
    """The number of consecutive blocks that were found to differ."""
    _uncompared_left: int = field(init=False, default=0)
    """The number of upcoming blocks to send without comparing them."""
    _bursts: BurstSizer = field(init=False, factory=BurstSizer)

    def __attrs_post_init__(self) -> None:
        self.sinks, self.fd = set(self.sinks), Fd(self.healing.gfid, os.O_RDWR)
        self._old_iatts = {child: copy.iatt for child, copy in self.healing.copies.items()}
        self._capabilities = {child: xattrs.get(CAPABILITY) for child, xattrs in self.healing.xattrs.items()}
        nodes = {child: children_first(self.healing.afr.children[child]) for child in self.sinks}
        self._remote_sinks = frozenset(child for child in self.sinks if any(node.remote for node in nodes[child]))
        self._failed_sinks = failed_syncs(self.healing.copies) & self.sinks
        self._locked_until = self._now() + LOCKED_SECONDS

    def _now(self) -> float:
        return self.healing.afr.seams.clock.monotonic()

    @property
    def _size(self) -> int:
        return self.healing.copies[self.source].iatt.size

    async def run(self) -> None:
        if not self.sinks:
            return
        end, long, began = 0, False, self._now()
        overwrites = any(map(self.healing.has_version, self.sinks))
        if overwrites:
            self.healing.seconds_left = self._size / SLOW_BYTES
        if self._size and any(self._old_iatts[sink].size for sink in self.sinks):
            # Check that the source is readable before the sinks lose their contents.
            await self._read(1, 0)
        if self._failed_sinks:
            await self._sync(step=Rewrite.BEGIN)
        await self._flag_partial()
        await self._on_each(self.sinks, Translator.ftruncate, self.healing.call, self.fd, self._size)
        while self.sinks and end < self._size:
            start, after = await next_extent(self.healing, self.source, end)
            await self._clear(end, start)
            end = await self._copy(start, after)
            if overwrites:
                self.healing.seconds_left = (self._now() - began) * (self._size / max(end, 1) - 1)
            if self.healing.run.results.heal_progress is not None:
                self.healing.run.results.heal_progress.is_done_to(self.healing.gfid, end / self._size)
            if end < after and self.sinks:
                await self._yield_lock(partial(self.healing.run.pace.rest, self.healing.afr))
                long = True
        self.healing.before_sync()
        if long:  # this sync may be slow, but leaves little for the final one
            await self._yield_lock(self._sync)
        for child in sorted(self.sinks):
            await self._restore_attributes(child)
        # Sync last: a copy that kept the heal's mtime after a power loss would look edited out of band.
        await self._sync(step=Rewrite.END)

    async def rewrite_corrupt(self) -> None:
        """Empty and rewrite the sinks that could not be overwritten in place, such as a cipher's with a damaged header.

        They were about to lose their contents anyway, and already say that they are incomplete.
        """
        healing = self.healing
        corrupt = [sink for sink, error in self.errors.items() if error.errno in DAMAGED]
        corrupt = [sink for sink in corrupt if any(healing.copies[sink].record.incomplete)]
        emptied = await healing.done_on(corrupt, Translator.ftruncate, healing.call, self.fd, 0)
        again = DataCopier(healing, self.source, emptied, self.allows_changes)
        await again.run()
        self.sinks |= again.sinks
        self.errors = {sink: error for sink, error in self.errors.items() if sink not in emptied} | again.errors

    async def _flag_partial(self) -> None:
        """Flag each sink as partial before it is written.

        A power loss must not keep some of the new data and lose the flag, so a file that has data to overwrite is
        synced first.
        """
        for sink in sorted(self.sinks - {self.source}):
            try:
                await self.healing.begin_to_write(sink, (self.source,))
            except OSError as error:
                self._drop_sink(sink, error)
        if not self.healing.afr.ensure_durability:
            return
        if not any(self._old_iatts[sink].size for sink in self.sinks):
            await self._sync({XATTR_BARRIER_KEY: 1})
        elif self.allows_changes:
            await self._yield_lock(self._sync)
        else:
            await self._sync()

    async def _sync(self, how: Xdata | None = None, step: Rewrite = Rewrite.CONTINUE) -> None:
        call = self.healing.call
        if failed := self.sinks & self._failed_sinks:
            await self._on_each(failed, Translator.fsync, call.with_xdata(step.xdata), self.fd, 0)
        await self._on_each(self.sinks - failed, Translator.fsync, call.with_xdata(how), self.fd, 0)

    async def _yield_lock(self, meanwhile: Callable[[], Awaitable[None]] | None = None) -> None:
        """Release the lock so that waiting clients can change the file, then take it again.

        Raises HealDeferred if the source has missed such a change, or may have.
        """
        healing, before = self.healing, self.healing.found
        async with healing.allowing_changes():
            if meanwhile is not None:
                await meanwhile()
            asked = self._now()
        waited = self._now() - asked
        await healing.refresh()
        judged = healing.direction(Kind.DATA)
        if self.source not in judged.sources or healing.in_doubt(Kind.DATA, judged.sources):
            raise HealDeferred("the source missed a change during the heal")
        # Keep the counters that were read first. Only those are cleared, so whatever a sink missed since stays pending.
        healing.found = {child: Copy(copy.iatt, before[child].record) for child, copy in healing.found.items()}
        healing.select_kind(Kind.DATA)
        self._locked_until = self._now() + max(LOCKED_SECONDS, waited)  # the heal gets at least half of the time

    async def _copy(self, offset: int, end: int) -> int:
        """Copy up to `end`, or until it is time to let clients write. Return the offset reached."""
        pace = self.healing.run.pace
        while offset < end and self.sinks:
            seconds = self._locked_until - self._now() if self.allows_changes else math.inf
            size = self._bursts.size_for(seconds) if pace.allows_concurrency(self.healing.afr) else BLOCK_BYTES
            size = min(size, end - offset)
            await self._copy_burst(offset, offset + size)
            offset += size
            pace.account_bytes(size)
            now = self._now()
            if self.allows_changes and (now > self._locked_until or pace.is_due(now)):
                break
        return offset

    async def _copy_burst(self, start: int, end: int) -> None:
        """Copy the blocks of a range concurrently. All writes have ended on return, also after an error."""
        began, sent = self._now(), 0

        async def copy_block(offset: int) -> None:
            nonlocal sent
            length = min(BLOCK_BYTES, end - offset)
            if not (differing := await self._differing(offset, length)):
                return
            data = await self._read(length, offset)
            if len(data) < length:
                source = self.healing.name(self.source)
                raise fail(errno.EIO, f"{source} ends at {offset + len(data)}, not at {self._size} bytes")
            targets = differing & (self.sinks if any(data) else self._holding(offset))
            await self._write(targets, data, offset)
            sent += length if targets >= self.sinks else 0

        await run_concurrently(copy_block, range(start, end, BLOCK_BYTES))
        self._bursts.record(sent, self._now() - began)  # a skipped block says nothing about the speed of the link

    async def _read(self, length: int, offset: int) -> Buffer:
        try:
            return await read_in_full(self.healing.child(self.source), self.healing.call, self.fd, length, offset)
        except OSError as error:
            if error.errno != errno.EIO or not is_disk(self.healing, self.source):
                raise
            name = self.healing.name(self.source)
            raise on_replicas(
                OSError(errno.EIO, f"cannot read the file on {name}: {error.strerror}"), [(name, errno.EIO)]
            ) from error

    async def _differing(self, offset: int, length: int) -> set[int]:
        """Return the sinks on which this block differs or may differ.

        In a file that differs everywhere, fewer and fewer blocks are compared, since comparing takes as long as
        sending.
        """
        holding = self._holding(offset) & (self._remote_sinks - self._failed_sinks)
        if self._size <= BLOCK_BYTES or not holding:
            return set(self.sinks)
        if self._uncompared_left:
            self._uncompared_left -= 1
            return set(self.sinks)
        files = {child: self.healing.copies[child].iatt for child in (self.source, *holding)}
        try:
            groups = await group_by_contents(
                self.healing.afr, self.healing.call, files, frozenset(files), offset, length
            )
        except OSError as error:  # the write will show which replica is failing
            log_ignored(log, error)
            return set(self.sinks)
        alike = next(group for group in groups if self.source in group)
        self._differing_blocks = 0 if holding <= alike else self._differing_blocks + 1
        self._uncompared_left = (
            min(self._differing_blocks - 1, UNCOMPARED_MAX) if self._differing_blocks > DIFFERING_BLOCKS_MAX else 0
        )
        return self.sinks - alike

    async def _clear(self, start: int, end: int) -> None:
        """Punch a hole in the sinks that had data in this range, or write zeros where holes are not supported."""
        holding = self._holding(start)
        if start == end or not holding:
            return
        outcomes = await self.healing.on_each(
            holding, Translator.discard, self.healing.call, self.fd, start, end - start
        )
        unable = {child for child, outcome in outcomes.items() if outcome.errno in HOLES_UNSUPPORTED}
        self._drop_failed({child: outcome for child, outcome in outcomes.items() if child not in unable})
        while start < end and (unable := unable & self._holding(start)):
            await checkpoint()
            zeros = bytes(min(BLOCK_BYTES, end - start))
            await self._write(unable, zeros, start)
            start += len(zeros)

    def _holding(self, offset: int) -> set[int]:
        """Return the sinks whose old size exceeds `offset`.

        The others have a hole there, or data that clients have written since, so they need no zeros.
        """
        return {child for child in self.sinks if self._old_iatts[child].size > offset}

    async def _write(self, children: Collection[int], data: Buffer, offset: int) -> None:
        """Write all of `data`, retrying the remainder after a short write.

        A full disk first accepts a part, and reports the error only for the remainder.
        """
        writes = [(children, 0)]
        while writes:
            children, done = writes.pop()
            rest = memoryview(data)[done:] if done else data
            outcomes = await self._on_each(children, Translator.writev, self.healing.call, self.fd, rest, offset + done)
            for child, outcome in outcomes.items():
                if outcome.value is None or wrote_all(outcome, len(rest)):
                    continue
                if 0 < outcome.value.count < len(rest):
                    writes.append(([child], done + outcome.value.count))
                else:
                    self._drop_sink(child, fail(errno.EIO, f"{outcome.value.count} of {len(rest)} bytes written"))

    async def _restore_attributes(self, child: int) -> None:
        """Restore what writing has stripped from a sink: file capabilities, setuid and setgid.

        Only those that the source also has are restored, because a client's write may have stripped them there. The
        times are set to those of the source, since a heal must not look like a modification.
        """
        healing = self.healing
        wanted, old = healing.copies[self.source].iatt, self._old_iatts[child]
        new = NewAttributes(atime_ns=wanted.atime_ns, mtime_ns=wanted.mtime_ns)
        if old.mode & SETID_BITS:
            new.mode = old.mode & 0o7777 & (wanted.mode | ~SETID_BITS)
        await self._on_each([child], Translator.setattr, healing.call_with_ctime(wanted), healing.loc, new)
        capability = self._capabilities[child]
        if child in self.sinks and capability and capability == healing.xattrs[self.source].get(CAPABILITY):
            await self._on_each([child], Translator.setxattr, healing.call, healing.loc, {CAPABILITY: capability})

    async def _on_each[**P, R](
        self, children: Collection[int], fop: Fop[P, R], *args: P.args, **kwargs: P.kwargs
    ) -> dict[int, Outcome[R]]:
        outcomes = await self.healing.on_each(children, fop, *args, **kwargs)
        self._drop_failed(outcomes)
        return outcomes

    def _drop_failed(self, outcomes: Mapping[int, Outcome[Any]]) -> None:
        for child, outcome in outcomes.items():
            if outcome.error is not None:
                self._drop_sink(child, outcome.error)

    def _drop_sink(self, child: int, error: OSError) -> None:
        self.sinks.discard(child)
        self.errors[child] = error


def wrote_all(outcome: Outcome[Written], size: int) -> bool:
    """Return whether a write succeeded in full. A short write counts as a failure."""
    return outcome.value is not None and outcome.value.count == size


async def heal_metadata(healing: HealContext, found: Callable[[Gfid], None]) -> bool:
    """Heal mode, owner, times and xattrs. Return whether there was anything to heal.

    The sources are chosen as follows:

    1. Every copy is blamed: the newest, for directories that differ only in their times and in the keys of outer afrs.
       Otherwise the one that the policy chooses. Raises SplitBrain if there is no policy or it cannot decide.
    2. Some copies are not blamed, and no change is in doubt: those copies.
    3. Some copies are not blamed, but a change is in doubt: the first of them.
    """
    if healing.compares or healing.resolving:
        await examine_target(healing, found)
        await examine_attributes(healing)
    if not healing.marked(Kind.METADATA):
        return False
    direction = healing.direction(Kind.METADATA)
    if is_split := direction.split:
        each = [frozenset((child,)) for child in sorted(healing.copies)]
        winners = latest_of_equal_directories(healing) or choose(healing, each, other_attributes(healing))
        healing.rules.setdefault(Kind.METADATA, "only the times are in conflict, and the latest win")
        direction = Direction(winners, frozenset(healing.copies) - winners)
    sources, sinks = set(direction.sources), set(direction.sinks)
    source = healing.best_source(sources - healing.file_arbiters or sources)
    if is_split:
        await keep_keys_from_above(healing, source)
    await _require_same_object(healing)
    if healing.in_doubt(Kind.METADATA, sources):
        sinks |= sources - {source}
        sources = {source}
    log_metadata_heal(healing, source, sinks)
    await healing.blame(Kind.METADATA, sources, sinks)
    errors: dict[int, OSError] = {}
    for sink in sorted(sinks):
        try:
            await _copy_attributes(healing, source, sink)
            await copy_journal_from_above(healing, source, sink)
        except OSError as error:
            errors[sink] = error
    await healing.clear_pending(Kind.METADATA, sources | (sinks - errors.keys()))
    _raise_for_unhealed(healing, errors)
    return True


def log_metadata_heal(healing: HealContext, source: int, sinks: Set[int]) -> None:
    """Log the copy of attributes: at INFO for the sinks that have different ones, and at DEBUG otherwise."""
    if not HealStep.OVERWRITE_METADATA.is_logged:
        return

    def differs(sink: int) -> bool:
        new, old = healing.copies[source].iatt, healing.copies[sink].iatt
        wanted, present = xattrs_to_share(healing.keys, healing.xattrs[source], healing.xattrs[sink])
        has_other_access = not have_same_access(healing.attributes(source), healing.attributes(sink))
        return has_other_access or new.mtime_ns != old.mtime_ns or wanted != present

    overwritten = {sink for sink in sinks if sink not in healing.created_on and differs(sink)}
    healing.log_copy(HealStep.OVERWRITE_METADATA, Kind.METADATA, overwritten, source)
    healing.log_copy(HealStep.FILL_METADATA, Kind.METADATA, sinks - overwritten, source)


async def _require_same_object(healing: HealContext) -> None:
    """Raise SplitBrain if the copies differ in symlink target or device number.

    Both are fixed at creation, and no fop changes them.
    """
    iatts = [copy.iatt for copy in healing.copies.values()]
    if len({device(iatt) for iatt in iatts}) > 1:
        raise healing.conflict("the copies are different devices")
    children = [healing.child(child) for child in healing.copies]
    if iatts[0].is_symlink and len(set(await targets(healing.call, children, healing.gfid))) > 1:
        raise healing.conflict("the copies have different targets")


async def _copy_attributes(healing: HealContext, source: int, sink: int) -> None:
    """Copy the attributes of the source to a sink."""
    wanted, present = xattrs_to_share(healing.afr.replicas.keys, healing.xattrs[source], healing.xattrs[sink])
    good = healing.attributes(source)
    has_times = source not in healing.file_arbiters  # an arbiter gets no writes, so its mtime is meaningless
    new = attributes_for(healing.attributes(sink), good, has_times)
    await set_attributes(healing, sink, healing.loc, good.iatt, new, wanted, present)
