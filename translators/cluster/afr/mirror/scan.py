"""Finding objects on a child: by a probe, in its heal indices, or by a walk of its tree."""

import errno
import math
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import NoReturn

import anyio
from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    ROOT_LOC,
    Acknowledged,
    Call,
    Entries,
    Entry,
    Fd,
    Gfid,
    Iatt,
    Loc,
    LookedUp,
    State,
    Translator,
    fail,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.features import LISTING_BYTES
from volgraph.graph.logs import best_effort, get_logger, ignoring, log_ignored
from volgraph.graph.runtime.tasks import checkpoint
from volgraph.graph.transparency import look_through
from volgraph.graph.walk import count_entries
from volgraph.graph.xdata import PATH_KEY
from volgraph.translators.common.gfid_set import GfidSet
from volgraph.translators.storage.changelog import (
    AFR_PREFIX,
    DIRTY_KEY,
    INDEX_GFID_OF_KEY,
    XATTROP,
    XATTROP_KEY,
    marked,
)
from volgraph.translators.storage.strict.parking import UNVERIFIED_INDEX_GFID

from .changelog import ZEROS, Changelog, Update
from .listing import list_entries
from .query import DEFINITE
from .quorum import Copy, naming_full_replica
from .replica_set import ReplicaSet

log = get_logger("afr")

# --- single objects ---------------------------------------------------------------------------------------------------


async def find_on(node: Translator, call: Call, loc: Loc) -> LookedUp | None:
    """Look an object up on one child. Return None if the child does not have it, and raise any other error."""
    try:
        return await node.lookup(call, loc)
    except OSError as error:
        if error.errno in ABSENT:
            return None
        raise


async def probe(afr: ReplicaSet, child: int, loc: Loc, call: Call | None = None) -> Copy | None:
    """Like `find_on`, but return the child's copy with its changelog. The default `call` is an internal one."""
    keys = afr.replicas.keys
    found = await find_on(afr.children[child], (call or afr.replicas.own_call()).with_xdata(keys.asked), loc)
    return None if found is None else Copy(found.iatt, Changelog.read(keys, found.xdata))


async def gfid_at(child: Translator, call: Call, loc: Loc) -> Gfid | None:
    """Return the gfid at a location, or None if the child has no usable object there (see `DEFINITE`)."""
    with ignoring(log, *DEFINITE):
        found = await find_on(child, call, loc)
        return None if found is None else found.iatt.gfid
    return None


async def is_at(child: Translator, call: Call, place: Loc, gfid: Gfid) -> bool:
    return await gfid_at(child, call, place) == gfid


async def path_on(child: Translator, call: Call, directory: Gfid) -> bytes:
    """Return the path of a directory, or `b""` if the child has none to report (see `DEFINITE`)."""
    with ignoring(log, *DEFINITE):
        return bytes((await child.getxattr(call, Loc(directory), PATH_KEY)).values.get(PATH_KEY, b""))
    return b""


async def path_of_directory(afr: ReplicaSet, directory: Gfid) -> bytes:
    """Return the path of a directory on any replica, or `b""`. Errors are ignored, so decisions use `path_on`."""
    for child in afr.replicas.children_up():
        with best_effort(log):
            if path := await path_on(child, afr.replicas.own_call(), directory):
                return path
    return b""


# --- tree walk --------------------------------------------------------------------------------------------------------

type Children = Sequence[Translator] | Callable[[], Sequence[Translator]]
"""The children to walk. A function is called for each directory, so that the walk follows membership changes."""
type Skips = Callable[[Translator, OSError], bool]
"""Decides whether a walk continues although a child has failed to list a directory."""


@define(eq=False)
class Directory:
    """One directory of a walk."""

    gfid: Gfid
    listings: dict[Translator, list[Entry]]
    """The entries on each child. They are empty if it lacks the directory. A child that was skipped has no item."""
    entries: list[Entry]
    """The entries on all children. As with `os.walk`, remove one to keep the walk from descending into it."""

    @property
    def objects(self) -> list[Iatt]:
        """The attributes of the `entries` that have any."""
        return [entry.iatt for entry in self.entries if entry.iatt is not None]


