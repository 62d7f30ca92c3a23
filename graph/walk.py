"""Tree walks: over one node, over each replica below a node, and the progress count of all walks."""

import errno
import math
import posixpath
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping
from contextlib import asynccontextmanager, contextmanager
from contextvars import ContextVar
from functools import partial
from itertools import product

from attrs import define, field

from .errors import ABSENT, DAMAGED, UNUSABLE
from .features import LISTING_BYTES
from .graph import copies_below
from .healing import HealItem, HealReport, NamedPath
from .helpers import entries_of
from .logs import best_effort, get_logger, log_ignored
from .replies import Entry
from .runtime.concurrency import run_concurrently
from .runtime.seams import Clock
from .runtime.tasks import checkpoint
from .translator import State, Translator
from .types import ROOT_GFID, Call, Gfid, Iatt, Loc
from .xdata import PATH_KEY

log = get_logger("walk")


# --- pacing -----------------------------------------------------------------------------------------------------------

WALK_SHARE = 0.1
BURST_SECONDS = 3.0


@define(eq=False)
class WalkBudget:
    """Limits one task's optional walks to `WALK_SHARE` of the time. About `BURST_SECONDS` of them need no pause."""

    _next_start: float = field(init=False, default=-math.inf)

    @asynccontextmanager
    async def spend(self, clock: Clock) -> AsyncIterator[None]:
        """Wait until another walk is allowed, and charge the duration of the block."""
        if (pause := self._next_start - clock.monotonic()) > 0:
            await clock.sleep(pause)
        began = clock.monotonic()
        try:
            yield
        finally:
            earliest = max(self._next_start, began - BURST_SECONDS / WALK_SHARE)
            self._next_start = earliest + (clock.monotonic() - began) / WALK_SHARE


# --- progress ---------------------------------------------------------------------------------------------------------

_counting: ContextVar[Callable[[int], None] | None] = ContextVar("volgraph.walk", default=None)


class WalkCounter:
    """Counts the entries that the running jobs of one node have visited, for `Healable.scanned`."""

    def __init__(self) -> None:
        self._jobs: dict[object, int] = {}

    @property
    def scanned(self) -> int:
        return sum(self._jobs.values())

    @contextmanager
    def counting(self) -> Iterator[None]:
        """Collect the calls of `count_entries` in this block, and in the tasks that it starts."""

        def add(count: int) -> None:
            if add in self._jobs:  # a task may outlive the block
                self._jobs[add] += count

        self._jobs[add], outer = 0, _counting.get()
        _counting.set(add)
        try:
            yield
        finally:
            del self._jobs[add]
            _counting.set(outer)


def count_entries(count: int = 1) -> None:
    """Add visited entries to the progress of the current job, if there is one."""
    if (add := _counting.get()) is not None:
        add(count)


# --- one node ---------------------------------------------------------------------------------------------------------


@define(eq=False)
class Directory:
    """A directory that a `TreeWalker` has listed."""

    gfid: Gfid
    path: bytes
    """Relative to the top of the walk, with a leading slash."""
    entries: list[Entry] = field(factory=list)
    subdirectories: dict[bytes, Gfid] = field(factory=dict)
    """Where the walk descends next, by name. As with `os.walk`, the caller may remove and add items.

    An entry that the node lists without attributes is not included.
    """

    def loc_of(self, name: bytes) -> Loc:
        """Return the loc of an entry."""
        return Loc(parent=self.gfid, name=name)

    def path_of(self, name: bytes) -> bytes:
        """Return the path of an entry."""
        return posixpath.join(self.path, name)


class TreeWalker:
    """An async iterator over each `Directory` of a node from `top`, depth first and parents first.

    The error of a listing is raised, or passed to `on_error`. If that returns, the directory is yielded with the
    entries read so far. Other tasks run before each page of a listing. No fd stays open between directories, so the
    caller may abandon the walk.
    """

    def __init__(
        self,
        node: Translator,
        call: Call,
        top: Gfid = ROOT_GFID,
        *,
        on_error: Callable[[Directory, OSError], object] | None = None,
        page_bytes: int = LISTING_BYTES,
    ) -> None:
        self._node, self._call, self._on_error, self._page_bytes = node, call, on_error, page_bytes
        self._waiting = [Directory(top, b"/")]
        self._last: Directory | None = None

    def __aiter__(self) -> TreeWalker:
        return self

    async def __anext__(self) -> Directory:
        parent, self._last = self._last, None
        if parent is not None:
            self._waiting += [Directory(gfid, parent.path_of(name)) for name, gfid in parent.subdirectories.items()]
        if not self._waiting:
            raise StopAsyncIteration
        directory = self._waiting.pop()
        try:
            await entries_of(self._node, self._call, directory.gfid, True, directory.entries, self._page_bytes)
        except OSError as error:
            if self._on_error is None:
                raise
            self._on_error(directory, error)
        for entry in directory.entries:
            if entry.iatt is not None and entry.iatt.is_dir:
                directory.subdirectories[entry.name] = entry.iatt.gfid
        self._last = directory
        return directory


