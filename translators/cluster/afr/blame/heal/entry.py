"""Entry self-heal: bringing the entries of a directory in sync.

Objects that were created out of band are first assigned a gfid (see `Adoption`). `reconcile.entry.plan_entry` then
decides each name separately. Finally the plans are carried out: objects that are in the way are moved or removed, and
missing ones are put in place (see `EntryActions`). A damaged object counts neither as a version nor as a deletion.
"""

import errno
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Any

import attrs
from attrs import define, field

from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Entry, Gfid, Iatt, Loc, ObjectsChanged, Translator, host
from volgraph.graph.errors import ABSENT, DAMAGED, UNUSABLE
from volgraph.graph.healing import Conflict
from volgraph.graph.helpers import NO_FILES
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.replies import FILE
from volgraph.graph.runtime.concurrency import CONCURRENCY, run_concurrently
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.translators.cluster.access import Access
from volgraph.translators.cluster.afr.mirror.changelog import CONTENTS, Kind, Update
from volgraph.translators.cluster.afr.mirror.heal.conflict_copies import record_conflict_copies
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.listing import (
    COPYING,
    GLUSTERFS_OWN,
    PARKED_PREFIX,
    entries_of,
    list_directory,
)
from volgraph.translators.cluster.afr.mirror.policy import Undecided
from volgraph.translators.cluster.afr.mirror.query import DEFINITE, copies_of
from volgraph.translators.cluster.afr.mirror.quorum import conflict, contents_of, lacking
from volgraph.translators.cluster.afr.mirror.report import MOVED_ELSEWHERE, on_replicas, replica_errors
from volgraph.translators.cluster.afr.mirror.scan import path_of_directory
from volgraph.translators.common.cluster import DATABASE_LOGS, database_of, is_conflict_copy
from volgraph.translators.common.missed_changes import LACKED, PreImage
from volgraph.volspec.problem import printable

from ..inspection import look, may_be_newer, offering_gfid
from ..journal import blame_contents, forget, keeps_journal, merged_journal
from ..read.lookup import is_abandoned
from ..reconcile.databases import diverged_databases
from ..reconcile.entry import (
    Absent,
    Action,
    Directory,
    DirEntry,
    HealState,
    IsMoreOpen,
    IsPrefix,
    JournalIndex,
    Keep,
    Locate,
    Objects,
    Query,
    Rule,
    Split,
    WrittenLater,
    holders_of,
    plan_entry,
)
from ..reconcile.queries import Prober, directory_state
from ..rules import with_entry_pre_op
from ..state import BlameMirror
from .batch import DirectCopy, MissingFile, MissingFiles, can_create_with_data, is_small_file
from .compare import compare_bytes
from .conflict_copies import give_own_gfid, has_more_blocks, log_saved, save_entry_as_conflict
from .context import HealBlocked, HealContext, HealDeferred, MembershipChanged, SplitBrain
from .databases import choose_version, keep_version, record_conflict, report_merge
from .entry_actions import EntryActions, Verdict
from .exposure import WouldExpose, awaiting_attributes, restrict_path
from .renames import (
    forget_removed_directories,
    forget_tree,
    has_removed,
    protect_archive,
    protect_if_archived,
    was_renamed_out_of_band,
)
from .replica_count import only_arbiters_have
from .run import Run
from .sources import was_written_later
from .survey import Listings, entries_to_heal

# --- damaged objects --------------------------------------------------------------------------------------------------
# A file system refuses every call on an object that it reports as damaged, even removal or replacement, until the
# operator runs fsck. The result of that is unpredictable: the intact object, an older state, a part of it, or nothing.
# So:
#
# - No other copy changes because of a damaged copy, and nothing is removed at its name.
# - The other replicas blame it for both the object and its directory entry, so the heal after the repair checks and
#   copies both. If it then holds something other than what the others had, that is saved as a conflict copy. A copy
#   that may be the newest is blamed only for the entry (see `may_be_newer`).
# - It does not keep other objects from being healed, and the rest of the disk may serve alone (see
#   `lacks_only_damaged`).


async def note_damage(healing: HealContext) -> None:
    """Make the good copies blame the damaged ones for every kind of change, unless they already do.

    The objects in a damaged directory are noted as out of reach, since they cannot be copied there either.
    """
    afr = healing.afr
    newer = await may_be_newer(afr, healing.gfid, healing.damaged - healing.found.keys(), healing.found)
    for witness, copy in sorted(healing.found.items()):
        update = Update()
        for child in sorted(healing.damaged - {witness, *newer}):
            cannot_list = child in healing.run.findings.unreadable.get(healing.gfid, ())  # its attributes are intact
            all_kinds = (Kind.ENTRY,) if cannot_list else contents_of(copy.iatt)
            kinds = [kind for kind in all_kinds if not copy.record.pending[child][kind]]
            if kinds:
                update |= healing.keys.blame(
                    [child], kinds, {CONTENTS: PreImage.of(copy.iatt)} if Kind.DATA in kinds else {}
                )
        if update:
            await healing.store(update, [witness])
            afr.replicas.invalidate(healing.gfid)
        if copy.iatt.is_dir and witness not in healing.damaged:
            for iatt in await inside(healing.child(witness), healing.call, healing.gfid):
                known = healing.run.findings.out_of_reach.setdefault(iatt.gfid, set())
                healing.progress = healing.progress or not healing.damaged <= known
                known |= healing.damaged


async def journal_damaged_entries(healing: HealContext, damaged: Mapping[bytes, Collection[int]]) -> bool:
    """Journal which entries of a directory are damaged, and on which replicas.

    All other entries are in sync by now, so the earlier counters may be cleared afterwards. Return False if exactly
    this is journaled already.
    """
    keys, journal = healing.afr.replicas.keys, await healing.journal()
    wanted = {child: {name for name in damaged if child in damaged[name]} for child in healing.found}
    known = {child: {name for name, copies in journal.items() if child in copies} for child in healing.found}
    if wanted == known and not any(
        any(copy.record.dirty) or any(copy.record.pending[child]) != bool(wanted[child])
        for witness, copy in healing.found.items()
        for child in healing.found.keys() - {witness}
    ):
        return False
    for child, names in sorted(wanted.items()):
        witnesses = sorted(healing.found.keys() - {child}) if names else []
        await forget(healing.afr, healing.call, healing.gfid, [child], witnesses)
        # Keep the pre-images, from which the next heal can tell whether the entries are unchanged.
        pre_images = {name: journal.get(name, {}).get(child, LACKED) for name in sorted(names)}
        await healing.store(keys.blame([child], [Kind.ENTRY], pre_images), witnesses)
    return True


# --- the judge --------------------------------------------------------------------------------------------------------


