"""The consistency check of `volgraph heal`: compare the namespace with the children, directory by directory.

It repairs what needs no decision: the backlog, missing directories and location records, objects at an old path,
identical duplicates, and the space of files that a script has moved.

Everything else is reported. Orphans are adopted only at the operator's request, because a disk that was offline for
long has files that were deleted in the meantime. An empty namespace is rebuilt in the same way. Conflict copies saved
by the heal of a mirror child are always adopted, as the operator has to see them to decide.
"""

import errno
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from time import localtime, strftime
from typing import NamedTuple

from attrs import define, field

from volgraph.graph import (
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    Call,
    Entry,
    Fd,
    Gfid,
    Iatt,
    Loc,
    State,
    Translator,
    fan_out,
    host,
)
from volgraph.graph.admin import Finding
from volgraph.graph.errors import DAMAGED, ReplicasDiffer
from volgraph.graph.helpers import entries_of
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.replies import DIRECTORY
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.status import SPEC, Remedy, remedies_of
from volgraph.graph.status.diagnosis import retried
from volgraph.graph.transparency import look_through
from volgraph.graph.walk import count_entries
from volgraph.graph.xdata import NAMELESS_KEY
from volgraph.translators.common.cluster import Remembered, is_conflict_copy
from volgraph.translators.common.missed_changes import CLOCKS_DIFFER_NS
from volgraph.translators.common.nameless import Nameless, list_nameless, remove_nameless

from .. import dir_heal
from ..access import adopt_root, blank_disks, copy_access, join_access
from ..attrs import LACKING
from ..backlog import (
    LocationRecord,
    free_names,
    is_at,
    is_lost_and_found,
    location_of,
    mode_and_owner,
    replay_backlog,
    write_location,
)
from ..dir_heal import (
    NOT_OURS,
    UNREADABLE,
    MisplacedDirectories,
    MissingDirectory,
    lost_and_found_objects,
    unreadable_errno,
)
from ..intents import locked, membership_locked, only_for
from ..locate import find
from ..members import Members
from ..membership import (
    clear_adoption,
    clear_lost,
    note_adoption,
    note_duplicates,
    note_lost,
    note_too_few_copies,
    read_flags,
    set_draining,
    verify_members,
)
from ..mirrors import mirrors_above, mirrors_in, staleness
from ..ondisk import STAGING, is_empty, is_hidden
from ..transaction import read_settled
from ..under_afr import remembered
from .adopt import (
    adopt_copy,
    adopt_directory,
    adopt_file,
    adopt_replacement,
    child_of_original,
    in_adoption_order,
    is_replaced_out_of_band,
)
from .migrate import Difference, clear_staging, difference, sole_migration

log = get_logger("unify")


WALKS_MAX = 4
"""Maximum number of walks. A walk is repeated after it moved directories, but clients may keep renaming them."""
FOUND_ONCE = ("adopted", "empty")
"""The kinds of findings that a repeated walk would not produce again."""
type Spares = Callable[[Gfid, Loc], Awaitable[Mapping[str, Iatt]]]
"""Returns the replicas that a mirror above has of a lost file, keyed by the xattrs that would blame them."""
type Visit = Callable[[Gfid, bytes], Awaitable[list[tuple[Gfid, bytes]]]]
"""Visits a directory, given by gfid and path, and returns its subdirectories."""

NOT_MOVED = "the disk still has it under its old name; if the disk is full, free some space on it"


class _Stopped(Exception):
    """The caller of a check was cancelled."""


class _NamespaceEntry(NamedTuple):
    iatt: Iatt
    location: LocationRecord | None


class _MissingName(NamedTuple):
    """A name that a file has in the namespace, but on no child."""

    loc: Loc
    path: bytes
    location: LocationRecord | None


class _ChildName(NamedTuple):
    """A name on one child."""

    child: Translator
    loc: Loc
    path: bytes


class _RolledBack(NamedTuple):
    """A file that is older on its child than its location record."""

    loc: Loc
    location: LocationRecord
    data_child: Translator