def skip_unreadable(directory: Directory, error: OSError) -> None:
    """An `on_error` for `TreeWalker` that treats a directory as empty if it cannot be listed completely."""
    log_ignored(log, error)
    directory.entries.clear()


# --- the replicas below a node ----------------------------------------------------------------------------------------
# By default these walks skip whatever cannot be read. A lookup through the volume would record what it finds, and
# fails where replicas have different objects under one name.

_NO_ATTRIBUTES = frozenset((*ABSENT, errno.ENODATA, errno.EROFS, *DAMAGED, *UNUSABLE))
"""EROFS is the reply for an entry that a read-only brick would have to repair first."""
ENTRIES_PER_REQUEST = 10
"""The cost of a request about one object, in listed entries."""
SHORT_WALK_ENTRIES = 2000
"""A walk of this many entries is cheap enough for any report."""


async def listing(
    node: Translator,
    call: Call,
    directory: Gfid,
    on_error: Callable[[OSError], object] | None = None,
    limit: float = math.inf,
    _keep: Callable[[Entry], bool] | None = None,
) -> dict[bytes, Iatt]:
    """List a directory with attributes.

    Entries without any are omitted: those that were added out of band, are damaged, or cannot be used by their brick.
    If the lookup of an entry fails for another reason, the error is raised, or passed to `on_error` if that is given.
    `limit` is as for `entries_of`.
    """
    found = dict[bytes, Iatt]()
    for entry in await entries_of(node, call, directory, attributes=True, limit=limit, _keep=_keep):
        if entry.iatt is None:
            await checkpoint()
        try:
            found[entry.name] = entry.iatt or (await node.lookup(call, Loc(parent=directory, name=entry.name))).iatt
        except OSError as error:
            if error.errno in _NO_ATTRIBUTES:
                log_ignored(log, error)
            elif on_error is None:
                raise
            else:
                on_error(error)
    return found


type Tolerated = Collection[int] | None
"""The errnos of what a walk may skip, or None for all. It raises any other error."""


async def entries_below(
    node: Translator,
    directory: Gfid,
    tolerated: Tolerated = None,
    limit: float = math.inf,
    _keep: Callable[[Entry], bool] | None = None,
) -> dict[bytes, Iatt]:
    """Merge a directory's entries from all replicas below a node. The first replica that has a name wins."""

    def skip(error: OSError) -> None:
        if tolerated is not None and error.errno not in tolerated:
            raise error
        log_ignored(log, error)

    found = dict[bytes, Iatt]()
    for replica in copies_below(node):
        if replica.state is State.UP:
            try:
                found = await listing(replica, Call(), directory, skip, limit, _keep) | found
            except OSError as error:
                skip(error)
    return found


async def visit_tree(
    node: Translator,
    visit: Callable[[bytes, Iatt], bool],
    tolerated: Tolerated = None,
    limit: float = math.inf,
    _keep: Callable[[Entry], bool] | None = None,
) -> None:
    """Call `visit` with the path and iatt of each object below the root, one replica after the other.

    The walk ends when `visit` returns False. It leaves a replica after about `limit` entries.
    """
    for replica in copies_below(node):
        todo, left = [(ROOT_GFID, b"/")], limit
        while todo and left > 0:
            directory, above = todo.pop()
            entries = await entries_below(replica, directory, tolerated, left, _keep)
            left -= len(entries) + ENTRIES_PER_REQUEST
            for name, iatt in entries.items():
                path = posixpath.join(above, name)
                if not visit(path, iatt):
                    return
                if iatt.is_dir:
                    todo.append((iatt.gfid, path))


