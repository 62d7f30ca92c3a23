"""Batch heal of small files: updating stale copies and creating missing ones.

Healing one file takes dozens of fops, most of which wait for the disk or the network. In a batch, each step is sent for
many files before any reply is awaited, and one sync covers them all. There are three procedures, each with its own
numbered steps:

- `Batch` updates existing copies.
- `MissingFiles` creates missing copies together with their contents.
- `DirectCopy` does the same directly between the local disks of this process.

All three flag a copy as partial until its data is synced. Clients may change a file again before that sync, so only the
counters that were read earlier are cleared. A change that a copy misses meanwhile adds to its blame, and stays pending.

A copy that was created with its contents keeps its flag until the sources have durably cleared their blame. If the
blame outlived the flag, the next heal would take those contents for an out-of-band edit.

Only simple cases are batched. A file that is skipped or hits an error is healed individually afterwards.
"""

import errno
import os
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from itertools import islice
from typing import Any

import attrs
from attrs import define, field, frozen

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Answers,
    Buffer,
    Call,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    NewAttributes,
    Outcome,
    Translator,
    wind,
)
from volgraph.graph.admin import find_all
from volgraph.graph.features import InlineFile, features_of
from volgraph.graph.fops import Stamp, stamped
from volgraph.graph.helpers import CAPABILITY
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status.meter import call_directly
from volgraph.graph.xattr_names import HOST_XATTRS
from volgraph.graph.xdata import BATCH_FSYNC_KEY, CONTENT_KEY, MISSED_KEY, XATTR_BARRIER_KEY
from volgraph.translators.cluster.afr.mirror.changelog import (
    ARBITER_OFFSET,
    COUNTERS,
    NONE,
    ZEROS,
    Changelog,
    Kind,
    Update,
    clear,
    created_by_heal_flag,
    flag,
    settling,
    unpacked,
)
from volgraph.translators.cluster.afr.mirror.heal.attributes import (
    ALL_ATTRIBUTES,
    SETID_BITS,
    SKIP_HOST_OWNED,
    attributes_for,
)
from volgraph.translators.cluster.afr.mirror.heal.compare import xattrs_to_share
from volgraph.translators.cluster.afr.mirror.heal.decisions import IS_MISSING, HealStep
from volgraph.translators.cluster.afr.mirror.journal import NO_JOURNAL
from volgraph.translators.cluster.afr.mirror.lock_types import InodeLock
from volgraph.translators.cluster.afr.mirror.locks.held import wait_for_unlocks
from volgraph.translators.cluster.afr.mirror.query import Lookups
from volgraph.translators.cluster.afr.mirror.quorum import Copy, conflict, lacking
from volgraph.translators.cluster.afr.mirror.replica_set import ReplicaSet
from volgraph.translators.common.cluster import NEVER_SYNCED
from volgraph.translators.common.missed_changes import ALL_REPLICAS, page_of
from volgraph.translators.storage.direct_copy import CopySession, DirectCopying, StoredFile

from ..journal import contents_pre_images, matches_journal
from ..rules import later_than_accusers
from ..state import BlameMirror
from .context import HealContext, HealedFile
from .data import log_data_heal, log_metadata_heal, wrote_all
from .databases import needs_own_heal
from .renames import find_missing_name, sinks_with_archive
from .run import Run
from .sources import may_hide_an_edit

log = get_logger("afr")

# --- selecting files --------------------------------------------------------------------------------------------------
# A batch takes small files of which some copies have missed changes and the others none. Everything else goes through
# `heal_object`, including in-doubt changes, mutual blame, file capabilities and holes. So does a file in split-brain in
# an inner afr, which refuses to return its contents.

BYTES_MAX = 64 << 10
"""Larger files are healed individually."""
PAGE = 4096
"""No file system creates a smaller hole."""


def is_small_file(iatt: Iatt) -> bool:
    return iatt.is_file and iatt.size <= BYTES_MAX


@frozen
class HealNeed:
    """What the `sinks` of a file need from its `sources`."""

    sources: frozenset[int]
    sinks: frozenset[int]
    data: Buffer | None
    """The contents of the file, or None if the sinks missed only metadata changes."""
    to_write: frozenset[int]
    """The sinks whose contents differ from `data`."""
    attributes: Mapping[int, NewAttributes]
    """By sink, what is set after the contents are written. A missing file is created with its attributes."""
    xattrs: Mapping[int, Mapping[str, bytes]]
    """By sink, the xattrs that it lacks or has with a different value."""
    unrecorded: Mapping[int, frozenset[int]]
    """By sink, the arbiters of the file that it does not record yet."""


def need_of(healing: HealContext) -> HealNeed | None:
    """Return what a file needs, or None if it must be healed individually.

    Its copies must have been looked up with `CONTENT_KEY`.
    """
    copies, sinks = healing.copies, frozenset(lacking(healing.copies))
    if not _are_only_stale(healing, sinks) or may_hide_an_edit(healing) or later_than_accusers(copies):
        return None
    sources = frozenset(copies) - sinks
    if (file_arbiters := _agreed_arbiters(copies, sources)) is None:
        return None
    if (kinds := _kinds_to_heal(healing, sources, sinks)) is None:
        return None
    source = healing.best_source(sources - file_arbiters)
    iatt, data = copies[source].iatt, None
    if Kind.DATA in kinds:
        data = healing.xattrs[source].get(CONTENT_KEY, b"")
        if len(data) != iatt.size or may_have_holes(iatt, data):
            return None
    metadata_sinks = sinks if Kind.METADATA in kinds else frozenset()
    if (xattrs := _xattrs_to_set(healing, source, metadata_sinks)) is None:
        return None
    attributes = {sink: _attributes_to_set(healing, source, sink, Kind.METADATA in kinds) for sink in sinks}
    to_write = frozenset(sink for sink in sinks - file_arbiters if data is not None and not _holds(healing, sink, data))
    unrecorded = {sink: file_arbiters - copies[sink].record.file_arbiters for sink in sinks}
    return HealNeed(sources, sinks, data, to_write, attributes, xattrs, unrecorded)