class HealProber(Prober):
    """Runs `plan_entry` in a directory that a heal has locked."""

    def __init__(self, healing: HealContext, journal: JournalIndex) -> None:
        afr, run, policy = healing.afr, healing.run, healing.policy
        directory = directory_state(afr, healing.gfid, healing.found, healing.members)
        directory.journaled = journal.replicas
        preferred = next((child for child, node in enumerate(afr.children) if node.name == policy.source), None)
        directory.heal = HealState(
            set(), run.renames.leaders, run.renames.misplaced, self._choose, preferred, policy.discard
        )
        super().__init__(afr, healing.call, directory, journal=journal)
        self.healing, self.missed = healing, journal.by_name

    def entry(self, name: bytes, objects: Objects | None = None) -> DirEntry:
        return DirEntry(self.directory, name, objects or {}, self.missed.get(name, {}))

    async def answer(self, query: Query[Any]) -> Any:
        healing = self.healing
        match query:
            case IsPrefix(part, whole, files):
                pair = {child: files[child] for child in (whole, part)}
                if any([await has_more_blocks(healing, child, iatt.gfid) for child, iatt in pair.items()]):
                    return False  # only the first blocks could be compared
                compared = await compare_bytes(healing.afr, healing.call, pair)
                return whole in compared.superseding
            case IsMoreOpen(child, other, files):
                access = {
                    each: await Access.read(healing.child(each), self.call, files[each].gfid) for each in (child, other)
                }
                return healing.is_more_open(access, child, other)
            case WrittenLater(child, iatt):
                return await was_written_later(healing, Kind.ENTRY, child, iatt)
            case Locate(child, gfid):
                return await self._search(child, gfid) if healing.run.renames.searches_disputed else None
        return await super().answer(query)

    async def _search(self, child: int, gfid: Gfid) -> Loc | None:
        try:
            return await self.healing.run.renames.locator.find(self.healing.child(child), self.call, gfid)
        except OSError as error:
            if error.errno not in ABSENT:
                raise
        return None

    def _choose(self, name: bytes, versions: Objects) -> Iatt:
        if self.healing.run.request.name not in (b"", name):  # the operator has decided about another entry
            raise Undecided
        groups = list(dict.fromkeys(holders_of(iatt, versions) for _, iatt in sorted(versions.items())))
        return versions[min(self.healing.chosen(versions, groups))]


# --- adopting objects without a gfid ----------------------------------------------------------------------------------
# Adoption of objects that were created on a replica out of band, and so have no gfid.
#
# Each is assigned a gfid when its directory is healed, and is an ordinary object from then on. Objects at the same name
# on several replicas become one object. Their contents are compared later, when that object is healed.
#
# A replica that missed changes is first blamed for the contents. The heal then compares its copy and saves it as a
# conflict copy if it differs. The exception is a copy that exactly matches the pre-image of the first missed change.
# That one was not edited: the disk was restored from a backup without xattrs.


@define(eq=False)
class Adoption:
    """Assigns gfids to the out-of-band objects in one directory.

    `found` is called with each object that needs healing as a result.
    """

    healing: HealContext
    judge: HealProber
    found: Callable[[Gfid], None]
    listings: Listings
    changed: bool = field(init=False, default=False)
    damaged: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name, the children on which that entry is damaged."""
    unusable: dict[bytes, dict[int, int | None]] = field(init=False, factory=dict)
    """By name and child, the errno of an entry that the brick cannot use (see `UNUSABLE`)."""
    without_gfid: set[bytes] = field(init=False, factory=set)
    """The names at which an object got no gfid, because another child's entry is damaged or unusable."""

    async def at(self, name: bytes) -> dict[int, Iatt]:
        """Return each child's object at one name.

        Objects without a gfid are omitted. They get one when the whole directory is healed.
        """
        holding: dict[int, Iatt] = {}
        for child in self.healing.members:
            with suppress(FileNotFoundError), self._noting_unusable(name, child):
                place = Loc(parent=self.healing.gfid, name=name)
                iatt = await attributes_of(self.healing.child(child), self.healing.call, place)
                if iatt is not None:
                    holding[child] = iatt
        return holding

    async def names(self) -> dict[bytes, dict[int, Iatt]]:
        """Return each child's object at every name, assigning gfids to those that have none."""
        healing = self.healing
        holders: dict[bytes, dict[int, Iatt]] = {}
        without_gfid: dict[bytes, dict[int, int]] = {}
        for child in healing.members:
            for entry in await self._listed(child):
                place = Loc(parent=healing.gfid, name=entry.name)
                if entry.name.startswith(GLUSTERFS_OWN):
                    continue
                if entry.name.startswith(COPYING):
                    healing.afr.heal_log.record(HealStep.REMOVE, place, [child], (), "a killed heal left it unfinished")
                    await healing.child(child).unlink(healing.call, place)
                    continue
                try:
                    iatt = entry.iatt or await attributes_of(healing.child(child), healing.call, place)
                except FileNotFoundError:
                    continue  # renamed or removed out of band since the listing
                except OSError as error:
                    if error.errno in UNUSABLE:
                        self.unusable.setdefault(entry.name, {})[child] = error.errno
                    elif error.errno in DAMAGED:
                        self.damaged.setdefault(entry.name, set()).add(child)
                    else:
                        raise
                    continue
                if iatt is None:
                    without_gfid.setdefault(entry.name, {})[child] = entry.kind
                else:
                    holders.setdefault(entry.name, {})[child] = iatt
        for name, kinds in without_gfid.items():
            if name in self.damaged or name in self.unusable:
                self.without_gfid.add(name)
                continue
            await checkpoint()
            await self._separate_backups(name, kinds, holders)
            await self._adopt(name, kinds, holders.setdefault(name, {}))
        return {name: holding for name, holding in holders.items() if holding}

    @contextmanager
    def _noting_unusable(self, name: bytes, child: int) -> Iterator[None]:
        try:
            yield
        except OSError as error:
            if error.errno not in UNUSABLE:
                raise
            self.unusable.setdefault(name, {})[child] = error.errno

    async def _listed(self, child: int) -> list[Entry]:
        """List the directory on one child.

        Raises Damaged if its file system cannot. The next pass continues without this replica, if that is allowed.
        """
        if child in self.listings:
            return self.listings[child]
        healing = self.healing
        try:
            return await entries_of(healing.child(child), healing.call, healing.gfid, attributes=True)
        except OSError as error:
            if error.errno not in DAMAGED:
                raise
        healing.run.findings.unreadable.setdefault(healing.gfid, set()).add(child)
        healing.damaged, healing.progress = frozenset((child,)), True
        raise healing.damage()

    async def _separate_backups(
        self, name: bytes, kinds: dict[int, int], holders: dict[bytes, dict[int, Iatt]]
    ) -> None:
        """Give an editor's backup file a gfid of its own.

        Some editors rename the old file to `name~` and write a new one. The new file can then take the old gfid and is
        treated like any other edit.
        """
        files = {iatt.gfid for iatt in holders.get(name, {}).values() if iatt.is_file and iatt.nlink == 1}
        if len(files) != 1:
            return
        (gfid,) = files
        for child in sorted(child for child, kind in kinds.items() if kind == FILE):
            if self.judge.entry(name).may_be_outdated(child) or not await self.healing.has(child, gfid):
                continue
            for other, holding in holders.items():
                iatt = holding.get(child)
                is_backup = iatt is not None and iatt.gfid == gfid and iatt.nlink == len(holding) == 1
                if iatt is not None and is_backup and not self.judge.entry(other).is_outdated(child):
                    holding[child] = await give_own_gfid(self.healing, child, other, iatt, self._new_gfid())
                    self.healing.afr.rise(ObjectsChanged(self.healing.afr, ((self.healing.gfid, other),)))

    async def _adopt(self, name: bytes, kinds: dict[int, int], holding: dict[int, Iatt]) -> None:
        """Assign gfids to the objects at one name that have none.

        `kinds` gives their file types by child, and `holding` the objects that the other children have there.

        1. If the up-to-date replicas have one object there, an object of the same type becomes a copy of it.
        2. If they have none or several, the objects of one type become a single new object.
        3. An object of another type becomes a separate new object. So does a different file, if either has hard links.
        """
        entry = self.judge.entry(name)
        known = {iatt.gfid: iatt.kind >> 12 for child, iatt in holding.items() if not entry.is_outdated(child)}
        shared = next(iter(known)) if len(known) == 1 else self._new_gfid()
        kind = known.get(shared)
        for child, own_kind in sorted(kinds.items()):
            entry.directory.heal.out_of_band.add((name, child))
            kind = own_kind if kind is None else kind
            alike = own_kind == kind
            holders = [each for each, iatt in holding.items() if iatt.gfid == shared]
            pre_images = list[PreImage]()
            if alike and (entry.is_outdated(child) or await self._is_blamed(child, shared)):
                pre_images = await self._pre_images(name, child, shared)
                await blame_contents(self.healing.afr, self.healing.call, shared, child, holders)
            if alike and holders and own_kind == FILE:
                self.healing.afr.replicas.uncompared.add(shared)
                self.healing.afr.replicas.invalidate(shared)
            namesakes = () if pre_images else holding.values()  # a missed change explains a difference
            iatt = await self._request_gfid(child, name, shared if alike else self._new_gfid(), namesakes)
            if iatt is not None and await self._is_one_of(child, iatt, pre_images):
                await self.healing.journal_heal_targets(shared, holders, [child])
            if iatt is None:  # moved, copied or hard-linked out of band
                iatt = await self._request_gfid(child, name, self._new_gfid())
            if iatt is not None:
                holding[child] = iatt
                self.changed = self.healing.progress = True
                self.healing.request_comparison(iatt.gfid)
                self.found(iatt.gfid)

    async def _pre_images(self, name: bytes, child: int, gfid: Gfid) -> list[PreImage]:
        """Return this replica's pre-images: the file that the volume replaced, and the current file's old state."""
        contents = await merged_journal(self.healing.afr, self.healing.call, gfid)
        found = [record.get(child) for record in (self.judge.missed.get(name, {}), contents.get(b"", {}))]
        return [pre_image for pre_image in found if pre_image is not None and pre_image.size >= 0]

    async def _is_one_of(self, child: int, iatt: Iatt, files: Sequence[PreImage]) -> bool:
        """Return whether the replica's file matches one of these pre-images, ignoring the gfid."""
        for pre_image in files:
            if await self.healing.afr.clocks.is_still(child, iatt, attrs.evolve(pre_image, gfid=iatt.gfid)):
                return True
        return False

    async def _is_blamed(self, child: int, gfid: Gfid) -> bool:
        """Return whether this replica is blamed for the contents of the object that was at the name before.

        A heal would then overwrite the out-of-band file that has taken its place.
        """
        healing = self.healing
        copies = copies_of(healing.keys, (await look(healing.afr, healing.call, Loc(gfid))).definite(DEFINITE))
        return any(copy.record.pending[child][Kind.DATA] for copy in copies.values())

    def _new_gfid(self) -> Gfid:
        return self.healing.afr.seams.new_gfid()

    async def _request_gfid(self, child: int, name: bytes, gfid: Gfid, namesakes: Iterable[Iatt] = ()) -> Iatt | None:
        """Ask a brick to assign this gfid to the object at a name.

        Return None if the entry was removed out of band, or if the brick refuses: another object has the gfid, or the
        file must stay separate from its `namesakes`.
        """
        asking = offering_gfid(self.healing.call, gfid, namesakes)
        try:
            with self._noting_unusable(name, child):
                return (await self.healing.child(child).lookup(asking, Loc(parent=self.healing.gfid, name=name))).iatt
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.ENOENT):
                raise
        return None