async def paths_of(
    node: Translator, wanted: Collection[Gfid], tolerated: Tolerated = None, limit: float = math.inf
) -> dict[Gfid, bytes]:
    """Return a path for each wanted object that has one. The walk stops as soon as all are found."""
    found, missing = {ROOT_GFID: b"/"}, set(wanted) - {ROOT_GFID}

    def visit(path: bytes, iatt: Iatt) -> bool:
        if iatt.gfid in missing:
            missing.discard(iatt.gfid)
            found[iatt.gfid] = path
        return bool(missing)

    if missing:
        keep = partial(_may_lead_to, missing) if limit == math.inf else None  # a limit counts all entries
        await visit_tree(node, visit, tolerated=tolerated, limit=limit, _keep=keep)
    return found


def _may_lead_to(wanted: Collection[Gfid], entry: Entry) -> bool:
    """Return whether a search needs an entry. A directory may be huge, so it keeps no other."""
    return entry.iatt is None or entry.iatt.is_dir or entry.iatt.gfid in wanted


async def fill_paths(node: Translator, report: HealReport, tolerated: Tolerated = None) -> HealReport:
    """Fill in the missing paths of a report's items, and return the report."""
    paths = await paths_of(node, {item.gfid for item in report.items if item.path is None}, tolerated)
    _assign_paths(report.items, paths)
    return report


async def fill_heal_paths(node: Translator, report: HealReport) -> HealReport:
    """Like `fill_paths`, but walk a large volume only for what the operator has to find: conflicts and failures.

    Any other item gets its path if a short walk passes it, or if it is a directory, or in one that the report lists.
    """
    items = report.items

    def unnamed() -> set[Gfid]:
        return {item.gfid for item in items if item.path is None}

    needed = {item.gfid for item in (*report.split_brain, *report.failed)}
    if report.split_brain:  # the paths show what waits only for a conflict
        needed |= {item.gfid for item in report.pending}
    wanted = unnamed()
    if not wanted <= needed:
        limit = SHORT_WALK_ENTRIES + ENTRIES_PER_REQUEST * len(items)
        _assign_paths(items, await paths_of(node, wanted, limit=limit))
    directories = await _directories_among(node, {item.gfid for item in items}) if unnamed() - needed else {}
    _assign_paths(items, await _paths_in(node, directories, unnamed()))
    # A cluster checks the healed directories by path, so those that no brick can name are searched for too.
    _assign_paths(items, await paths_of(node, unnamed() & needed.union(directories)))
    return report


async def _paths_in(node: Translator, directories: Mapping[Gfid, bytes | None], wanted: set[Gfid]) -> dict[Gfid, bytes]:
    """Return the known paths of these directories, and those of the wanted objects among their entries."""
    paths = {gfid: path for gfid, path in directories.items() if path}
    missing = wanted - paths.keys()
    for replica, (gfid, path) in product(copies_below(node), sorted(paths.items())):
        if not missing:
            break
        for name, iatt in (await entries_below(replica, gfid, _keep=partial(_may_lead_to, missing))).items():
            if iatt.gfid in missing:
                missing.remove(iatt.gfid)
                paths[iatt.gfid] = posixpath.join(path, name)
    return paths


def _assign_paths(items: Collection[HealItem], paths: Mapping[Gfid, bytes]) -> None:
    for item in items:
        if item.path is None and item.gfid in paths:
            item.path = NamedPath(paths[item.gfid])


async def _directories_among(node: Translator, gfids: Collection[Gfid]) -> dict[Gfid, bytes | None]:
    """Return the objects that are directories, each with its `directory_path`."""
    found, replicas = {}, _online_copies(node)

    async def ask(gfid: Gfid) -> None:
        await checkpoint()
        for replica in replicas:
            with best_effort(log):
                if (await replica.lookup(Call(), Loc(gfid))).iatt.is_dir:
                    found[gfid] = await directory_path(node, gfid)
                return

    await run_concurrently(ask, sorted(gfids))
    return found


async def directory_path(node: Translator, directory: Gfid) -> bytes | None:
    """Ask the replicas for the path of a directory. Return None if none reports one that still leads there."""
    for replica in _online_copies(node):
        with best_effort(log):
            path = bytes((await replica.getxattr(Call(), Loc(directory), PATH_KEY)).values.get(PATH_KEY, b""))
            names, reached = [name for name in path.rstrip(b"\0").split(b"/") if name], ROOT_GFID
            for name in names:
                reached = (await replica.lookup(Call(), Loc(parent=reached, name=name))).iatt.gfid
            if reached == directory:
                return b"/" + b"/".join(names)
    return None


def _online_copies(node: Translator) -> list[Translator]:
    return [replica for replica in copies_below(node) if replica.state is State.UP]