@define
class ConsistencyCheck:
    """One consistency check of the volume. Only objects at or under the path `below` are adopted and reported."""

    members: Members
    adopt: bool = False
    below: bytes = b"/"
    keep: str = ""
    """The child whose version of a duplicate the operator has chosen to keep."""
    change: bool = True
    """If false, only report."""
    discard: bool = False
    """Remove the names of lost files, at the operator's request."""
    has_too_few: Callable[[Translator, bytes], bool] | None = None
    """Returns whether a file with this name has fewer replicas on this child than a new file would get."""
    spares: Spares | None = None
    """With `discard`, remove a lost file's name only if this finds a replica of the file.

    The caller has yet to restore these files, so the volume keeps reporting that files may be lost.
    """
    found: list[Finding] = field(factory=list)
    _missing: dict[Gfid, list[_MissingName]] = field(factory=dict)
    """Files that no child has under the right name."""
    _has_corruption: bool = False
    """The file system of a child has reported a corrupt entry."""
    _too_few: int = 0
    """Number of files with too few replicas."""
    _elsewhere: dict[Gfid, list[_ChildName]] = field(factory=dict)
    """Files that a child has under another name than the namespace."""
    _older: dict[Gfid, _RolledBack] = field(factory=dict)
    """Rolled-back files. Their records are updated last, as a heal that is killed earlier has not reported them."""
    _replaced: set[Gfid] = field(factory=set)
    """Files that were replaced out of band, where the replacement was not adopted because `change` is false."""
    _misplaced: MisplacedDirectories = field(init=False)
    _decided: set[Gfid] = field(factory=set)
    """Hard-linked duplicates that were resolved in favor of `keep`. The decision applies to all their names."""
    _resumes: bool = False
    """An adoption was unfinished when the check began."""
    _unadopted: frozenset[str] = frozenset()
    """`Members.unadopted` when the walk began."""
    _visited: dict[Gfid, bytes] = field(factory=dict)
    """The path of each directory that the walk has reached. Kept only during an adoption."""
    _moved: dict[Gfid, Loc] = field(factory=dict)
    """The directories that may have been renamed during the walk, with their new locations."""
    _is_stopped: bool = False

    async def run(self) -> list[Finding]:
        """Run the check in a task of the graph. If the caller is cancelled, it stops after the current entry."""
        with self.members.walks.counting():
            self.members.move_logs[id(self)] = self._moved
            try:
                return await self.members.tasks.start(self._run())
            finally:
                self._is_stopped = True
                del self.members.move_logs[id(self)]

    async def _step(self) -> None:
        """Let other tasks run between two entries. Clients may then have changed anything that was listed."""
        if self._is_stopped:
            raise _Stopped
        await checkpoint()

    async def _run(self) -> list[Finding]:
        members = self.members
        is_new = False
        if self.discard:
            await verify_members(members)
            members.require_every_disk()
        if self.adopt:
            is_new = await self._verify_for_adoption()
        await verify_members(members)
        await read_flags(members)
        self._resumes = members.adoption_unfinished
        if self.adopt:
            await self._begin_adoption(is_new)
        self._unadopted = members.unadopted
        if self.change:
            await replay_backlog(members, self._step)
            with best_effort(log):  # a migration is running
                async with sole_migration(members):
                    await clear_staging(members)
        if stale := staleness(members.namespace):  # it would revert renames, and new files would look like orphans
            self._report("failed", self.below, note=f"not checked: {stale.message}", remedies=stale.remedies)
            return self.found
        if is_new and members.maybe_outdated:
            await self._walk(self._adopt_directories)
        await self._compare_all()
        if self.change:
            await replay_backlog(members, self._step)  # directories that were missing exist now
        await self._fix_missing_files()
        await self._adopt_extra_links()
        await self._update_status_flags()
        if not self.change:
            return self.found
        for gfid, (loc, location, data_child) in self._older.items():
            await checkpoint()
            with best_effort(log):
                await self._update_location(gfid, loc, location, data_child)
        if self.below == b"/":
            await free_nameless(members, self._step)
        return self.found

    async def _walk(self, visit: Visit) -> None:
        """Visit all directories, parents first."""
        self.found = [each for each in self.found if each.kind in FOUND_ONCE]
        self._missing, self._elsewhere, self._too_few = {}, {}, 0
        self._misplaced = MisplacedDirectories(self.members)
        self._visited = {}
        await self._descend(visit, [(ROOT_GFID, b"/")])

    async def _descend(self, visit: Visit, todo: list[tuple[Gfid, bytes]]) -> None:
        while todo:
            await self._step()
            directory, path = todo.pop()
            if directory not in self._visited:
                if self.adopt or self._resumes:
                    self._visited[directory] = path
                todo += await visit(directory, path)

    async def _compare_moved(self) -> None:
        """Compare the directories that the walk missed, because clients moved them to where it had already been.

        A busy volume always has new directories, so the last pass fails the check only if it still has findings.
        """
        for _ in range(WALKS_MAX):
            reported = len(self.found)
            if not self.members.is_exclusive:
                await self._find_moved()
            missed = [
                (gfid, _inside(self._visited.get(loc.parent, b"/..."), loc.name))
                for gfid, loc in self._moved.items()
                if gfid not in self._visited
            ]
            if not missed:
                return
            await self._descend(self._compare, missed)
        if len(self.found) > reported:
            self._report("failed", self.below, note="not fully checked: clients keep moving directories")

    async def _find_moved(self) -> None:
        """List the visited directories of the namespace again, as other clients do not report their renames."""
        members = self.members
        for directory, path in self._visited.items():
            await self._step()
            try:
                entries = await entries_of(members.namespace, members.own_call(), directory, True)
            except OSError as error:
                if error.errno not in LACKING:
                    self._report("failed", path, note=str(error))
                continue
            count_entries(len(entries))
            for entry in entries:
                loc, gfid = Loc(parent=directory, name=entry.name), _gfid(entry) or entry.gfid or NULL_GFID
                if entry.kind == DIRECTORY and gfid != NULL_GFID and gfid not in self._visited and not is_hidden(loc):
                    self._moved[gfid] = loc

    async def _compare_all(self) -> None:
        def failed(path: bytes, child: Translator, error: OSError) -> None:
            self._report("failed", path, (child,), str(error))

        for _ in range(WALKS_MAX):
            decided = len(self._decided)
            await self._walk(self._compare)
            if self.change and (self.adopt or self._resumes):
                await self._compare_moved()
            if self.change and (self._missing or self._misplaced.wanted):
                await self._scan_lost_and_found()
            if not (self.change and await self._misplaced.move(failed)) and len(self._decided) == decided:
                return

    async def _scan_lost_and_found(self) -> None:
        for child in self.members.children_up:
            try:
                objects = await retried(partial(lost_and_found_objects, self.members, child))
            except OSError as error:
                self._report("failed", self.below, (child,), f"cannot list lost+found: {error.strerror}")
                self.discard = False  # the missing files may be there
                continue
            for loc, iatt in objects:
                if iatt.is_dir:
                    self._misplaced.found[child, iatt.gfid] = loc
                elif iatt.gfid in self._missing:
                    self._elsewhere.setdefault(iatt.gfid, []).append(_ChildName(child, loc, b"/lost+found/" + loc.name))

    async def _update_status_flags(self) -> None:
        """Set or clear the flags that `status` reports, according to the findings."""
        members = self.members
        all_current = not members.children_offline and not any(map(staleness, members.children))
        is_complete = self.change and self.below == b"/" and all_current and self.spares is None
        kinds = {each.kind for each in self.found}
        if self._too_few:
            self._report("few", self.below, note=f"{self._too_few:,}")
        if self.change:
            await self._update_file_flags(kinds, is_complete and "failed" not in kinds)
        only_this_run = self.adopt and all_current and not (self._resumes or self._unadopted)
        covers_adoption = only_this_run or (is_complete and not members.left_out and (self.adopt or self._resumes))
        if covers_adoption and kinds.isdisjoint(("stray", "failed")):
            with best_effort(log):
                await clear_adoption(members, self._unadopted)

    async def _update_file_flags(self, kinds: Collection[str], checked_all: bool) -> None:
        """Set the flags for under-replicated, lost and duplicate files. Clear them only if all files were checked."""
        members = self.members
        if self._too_few or checked_all:
            with best_effort(log):
                await note_too_few_copies(members, bool(self._too_few))
        if self._has_corruption:
            with best_effort(log):
                await note_lost(members)
        if checked_all and "lost" not in kinds:
            with best_effort(log):
                await clear_lost(members)
        if "double" in kinds or checked_all:
            with best_effort(log):
                await note_duplicates(members, "double" in kinds)

    async def _begin_adoption(self, is_new: bool) -> None:
        """Flag the adoption as unfinished, and restrict the root before the first name appears in it."""
        members = self.members
        async with membership_locked(members):
            await read_flags(members)
            filled = [each for each in members.children if is_new and not await is_empty(each, members.own_call())]
            await note_adoption(members, [members.disk_of(child) for child in filled])
        if is_new:
            await adopt_root(members, await blank_disks(members, members.children))
        else:
            for child in filter(members.is_unadopted, members.children):
                await join_access(members, child, ROOT_LOC, ROOT_GFID)
        if filled and (empty := [child for child in members.children if child not in filled]):
            self._report("empty", b"/", empty)  # only the operator can tell whether a disk without an id is mounted

    async def _verify_for_adoption(self) -> bool:
        """Verify the members for adoption, and return whether the namespace is empty.

        Raise ENOTCONN if a disk is offline, as its names would be missing.
        """
        members, was_trusted = self.members, self.members.namespace_trusted
        if down := [child for child in members.children if child.state is not State.UP]:
            give_up = Remedy(f"only if {down[0].name} is lost for good, remove it from {SPEC}")
            raise members.offline_error(down, f"{members.name} cannot adopt files", give_up)
        members.require_current(*members.nodes)
        is_new = await is_empty(members.namespace, members.own_call())
        members.namespace_trusted = True
        try:
            if members.verification is not None:  # one that began earlier may still refuse the empty namespace
                with best_effort(log):  # whatever has failed is verified again
                    await members.verification
            await verify_members(members)
            members.require_up(*members.nodes)
        except BaseException:
            members.namespace_trusted = was_trusted  # otherwise all files would appear deleted
            raise
        members.change.resolve(None)
        return is_new

    def _report(
        self,
        kind: str,
        path: bytes,
        children: Sequence[Translator] = (),
        note: str = "",
        remedies: tuple[Remedy, ...] = (),
    ) -> None:
        if self._is_wanted(path):
            self.found.append(Finding(kind, path, tuple(child.name for child in children), note, remedies))

    @contextmanager
    def _reporting_failure(self, path: bytes, children: Sequence[Translator] = ()) -> Iterator[None]:
        """Report an error in the check of one file and continue. That a client has removed the file is no failure."""
        try:
            yield
        except OSError as error:
            if error.errno in LACKING:
                log_ignored(log, error)
            else:
                self._report("failed", path, children, str(error), remedies_of(error))

    def _is_wanted(self, path: bytes) -> bool:
        return self.below == b"/" or path == self.below or path.startswith(self.below + b"/")

    # --- one directory -----------------------------------------------------------------------------------------------

    async def _adopt_directories(self, directory: Gfid, path: bytes) -> list[tuple[Gfid, bytes]]:
        """Start a namespace rebuild by adopting the directories of the children that are not `maybe_outdated`.

        An outdated disk would put directories back at their old paths. An error that persists is left for the next walk
        to report.
        """
        members, there = self.members, dict[Translator, dict[bytes, Entry]]()

        async def adopt() -> list[tuple[Gfid, bytes]]:
            for child in members.children_up:
                if child.name not in members.maybe_outdated:
                    with suppress(FileNotFoundError):
                        entries = await self._entries(child, directory)
                        there[child] = {name: each for name, each in entries.items() if each.kind == DIRECTORY}
            await self._adopt_orphans(directory, path, await self._names(directory), there)
            names = await self._names(directory)
            return [(iatt.gfid, _inside(path, name)) for name, (iatt, _) in names.items() if iatt.is_dir]

        with best_effort(log):
            return await retried(adopt)
        return []

    async def _compare(self, directory: Gfid, path: bytes) -> list[tuple[Gfid, bytes]]:
        """Compare one directory, and return its subdirectories. An error aborts this directory but not the walk."""
        members = self.members
        there: dict[Translator, dict[bytes, Entry]] = {}
        try:
            for child in members.children_up:
                try:
                    there[child] = await self._entries(child, directory)
                except OSError as error:
                    if error.errno not in LACKING:  # a full disk gets a directory later
                        raise
            names = await self._names(directory)
            if await self._adopt_orphans(directory, path, names, there):
                names = await self._names(directory)
                for child in there:
                    there[child] = await self._entries(child, directory)
        except OSError as error:
            (entry,) = await fan_out((members.namespace,), Translator.lookup, members.own_call(), Loc(directory))
            if entry.errno not in LACKING:  # otherwise a client has removed it
                self._report("failed", path, note=str(error))
            return []
        inside = []
        for name, (iatt, location) in names.items():
            count_entries()
            await self._step()
            loc, at = Loc(parent=directory, name=name), _inside(path, name)
            data_children = [
                child for child, entries in there.items() if name in entries and _gfid(entries[name]) == iatt.gfid
            ]
            if iatt.is_dir:
                lacking = [child for child in members.children_up if child not in data_children]
                self._misplaced.wanted += [MissingDirectory(child, iatt.gfid, loc, at) for child in lacking]
                if self.change:
                    try:
                        await dir_heal.compare(members, loc, iatt)
                    except OSError as error:
                        if members.adoption_unfinished and error.errno not in LACKING:  # its mode may be too wide
                            self._report("failed", at, note=str(error))
                            continue
                inside.append((iatt.gfid, at))
                continue
            with self._reporting_failure(at, data_children):
                await self._check_file(loc, at, iatt, location, data_children)
        return inside

    async def _entries(self, child: Translator, directory: Gfid) -> dict[bytes, Entry]:
        """List a directory on a child, by name.

        A mirror lists a file without attributes if it was renamed out of band on one replica. It splits the two names
        into two files when an application looks one of them up, so such a lookup is made here. If the names were
        adopted before the split, a write to one would change both.
        """
        entries = await entries_of(child, self.members.own_call(), directory, True)
        if self.change and look_through(child, ("lookup", "readdirp")).below:
            for entry in entries:
                if entry.iatt is None and entry.kind != DIRECTORY:
                    await self._step()
                    with best_effort(log):
                        loc = Loc(parent=directory, name=entry.name)
                        entry.iatt = (await retried(partial(child.lookup, Call(), loc))).iatt
                        entry.gfid = entry.iatt.gfid
        return {each.name: each for each in entries}

    async def _names(self, directory: Gfid) -> dict[bytes, _NamespaceEntry]:
        """Return the attributes and location record of each namespace entry in a directory, by name."""
        members, found = self.members, dict[bytes, _NamespaceEntry]()
        for entry in await entries_of(members.namespace, members.own_call(), directory):
            await self._step()
            loc = Loc(parent=directory, name=entry.name)
            if is_hidden(loc):
                continue
            try:
                reply = await members.namespace.lookup(members.own_call({members.keys.location: 0}), loc)
            except OSError as error:
                if error.errno == errno.ENOENT or (error.errno in NOT_OURS and is_lost_and_found(loc)):
                    continue
                raise
            found[entry.name] = _NamespaceEntry(reply.iatt, LocationRecord.of(members, reply))
        return found

    async def _check_file(
        self, loc: Loc, path: bytes, iatt: Iatt, location: LocationRecord | None, data_children: Sequence[Translator]
    ) -> None:
        """Check that a file is on exactly one child, and repair or record what is wrong."""
        members = self.members
        recorded = None if location is None else members.child_with(location.disk)
        if (recorded is not None and recorded in members.children_offline) or iatt.gfid in self._replaced:
            return
        if not data_children and any(map(staleness, members.children if recorded is None else (recorded,))):
            return  # the offline replica may have it
        if recorded is not None and recorded not in data_children and await self._link_on_recorded(loc, iatt, recorded):
            data_children = [recorded, *data_children]
        if len(data_children) > 1:
            chosen = self._chosen_by_operator(path, iatt, data_children)
            default = recorded if recorded is not None and recorded in data_children else data_children[0]
            await self._resolve_duplicates(loc, path, iatt.gfid, chosen or default, data_children, chosen is not None)
        elif data_children:
            await self._check_only_copy(_ChildName(data_children[0], loc, path), iatt, location, recorded)
        elif not members.children_offline:
            self._missing.setdefault(iatt.gfid, []).append(_MissingName(loc, path, location))

    def _chosen_by_operator(self, path: bytes, iatt: Iatt, data_children: Sequence[Translator]) -> Translator | None:
        """Return the child whose version of a duplicate the operator keeps, and note that for its other names."""
        if not self._is_wanted(path) and iatt.gfid not in self._decided:
            return None
        chosen = next((child for child in data_children if child.name == self.keep), None)
        if chosen is not None and iatt.nlink > 1:
            self._decided.add(iatt.gfid)
        return chosen

    async def _check_only_copy(
        self, name: _ChildName, iatt: Iatt, location: LocationRecord | None, recorded: Translator | None
    ) -> None:
        """Compare a file that is on one child with its namespace entry, and update the location record."""
        members, (child, loc, path) = self.members, name
        held = (await child.lookup(members.own_call(), loc)).iatt
        if held.gfid != iatt.gfid:
            return  # a client has replaced it
        if self.change and self._resumes and mode_and_owner(held) != mode_and_owner(iatt):
            await self._finish_entry(iatt, child)
        if location is not None and location.mtime_ns != held.mtime_ns:  # a client may have set the mtime
            location = await location_of(members, iatt.gfid)
        await self._note_not_empty(child)
        if self.has_too_few is not None and held.is_file and self._is_wanted(path):
            self._too_few += self.has_too_few(child, loc.name)
        if self._is_rolled_back(loc, path, location, child, held):
            return
        is_same_version = location is not None and (location.size, location.mtime_ns) == (held.size, held.mtime_ns)
        if self.change and not (recorded is child and is_same_version):
            await self._update_location(iatt.gfid, loc, location, child)

    async def _finish_entry(self, entry: Iatt, data_child: Translator) -> None:
        """Give a file's namespace entry its permissions, if an adoption was killed right after creating it."""
        if entry.is_symlink or not entry.mode & 0o077:
            await copy_access(self.members, data_child, self.members.namespace, entry.gfid)

    def _is_rolled_back(
        self, loc: Loc, path: bytes, location: LocationRecord | None, data_child: Translator, held: Iatt
    ) -> bool:
        if location is None or not location.outdates(held, data_child, self.members.disk_of(data_child)):
            return False
        self._report("older", path, (data_child,), f"{_version(held)}; the volume had {_version(location)}")
        self._older[held.gfid] = _RolledBack(loc, location, data_child)
        return True

    async def _note_not_empty(self, data_child: Translator) -> None:
        """Clear the `emptied` flag of a drained disk. Its old copies are used again if the migrated ones are lost."""
        if self.change and data_child.name in self.members.emptied:
            await set_draining(self.members, data_child.name, True)

    async def _update_location(
        self, gfid: Gfid, loc: Loc, before: LocationRecord | None, data_child: Translator
    ) -> None:
        members = self.members
        async with locked(members, (loc,)):
            if await location_of(members, gfid) == before:  # otherwise the file has just migrated
                await write_location(
                    members, gfid, data_child, (await data_child.lookup(members.own_call(), Loc(gfid))).iatt
                )

    async def _link_on_recorded(self, loc: Loc, iatt: Iatt, recorded: Translator) -> bool:
        """Link this name on the recorded child if that has the file under other names only.

        This happens when a migration is killed between two links.
        """
        members = self.members
        if not self.change or iatt.nlink < 2 or not await is_at(members, recorded, iatt.gfid, Loc(iatt.gfid)):
            return False
        async with locked(members, (loc,)):
            if not await is_at(members, members.namespace, iatt.gfid, loc):
                return False
            await free_names(members, (recorded,), loc, (iatt.gfid,))
            with suppress(FileExistsError):
                await recorded.link(members.own_call(), Loc(iatt.gfid), loc)
        return True

    async def _resolve_duplicates(
        self, loc: Loc, path: bytes, gfid: Gfid, kept: Translator, data_children: Sequence[Translator], decided: bool
    ) -> None:
        """Resolve a file that is on several children, by removing the copies that are identical to the one on `kept`.

        Copies that differ are removed only if the operator has `decided` about this particular file.
        """
        members, differing = self.members, dict[Translator, Difference | None]()
        async with locked(members, (loc,)):
            if not await is_at(members, kept, gfid, loc):
                return  # it has just migrated
            for child in data_children:
                if child is kept:
                    continue
                what = None if decided or not self.change else await difference(members, gfid, kept, child)
                if self.change and not what:
                    await child.unlink(only_for(members, gfid), loc)
                    rule = "the operator keeps" if decided else "it is identical to"
                    await members.decisions.repair(child, loc, "removed", f"{rule} the copy on {kept.name}")
                else:
                    differing[child] = what
            if self.change:
                held = (await kept.lookup(members.own_call(), loc)).iatt
                await write_location(members, gfid, kept, held)
                if decided and not held.is_symlink:
                    await members.namespace.setattr(members.own_call(), Loc(gfid), mode_and_owner(held))
        if differing:
            versions = [await self._version_on(child, loc) for child in (kept, *differing)]
            minor = set(differing.values()) - {None, Difference.CONTENTS}
            others = [f"same contents, different {what}" for what in minor]
            note = "; ".join([f"reads use the version on {kept.name}", *sorted(others), *versions])
            self._report("double", path, (kept, *differing), note)

    async def _version_on(self, child: Translator, loc: Loc) -> str:
        """Describe one version of a file, to help the operator choose."""
        return f"{child.name}: {_version((await child.lookup(self.members.own_call(), loc)).iatt)}"

    # --- orphans ------------------------------------------------------------------------------------------------------

    async def _adopt_orphans(
        self,
        directory: Gfid,
        path: bytes,
        names: dict[bytes, _NamespaceEntry],
        there: dict[Translator, dict[bytes, Entry]],
    ) -> bool:
        """Report or adopt the orphans in one directory. Return whether any was adopted."""
        adopted = False
        for child, name, entry in in_adoption_order(self.members, there):
            known = names[name].iatt if name in names else None
            if known is not None and _is_same_object(entry, known):
                continue
            loc = Loc(parent=directory, name=name)
            if loc == STAGING or (known is None and is_lost_and_found(loc)):
                continue
            count_entries()
            await self._step()
            orphan = _ChildName(child, loc, _inside(path, name))
            if await self._confirm_orphan(orphan, entry, known):
                adopted |= await self._handle_orphan(orphan, entry, known)
        return adopted

    async def _confirm_orphan(self, orphan: _ChildName, entry: Entry, known: Iatt | None) -> bool:
        """Return whether a listed entry is a readable orphan, and report an unreadable one.

        `known` is the object that has this name in the namespace.
        """
        child, loc, path = orphan
        if _gfid(entry) and not self.members.is_unadopted(child):
            return await self._is_orphan(child, loc)
        if entry.iatt is not None:
            return True
        if code := await unreadable_errno(self.members, child, loc):
            is_mount_point = known is None and code == errno.EXDEV
            self._has_corruption |= code in DAMAGED and self._is_wanted(path)
            self._report("skipped" if is_mount_point else "failed", path, (child,), UNREADABLE[code])
            return False
        return known is None or not await self._is_listed_without_attrs(child, loc, known)

    async def _handle_orphan(self, orphan: _ChildName, entry: Entry, known: Iatt | None) -> bool:
        """Adopt or report an orphan, or note it as another name of a known object. Return whether it was adopted."""
        (child, loc, path), gfid = orphan, _gfid(entry)
        if known is not None and known.is_file and await self._adopt_if_replaced(child, loc, path, known.gfid):
            return self.change
        if gfid and await is_at(self.members, self.members.namespace, gfid, Loc(gfid)):
            if entry.kind == DIRECTORY:
                self._misplaced.found[child, gfid] = loc
            else:
                self._elsewhere.setdefault(gfid, []).append(orphan)
        elif self._is_wanted(path) and (self.adopt or self._adopts_unasked(child, loc.name)):
            adopt = adopt_directory if entry.kind == DIRECTORY else adopt_file
            try:
                self._report("adopted", path, (child,), await adopt(self.members, child, loc))
                return True
            except OSError as error:
                if error.errno not in LACKING or await self._is_orphan(child, loc):
                    self._report("failed", path, (child,), str(error))
        elif await self._is_orphan(child, loc):
            self._report("stray", path, (child,), "another object has this name" if known is not None else "")
        return False

    def _adopts_unasked(self, child: Translator, name: bytes) -> bool:
        return self.change and is_conflict_copy(name) and not self.members.is_unadopted(child)

    async def _is_orphan(self, child: Translator, loc: Loc) -> bool:
        """Return False for an entry that only looked like an orphan because a client was changing it."""
        members = self.members
        async with locked(members, (loc,)):
            (there,) = await fan_out((child,), Translator.lookup, members.own_call(), loc)
            if there.value is None:
                return there.errno not in LACKING
            return not await is_at(members, members.namespace, there.value.iatt.gfid, loc)

    async def _adopt_if_replaced(self, child: Translator, loc: Loc, path: bytes, gfid: Gfid) -> bool:
        """Adopt the child's object at `loc` in place of the file `gfid`, if that is lost or replaced out of band."""
        members = self.members
        if self.change:
            if is_new := await adopt_replacement(members, child, loc, gfid, self.adopt and self._is_wanted(path)):
                self._report("adopted", path, (child,), "replaces the file that had this name")
            return is_new
        try:
            old = await read_settled(members, lambda: find(members, members.own_call(), loc))
        except FileNotFoundError:  # a client has removed it
            return False
        if is_new := await is_replaced_out_of_band(members, child, loc, old):
            self._report("stray", path, (child,), "replaced out of band; the next heal adopts it")
            self._replaced.add(gfid)
        return is_new

    async def _is_listed_without_attrs(self, child: Translator, loc: Loc, known: Iatt) -> bool:
        """Return whether an entry that was listed without attributes is the file `known`, and so not an orphan.

        A mirror omits the attributes while the file's replicas differ. If the replicas have different objects under the
        name, the mirror's own heal reports that.
        """
        try:
            return await is_at(self.members, child, known.gfid, loc)
        except OSError as error:
            return error.errno == errno.EIO

    # --- after the walk ----------------------------------------------------------------------------------------------

    async def _fix_missing_files(self) -> None:
        """Rename files that a child has under an old name. Report or discard files that no child has."""
        reported = {each.path for each in self.found if each.kind == "failed"}
        for gfid, (loc, path, location) in ((gfid, each) for gfid, names in self._missing.items() for each in names):
            await self._step()
            if self.change:
                try:
                    for child, old, _ in self._elsewhere.get(gfid, ()):
                        await self._move(child, gfid, old, loc, path, location)
                except OSError as error:  # the file is not lost, and `_adopt_extra_links` reports its old name
                    log_ignored(log, error)
                    continue
            with best_effort(log) if path in reported else self._reporting_failure(path):
                if self.adopt and self._is_wanted(path) and await self._is_lost(gfid, loc):
                    await self._relink(gfid, loc, path, location)
                if await self._is_lost(gfid, loc):
                    await self._handle_lost(gfid, loc, path, location)

    async def _handle_lost(self, gfid: Gfid, loc: Loc, path: bytes, location: LocationRecord | None) -> None:
        """Report a name of a lost file, or discard it if that was requested."""
        note = "" if location is None else f"{location.size:,} bytes"
        if self.members.left_out:
            note = f"perhaps on {' or '.join(sorted(self.members.left_out))}, which is missing from the spec"
        if self.change or self.discard:
            with best_effort(log):
                await note_lost(self.members)
        may_discard = self.discard and self._is_wanted(path)
        spares = await self.spares(gfid, loc) if may_discard and self.spares is not None else {}
        if not may_discard or (self.spares is not None and not spares):
            self._report("lost", path, note=note)
            return
        try:
            if spares:
                await self._warn_if_newest(loc, path, spares)
            else:
                for above in mirrors_above(self.members.unify):
                    await above.mirror.prepare_discard(above.replica, gfid, loc, path)
            if await self._discard(gfid, loc):
                self._report("discarded", path, note=note)
        except OSError as error:
            self._report("failed", path, note=str(error), remedies=remedies_of(error))

    async def _relink(self, gfid: Gfid, loc: Loc, path: bytes, location: LocationRecord | None) -> None:
        """Relink a file whose name was removed from the disk, by fsck or out of band. Its handle still has the data."""
        members = self.members
        child = None if location is None else members.child_with(location.disk)
        if child is not None and not look_through(child, ("link",)).below:
            with best_effort(log):
                async with locked(members, (loc,)):
                    if await is_at(members, members.namespace, gfid, loc):
                        await child.link(members.own_call({NAMELESS_KEY: 1}), Loc(gfid), loc)
                        self._report("adopted", path, (child,), "only its directory entry was lost")

    async def _adopt_extra_links(self) -> None:
        """Report or adopt the names that a known file has on a child but not in the namespace.

        Hard links in several directories are one example. Each such name is an orphan, unless the file has just been
        renamed from it to its right name. So is a copy of a file that has since been renamed and moved to another
        child.
        """
        members, changed = self.members, dict[Gfid, bytes]()
        for gfid, places in self._elsewhere.items():
            if gfid in self._missing and not self.change:
                continue  # a real heal would rename the file to its right name
            for child, loc, path in places:
                await self._step()
                try:
                    if not await is_at(members, child, gfid, loc) or not await self._is_orphan(child, loc):
                        continue
                    data_child = await child_of_original(members, child, gfid, loc)
                    if (
                        data_child is None
                        and (names := self._missing.get(gfid))
                        and not await self._is_named(child, gfid)
                    ):
                        self._report("failed", names[0].path, (child,), NOT_MOVED)
                        continue
                    if self.adopt and self._is_wanted(path):
                        adopt = adopt_file if data_child is None else adopt_copy
                        self._report("adopted", path, (child,), await adopt(members, child, loc))
                        changed[loc.parent] = path.rpartition(b"/")[0] or b"/"
                    elif data_child is not None:
                        note = f"a possibly stale copy of a file that {data_child.name} has under another name"
                        self._report("stray", path, (child,), note)
                    else:
                        self._report("stray", path, (child,), "a hard link to a file in the volume")
                except OSError as error:
                    self._report("failed", path, (child,), str(error))
        for directory, path in changed.items():  # the name may be on another child than the file
            await self._compare(directory, path)

    async def _is_named(self, child: Translator, gfid: Gfid) -> bool:
        """Return whether the child now has the file's missing names. If not, its old name must not be adopted."""
        return all([await is_at(self.members, child, gfid, name.loc) for name in self._missing[gfid]])

    async def _is_lost(self, gfid: Gfid, loc: Loc) -> bool:
        """Return whether every child lacks the file. Raise the error of an online child that cannot tell."""
        found = await read_settled(self.members, lambda: find(self.members, self.members.own_call(), loc))
        if found.gfid != gfid or isinstance(found.failure, ReplicasDiffer):  # a mirror reports its conflicts itself
            return False
        found.require_conclusive()
        return found.is_lost

    async def _warn_if_newest(self, loc: Loc, path: bytes, spares: Mapping[str, Iatt]) -> None:
        """Log a warning if a lost file is about to be replaced from replicas that missed its last changes."""
        members = self.members
        found = await read_settled(members, lambda: find(members, members.own_call(), loc))
        known = await remembered(members, found)
        if known is not None and all(known.is_newer_than(*each) for each in spares.items()):
            where = f"its newest version ({_version(known)}) was only on a lost disk of {members.name}"
            log.warning("%s is rolled back: %s", host.fsdecode(path), where)

    async def _discard(self, gfid: Gfid, loc: Loc) -> bool:
        """Remove the name of a lost file, and return whether it was removed.

        The checks are repeated under the entry lock. So the name never belongs to a file that a client has just put
        there, or to one on a disk that has since gone offline.
        """
        members = self.members
        async with locked(members, (loc,)):
            members.require_every_disk()
            if not await is_at(members, members.namespace, gfid, loc) or not await self._is_lost(gfid, loc):
                return False
            await members.namespace.unlink(only_for(members, gfid), loc)
            rule = "no disk has the file, and discarding it was requested"
            await members.decisions.repair(members.namespace, loc, "removed", rule)
            return True

    async def _move(
        self, child: Translator, gfid: Gfid, old: Loc, new: Loc, path: bytes, location: LocationRecord | None
    ) -> None:
        members = self.members
        async with locked(members, (old, new)):
            if await is_at(members, members.namespace, gfid, new) and await is_at(members, child, gfid, old):
                await free_names(members, (child,), new, (gfid,))
                await child.rename(only_for(members, NULL_GFID, gfid), old, new)
                await members.decisions.repair(child, old, "renamed", f"the namespace has it at {host.fsdecode(path)}")
                held = (await child.lookup(members.own_call(), new)).iatt
                await self._note_not_empty(child)
                if not self._is_rolled_back(new, path, location, child, held):
                    await write_location(members, gfid, child, held)