def _agreed_arbiters(copies: Mapping[int, Copy], sources: frozenset[int]) -> frozenset[int] | None:
    """Return the file's arbiters if the sources agree on them, one source has data, and no sink records others."""
    arbiters, *others = {copies[source].record.file_arbiters for source in sources}
    if others or sources <= arbiters or any(copy.record.file_arbiters - arbiters for copy in copies.values()):
        return None
    return arbiters


def _kinds_to_heal(healing: HealContext, sources: frozenset[int], sinks: frozenset[int]) -> tuple[Kind, ...] | None:
    """Return the kinds of change that all sinks have missed alike, if healing those leaves them complete."""
    kinds, *others = {_kinds_missed(healing, sources, sink) for sink in sinks}
    stays_partial = Kind.DATA not in kinds and any(any(healing.copies[sink].record.incomplete) for sink in sinks)
    return None if others or Kind.ENTRY in kinds or stays_partial else kinds


def _xattrs_to_set(healing: HealContext, source: int, sinks: frozenset[int]) -> dict[int, Mapping[str, bytes]] | None:
    """Return `HealNeed.xattrs`, or None if an xattr has to be removed."""
    xattrs = dict[int, Mapping[str, bytes]]()
    for sink in sinks:
        wanted, present = xattrs_to_share(healing.keys, healing.xattrs[source], healing.xattrs[sink])
        if not present.keys() <= wanted.keys():
            return None
        xattrs[sink] = {name: value for name, value in wanted.items() if present.get(name) != value}
    return xattrs


def _attributes_to_set(healing: HealContext, source: int, sink: int, missed_metadata: bool) -> NewAttributes:
    """Return the source's times, and its mode and owner if the sink has missed a change of them."""
    old = healing.attributes(sink)
    new = attributes_for(old, healing.attributes(source))
    if not missed_metadata or (new.mode, new.uid, new.gid) == (old.iatt.mode & 0o7777, old.iatt.uid, old.iatt.gid):
        new.mode = new.uid = new.gid = None
    return new


def need_of_missing(healing: HealContext, sinks: frozenset[int]) -> HealNeed | None:
    """Return what the `sinks` that lack a file need, or None if it must be created individually.

    All other copies must have been looked up with `CONTENT_KEY`.
    """
    copies = healing.copies
    if healing.compares or copies.keys() | sinks != set(range(len(healing.afr.children))) or copies.keys() & sinks:
        return None
    if conflict([copy.iatt for copy in copies.values()]) or _is_special(healing):
        return None
    if lacking(copies) - sinks or any(any(copy.record.dirty) for copy in copies.values()):
        return None
    source = healing.best_source(copies)
    iatt, data = copies[source].iatt, healing.xattrs[source].get(CONTENT_KEY, b"")
    xattrs, _ = xattrs_to_share(healing.afr.replicas.keys, healing.xattrs[source], {})
    only_users = all(name.startswith("user.") for name in xattrs)
    plain = iatt.is_file and iatt.nlink == 1 and not iatt.mode & SETID_BITS and only_users
    if not plain or len(data) != iatt.size or may_have_holes(iatt, data):
        return None
    return HealNeed(frozenset(copies), sinks, data, sinks, {}, dict.fromkeys(sinks, xattrs), {})


def _kinds_missed(healing: HealContext, sources: Collection[int], sink: int) -> tuple[Kind, ...]:
    blame = [healing.copies[source].record.pending[sink] for source in sources]
    return tuple(kind for kind in Kind if any(counters[kind] for counters in blame))


def _are_only_stale(healing: HealContext, sinks: frozenset[int]) -> bool:
    """Return whether this is a file of which the `sinks` have missed changes and all other copies none."""
    copies = healing.copies
    if healing.compares or not sinks or len(copies) < len(healing.afr.children) or not copies.keys() > sinks:
        return False
    iatts = [copy.iatt for copy in copies.values()]
    if not iatts[0].is_file or conflict(iatts):
        return False
    if _is_special(healing):
        return False
    # A sink may be dirty from a change that it missed. The sources determine the outcome.
    if any(copies[sink].record.accuses if sink in sinks else any(copies[sink].record.dirty) for sink in copies):
        return False
    return not any(copies[sink].iatt.mode & SETID_BITS for sink in sinks)


def _is_special(healing: HealContext) -> bool:
    """Return whether a copy has xattrs that require an individual heal."""
    special = {CAPABILITY, *healing.afr.replicas.keys.moved}
    return not all(map(special.isdisjoint, healing.xattrs.values()))


def _holds(healing: HealContext, child: int, data: Buffer) -> bool:
    """Return whether a copy's contents equal `data`."""
    there: Any = healing.xattrs[child].get(CONTENT_KEY, b"")
    return healing.copies[child].iatt.size == len(data) and bytes(there) == bytes(data)


def may_have_holes(iatt: Iatt, data: Buffer) -> bool:
    return iatt.blocks * 512 < iatt.size and any(not any(data[at : at + PAGE]) for at in range(0, len(data), PAGE))