# --- healing a directory ----------------------------------------------------------------------------------------------

log = get_logger("afr")

PROBLEMS_IN_MESSAGE = 5
STEPS_PER_YIELD = 16
"""The number of per-entry steps after which the heal yields to other tasks."""
QUICK_STEP = 1 / 8
"""The weight of a step that rarely calls a child."""
RULE_TEXTS = {
    Rule.PARKED: "a heal had hidden it, and it does not belong here",
    Rule.REMOVED: "{sink} missed its removal or replacement",
    Rule.MOVED: "{sink} missed a rename",
    Rule.MISPLACED: "the directory belongs elsewhere",
    Rule.PRESUMED_REMOVED: "{sink} probably missed its removal or replacement",
    Rule.IN_DOUBT: "an interrupted change reached only some replicas, and {sink} lost the vote",
    Rule.CHANGED_SINCE: "{sink} missed its replacement, but has another version than the one replaced",
    Rule.IDENTICAL_FILES: "the source's file at this name includes all of its contents, and replaces it",
    Rule.NEW_DIRECTORIES: "the replicas each created a directory of this name",
    Rule.SEPARATE_DIRECTORIES: "the replicas have unrelated directories at this name",
    Rule.COMPETING: "the replicas changed this entry in conflicting ways",
    Rule.DIFFERENT_OBJECTS: "the replicas have different objects at this name",
}


async def heal_entries(healing: HealContext, found: Callable[[Gfid], None]) -> bool:
    """Heal all entries of a directory. Return whether there was anything to heal.

    If one entry cannot be healed, the others still are. The directory then keeps its counters, and HealDeferred or
    SplitBrain is raised with the remaining names.
    """

    async def repair(listings: Listings) -> None:
        some = await _begin(healing, found)
        await some.plan(listings=listings)
        await some.apply()

    era = healing.afr.replicas.unsynced.era
    listings = await entries_to_heal(healing, repair)
    direction, everyone = healing.direction(Kind.ENTRY), frozenset(healing.members)
    entries = await _begin(healing, found)
    await entries.plan(listings=listings)
    await _apply_with_batches(entries)
    if entries.changed or not entries.split:  # the journal stays while there is a conflict
        await report_merge(healing, healing.gfid, entries.receivers())
    winners = {name: each.iatt for name, each in entries.winners.items()}
    healing.run.findings.names |= {iatt.gfid: (healing.gfid, name) for name, iatt in winners.items()}
    if entries.split:
        if not entries.problems:
            await entries.journal_split_brains()
            await healing.clear_dirty_flags(Kind.ENTRY)
        raise SplitBrain(*entries.split)
    if entries.problems:
        reason = "; ".join(entries.problems[:PROBLEMS_IN_MESSAGE])
        if entries.would_expose:
            raise on_replicas(WouldExpose(reason), entries.errors)
        raise on_replicas((HealDeferred if entries.met_errors else HealBlocked)(reason), entries.errors)
    if entries.damaged:
        healing.damaged_names = await entries.damage()
        if not await journal_damaged_entries(healing, entries.damaged):
            return entries.changed
    elif not entries.changed and not healing.marked(Kind.ENTRY):
        return False
    source = healing.source_of_times(sorted(entries.directory.sources))
    all_may_differ = entries.directory.in_doubt or direction.split
    await healing.restore_times(source, (everyone if all_may_differ else direction.sinks) - {source})
    await forget_removed_directories(healing, await healing.journal(), everyone)
    if not entries.damaged:
        healing.afr.replicas.unsynced.healed(healing.gfid, source, everyone, era)
    await healing.clear_pending(Kind.ENTRY, everyone)
    return entries.changed or not entries.damaged