@define(eq=False)
class TreeWalk:
    """The iterator that `walk` returns. It holds no resources, so a caller may abandon it or resume it later."""

    _children: Children
    _call: Call
    _skips: Skips | None
    _needs_all: bool
    _waiting: deque[Gfid]
    _seen: GfidSet
    _keep: Callable[[Entry], bool] | None = None
    _last: Directory | None = None

    def __aiter__(self) -> TreeWalk:
        return self

    async def __anext__(self) -> Directory:
        if self._last is not None:
            for iatt in self._last.objects:
                if iatt.is_dir and iatt.gfid not in self._seen:
                    self._seen.add(iatt.gfid)
                    self._waiting.append(iatt.gfid)
        self._last = None
        if not self._waiting:
            raise StopAsyncIteration
        await checkpoint()
        self._last = await self._list(self._waiting[0])
        self._waiting.popleft()  # only now, so that a walk that is resumed after an error misses nothing
        count_entries(max(map(len, self._last.listings.values()), default=0))
        return self._last

    async def _list(self, gfid: Gfid) -> Directory:
        listings = dict[Translator, list[Entry]]()
        children = self._children() if callable(self._children) else self._children
        for child in children:
            try:
                with naming_full_replica(child.name):  # a listing creates handles for objects added out of band
                    listings[child] = await list_entries(child, self._call, gfid, self._needs_all, keep=self._keep)
            except OSError as error:
                if error.errno in (*ABSENT, errno.ENOTDIR):
                    listings[child] = []
                elif self._skips is None or not self._skips(child, error):
                    raise
        return Directory(gfid, listings, [entry for entries in listings.values() for entry in entries])


def walk(
    children: Children, call: Call, top: Gfid = ROOT_GFID, skips: Skips | None = None, needs_all: bool = False
) -> TreeWalk:
    """Walk the union of the children's trees from `top`, breadth first, and yield each `Directory`.

    - A directory that a child lacks, or that is removed meanwhile, is empty on that child.
    - An entry that is damaged, unusable or has no gfid yet is listed without attributes, and is not descended into.
      If the caller `needs_all`, as before removing a tree, only an entry without a gfid is; the others are errors.
    - Any other error ends the walk, unless `skips` accepts it. That includes a damaged directory.
    - Each directory is visited once, even if the children nest two directories in opposite ways.
    - Other tasks run before each directory, since local bricks may never suspend.

    The entries carry the xdata that `call` requests.
    """
    return TreeWalk(children, call, skips, needs_all, deque([top]), GfidSet([top]))


async def collect_objects(children: Children, call: Call, skips: Skips, found: GfidSet) -> None:
    """Add the objects of a `walk` to `found`. A directory may be huge, so the entries of files are not kept."""

    def keep(entry: Entry) -> bool:
        if entry.iatt is None or entry.iatt.is_dir:
            return True
        if entry.iatt.gfid not in found:
            found.add(entry.iatt.gfid)
            count_entries()
        return False

    async for directory in TreeWalk(children, call, skips, False, deque([ROOT_GFID]), GfidSet([ROOT_GFID]), keep):
        found.update(iatt.gfid for iatt in directory.objects)


# --- heal indices -----------------------------------------------------------------------------------------------------
# A mirror in the same graph reads the indices of the bricks below an afr directly. One that reaches the afr through a
# server, or through a translator such as a cipher, reads their union (`JoinedIndices`). Without it, that mirror would
# walk the whole tree for every heal and every `status`.

MISSED, UNDER_CHANGE = XATTROP_KEY, DIRTY_KEY
INDICES = (MISSED, UNDER_CHANGE)
"""The virtual directories in which a brick lists the objects that have changelog counters."""
INDEX_AT = {INDEX_GFID_OF_KEY[index]: index for index in INDICES}
"""The index keys, by the gfid of their virtual directory."""
ENTRY_BYTES = 256
"""An upper bound for the size of one index entry in a reply."""