async def free_nameless(members: Members, step: Callable[[], Awaitable[None]] = checkpoint) -> None:
    """Free the space of files that were removed from a disk out of band, as by a script that moves them to another.

    Such a file stays if the volume still lists it and has no complete version elsewhere, since `adopt` can then
    restore it. A mirror decides for itself about the files that one of its replicas lacks.
    """
    call = members.own_call()
    for child in (each for each in members.children_up if not mirrors_in(each)):
        files = list[Nameless]()
        with best_effort(log):  # the child keeps no handles, or cannot list them
            files = await list_nameless(child, call)
        for file in files:
            await step()
            with best_effort(log):  # the next heal retries
                if await _is_superseded(members, child, file):
                    await remove_nameless(child, call, file.gfid)
                    rule = "it was unlinked out of band, and the volume no longer needs this version"
                    await members.decisions.repair(child, Loc(file.gfid), "freed", rule)


async def _is_superseded(members: Members, child: Translator, old: Nameless) -> bool:
    """Return whether the volume has removed a file, or has the same or a later version, synced, on another child."""
    call, loc = members.own_call(), Loc(old.gfid)
    if not await is_at(members, members.namespace, old.gfid, loc):
        return True
    found = await read_settled(members, lambda: find(members, call, loc))
    if found.data_child is None or found.data_child is child:
        return False
    later_ns = found.iatt.mtime_ns - old.mtime_ns
    if later_ns <= (-CLOCKS_DIFFER_NS if found.iatt.size == old.size else 0):
        return False
    await found.data_child.fsync(call, Fd(old.gfid), 0)
    return True


def _inside(path: bytes, name: bytes) -> bytes:
    return path.rstrip(b"/") + b"/" + name


def _version(file: Iatt | LocationRecord | Remembered) -> str:
    try:
        when = strftime(" of %Y-%m-%d %H:%M:%S", localtime(file.mtime_ns // 10**9))
    except OverflowError, OSError:
        when = ""
    return f"{file.size:,} bytes{when}"


def _gfid(entry: Entry) -> Gfid | None:
    """Return the entry's gfid, or None for an object that was created out of band and has none yet."""
    gfid = entry.gfid if entry.iatt is None else entry.iatt.gfid
    return None if entry.iatt is None or gfid == NULL_GFID else gfid


def _is_same_object(entry: Entry, known: Iatt) -> bool:
    """Return whether a child's entry is the namespace's object. A directory without a gfid matches any directory."""
    gfid = _gfid(entry)
    return known.gfid == gfid or (known.is_dir and entry.kind == DIRECTORY and not gfid)