async def _apply_with_batches(entries: DirectoryHeal) -> None:
    """Carry out the plans. A file that a batch has begun but not finished is queued for a heal of its own."""
    healing = entries.healing
    batches = _batches(healing)
    try:
        entries.report_replaced_on_both()
        await entries.apply(batches)
        for batch in batches:
            if batch.files:
                healing.before_sync()
                await batch.end()
    finally:
        for batch in batches:
            await batch.unlock_all()
            healing.created_files = [*healing.created_files, *batch.healed]
            for gfid in batch.begun - {file.gfid for file in batch.healed}:
                entries.found(gfid)


def _batches(healing: HealContext) -> Sequence[DirectCopy | MissingFiles]:
    """Return the usable ways of creating small files with their contents, fastest first."""
    afr, run = healing.afr, healing.run
    return (DirectCopy(afr, run), MissingFiles(afr, run)) if can_create_with_data(afr, run) else ()


async def heal_one_entry(healing: HealContext, name: bytes, found: Callable[[Gfid], None], frees: bool = False) -> bool:
    """Heal one entry, or all if `name` is empty, while a caller waits. Return whether anything changed.

    For `frees`, see `DirectoryHeal.frees_names`.
    """
    entries = await _begin(healing, found)
    entries.frees_names = frees
    await entries.plan(name)
    await entries.apply()
    if entries.split and not healing.marked(Kind.ENTRY):
        await entries.journal_split_brains()
    return entries.changed


async def _begin(healing: HealContext, found: Callable[[Gfid], None]) -> DirectoryHeal:
    if await protect_if_archived(healing):
        await healing.reload()
    return DirectoryHeal(healing, found, HealProber(healing, JournalIndex(await healing.journal())))