# --- updating existing copies -----------------------------------------------------------------------------------------
# 1. Lock the files against other healers. Skip any that is busy.
# 2. Flag each copy that will be overwritten as partial, and sync the flag. A new file has had the flag since its
#    creation, and only a brick that stores counters separately from its files syncs it. Skip any file that was edited
#    out of band.
# 3. Lock the files against clients too.
# 4. Inspect all copies. Skip any file that is not a simple case (see `need_of`).
# 5. Journal the sinks as heal targets, so that a killed heal leaves nothing that looks like an out-of-band edit. The
#    sinks are already blamed.
# 6. Write the data and the attributes.
# 7. Let clients change the files again. Other healers stay locked out.
# 8. When the batch is full or has taken `BATCH_SECONDS`, sync what was written.
# 9. Clear the counters read in step 4, and sync again.

LOCKED_MAX = 32
"""The number of files locked against clients at a time. They stay locked for about 20 ms on a local disk."""
BATCH_SECONDS = 0.1
"""A batch accepts no more files after this time. A client that removes one of them waits for the batch to end."""
BATCH_MAX = 512


@define(eq=False)
class SmallFile:
    """One file of a batch."""

    healing: HealContext
    lock: InodeLock
    """Covers all data and the attributes."""
    locked_on: Collection[int]
    """The children on which the file is locked."""
    locked: set[str] = field(factory=set)
    """The domains in which the lock may be held."""
    answers: list[Outcome[Any]] = field(factory=list)
    """The outcomes of the last step, in the order in which the children were called."""
    need: HealNeed = field(init=False)

    @property
    def fd(self) -> Fd:
        return Fd(self.healing.gfid, os.O_RDWR)


def _blaming_sources(file: SmallFile) -> list[int]:
    """Return the sources that were blaming other copies."""
    return [child for child in file.need.sources if file.healing.copies[child].record.accuses]


type SendStep = Callable[[SmallFile, Answers[Any]], object]
"""Sends the requests of one step for one file."""


def can_batch_heal(afr: BlameMirror, run: Run) -> bool:
    """Return whether small files may be healed in batches.

    They may not if a replica at any level is offline, suspect or shared with other clients, or during a scrub or the
    resolution of split-brains.
    """
    return not (run.request.is_scrub or run.request.resolving) and all(map(_is_healthy, (afr, *afr.afrs_below)))


def _is_healthy(afr: ReplicaSet) -> bool:
    doubtful = afr.suspects.children or afr.suspects.rebuilding or afr.choice.shared
    return not doubtful and afr.replicas.all_online


async def heal_batch(afr: BlameMirror, run: Run, waiting: dict[Gfid, None]) -> tuple[list[HealedFile], list[Gfid]]:
    """Heal one batch of files, taken from `waiting`.

    Return those that were healed, and those that must be healed individually.
    """
    batch, taken = Batch(afr, run), list[Gfid]()
    now = afr.seams.clock.monotonic
    end = now() + BATCH_SECONDS
    try:
        while waiting and len(taken) < BATCH_MAX and now() < end:
            some = list(islice(waiting, LOCKED_MAX))
            for gfid in some:
                del waiting[gfid]
            taken += some
            with afr.protocol.transactions.released(some):
                await batch.copy(some)
            await checkpoint()
        healed = await batch.clear_pending()
    finally:
        await batch.unlock(batch.files)
    done = {file.gfid for file in healed}
    return healed, [gfid for gfid in taken if gfid not in done]