async def index_of(
    node: Translator, call: Call, indices: Sequence[str] = INDICES, into: GfidSet | None = None
) -> GfidSet | None:
    """Return the objects in the indices of the bricks below `node`, or None if one has no accessible index.

    Below a cluster, only online children are asked. What an offline one knows is healed when it returns.
    The objects are added to the set `into`, if one is given.
    """
    found = GfidSet() if into is None else into
    if len(members := look_through(node, ("getxattr", "opendir", "readdir")).below) > 1:
        for below in members:
            if below.state is State.UP and await index_of(below, call, indices, found) is None:
                return None
        return found
    for index in indices:
        try:
            await _list_index(node, call, Gfid((await node.getxattr(call, ROOT_LOC, index)).values[index]), found)
        except OSError as error:
            if error.errno in (errno.ENODATA, errno.EOPNOTSUPP, *ABSENT):
                return None
            raise
    return found


async def unverified(afr: ReplicaSet, replica: int, into: GfidSet | None = None) -> GfidSet:
    """Return the objects that have not been recovered since a brick lost power. See `index_of` for `into`."""
    call, found = afr.replicas.own_call(), GfidSet() if into is None else into
    await afr.fencing.ask(replica, lambda node: _list_index(node, call, UNVERIFIED_INDEX_GFID, found))
    return found


async def _list_index(node: Translator, call: Call, index: Gfid, found: GfidSet) -> None:
    """Add the objects in an index to `found`. It may be huge, so only one page of entries is kept."""
    fd, offset = Fd(index, is_dir=True), 0
    await node.opendir(call, Loc(index), fd)
    try:
        while True:
            await checkpoint()
            page = await node.readdir(call, fd, LISTING_BYTES, offset)
            for entry in page.entries:
                with suppress(ValueError):  # the name of its base file is not a gfid
                    found.add(Gfid.from_text(entry.name.decode()))
            if page.end or not page.entries:
                return
            offset = page.entries[-1].offset
    finally:
        node.release(fd)


async def drop_from_indices(afr: ReplicaSet, gfid: Gfid, exists: bool) -> None:
    """Remove an object without changelog counters from the indices.

    - If no child has the object, its index entry is unlinked.
    - Otherwise an xattrop that adds zeros makes the brick reread the counters and update its index.
    """
    for number in sorted(afr.replicas.up - afr.choice.shared):  # shared replicas do not index our counters
        child, call = afr.children[number], afr.replicas.own_call()
        with best_effort(log):  # the entry stays, and the next heal retries
            if exists:
                await Update(dict.fromkeys(afr.replicas.keys.asked, ZEROS)).store(child, call, Loc(gfid))
                continue
            for index in INDICES:
                where = Gfid((await child.getxattr(call, ROOT_LOC, index)).values[index])
                with suppress(FileNotFoundError):
                    await child.unlink(call, Loc(parent=where, name=gfid.text.encode()))


async def blamed_replicas(brick: Translator, call: Call) -> set[str]:
    """Return the names under which a brick has pending counters, whichever mirror has stored them."""
    keys = set[str]()
    for gfid in {ROOT_GFID, *(await index_of(brick, call) or ())}:
        await checkpoint()
        if found := await find_on(brick, call.with_xdata({"list-xattr": 1}), Loc(gfid)):
            keys |= {key for key, value in (found.xdata or {}).items() if XATTROP in marked({key: value})}
    return {key.removeprefix(AFR_PREFIX) for key in keys if ".volgraph-" not in key}