@define(eq=False)
class DirectoryHeal:
    """The entries of one directory on all replicas."""

    healing: HealContext
    found: Callable[[Gfid], None]
    judge: HealProber
    holders: dict[bytes, dict[int, Iatt]] = field(init=False, factory=dict)
    """By name, the object that each child has there."""
    plans: dict[bytes, Keep | Absent] = field(init=False, factory=dict)
    actions: EntryActions = field(init=False)
    problems: list[str] = field(init=False, factory=list)
    """Messages that explain why entries could not be healed."""
    errors: list[tuple[str, int]] = field(init=False, factory=list)
    """The replica and errno behind each of the `problems` that has one."""
    met_errors: bool = field(init=False, default=False)
    """True if some of the `problems` are not merely waits for other directories."""
    would_expose: bool = field(init=False, default=False)
    """True if one of the `problems` is a conflict of permissions."""
    split: list[Conflict] = field(init=False, factory=list)
    """The entries in split-brain, which the operator has to resolve."""
    undecided: dict[bytes, dict[int, Iatt]] = field(init=False, factory=dict)
    """The object that each replica has at those names."""
    damaged: dict[bytes, set[int]] = field(init=False, factory=dict)
    """By name, the children on which the object that is or belongs there is damaged."""
    next_to_damaged: dict[bytes, dict[int, Iatt]] = field(init=False, factory=dict)
    """The objects that the other children have at those names."""
    left: set[tuple[bytes, int]] = field(init=False, factory=set)
    """The (name, child) pairs in `damaged` that are not damaged themselves (see `_leave`)."""
    frees_names: bool = field(init=False, default=False)
    """True to park misplaced objects immediately, because a caller is about to use the name."""
    changed: bool = field(init=False, default=False)
    _cleared: dict[tuple[bytes, Gfid], frozenset[int]] = field(init=False, factory=dict)
    """By name and by object that has to leave it, the replicas that initially had it there."""
    _conflict_names: dict[tuple[bytes, Gfid], bytes] = field(init=False, factory=dict)
    """By name and object, the name of its conflict copy."""
    _filled: dict[Gfid, None] = field(init=False, factory=dict)
    """The objects that a replica lacked at a name. They are healed next."""
    _database_names: set[bytes] = field(init=False, factory=set)
    """The files of diverged databases."""
    _steps: float = field(init=False, default=0)

    def __attrs_post_init__(self) -> None:
        self.actions = EntryActions(self.healing, self.directory.sources)

    @property
    def directory(self) -> Directory:
        return self.judge.directory

    @property
    def winners(self) -> dict[bytes, Keep]:
        return {name: plan for name, plan in self.plans.items() if isinstance(plan, Keep)}

    async def plan(self, name: bytes = b"", listings: Listings | None = None) -> None:
        """Decide every entry, or only `name` or those in `listings`. One that cannot be decided is left unchanged."""
        adoption = Adoption(self.healing, self.judge, self.found, listings or {})
        self.holders = {name: await adoption.at(name)} if name else await adoption.names()
        self.changed, self.damaged = adoption.changed, adoption.damaged
        await self._skip_unusable(adoption)
        self.next_to_damaged = {name: self.holders.pop(name) for name in self.damaged if name in self.holders}
        await self._unpark()
        await self._drop_dataless_files()
        await self._plan_databases(name)
        for name, holding in list(self.holders.items()):
            if name in self.plans:
                continue
            await self._let_other_tasks_run(QUICK_STEP if len(holding) == 1 else 1)
            if len(holding) > 1:
                await self._separate_gfids(name, holding)
            entry = self.judge.entry(name, holding)
            if entry.is_undecidable and not self.healing.resolving:  # the operator may give up the offline replica
                raise HealDeferred(f"{_text(name)}: {self.healing.names(self.healing.nonmembers)} must be online first")
            plan = await self.judge.run(plan_entry(entry))
            if isinstance(plan, Split):
                self.undecided[name] = self.holders.pop(name)
                why = "the copies have different objects" + (f"; {plan.undecided}" if plan.undecided else "")
                versions = {self.healing.name(child): iatt for child, iatt in sorted(plan.versions.items())}
                self.split.append(Conflict.between(why, versions, name))
            else:
                self.plans[name] = plan
        for name, holding in self.next_to_damaged.items():
            self._decide_damaged_name(name, holding)

    async def _plan_databases(self, only: bytes) -> None:
        """Decide the files of each diverged database together, or leave them all unchanged as one conflict."""
        healing = self.healing
        names = [database_of(only) + DATABASE_LOGS[0]] if only else self.holders
        for database in await diverged_databases(healing.afr, healing.gfid, names):
            await record_conflict(healing, database)
            self._database_names.update(database.files)
            for name in database.files:
                self.holders.pop(name, None)
            try:
                winner = await choose_version(healing, database)
            except Undecided as undecided:
                self.split.append(database.conflict(healing.afr, healing.run.request.name, str(undecided)))
                continue
            for name, holding in (await keep_version(healing, database, winner)).items():
                if holding:
                    source = winner if winner in holding else min(holding)
                    self.holders[name], self.plans[name] = holding, Keep(holding[source], frozenset(holding))
                    self._filled[holding[source].gfid] = None
            self.changed = healing.progress = True

    def receivers(self) -> set[int]:
        """Return the replicas that have missed a change of an entry here, other than one in conflict."""
        names = self.judge.missed.keys() - self.undecided.keys() - self._database_names - {b""}
        return {
            child for child in self.healing.members if any(self.judge.entry(name).has_missed(child) for name in names)
        }

    async def _skip_unusable(self, adoption: Adoption) -> None:
        """Report the entries that a brick cannot use, and leave their names unchanged on every replica.

        A mount point or the disk's own `lost+found`, at a name that the volume does not use, is not part of the volume
        and only gets a warning. Any other such entry is or hides data that is not replicated, so the directory stays
        pending.
        """
        afr = self.healing.afr
        for name, errors in sorted(adoption.unusable.items()):
            is_used = bool(self.holders.pop(name, None)) or name in adoption.without_gfid or name in self.judge.missed
            for child, code in sorted(errors.items()):
                message = f"{_text(name)} is skipped on {self.healing.name(child)}: {UNUSABLE[code]}"
                is_foreign = code == errno.EXDEV or (self.healing.gfid == ROOT_GFID and name in NO_FILES)
                if is_used or not is_foreign:
                    self.problems.append(message)
                    self.met_errors = True
                elif (key := (self.healing.gfid, name, child)) not in afr.protocol.skipped_mounts:
                    afr.protocol.skipped_mounts.add(key)
                    directory = await path_of_directory(afr, self.healing.gfid) or b"a directory"
                    log.warning("%s: %s", afr.name, printable(f"in {_text(directory)}, {message}"))

    def _decide_damaged_name(self, name: bytes, holding: dict[int, Iatt]) -> None:
        """Decide a name that is damaged on one replica.

        The damaged object may be the right one, so nothing is removed from the other replicas. If the good ones agree
        on an object, those that lack it receive it.
        """
        for iatt in holding.values():
            self.healing.run.findings.out_of_reach.setdefault(iatt.gfid, set()).update(self.damaged[name])
            self.found(iatt.gfid)
        iatts = list(holding.values())
        if iatts and not conflict(iatts) and not self.directory.in_doubt and holding.keys() <= self.directory.sources:
            self.holders[name], self.plans[name] = holding, Keep(iatts[0], frozenset(holding))

    def report_replaced_on_both(self) -> None:
        """Add a remark if two replicas each removed the same file and created new ones while the other was offline.

        An application may have replaced the parts of a data set on each. The merged directory then shows both versions
        as one.
        """
        members = self.healing.members
        if len(self.directory.sources) < len(members) or not self.judge.missed:
            return
        makers = {plan.holders for plan in self.winners.values()}
        ahead = {(one, other) for by in makers for one in by for other in members if other not in by}
        for one, other in sorted(pair for pair in ahead if pair[::-1] in ahead):
            for name, missed in sorted(self.judge.missed.items()):
                gone = {missed[child].gfid if child in missed else NULL_GFID for child in (one, other)}
                if name and name not in self.holders and len(gone) == 1 and NULL_GFID not in gone:
                    both = f"{self.healing.name(one)} and {self.healing.name(other)}"
                    self.healing.remark(name, f"{both} each replaced it with new entries; all were kept")
                    return

    async def journal_split_brains(self) -> None:
        """Make the replicas blame each other for the entries in split-brain, so that `status` and heals find them.

        All other entries must be healed or free of counters, because every replica counts as a source from now on.

        The name is not sent to a GlusterFS brick. It can only list a name as changed, so the object on the other
        replica would count as obsolete and be removed.
        """
        keys = self.healing.afr.replicas.keys
        for name, holding in self.undecided.items():
            for witness, iatt in holding.items():
                pending = self.healing.copies[witness].record.pending
                others = [other for other in holding if holding[other].gfid != iatt.gfid]
                if any(not pending[other][Kind.ENTRY] for other in others):
                    pre_images = (
                        {name: LACKED} if await keeps_journal(self.healing.child(witness), self.healing.call) else {}
                    )
                    await self.healing.store(keys.blame(others, [Kind.ENTRY], pre_images), [witness])
        self.healing.afr.replicas.invalidate(self.healing.gfid)

    async def _unpark(self) -> None:
        """Unpark the objects that survive only where a killed heal has parked them."""
        for name in [each for each in self.holders if each.startswith(PARKED_PREFIX)]:
            for child, iatt in sorted(self.holders.pop(name).items()):
                now = await self.actions.unpark(child, name, iatt)
                self.holders.setdefault(now, {})[child] = iatt
                self.changed = self.changed or now != name

    async def _drop_dataless_files(self) -> None:
        """After an in-doubt change, remove each file whose data no replica has.

        Otherwise it would remain as an empty file, which is neither the old state nor the requested one.
        """
        if not self.directory.in_doubt:
            return
        for name, holding in list(self.holders.items()):
            for gfid in {iatt.gfid for iatt in holding.values() if iatt.is_file}:
                having = [child for child in sorted(holding) if holding[child].gfid == gfid]
                if len(having) < len(self.healing.members) and await only_arbiters_have(self.healing, gfid):
                    rule = "an interrupted change left it only on arbiters, without contents"
                    self.healing.afr.heal_log.record(HealStep.REMOVE, self.actions.at(name), having, (), rule)
                    for child in having:
                        await self.healing.child(child).unlink(self.healing.call, self.actions.at(name))
                        del holding[child]
                    self.changed = self.healing.progress = True
            if not holding:
                del self.holders[name]

    async def apply(self, batches: Sequence[DirectCopy | MissingFiles] = ()) -> None:
        """Remove what is in the way at any name, then put the missing objects in place.

        Small files are created with their contents by the first of the `batches` that accepts them.
        """
        await self.healing.mark_superseded(self.directory.sources, self.healing.copies)
        await self._protect_private_entries()
        await self._keep_chosen_trees()
        for name in sorted(self.holders):
            if self.healing.misplaced or self.plans[name].losers:
                await self._for_each(self._clear, [name])
            else:
                await self._let_other_tasks_run(QUICK_STEP)
        for batch in batches:
            for name, child in await batch.make(self._missing_files()):
                self.holders[name][child] = self.holders[name][min(self.holders[name])]
                self.changed = self.healing.progress = True
            self.healing.on_healed_along(batch.begun)
        if self._missing_names():
            await self._fill_missing_names()
        for gfid in self._filled:  # not earlier, since its heal may start immediately and needs all copies
            self.found(gfid)
        if versions := list(filter(is_conflict_copy, self.holders)):
            await record_conflict_copies(self.healing.afr, self.healing.gfid, versions)
        for (child, gfid), place in self.healing.misplaced.items():
            if place.parent == self.healing.gfid and child in self.healing.run.findings.out_of_reach.get(gfid, ()):
                self._leave(place.name, child)
            elif place.parent == self.healing.gfid:
                self.problems.append(f"{_text(place.name)}: {MOVED_ELSEWHERE}")

    async def _protect_private_entries(self) -> None:
        """Restrict the replicas that are about to receive out-of-band entries, or else leave those entries pending."""
        healing, names_on = self.healing, defaultdict[int, list[bytes]](list)
        current = set(healing.members) - awaiting_attributes(healing)
        for name, plan in self.winners.items():
            if not all(self.judge.entry(name).has_missed(child) for child in current - plan.holders):
                for holder in self.holders[name]:
                    names_on[holder].append(name)
        for holder, names in sorted(names_on.items()):
            if not (reason := await restrict_path(healing, holder)):
                continue
            self.problems.append(reason)
            self.would_expose = True
            if await keeps_journal(healing.child(holder), healing.call):
                await healing.blame(Kind.ENTRY, [holder], sorted(current - {holder}), {names[0]: LACKED})
            for name in self.plans.keys() & names:
                del self.holders[name], self.plans[name]

    async def _fill_missing_names(self) -> None:
        """Give each replica the entries that it lacks.

        Names are filled concurrently, unless an object is misplaced, because moves depend on each other. Splitting a
        renamed file copies its data and depends on the order of the names, so only the search for such files overlaps.
        """
        healing, renamed = self.healing, set[bytes]()
        limit = CONCURRENCY if healing.run.pace.allows_concurrency(healing.afr) and not healing.misplaced else 1

        async def find_renamed(name: bytes, child: int) -> None:
            with self._unfilled_on_error(name):
                if await self._is_renamed_file(name, child):
                    renamed.add(name)

        async def split(name: bytes, child: int) -> None:
            with self._unfilled_on_error(name):
                await self._split_renamed_file(name, child)

        await self._for_each(find_renamed, self._missing_names(), limit)
        if renamed:
            await self._for_each(split, [name for name in self._new_names_first() if name in renamed])
        await self._for_each(self._fill, self._missing_names(), limit)

    async def _keep_chosen_trees(self) -> None:
        """Keep a directory that has won a split-brain intact, although the other replica has removed its entries."""
        healing = self.healing
        for plan in self.winners.values():
            others = self.directory.members - plan.holders
            if plan.by_policy and plan.iatt.is_dir and not await healing.any_has(others, plan.iatt.gfid):
                await forget_tree(healing, plan.iatt.gfid, plan.holders)

    def _missing_names(self) -> list[bytes]:
        """Return the sorted names that some replica lacks."""
        everyone = set(self.healing.members)
        return sorted([name for name, holding in self.holders.items() if not holding.keys() >= everyone])

    def _new_names_first(self) -> list[bytes]:
        """Return all names, with the new names of files that were renamed out of band first.

        The first name of such a file gets a new gfid. That must be the new name, since clients may have the file open
        under the old one.
        """
        ctimes = defaultdict[Gfid, dict[bytes, int]](dict)
        for name, plan in self.winners.items():
            if plan.iatt.is_file and plan.iatt.nlink == 1:
                ctimes[plan.iatt.gfid][name] = plan.iatt.ctime_ns
        new = {max(sorted(names, reverse=True), key=names.__getitem__) for names in ctimes.values() if len(names) > 1}
        return sorted(self.holders, key=lambda name: (name not in new, name))

    def _missing_files(self) -> Iterator[MissingFile]:
        """Yield the small files that some replicas lack and are not known to have elsewhere.

        Entries that may have been removed on purpose are skipped, because they have to be reported.
        """
        healing, everyone = self.healing, frozenset(self.healing.members)
        for name in self._missing_names():
            holding, plan = self.holders[name], self.plans[name]
            if isinstance(plan, Absent) or plan.holders != holding.keys() or name in self.damaged:
                continue
            iatt, without = plan.iatt, everyone.difference(holding)
            if not is_small_file(iatt) or iatt.nlink != 1 or not without:
                continue
            if not any(
                (child, iatt.gfid) in healing.misplaced or self._may_resurrect(name, plan, child) for child in without
            ):
                yield MissingFile(iatt.gfid, self.actions.at(name), without)

    def _may_resurrect(self, name: bytes, plan: Keep, child: int) -> bool:
        """Return whether the child is about to get an entry that may have been removed on purpose.

        There are four cases:

        1. Only an old disk, which is resyncing, has the entry.
        2. Only replicas that missed unjournaled changes here have it. They may have missed its removal.
        3. The child is shared with other clients, and nothing shows that the entry is new to it.
        4. Only servers that missed a change of this very name have it.
        """
        directory, entry, holders = self.directory, self.judge.entry(name), plan.holders
        if holders <= directory.resyncing:
            return True
        if entry.is_outdated(child) or all(map(entry.is_out_of_band, holders)):
            return False
        if directory.has_servers and all(map(entry.is_outdated, holders)):
            return True
        is_unjournaled = holders.isdisjoint(directory.sources) and not any(map(directory.is_fully_journaled, holders))
        return is_unjournaled or child in self.healing.afr.choice.shared - directory.resyncing

    async def _separate_gfids(self, name: bytes, holding: dict[int, Iatt]) -> None:
        """Give the files at a name a new gfid if another replica has a directory with the same gfid there.

        This happens if both were created out of band and the first lookup assigned one gfid to all of them.
        """
        if len({iatt.gfid for iatt in holding.values()}) < len({(iatt.gfid, iatt.kind) for iatt in holding.values()}):
            new = self.healing.afr.seams.new_gfid()
            for child, iatt in list(holding.items()):
                if iatt.is_file:
                    holding[child] = await give_own_gfid(self.healing, child, name, iatt, new)

    def _leave(self, name: bytes, child: int) -> None:
        """Leave an object at the wrong name because its proper one is damaged. The next heal checks again."""
        self.damaged.setdefault(name, set()).add(child)
        self.left.add((name, child))

    async def damage(self) -> dict[bytes, set[int]]:
        """Return the damaged entries that the heal of their own object does not report.

        At those names the other replicas have no object, or one that this replica has elsewhere.
        """
        found = dict[bytes, set[int]]()
        for name, copies in self.damaged.items():
            gfids = {iatt.gfid for iatt in (self.next_to_damaged.get(name) or self.holders.get(name, {})).values()}
            for child in copies:
                if (name, child) not in self.left and not await self._is_reported_elsewhere(child, gfids):
                    found.setdefault(name, set()).add(child)
        return found

    async def _is_reported_elsewhere(self, child: int, gfids: Collection[Gfid]) -> bool:
        try:
            return bool(gfids) and not await self.healing.any_has([child], min(gfids))
        except OSError as error:
            log_ignored(log, error)
            return error.errno in DAMAGED

    async def _let_other_tasks_run(self, steps: float = 1) -> None:
        """Yield periodically. Local bricks may never suspend, so other tasks would wait for the whole directory."""
        self._steps += steps
        if self._steps >= STEPS_PER_YIELD:
            self._steps = 0
            await self.healing.run.pace.yield_to_callers(self.healing.afr)

    @contextmanager
    def _unfilled_on_error(self, name: bytes) -> Iterator[None]:
        """Keep this pass from filling a name if the block fails, since it might link two separate files."""
        try:
            yield
        except OSError as error:
            if error.errno not in DAMAGED:  # the other replicas are healed without a damaged one
                self.plans[name] = Absent()
            raise

    async def _for_each(
        self, step: Callable[[bytes, int], Awaitable[None]], names: Iterable[bytes], limit: int = 1
    ) -> None:
        """Run one step for these names on every child. An error is recorded and does not stop the others."""

        async def on_every_child(name: bytes) -> None:
            await self._let_other_tasks_run()
            for child in self.healing.members:
                try:
                    await step(name, child)
                except SplitBrain as error:
                    self.split += error.conflicts
                except (OSError, HealDeferred) as error:
                    if isinstance(error, OSError) and error.errno in DAMAGED:
                        self.damaged.setdefault(name, set()).add(child)
                        continue
                    self.problems.append(f"{_text(name)}: {error}")
                    self.errors += replica_errors(error)
                    self.met_errors = self.met_errors or not isinstance(error, HealBlocked)

        await run_concurrently(on_every_child, names, limit)

    # --- steps for one name on one child -----------------------------------------------------------------------------

    async def _clear(self, name: bytes, child: int) -> None:
        """Carry out the plan's action for a losing object, unless its proper location is damaged."""
        plan, there = self.plans[name], self.holders[name].get(child)
        if there is None:
            return
        if child not in plan.losers:
            self.actions.confirm_location(child, name, there)
            return
        if isinstance(plan, Absent) and child in self.healing.run.findings.out_of_reach.get(there.gfid, ()):
            self._leave(name, child)
            return
        loser, needed = plan.losers[child], self.frees_names or isinstance(plan, Keep)
        holders = self._cleared.setdefault((name, there.gfid), holders_of(there, self.holders[name]))
        verdict = self._verdict(plan, child, holders)
        match loser.action:
            case Action.REMOVE:
                if isinstance(plan, Keep):
                    await protect_archive(self.healing, child, there, plan.holders)
                await self.actions.remove(child, name, there, needed, holders, verdict)
            case Action.RELOCATE:
                if step := await self.actions.mark_misplaced(child, self.actions.at(name), there, stays=not needed):
                    self.actions.log(step, name, child, verdict)
            case Action.SAVE:
                if isinstance(plan, Keep) and plan.by_policy and there.is_dir:
                    await self.actions.park_shared_objects(child, there, plan.holders)
                await self._save_as_conflict(name, child, there, verdict)
                self.healing.progress = True
            case Action.MERGE:
                assert isinstance(plan, Keep)
                self.actions.log(HealStep.MERGE, name, child, verdict)
                await self.actions.merge(child, name, there, plan.iatt)
                self.found(plan.iatt.gfid)
                self.healing.request_comparison(plan.iatt.gfid)
                self.changed = self.healing.progress = True
                self.holders[name][child] = plan.iatt
                return
        del self.holders[name][child]
        self.changed = True

    def _verdict(self, plan: Keep | Absent, child: int, holders: frozenset[int]) -> Verdict:
        """Explain why the object that the child and the other `holders` have at a name loses it."""
        healing = self.healing
        rule = RULE_TEXTS[plan.losers[child].rule].format(sink=healing.name(child))
        if child in healing.afr.suspects.children:
            rule += f"; {healing.name(child)} was shut down uncleanly"
        if isinstance(plan, Absent):
            return Verdict(healing.witnesses(holders, self.directory.sources), rule)
        return Verdict(plan.holders, f"{rule}; {healing.policy_rule}" if plan.by_policy else rule)

    async def _save_as_conflict(self, name: bytes, child: int, iatt: Iatt, verdict: Verdict) -> None:
        """Rename an object to a conflict name, the same on all replicas that have it. The others receive it there."""
        new = self._conflict_names.get((name, iatt.gfid))
        if new is None:
            new = self._conflict_names[name, iatt.gfid] = await save_entry_as_conflict(self.healing, child, name)
            # Nobody reads the report. Log it now, since a script may exit before the heal ends.
            if not self.healing.run.request.is_requested:
                names = self.healing.afr.name, self.healing.name(child), host.fsdecode(name), host.fsdecode(new)
                log.warning("%s: replica %s had another version of %r, saved as %r", *names)
        else:
            await self.healing.child(child).rename(self.healing.call, self.actions.at(name), self.actions.at(new))
        log_saved(self.healing, child, self.actions.at(name), new, verdict.winners, verdict.rule)
        self.holders.setdefault(new, {})[child] = iatt
        self.plans[new] = Keep(iatt, frozenset(self.holders[new]))

    async def _fill(self, name: bytes, child: int) -> None:
        """Put the winning object at a name, if it is free on the child. A wrong one that could not be removed stays."""
        plan = self.plans[name]
        if isinstance(plan, Absent) or child in self.holders[name] or child in self.damaged.get(name, ()):
            return
        out_of_band = not self.judge.entry(name).may_be_outdated(child)
        if plan.iatt.is_dir:
            await self._keep_renamed_tree(name, child, plan.iatt.gfid, plan.holders)
        else:  # a directory only after a success, or two that cannot be nested would queue each other forever
            self._filled[plan.iatt.gfid] = None
        async with self.healing.run.renames.placing(plan.iatt.gfid):
            await self.actions.put(child, name, plan.iatt, sorted(plan.holders), out_of_band)
        self._filled[plan.iatt.gfid] = None
        if self._may_resurrect(name, plan, child) and not is_conflict_copy(name):
            self.healing.came_back[name] = min(plan.holders)
        self.changed = self.healing.progress = True

    async def _is_renamed_file(self, name: bytes, child: int) -> bool:
        """Return whether the child lacks this name and has its file under one given out of band."""
        plan = self.plans[name]
        if isinstance(plan, Absent) or child in self.holders[name] or child in self.damaged.get(name, ()):
            return False
        directory, entry = self.directory, self.judge.entry(name)
        has_missed_move = entry.is_outdated(child) if entry.is_out_of_band(child) else entry.may_be_outdated(child)
        is_journaled = directory.is_fully_journaled(child) and child not in directory.interrupted
        if has_missed_move and (directory.in_doubt or not is_journaled):
            return False
        return await self.actions.renamed_out_of_band(child, plan.iatt) and (
            not has_missed_move or await was_renamed_out_of_band(self.healing, child, plan.iatt.gfid)
        )

    async def _split_renamed_file(self, name: bytes, child: int) -> None:
        """Split a file in two if it was renamed out of band, unless that was just done at its other name.

        This must happen before any child gets the name, or it would get the old gfid.
        """
        plan = self.plans[name]
        if isinstance(plan, Absent):
            return
        async with self.healing.run.renames.placing(plan.iatt.gfid):
            if not await self._is_renamed_file(name, child):
                return
            if await has_more_blocks(self.healing, min(plan.holders), plan.iatt.gfid):
                self.healing.remark(name, "the file is sharded, so both names remain hard links")
                return
            await self._require_latest_bytes(name, child, plan)
            await self._stop_writers(name, child, plan.iatt.gfid)
            self.plans[name] = await self._assign_own_gfid(name, plan.iatt, plan.holders)

    async def _stop_writers(self, name: bytes, child: int, gfid: Gfid) -> None:
        """Stop the writers of a file that was moved out of the brick, or replaced by a duplicate, out of band.

        An open fd follows the move. That must not happen silently, since the writers mean the file at this name.
        """
        healing, afr = self.healing, self.healing.afr
        if not afr.files.is_written(gfid):
            return
        had_a_copy = any(at == name and child in holders for (at, _), holders in self._cleared.items())
        if (
            had_a_copy
            or await healing.run.renames.locator.find_bounded(healing.child(child), healing.call, gfid) is None
        ):
            afr.files.stop_writers(gfid)
            await afr.protocol.transactions.close(gfid)

    async def _require_latest_bytes(self, name: bytes, child: int, plan: Keep) -> None:
        """Raise HealBlocked if the only copy with the latest writes was moved out of its brick.

        The other replicas must receive those writes first, or the name would keep an old version. Until then no caller
        may write to the file.
        """
        healing, gfid, holders = self.healing, plan.iatt.gfid, plan.holders
        own = copies_of(healing.keys, (await look(healing.afr, healing.call, Loc(gfid))).definite(DEFINITE)).get(child)
        is_newer = own is not None and all(own.record.pending[holder][Kind.DATA] for holder in holders)
        if (
            is_newer
            and await healing.run.renames.locator.find_bounded(healing.child(child), healing.call, gfid) is None
        ):
            self.plans[name] = Absent()  # keep this pass from filling the name
            healing.afr.protocol.awaiting_split.add(gfid)
            self.found(gfid)
            raise HealBlocked(f"its latest version was moved out of {healing.name(child)}, and must be healed first")

    async def _keep_renamed_tree(self, name: bytes, child: int, gfid: Gfid, holders: frozenset[int]) -> None:
        """Keep the contents of a directory that the child is about to get, if it was both removed and renamed.

        That is, the volume removed it, while an offline replica gave it this name, either out of band or through the
        volume.
        """
        if is_conflict_copy(name):
            return
        healing, entry = self.healing, self.judge.entry(name)
        for holder in sorted(holders):
            if entry.is_outdated(holder):
                continue
            if await self.judge.moved_at(holder, gfid) and not await healing.has(child, gfid):
                await forget_tree(healing, gfid, [holder])
                return
        was_here = any(entry.missed.get(holder, LACKED).gfid == gfid for holder in holders)
        was_moved_here = entry.has_missed(child) and not was_here
        if (
            was_moved_here
            and not healing.afr.replicas.quorum.rules_out_divergence
            and await has_removed(healing, child, gfid)
        ):
            await forget_tree(healing, gfid, holders)

    async def _assign_own_gfid(self, name: bytes, iatt: Iatt, holders: frozenset[int]) -> Keep:
        """Give the file at this name a gfid of its own.

        One replica has the same gfid only under another name, because the file was renamed there out of band. If they
        stayed one file, a write to either name would change both.

        The new file has no counters, so a holder that has missed writes which another holder has receives it again.
        """
        healing, new = self.healing, self.healing.afr.seams.new_gfid()
        if len(holders) > 1:
            copies = copies_of(
                healing.afr.replicas.keys, (await look(healing.afr, healing.call, Loc(iatt.gfid))).definite(DEFINITE)
            )
            good = holders - lacking(copies) or holders
            rule = "it missed writes, and is copied again because the file was renamed out of band"
            healing.afr.heal_log.record(HealStep.REMOVE, self.actions.at(name), holders - good, good, rule)
            for child in sorted(holders - good):
                await healing.child(child).unlink(healing.call, self.actions.at(name))
                del self.holders[name][child]
            holders = good
        for child in sorted(holders):
            self.holders[name][child] = await give_own_gfid(healing, child, name, self.holders[name][child], new)
        healing.afr.rise(ObjectsChanged(healing.afr, ((healing.gfid, name),)))
        return Keep(self.holders[name][min(holders)], holders)