@define(eq=False)
class Batch:
    """Files that are healed together."""

    afr: BlameMirror
    run: Run
    files: list[SmallFile] = field(init=False, factory=list)
    """The files that are locked."""
    call: Call = field(init=False)
    _epoch: int = field(init=False)
    """The membership epoch at the start."""
    _departures: list[int] = field(init=False)

    def __attrs_post_init__(self) -> None:
        self.call = attrs.evolve(self.afr.replicas.own_call(), attributes=False)
        self._epoch, self._departures = self.afr.replicas.epoch, self.afr.replicas.departures

    # --- copying -----------------------------------------------------------------------------------------------------

    async def copy(self, gfids: Iterable[Gfid]) -> None:
        """Run steps 1 to 7 for these files. Skipped files are unlocked again."""
        everywhere = range(len(self.afr.children))
        new = [self._file(gfid, everywhere) for gfid in gfids]
        files = await self._locked(new, self.afr.healing_domain)
        files = await self._flag_partial_copies(files)
        files = await self._locked(files, self.afr.stored_name)
        files = [file for file in await self._inspected(files) if self._is_flagged(file)]
        files = await self._each(files, self._journal_heal_targets)
        if HealStep.OVERWRITE_DATA.is_logged:
            for file in files:
                self._log(file)
        files = await self._each(files, self._shorten)
        files = await self._each(files, self._write)
        files = [file for file in files if all(wrote_all(each, len(file.need.data or b"")) for each in file.answers)]
        files = await self._each(files, self._set_xattrs)
        files = await self._each(files, self._set_attributes)
        self.run.pace.account_bytes(sum(len(file.need.data or b"") for file in files))
        await self.unlock(new, self.afr.stored_name)
        await self.unlock([file for file in new if file not in files])
        self.files = [file for file in self.files if file.locked]

    def _log(self, file: SmallFile) -> None:
        healing, need = file.healing, file.need
        source = min(need.sources - healing.file_arbiters)
        healing.created_on = self.run.findings.empty_files.get(healing.gfid, ())
        if need.data is not None:
            log_data_heal(healing, source, need.to_write)
        log_metadata_heal(healing, source, need.xattrs.keys())

    def _file(self, gfid: Gfid, locked_on: Collection[int]) -> SmallFile:
        """Add a file to the batch."""
        file = SmallFile(HealContext(self.afr, gfid, self.call, self.run), InodeLock(Loc(gfid), Flock()), locked_on)
        self.files.append(file)
        return file

    async def _each(
        self,
        files: Sequence[SmallFile],
        send: SendStep,
        harmless: Collection[int] = (),
        answers: Answers[Any] | None = None,
    ) -> list[SmallFile]:
        """Run one step for all files concurrently. Return those that hit no error other than `harmless` ones."""
        if self.afr.replicas.departures != self._departures:  # a replica has lost the locks, and may be back
            for file in files:
                file.answers = []
            return []
        answers = Answers() if answers is None else answers
        ends = list[int]()
        for file in files:
            send(file, answers)
            ends.append(len(answers.outcomes))
        outcomes, start = await self.afr.fencing.gather(answers, self.afr.replicas.up), 0
        for file, end in zip(files, ends, strict=True):
            file.answers, start = outcomes[start:end], end
        if all(each.error is None for each in outcomes):
            return list(files)
        for each in outcomes:
            if each.error is not None and each.errno not in harmless:
                log_ignored(log, each.error)  # the file is healed individually
        return [file for file in files if all(each.ok or each.errno in harmless for each in file.answers)]

    def _nodes(self, children: Collection[int]) -> list[Translator]:
        return [self.afr.children[child] for child in sorted(children)]

    @property
    def _inspection_xdata(self) -> dict[str, int]:
        """The xdata of the lookup that inspects a locked file."""
        return {**ALL_ATTRIBUTES, **self.afr.replicas.keys.asked, **settling(Kind.DATA, Kind.METADATA)}

    async def _inspected(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Inspect the files, and return the simple cases with their `need` set."""
        asked = self._inspection_xdata
        asking = self.call.with_xdata(asked)
        asking_for_bytes = self.call.with_xdata({CONTENT_KEY: BYTES_MAX, **asked})

        inline = [features_of(node).inline_contents for node in self.afr.children]

        def send(file: SmallFile, to: Answers[Any]) -> None:
            empty = self.run.findings.empty_files.get(file.healing.gfid, ())
            for child, node in enumerate(self.afr.children):
                call = asking_for_bytes if inline[child] and child not in empty else asking
                to.wind([node], Translator.lookup, call, file.healing.loc)

        files = await self._each(files, send)
        for file in files:
            file.healing.update_copies(Lookups(enumerate(file.answers)).definite())
        for child in (child for child, is_inline in enumerate(inline) if not is_inline):
            files = await self._read_on(child, files)
        if not can_batch_heal(self.afr, self.run):  # an inner afr replies even if it has just lost a replica
            return []
        simple = list[SmallFile]()
        for file in files:
            need = need_of(file.healing)
            if need is not None:
                file.need = need
                simple.append(file)
        return simple

    async def _read_on(self, child: int, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Fetch the contents with `readv`, since a lookup would bypass a cipher below this child."""

        def send(file: SmallFile, to: Answers[Any]) -> None:
            iatt = file.healing.found[child].iatt
            may_have_data = iatt.size or self.afr.afrs_below  # an inner split-brain may show its empty version
            if is_small_file(iatt) and may_have_data:
                to.wind(self._nodes([child]), Translator.readv, self.call, Fd(iatt.gfid), iatt.size, 0)

        files = await self._each(files, send)
        for file in files:
            for answer in file.answers:
                file.healing.xattrs[child][CONTENT_KEY] = bytes(answer.reply.data)
        return files

    async def _flag_partial_copies(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Run step 2. No client has to wait for this sync."""
        new = [file for file in files if file.healing.gfid in self.run.findings.empty_files]
        old = await self._skip_edited(await self._inspected([file for file in files if file not in new]))
        marked = await self._synced(await self._each(old, self._flag_partial), self._sinks_with_data)
        return await self._sync_partial_flags(new + marked)

    async def _sync_partial_flags(self, files: list[SmallFile]) -> list[SmallFile]:
        """Sync the flags of new files, so that a power loss cannot keep some of the data and lose the flag.

        One sync per replica covers all its files.
        """
        if not self.afr.ensure_durability:
            return files
        asking, answers = self.call.with_xdata({XATTR_BARRIER_KEY: 1}), Answers[Any]()
        one = {child: file for file in files for child in self.run.findings.empty_files.get(file.healing.gfid, ())}
        for child, file in one.items():
            answers.wind(self._nodes([child]), Translator.fsync, asking, file.fd, 0)
        outcomes = zip(one, await self.afr.fencing.gather(answers, self.afr.replicas.up), strict=True)
        failed = {child for child, each in outcomes if not each.ok and each.errno not in NEVER_SYNCED}
        return [file for file in files if failed.isdisjoint(self.run.findings.empty_files.get(file.healing.gfid, ()))]

    async def _skip_edited(self, files: Sequence[SmallFile]) -> list[SmallFile]:
        """Skip each file of which a copy that would be overwritten was edited or renamed out of band."""

        def send(file: SmallFile, to: Answers[Any]) -> None:
            if self._sinks_with_data(file):
                asking = self.call.with_xdata({MISSED_KEY: page_of(file.healing.gfid)})
                to.wind(self._nodes(file.need.sources), Translator.getxattr, asking, ROOT_LOC, MISSED_KEY)

        return [file for file in await self._each(files, send, NO_JOURNAL) if await self._is_as_recorded(file)]

    def _sinks_with_data(self, file: SmallFile) -> list[int]:
        """Return the sinks that have data which would be overwritten."""
        return [child for child in file.need.to_write if file.healing.copies[child].iatt.size]

    async def _is_as_recorded(self, file: SmallFile) -> bool:
        pre_images = contents_pre_images(answer.value for answer in file.answers if answer.value is not None)
        for child in self._sinks_with_data(file):
            pre_image = pre_images.get(self.afr.replicas.keys.tag(child), pre_images.get(ALL_REPLICAS))
            if not await matches_journal(self.afr, child, file.healing.copies, pre_image):
                return False
            if pre_image is not None and pre_image.is_ours:
                file.healing.heal_targets |= {child}
        source, sinks = min(file.need.sources), file.need.to_write
        with best_effort(log):  # the file is healed individually
            is_renamed = await find_missing_name(file.healing, source, sinks) is not None
            if is_renamed or await sinks_with_archive(file.healing, source, sinks):
                return False
            return not await needs_own_heal(file.healing, sinks)
        return False

    # --- steps for one file ------------------------------------------------------------------------------------------

    def _journal_heal_targets(self, file: SmallFile, to: Answers[Any]) -> None:
        """Journal the sinks as heal targets, even those that already have the data: their times are about to change."""
        gfid = file.healing.gfid
        sinks = file.need.sinks - self.run.findings.empty_files.get(gfid, set())
        if sinks and file.need.data is not None:
            update = self.afr.replicas.keys.heal_targets(gfid, sorted(sinks))
            update.send(to, self._nodes(file.need.sources), self.call, file.healing.loc)

    def _flag_partial(self, file: SmallFile, to: Answers[Any]) -> None:
        unflagged = [child for child in file.need.to_write if not any(file.healing.copies[child].record.incomplete)]
        flag(self.afr.replicas.keys.incomplete).send(to, self._nodes(unflagged), self.call, file.healing.loc)

    def _is_flagged(self, file: SmallFile) -> bool:
        """Return whether all copies to be written are flagged as partial.

        They may not be if, for example, a client has changed the file since step 2.
        """
        return all(any(file.healing.copies[child].record.incomplete) for child in file.need.to_write)

    def _shorten(self, file: SmallFile, to: Answers[Any]) -> None:
        size = len(file.need.data or b"")
        longer = [child for child in file.need.to_write if file.healing.copies[child].iatt.size > size]
        to.wind(self._nodes(longer), Translator.ftruncate, self.call, file.fd, size)

    def _write(self, file: SmallFile, to: Answers[Any]) -> None:
        if file.need.data:
            to.wind(self._nodes(file.need.to_write), Translator.writev, self.call, file.fd, file.need.data, 0)

    def _set_xattrs(self, file: SmallFile, to: Answers[Any]) -> None:
        for child, values in sorted(file.need.xattrs.items()):
            if values:
                to.wind(self._nodes([child]), Translator.setxattr, self.call, file.healing.loc, values)

    def _set_attributes(self, file: SmallFile, to: Answers[Any]) -> None:
        healing = file.healing
        source = healing.copies[healing.best_source(file.need.sources - healing.file_arbiters)].iatt
        call = stamped(self.call.with_xdata(SKIP_HOST_OWNED), source.ctime_ns, 0)  # GlusterFS bricks take this ctime
        for child, new in sorted(file.need.attributes.items()):
            to.wind(self._nodes([child]), Translator.setattr, call, healing.loc, new)

    # --- clearing counters -------------------------------------------------------------------------------------------

    async def clear_pending(self) -> list[HealedFile]:
        """Run steps 8 and 9, and return the healed files."""
        files = await self._synced(self.files, lambda file: file.need.sinks)
        if self.afr.replicas.epoch != self._epoch:
            return []  # membership changed: a child may have lost power, and with it the writes before the sync
        files = await self._each(files, partial(self._clear_counters, on_new=False))
        for file in files:
            self.afr.replicas.invalidate(file.healing.gfid)
        await self._each(list(filter(self._is_still_blamed, files)), self._journal_heal_targets)
        files = await self._synced(files, _blaming_sources)
        healed = [file.healing for file in await self._each(files, partial(self._clear_counters, on_new=True))]
        for each in healed:
            self.afr.replicas.invalidate(each.gfid)
        return [HealedFile(each.gfid, *each.roles()) for each in healed]

    def _is_still_blamed(self, file: SmallFile) -> bool:
        """Return whether a copy that this heal created is still blamed after the counters were cleared.

        The journal then still has the pre-image from before the copy was recreated, and the next heal would take its
        contents for an out-of-band edit.
        """
        keys, copies = self.afr.replicas.keys, file.healing.copies
        made = [keys.pending[child] for child in file.need.sinks if copies[child].record.created_by_heal]
        return any(unpacked(each.reply.values.get(key))[Kind.DATA] for each in file.answers for key in made)

    async def _synced(self, files: list[SmallFile], which: Callable[[SmallFile], Collection[int]]) -> list[SmallFile]:
        """Sync each file on the children that `which` selects. Return the files for which that succeeded."""
        gathered = self.call.with_xdata({BATCH_FSYNC_KEY: 1})

        def send(file: SmallFile, to: Answers[Any]) -> None:
            to.wind(self._nodes(which(file)), Translator.fsync, gathered, file.fd, 0)

        return await self._each(files, send, NEVER_SYNCED) if self.afr.ensure_durability else files

    def _clear_counters(self, file: SmallFile, to: Answers[Any], on_new: bool) -> None:
        """Subtract the counters that were read, which concern only the sinks that are now healed.

        `on_new` selects the copies that a heal created with their contents, or else all others. The same xattrop
        records the file's arbiters on a sink.
        """
        keys = self.afr.replicas.keys
        for child, copy in sorted(file.healing.copies.items()):
            marks = {**copy.record.marks(keys), keys.incomplete: copy.record.incomplete}
            update = clear(marks) | Update(keys.arbiter_markers(file.need.unrecorded.get(child, ())))
            if update and copy.record.created_by_heal == on_new:
                update.send(to, self._nodes([child]), self.call, file.healing.loc)

    # --- locks -------------------------------------------------------------------------------------------------------

    async def _locked(self, files: Sequence[SmallFile], domain: str) -> list[SmallFile]:
        """Lock the files against other healers or against clients, without blocking. Busy files are skipped."""
        answers: Answers[Any] = Answers()

        def send(file: SmallFile, to: Answers[Any]) -> None:
            file.lock.take(to, self._nodes(file.locked_on), self.call, domain, wait=False)
            file.locked.add(domain)

        try:
            return await self._each(files, send, answers=answers)
        finally:
            if not answers.complete:
                self.afr.tasks.start(self._unlock_once_granted(files, domain, answers))

    async def _unlock_once_granted(self, files: Sequence[SmallFile], domain: str, answers: Answers[Any]) -> None:
        """Unlock after a cancellation with lock requests in flight, which a child may grant after the first unlocks."""
        await answers.all()
        for file in files:
            file.locked = {domain}
        await self.unlock(files)

    async def unlock(self, files: Iterable[SmallFile], domain: str = "") -> None:
        """Release the locks of one domain, or of both.

        All unlocks are sent before anything is awaited, so cancellation cannot leak a lock.
        """
        answers: Answers[Any] = Answers()
        for file in files:
            for each in sorted(file.locked) if not domain else file.locked & {domain}:
                self.afr.fencing.unlock(answers, file.locked_on, file.lock, self.call, each)
                file.locked.remove(each)
        await wait_for_unlocks(self.afr, answers)


# --- creating missing copies ------------------------------------------------------------------------------------------
# A heal normally creates an object empty and fills it later. That takes twenty fops for a small file, and most files
# that a new disk lacks are small. So they are created complete, in batches, while their directory is healed:
#
# 1. Lock the files against other healers and against clients, on the replicas that have them.
# 2. Read each file and its attributes there. Skip any that is not a simple case (see `need_of_missing`).
# 3. Create it with a single `mknod` on the replicas that lack it. The new copy is flagged as partial, because a power
#    loss may keep its name and lose its data.
# 4. Let clients change the files again. Other healers stay locked out.
# 5. Sync the new files, once per batch. Then clear the counters read in step 2, sync that, and clear the flag of
#    step 3.
#
# This heal never blames such a copy, and need not: if the healer is killed, the copy's own flag brings it to the next
# heal.
#
# A file that is skipped or hits an error is created empty and filled later.


@frozen
class MissingFile:
    """A file that some children lack at its proper location."""

    gfid: Gfid
    place: Loc
    lacked_by: frozenset[int]


def can_create_with_data(afr: BlameMirror, run: Run) -> bool:
    """Return whether small files may be created together with their contents.

    They may not if a child does not support that or is an arbiter. Nor if the spec omits a replica, since what that
    replica has missed must be journaled on the new copies too.
    """
    return can_batch_heal(afr, run) and features_of(afr).inline_contents and not afr.replicas.left_out


@define(eq=False)
class MissingFiles(Batch):
    """Creates the missing files of one directory, whose entries must be locked."""

    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are now in sync on all replicas."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were created on any child, whether healed or not."""
    _missing: dict[Gfid, MissingFile] = field(init=False, factory=dict)
    _refused: bool = field(init=False, default=False)
    """True if a brick cannot create files with their contents in this directory."""

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Run steps 1 to 4. Return the (name, child) pairs that were created."""
        made, left = set[tuple[bytes, int]](), iter(files)
        while not (self._refused or self.run.findings.cannot_create_with_data) and (
            some := list(islice(left, LOCKED_MAX))
        ):
            self._missing = {each.gfid: each for each in some}
            with self.afr.protocol.transactions.released(self._missing.keys()):
                made |= await self._make(some)
            if len(self.files) >= BATCH_MAX:
                await self.end()
            await self.run.pace.yield_to_callers(self.afr)
        return made

    async def end(self) -> None:
        """Run step 5. A file that is not healed by then keeps its counters and is healed individually."""
        self.healed += await self.clear_pending()
        await self.unlock_all()

    async def unlock_all(self) -> None:
        await self.unlock(self.files)
        self.files = []

    async def _make(self, missing: Sequence[MissingFile]) -> set[tuple[bytes, int]]:
        everywhere = frozenset(range(len(self.afr.children)))
        new = [self._file(each.gfid, everywhere - each.lacked_by) for each in missing]
        files = await self._locked(await self._locked(new, self.afr.healing_domain), self.afr.stored_name)
        files = await self._each(files, self._send_lookups)
        files = list(filter(self._is_simple, files)) if can_batch_heal(self.afr, self.run) else []
        complete = await self._each(files, self._create)
        errors = {answer.errno for file in files for answer in file.answers if not answer.ok}
        self._refused = bool(errors & {errno.EOPNOTSUPP, errno.ENOSYS})
        self.run.findings.cannot_create_with_data = errno.ENOSYS in errors
        for file in complete:
            place = self._missing[file.healing.gfid].place
            self.afr.heal_log.record(HealStep.CREATE, place, file.need.sinks, file.need.sources, IS_MISSING)
        self.run.pace.account_bytes(sum(len(file.need.data or b"") for file in complete))
        await self.unlock(new, self.afr.stored_name)
        await self.unlock([file for file in new if file not in complete])
        self.files = [file for file in self.files if file.locked]
        made = [
            (file.healing.gfid, child)
            for file in files
            if file.answers
            for child, answer in zip(sorted(file.need.sinks), file.answers, strict=True)
            if answer.ok
        ]
        self.begun |= {gfid for gfid, _ in made}
        return {(self._missing[gfid].place.name, child) for gfid, child in made}

    def _send_lookups(self, file: SmallFile, to: Answers[Any]) -> None:
        asking = self.call.with_xdata({CONTENT_KEY: BYTES_MAX, **self._inspection_xdata})
        to.wind(self._nodes(file.locked_on), Translator.lookup, asking, file.healing.loc)

    def _is_simple(self, file: SmallFile) -> bool:
        healing, sinks = file.healing, self._missing[file.healing.gfid].lacked_by
        healing.update_copies(Lookups(zip(sorted(file.locked_on), file.answers, strict=True)).definite())
        need = need_of_missing(healing, sinks)
        if need is None:
            return False
        file.need = need
        source = healing.copies[healing.best_source(need.sources)].iatt
        for sink in sinks:
            nothing = [NONE] * len(self.afr.replicas.keys.pending)
            healing.found[sink] = Copy(source, Changelog(nothing, incomplete=created_by_heal_flag(source)))
        healing.blamed |= sinks
        return True

    def _create(self, file: SmallFile, to: Answers[Any]) -> None:
        need, source = file.need, file.healing.copies[file.healing.best_source(file.need.sources)].iatt
        new = InlineFile(need.data or b"", source.uid, source.gid, source.atime_ns, source.mtime_ns)
        mark = {self.afr.replicas.keys.incomplete: COUNTERS.pack(*created_by_heal_flag(source))}
        xattrs = {"gfid-req": source.gfid, **mark, **new.xdata}
        place = self._missing[source.gfid].place
        for child, own in sorted(need.xattrs.items()):
            making = stamped(self.call.with_xdata({**own, **xattrs}), source.ctime_ns, Stamp.ALL)
            to.wind(self._nodes([child]), Translator.mknod, making, place, source.mode, 0, 0)


# --- direct brick-to-brick copy ---------------------------------------------------------------------------------------
# Missing small files are copied directly when all replicas are `DirectCopying` bricks of this process:
#
# 1. Read a file and build its new copies within one step of the event loop, so that no lock against clients is needed.
#    The new copies have no name yet and are flagged as partial. Lock the file against other healers.
# 2. A brick that stores counters separately from its files syncs them. Otherwise a power loss could keep a name and
#    lose the flag.
# 3. Give the copies their names.
# 4. Sync them, once per batch. Then clear the counters that were read, sync that, and clear the flag of step 1.
#
# Clients may change the file at any time after step 1. A change that a copy misses then adds to its blame, and so stays
# pending.
#
# Only the simplest case is handled: the file is not locked, and its counters blame only replicas that lack it. Any
# other file, and any that hits an error, is left to `MissingFiles`.

SYNCED_MIN = 8
"""Fewer files are not worth the sync of step 2. They are filled later, along with those of other directories."""


@define
class CopiedFile(HealedFile):
    """One file of a batch."""

    place: Loc
    marks: dict[int, Mapping[str, bytes]]
    """By child, the counters that the heal will clear."""


@define(eq=False)
class DirectCopy:
    """Copies the missing files of one directory, whose entries must be locked."""

    afr: BlameMirror
    run: Run
    files: list[CopiedFile] = field(init=False, factory=list)
    """The files that have their names but are not synced yet."""
    healed: list[HealedFile] = field(init=False, factory=list)
    """The files that are now in sync on all replicas."""
    begun: set[Gfid] = field(init=False, factory=set)
    """The files that were created on any child, whether healed or not."""
    _sessions: list[CopySession] = field(init=False)
    _call: Call = field(init=False)
    _epoch: int = field(init=False)
    """The membership epoch at the start."""

    def __attrs_post_init__(self) -> None:
        self._call = attrs.evolve(self.afr.replicas.own_call(), attributes=False)
        bricks = find_all(self.afr.children, DirectCopying).values()
        self._sessions = [*filter(None, (brick.copy_session(self._call, self.afr.healing_domain) for brick in bricks))]
        self._epoch = self.afr.replicas.epoch

    def _is_usable(self) -> bool:
        """Return whether every child has a valid session. The answer holds until the next await.

        It is False once membership has changed: a child may have lost power, and with it what was written.
        """
        afr = self.afr
        is_usual = afr.replicas.epoch == self._epoch and not afr.fencing.fenced and not afr.replicas.keys.arbiters
        return is_usual and sum(session.is_valid for session in self._sessions) == len(afr.children)

    # --- copying -----------------------------------------------------------------------------------------------------

    async def make(self, files: Iterable[MissingFile]) -> set[tuple[bytes, int]]:
        """Create the missing files. Return the (name, child) pairs that were created."""
        made, left = set[tuple[bytes, int]](), iter(files)
        while self._is_usable() and (some := list(islice(left, LOCKED_MAX))):
            barriers = {child for each in some for child in each.lacked_by if self._sessions[child].needs_barrier}
            if not self._accept(some[0].place.parent) or (barriers and len(some) < SYNCED_MIN):
                break
            made |= await self._make(some, barriers)
            if len(self.files) >= BATCH_MAX:
                await self.end()
            await self.run.pace.yield_to_callers(self.afr)
        return made

    def _accept(self, directory: Gfid) -> bool:
        with best_effort(log):
            return all(session.accepts(directory) for session in self._sessions)
        return False

    async def _make(self, some: list[MissingFile], barriers: set[int]) -> set[tuple[bytes, int]]:
        """Run steps 1 to 3. The children in `barriers` need step 2."""
        staged, made = list[CopiedFile](), set[tuple[bytes, int]]()
        try:
            for missing in some:
                with best_effort(log):
                    if (file := self._stage(missing)) is not None:
                        staged.append(file)
            if staged and await self._synced(barriers, XATTR_BARRIER_KEY) and self._is_usable():
                for file in staged:
                    with best_effort(log):
                        for child in sorted(file.sinks):
                            self._sessions[child].publish(file.gfid)
                            made.add((file.place.name, child))
                            self.begun.add(file.gfid)
                        self.files.append(file)
                        self.afr.heal_log.record(HealStep.CREATE, file.place, file.sinks, file.sources, IS_MISSING)
        finally:
            for session in self._sessions:
                session.discard_staged()
        return made

    def _stage(self, missing: MissingFile) -> CopiedFile | None:
        """Run step 1. Return None if the file is not a simple case."""
        gfid, sinks, keys, sessions = missing.gfid, missing.lacked_by, self.afr.replicas.keys, self._sessions
        if gfid in self.run.findings.to_compare or any(session.is_locked(gfid) for session in sessions):
            return None
        sources, marks, first = frozenset(range(len(sessions))) - sinks, dict[int, Mapping[str, bytes]](), None
        for child in sorted(sources):
            stored = call_directly(self.afr.children[child], "direct_read", sessions[child].read, gfid, BYTES_MAX)
            if stored is None or (blame := self._blame_of(stored, sinks)) is None:
                return None
            marks[child], first = blame, first or stored
        if first is None or first.iatt.mode & SETID_BITS or may_have_holes(first.iatt, first.contents):
            return None
        created = {keys.incomplete: COUNTERS.pack(*created_by_heal_flag(first.iatt))}
        xattrs = {key: value for key, value in first.xattrs.items() if key.startswith("user.")} | created
        for child in sinks:
            file = StoredFile(first.iatt, xattrs, first.contents)
            call_directly(self.afr.children[child], "direct_write", sessions[child].stage, missing.place, file)
            marks[child] = created
        for child in sources:
            sessions[child].lock(gfid)
        self.run.pace.account_bytes(len(first.contents))
        return CopiedFile(gfid, sinks, sources, missing.place, marks)

    def _blame_of(self, file: StoredFile, sinks: Collection[int]) -> Mapping[str, bytes] | None:
        """Return the counters with which a copy blames the `sinks`.

        Return None if it has any other counters, or replicated xattrs outside the `user.` namespace.
        """
        keys, marks = self.afr.replicas.keys, {}
        for key, value in file.xattrs.items():
            if key not in keys.asked:
                if not key.startswith("user.") and key not in HOST_XATTRS:
                    return None
            elif value != ZEROS:
                is_blame = key in keys.pending and unpacked(value)[Kind.DATA] < ARBITER_OFFSET
                if not is_blame or keys.pending.index(key) not in sinks:
                    return None
                marks[key] = value
        return marks

    # --- clearing counters -------------------------------------------------------------------------------------------

    async def end(self) -> None:
        """Run step 4. A file that is not healed by then keeps its counters and is healed individually."""
        sinks = {child for file in self.files for child in file.sinks}
        if await self._synced(sinks, BATCH_FSYNC_KEY) and self._is_usable():
            files = await self._clear_counters(self.files, lambda file: file.sources)
            blaming = {child for file in files for child in file.sources if file.marks[child]}
            if await self._synced(blaming, BATCH_FSYNC_KEY) and self._is_usable():
                files = await self._clear_counters(files, lambda file: file.sinks)
                self.healed += [HealedFile(file.gfid, file.sinks, file.sources) for file in files]
        await self.unlock_all()

    async def _clear_counters(
        self, files: list[CopiedFile], which: Callable[[CopiedFile], Collection[int]]
    ) -> list[CopiedFile]:
        """Clear the counters on the children that `which` selects. Return the files for which that succeeded.

        If a client has changed a file meanwhile, only the values that were read are subtracted. These bricks reply
        without suspending.
        """
        failed = set[Gfid]()
        for file in files:
            self.afr.replicas.invalidate(file.gfid)
        for child, session in enumerate(self._sessions):
            marked = [file for file in files if child in which(file) and file.marks[child]]
            unchanged = {file.gfid: file.marks[child] for file in marked if session.can_clear(file.gfid)}
            try:
                if unchanged:
                    session.clear_counters(unchanged)
            except OSError as error:
                log_ignored(log, error)
                failed.update(unchanged)
            for file in [file for file in marked if file.gfid not in unchanged]:
                try:
                    await self._subtract(child, file)
                except OSError as error:
                    log_ignored(log, error)
                    failed.add(file.gfid)
        return [file for file in files if file.gfid not in failed]

    async def _subtract(self, child: int, file: CopiedFile) -> None:
        update = clear({key: unpacked(value) for key, value in file.marks[child].items()})
        left = await update.store(self.afr.children[child], self._call, Loc(file.gfid))
        if child in file.sources and any(unpacked(value)[Kind.DATA] for value in left.values()):
            answers = Answers[Any]()  # or the next heal would take the new copies for out-of-band edits
            sources = [self.afr.children[source] for source in sorted(file.sources)]
            self.afr.replicas.keys.heal_targets(file.gfid, file.sinks).send(
                answers, sources, self._call, Loc(file.gfid)
            )
            await answers.all()

    async def _synced(self, children: Collection[int], key: str) -> bool:
        """Sync these children and return whether all succeeded. With either `key`, one fsync covers a whole brick."""
        if not children or not self.afr.ensure_durability:
            return True
        nodes = [self.afr.children[child] for child in sorted(children)]
        answers = wind(nodes, Translator.fsync, self._call.with_xdata({key: 1}), Fd(ROOT_GFID), 0)
        return all(each.ok for each in await self.afr.fencing.gather(answers, self.afr.replicas.up))

    async def unlock_all(self) -> None:
        """Release all locks. This never suspends, so cancellation cannot leak one."""
        for session in self._sessions:
            session.release()
        self.files = []