class JoinedIndices:
    """The indices of an afr as read-only directories. Each lists what the online replicas list."""

    def __init__(self, afr: ReplicaSet) -> None:
        self._afr = afr

    async def open(self, fd: Fd, gfid: Gfid) -> Acknowledged:
        """Take a snapshot of the index directory `gfid`.

        Raises ENODATA if a replica has no index or is a GlusterFS brick, which indexes only its own volume's keys.
        """
        afr = self._afr
        if not afr.replicas.quorum.met(afr.replicas.up):
            raise fail(errno.ENOTCONN, f"{afr.name}: quorum is not met")
        indexes_all_keys = not any(node.state is State.UP for node in afr.servers) or afr.reaches_only_our_servers
        marked = await afr.healer.marked([INDEX_AT[gfid]]) if indexes_all_keys else None
        if marked is None:
            raise fail(errno.ENODATA, INDEX_AT[gfid])
        fd.slots[self] = sorted(marked)
        return Acknowledged()

    async def refuse_removal(self) -> NoReturn:
        raise fail(errno.EPERM, f"{self._afr.name}: only its own healer removes entries from its index")

    async def page(self, fd: Fd, size: int, offset: int) -> Entries:
        """List a part of the snapshot. Raises EBADF if `fd` was not opened here."""
        marked: list[Gfid] | None = fd.slots.get(self)
        if marked is None:
            raise fail(errno.EBADF, fd.gfid)
        end = offset + max(1, size // ENTRY_BYTES)
        entries = [Entry(gfid.text.encode(), after) for after, gfid in enumerate(marked[offset:end], offset + 1)]
        return Entries(entries, end >= len(marked))


# --- gfid-to-path search ----------------------------------------------------------------------------------------------
# An object does not record its names, so the tree has to be walked.

QUICK_SEARCH_NAMES = 100_000
"""The number of names that `find_bounded` reads per child and heal. That takes a few seconds."""


class TreeSearch:
    """The locations of the objects on one child, from a breadth-first search that advances only as far as needed.

    It continues past what it cannot read, so that damage, or a conflict in a nested mirror, hides no other object.
    """

    def __init__(self, child: Translator, call: Call) -> None:
        self._child, self._call = child, call
        self.places = dict[Gfid, Loc]()
        self._waiting = deque([ROOT_GFID])
        self._failed = dict[Gfid, OSError]()  # the directories that were not read completely
        self._turn = anyio.Lock(fast_acquire=True)  # overlapping heals share the search

    async def find(self, gfid: Gfid, names_max: float = math.inf) -> Loc | None:
        """Continue until the object is found or `names_max` objects are known. Return its location or None.

        If it can only be in a part that could not be read, raise that error. The next call tries those parts again.
        """
        async with self._turn:
            self._waiting.extend(self._failed)
            self._failed.clear()
            while self._waiting and gfid not in self.places and len(self.places) < names_max:
                await checkpoint()
                await self._read(self._waiting[0])
                self._waiting.popleft()  # only now, so that a cancelled caller leaves no gap
            if self._failed and not self._waiting and gfid not in self.places:
                raise min(self._failed.values(), key=lambda error: error.errno in DEFINITE)
        return self.places.get(gfid)

    async def _read(self, directory: Gfid) -> None:
        def skip(error: OSError) -> None:
            if error.errno not in (*ABSENT, errno.ENOTDIR):
                log_ignored(log, error)
                self._failed[directory] = error

        try:
            with naming_full_replica(self._child.name):
                entries = await list_entries(self._child, self._call, directory, on_error=skip)
        except OSError as error:
            skip(error)
            return
        count_entries(len(entries))
        for entry in entries:
            if entry.iatt is not None and entry.iatt.gfid not in self.places:
                self.places[entry.iatt.gfid] = Loc(parent=directory, name=entry.name)
                if entry.iatt.is_dir:
                    self._waiting.append(entry.iatt.gfid)


@define(eq=False)
class GfidLocator:
    """Finds the locations of objects, with one walk per child for a whole heal.

    The walk is restarted if an object is no longer at the name that was found.
    """

    _searches: dict[Translator, TreeSearch] = field(factory=dict)

    async def find(self, child: Translator, call: Call, gfid: Gfid) -> Loc:
        """Return a current location of the object. Raises ENOENT if the child has no directory entry for it."""
        for fresh in (False, True):
            if fresh or child not in self._searches:
                self._searches[child] = TreeSearch(child, call)
            place = await self._searches[child].find(gfid)
            if place is not None and await is_at(child, call, place, gfid):
                return place
        raise fail(errno.ENOENT, f"{child.name} has no directory entry for {gfid.text}")

    def last_seen(self, child: Translator, gfid: Gfid) -> Loc | None:
        """Return where an earlier search has passed the object, without any fop."""
        return self._searches[child].places.get(gfid) if child in self._searches else None

    async def find_bounded(self, child: Translator, call: Call, gfid: Gfid) -> Loc | None:
        """Return a location of the object in this heal, or None if it is not among the first `QUICK_SEARCH_NAMES`."""
        if child not in self._searches:
            self._searches[child] = TreeSearch(child, call)
        return await self._searches[child].find(gfid, QUICK_SEARCH_NAMES)