def _text(name: bytes) -> str:
    return name.decode(errors="replace")


# --- in-doubt entry operations ----------------------------------------------------------------------------------------
# Settling of in-doubt entry operations, which reached only some replicas, before a caller builds on them.
#
# A client that dies during a rename leaves the object at the old name on some replicas and at the new name on others. A
# vote decides between the two. A later change of either name would spoil that vote, and the object would keep both
# names.
#
# The other name may be in any dirty directory, so all of them are settled together. There are few.

PASSES = 3
"""Each of the two directories of a move may have to wait for a step in the other."""


async def settle_in_doubt(
    afr: BlameMirror, run: Run, gfids: Collection[Gfid], found: Callable[[Gfid], None], waits: bool
) -> None:
    """Settle the `gfids` that are directories with an in-doubt operation. What cannot be settled now stays pending."""
    waiting = sorted(gfids)
    for _ in range(PASSES):
        this_pass, waiting = waiting, []
        for gfid in this_pass:
            healing = HealContext(afr, gfid, afr.replicas.own_call(), run, some_copies=not afr.healer.may_heal)
            with suppress(HealDeferred, SplitBrain), best_effort(log):
                try:
                    if await _is_in_doubt(healing) and (waits or await is_abandoned(afr, gfid)):
                        await _settle(healing, found)
                except HealBlocked, MembershipChanged:
                    waiting.append(gfid)


async def _settle(healing: HealContext, found: Callable[[Gfid], None]) -> None:
    """Settle one directory. If too many replicas are offline for a heal, blame those instead.

    They then cannot outvote, in one directory, a result that a caller has built on in the other.
    """
    async with healing.holding(Kind.ENTRY, waits=True):
        if not await _is_in_doubt(healing):  # the dirty flag belonged to a live client
            return
        if healing.some_copies:
            offline = set(range(len(healing.afr.children))) - healing.afr.replicas.up
            await healing.blame(Kind.ENTRY, frozenset(healing.members), sorted(offline))
        else:
            healing.require_all()
            await heal_entries(healing, found)


async def _is_in_doubt(healing: HealContext) -> bool:
    await healing.inspect()
    return any(healing.copies[child].iatt.is_dir for child in with_entry_pre_op(healing.copies))


async def inside(child: Translator, call: Call, gfid: Gfid) -> list[Iatt]:
    """Return the attributes of all objects in a directory on a child, or nothing if it has no such directory."""
    try:
        return [iatt for _, iatt in await list_directory(child, call, gfid)]
    except OSError as error:
        if error.errno in (*ABSENT, errno.ENOTDIR):
            return []
        raise


async def attributes_of(child: Translator, call: Call, loc: Loc) -> Iatt | None:
    """Return the attributes of an object, or None if it has no gfid yet."""
    try:
        return (await child.lookup(call, loc)).iatt
    except OSError as error:
        if error.errno == errno.ENODATA:
            return None
        raise
