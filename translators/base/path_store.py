"""`PathStore`: a brick on storage that can only get, put, delete and list whole objects.

A private `Memory` brick executes every fop. Its `Tree` tracks what changed, and the reply waits until that is stored:

    PATH                  the contents of the file /PATH
    .volgraph/index/N     the log of the `Index`: entries, gfids, attributes, xattrs and afr's journal
    .volgraph/data/ID     contents that are on their way to their path, or that cannot be stored there
    .volgraph/writers/N   the claim of the process that writes, whose log entries follow number N

One put of a log entry commits a change. No put has to be atomic, because an object is never overwritten or deleted
while the committed index refers to data in it.

The store has no conditional put, so a new writer fences the old one, which may still be running:

- A writer stores its claim, and then checks that the log is as it has loaded it. After each commit, it checks that no
  higher claim exists. So the new writer either has a commit of the old one, or that is never acknowledged.
- Its log starts with a snapshot above all numbers that the old one can use, so a late entry is ignored.
- A late put or delete can only hit a `contested` path. A file that is stored there keeps a private copy.
"""

import errno
import json
from collections import OrderedDict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Iterator, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from hashlib import sha256
from typing import Any, ClassVar, NoReturn

import anyio
import attrs

from volgraph.graph import (
    EVERYTHING,
    FOPS,
    ROOT_GFID,
    Call,
    Capability,
    ChildDown,
    ChildUp,
    Event,
    Fd,
    Features,
    FopKind,
    Gfid,
    Graph,
    ParentUp,
    ReplyFuture,
    Stat,
    State,
    Translator,
    fail,
    host,
    option,
)
from volgraph.graph.admin import Diagnosable
from volgraph.graph.logs import get_logger
from volgraph.graph.options import Converted, duration, size
from volgraph.graph.runtime.local_names import may_be_misread
from volgraph.graph.runtime.running import CHANGING_FOPS, RunningChanges
from volgraph.graph.status import Code, Impact, Problem
from volgraph.graph.transparency import set_down_reason
from volgraph.graph.types import STAT_FIELDS
from volgraph.graph.xdata import CONTENT_KEY

from ..common.missed_changes import PreImage
from ..storage.drift import Stamp
from ..storage.locks import LockKeeper
from ..storage.memory import PAGE, Inode, Memory, MemoryChangeJournal, MemoryStore, Place, SparseBytes
from ..storage.missed_changes import Parts

log = get_logger("path_store")

PRIVATE = ".volgraph"
INDEX, DATA, WRITERS = f"{PRIVATE}/index", f"{PRIVATE}/data", f"{PRIVATE}/writers"
OWNER = f"{PRIVATE}/owner"
"""The claim that releases up to 0.6 have left."""
FORMAT = 1
SPAN = 10**12
"""An entry's number has three digits in this base: a count of writers, the writer's random id, and a serial number."""
CHANGED = "the store is missing, or another process has changed it"
ENTRIES_MIN = 50
"""The minimum number of log entries between two snapshots, and the maximum that one commit deletes."""
ROWS_PER_ENTRY = 50
"""A larger index allows one entry per this many rows between snapshots, which bounds their cost per change."""
WRITE_BACK_BYTES_MIN = 16 << 20
"""Writes through anonymous fds are buffered up to `cache-size`, but at least this much."""
CAPACITY = 1 << 50
"""The size that `statfs` reports. That of the store is unknown."""
MISSING = sentinel("MISSING")


class StoreError(Exception):
    """The store failed, or is not in the expected state. The brick goes offline."""


# --- the author's four methods ----------------------------------------------------------------------------------------


@attrs.define(eq=False)
class Objects:
    """Calls the methods of a `PathStore`, and turns their failures into `StoreError`."""

    node: PathStore
    on_timeout: Callable[[str], None]

    async def get(self, path: str) -> bytes | None:
        data = await self._call("get", path, missing=(FileNotFoundError,))
        if data is None:
            raise StoreError(f"get {path!r} returned None: it must return bytes or raise FileNotFoundError")
        return None if data is MISSING else bytes(data)

    async def put(self, path: str, data: bytes) -> None:
        await self._call("put", path, data)

    async def delete(self, path: str) -> None:
        await self._call("delete", path, missing=(FileNotFoundError, IsADirectoryError, NotADirectoryError))

    async def list(self, directory: str) -> Sequence[str]:
        paths = await self._call("list", directory, missing=(FileNotFoundError,))
        if paths is None:
            raise StoreError(f"list {directory!r} returned None: it must return the paths")
        return () if paths is MISSING else sorted(paths)

    async def _call(self, method: str, path: str, *args: bytes, missing: tuple[type[OSError], ...] = ()) -> Any:
        """A call that times out is still awaited: an abandoned put could overwrite a later one."""
        node = self.node
        try:
            running = node.tasks.coming(getattr(node, method)(path, *args))
            if not await node.seams.clock.within(node.store_timeout, running):
                self.on_timeout(f"{method} {path!r} took more than {node.store_timeout:g} seconds")
            return await running
        except missing:
            return MISSING
        except Exception as error:  # client libraries have exception types of their own
            raise StoreError(f"{method} {path!r} failed: {type(error).__name__}: {error}") from error


@asynccontextmanager
async def direct_access(node: PathStore) -> AsyncIterator[Objects]:
    """Pause a running brick, so that a test can call its four methods without overlapping the brick's own calls."""
    async with node._store_lock:
        yield Objects(node, node._go_offline)


# --- the index --------------------------------------------------------------------------------------------------------


class Index:
    """Tables of JSON rows, stored as a log.

    An entry is a SHA-256 line followed by JSON. It holds the changed rows, or all rows if it is a snapshot. A failed
    commit may or may not have left an entry, so its number is not reused and the next entry is a snapshot.
    """

    TABLES = ("inodes", "contents", "journal", "flags")

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self.tables: dict[str, dict[str, Any]] = {table: {} for table in self.TABLES}
        self.garbage: set[str] = set()
        """The objects to delete after the next commit. Each entry lists them, in case the process dies first."""
        self.is_owner = False
        """Whether this process has written to the store."""
        self.has_predecessor = False
        """Whether it has replaced the claim of another process, which was killed or is still running."""
        self._id = int.from_bytes(objects.node.seams.new_gfid()) % SPAN
        self._claim = 0
        self._torn: str | None = None
        """The path of the newest entry, if that was incomplete when the index was loaded."""
        self._changes: dict[str, dict[str, Any]] = {}
        self._last = 0
        """The number of the newest entry that may exist."""
        self._current: list[str] = []
        """The paths of the newest snapshot and the entries after it."""
        self._obsolete: list[str] = []
        self._needs_snapshot = True

    @property
    def has_changes(self) -> bool:
        return bool(self._changes)

    def set(self, table: str, key: str, row: Any) -> None:
        """Replace a row, or delete it if `row` is None."""
        if self.tables[table].get(key) != row:
            self._changes.setdefault(table, {})[key] = row
            self._apply({table: {key: row}})

    def _apply(self, changes: dict[str, dict[str, Any]]) -> None:
        for table, rows in changes.items():
            for key, row in rows.items():
                if row is None:
                    self.tables[table].pop(key, None)
                else:
                    self.tables[table][key] = row

    async def _numbered(self, directory: str) -> dict[int, str]:
        names = ((path.rpartition("/")[2], path) for path in await self.objects.list(directory))
        return {int(name): path for name, path in names if name.isdecimal()}

    async def load(self) -> None:
        """Read the newest snapshot and the entries after it. Torn entries at the end set the flag `suspect`."""
        paths = await self._numbered(INDEX)
        numbers = sorted(paths, reverse=True)
        entries: dict[int, Any] = {}
        for number in numbers:
            entry = _decoded(await self.objects.get(paths[number]))
            if entries and (entry is None or number + 1 not in entries):
                raise StoreError(f"the index is damaged: entry {min(entries) - 1} is missing or corrupt")
            if entry is not None:
                entries[number] = entry
                if entry["snapshot"]:
                    break
        else:
            if entries:
                raise StoreError(f"the index is damaged: entry {min(entries) - 1} is missing")
            if foreign := [path for path in await self.objects.list("") if not path.startswith(f"{PRIVATE}/")]:
                raise StoreError(f"the store is not empty and has no valid index: it contains {foreign[0]!r}")
        for number in reversed(entries):
            self._apply(entries[number]["rows"])
            self.garbage = set(entries[number]["garbage"])
        self._last = max(numbers, default=0)
        self._current = [paths[number] for number in entries]
        self._obsolete = [paths[number] for number in numbers if number not in entries]
        self._needs_snapshot = self._last not in entries
        self._torn = paths.get(self._last) if self._needs_snapshot else None
        if entries and self._needs_snapshot:  # the entry may also have been acknowledged, and corrupted later
            self.tables["flags"]["suspect"] = True

    async def verify(self) -> None:
        """Raise `StoreError` if the store is unreachable, has disappeared, or was changed by another process."""
        if self.is_owner:
            unchanged = max(await self._numbered(WRITERS), default=0) == self._claim
        else:
            unchanged = max(await self._numbered(INDEX), default=0) == self._last
            if unchanged and self._torn:  # its put may have been in progress
                unchanged = _decoded(await self.objects.get(self._torn)) is None
        if not unchanged:
            raise StoreError(CHANGED)

    async def claim(self) -> None:
        """Prepare to write. A process that wrote earlier notices this before it acknowledges another change."""
        await self.verify()
        if self.is_owner:
            return
        objects = self.objects
        count = max([self._last, *await self._numbered(WRITERS)]) // SPAN**2 + 1
        claim = (count * SPAN + self._id) * SPAN
        path, token = f"{WRITERS}/{claim}", str(claim).encode()
        try:
            await objects.put(path, token)
            if await objects.get(path.upper()) == token:
                raise StoreError("the store ignores case, so /a would overwrite /A")
            claims = await self._numbered(WRITERS)
            if max(claims, default=0) != claim:
                raise StoreError(CHANGED)
            await self.verify()
        except StoreError:
            with suppress(StoreError):
                await objects.delete(path)  # so that the other process continues
            raise
        self.has_predecessor |= len(claims) > 1
        for older in (*claims.values(), OWNER):
            if older != path:
                await objects.delete(older)
        self._claim = self._last = claim
        self.is_owner = self._needs_snapshot = True

    async def release(self) -> None:
        """Withdraw the claim. Nothing may be written afterwards."""
        await self.objects.delete(f"{WRITERS}/{self._claim}")

    async def commit(self, snapshot: bool = False) -> None:
        """Store the changed rows atomically."""
        limit = max(ENTRIES_MIN, sum(map(len, self.tables.values())) // ROWS_PER_ENTRY)
        snapshot = snapshot or self._needs_snapshot or len(self._current) >= limit
        rows, garbage = self.tables if snapshot else self._changes, sorted(self.garbage)
        entry = {"format": FORMAT, "snapshot": snapshot, "rows": rows, "garbage": garbage}
        body = json.dumps(entry, separators=(",", ":")).encode()
        self._last += 1
        path = f"{INDEX}/{self._last:012d}"
        self._current.append(path)
        self._needs_snapshot = True
        await self.objects.put(path, _digest(body).encode() + b"\n" + body)
        await self.verify()
        self._needs_snapshot, self._changes = False, {}
        if snapshot:
            self._obsolete += self._current[:-1]
            self._current = [path]
        for path in garbage:
            await self.objects.delete(path)
            self.garbage.remove(path)
        for _ in range(min(ENTRIES_MIN, len(self._obsolete))):
            await self.objects.delete(self._obsolete[-1])
            self._obsolete.pop()


def _digest(data: bytes) -> str:
    return sha256(data).hexdigest()


def _decoded(stored: bytes | None) -> Any:
    """Return a log entry, or None if it is torn or missing."""
    digest, _, body = (stored or b"").partition(b"\n")
    if digest != _digest(body).encode():
        return None
    entry = json.loads(body)
    if entry["format"] != FORMAT:
        raise StoreError(f"the index has format {entry['format']}, which needs a newer volgraph")
    return entry


# --- the tree in memory -----------------------------------------------------------------------------------------------


class NotCached(Exception):
    """A fop needs contents that are only in the store. It has had no effect, and is repeated after the download."""

    def __init__(self, inode: Inode) -> None:
        self.inode = inode


class Uncached(SparseBytes):
    """The placeholder for contents that are only in the store."""

    __slots__ = ("inode",)

    def __init__(self, inode: Inode) -> None:
        super().__init__()
        self.inode, self.size = inode, inode.st_size

    def _refuse(self, *_: int) -> NoReturn:
        raise NotCached(self.inode)

    read = missing = next_data = next_hole = _refuse  # type: ignore[assignment]


class Cached(SparseBytes):
    """Contents in memory, with at most `limit` bytes outside holes."""

    __slots__ = ("limit",)

    def __init__(self, limit: int) -> None:
        super().__init__()
        self.limit = limit

    def missing(self, offset: int, size: int) -> int:
        if size > self.limit or (len(self.pages) + (pages := super().missing(offset, size))) * PAGE > self.limit:
            raise fail(errno.EFBIG, f"max-file-size is {self.limit}")
        return pages


class Journal(MemoryChangeJournal):
    """afr's journal, with a row in the index for each name."""

    def __init__(self, index: Index) -> None:
        super().__init__()
        self._index = index
        for key, row in index.tables["journal"].items():
            gfid, name = _parse_place(key)
            super()._keep(gfid, name, {replica: PreImage.from_text(text) for replica, text in row.items()})

    def _keep(self, gfid: Gfid, name: bytes, parts: Parts) -> None:
        super()._keep(gfid, name, parts)
        self._index.set("journal", _place(gfid, name), {replica: image.text for replica, image in parts.items()})

    def _drop(self, gfid: Gfid, name: bytes) -> None:
        super()._drop(gfid, name)
        self._index.set("journal", _place(gfid, name), None)

    def _drop_all(self, gfid: Gfid) -> None:
        for name in self._names(gfid):
            self._drop(gfid, name)
        super()._drop_all(gfid)


def _place(gfid: Gfid, name: bytes) -> str:
    return f"{gfid.hex()}/{name.decode('latin-1')}"


def _parse_place(text: str) -> tuple[Gfid, bytes]:
    gfid, _, name = text.partition("/")
    return Gfid.from_text(gfid), name.encode("latin-1")


class Tree(MemoryStore):
    """The inodes of the index. It tracks which of them change, and caches file contents.

    Dicts serve as ordered sets, so that simulations are reproducible.
    """

    def __init__(self, index: Index, file_bytes_max: int) -> None:
        super().__init__()
        self.file_bytes_max = file_bytes_max
        self.missed = Journal(index)
        self.suspect = "suspect" in index.tables["flags"] or "unsaved" in index.tables["flags"]
        self.places: dict[Inode, dict[tuple[Inode, bytes], None]] = {self.root: {}}
        """The parent and name of each link to an inode."""
        self.due: dict[Inode, None] = {}
        """The inodes to store before the next reply."""
        self.unsaved: dict[Inode, None] = {}
        """The files whose contents are newer than the store's."""
        self.moved: dict[Inode, None] = {}
        """The files whose paths may differ from those of their objects."""
        self.unopened_bytes = 0
        """The bytes written through anonymous fds since `write_back`."""
        self.cached: OrderedDict[Inode, None] = OrderedDict()
        """The files whose contents are in memory, oldest first."""
        self._restore(index.tables["inodes"])

    def _restore(self, rows: dict[str, Any]) -> None:
        for key, row in rows.items():
            gfid = Gfid.from_text(key)
            inode = self.root if gfid == ROOT_GFID else Inode(gfid, Stat())
            inode.st, inode.target = Stat(*row["stat"]), bytes.fromhex(row["target"])
            inode.xattrs = {name: bytes.fromhex(value) for name, value in row["xattrs"].items()}
            inode.stamp = row["stamp"] and Stamp(*row["stamp"])
            self.inodes[gfid], self.places[inode] = inode, {}
            self.update_index(inode)
            if inode.is_file:
                inode.contents, self.moved[inode] = Uncached(inode), None
        for key, row in rows.items():
            inode = self.inodes[Gfid.from_text(key)]
            for gfid, name in map(_parse_place, row["places"]):
                parent = self.inodes[gfid]
                parent.put(name, inode)
                self.places[inode][parent, name] = None
                inode.parent = parent if inode.is_dir else None

    def row_of(self, inode: Inode) -> dict[str, Any]:
        return {
            "places": [_place(parent.gfid, name) for parent, name in self.places[inode]],
            "stat": [getattr(inode.st, field) for field in STAT_FIELDS],
            "target": inode.target.hex(),
            "xattrs": {name: value.hex() for name, value in inode.xattrs.items()},
            "stamp": inode.stamp and list(inode.stamp),
        }

    def paths_of(self, inode: Inode) -> Iterator[str]:
        for parent, name in self.places[inode]:
            names = [name]
            while parent is not self.root:
                ((parent, name),) = self.places[parent]
                names.append(name)
            yield host.fsdecode(b"/".join(reversed(names)))

    # --- the cache ----------------------------------------------------------------------------------------------------

    def cache(self, inode: Inode, extents: Iterable[tuple[int, bytes]] = ()) -> None:
        """Give a file its contents, as offsets and data."""
        inode.contents = Cached(self.file_bytes_max)
        for offset, data in extents:
            inode.contents.write(offset, data)
        inode.contents.extend(inode.st_size)
        self.pages += len(inode.contents.pages)
        self.cached[inode] = None

    def evict(self, cache_bytes: int) -> None:
        """Drop the oldest contents beyond `cache_bytes`, except those of the newest, open and unsaved files."""
        for _ in range(len(self.cached) - 1):
            if self.pages * PAGE <= cache_bytes:
                return
            inode, _ = self.cached.popitem(last=False)
            if inode.open_fds or inode in self.unsaved:
                self.cached[inode] = None
            else:
                self.pages -= len(inode.contents.pages)
                inode.contents = Uncached(inode)

    def write_back(self) -> None:
        """Make the unsaved files due that are not open. No close follows a write through an anonymous fd."""
        self.due.update((inode, None) for inode in self.unsaved if not inode.open_fds)
        self.unopened_bytes = 0

    # --- tracking changes ---------------------------------------------------------------------------------------------

    def add(self, parent: Inode, name: bytes, inode: Inode, now_ns: int) -> None:
        if inode.is_file:
            self.cache(inode)
            self.unsaved[inode] = None
        super().add(parent, name, inode, now_ns)

    def remove_entry(self, parent: Inode, name: bytes, now_ns: int, *, replaced: bool = False) -> None:
        inode = parent.names[name]
        if inode.open_fds and isinstance(inode.contents, Uncached):  # an open file outlives its object
            raise NotCached(inode)
        super().remove_entry(parent, name, now_ns, replaced=replaced)

    def write(self, inode: Inode, offset: int, data: bytes | bytearray | memoryview) -> None:
        self.change(inode, SparseBytes.write, offset, data)
        self.unopened_bytes += 0 if inode.open_fds else len(data)

    def change(self, inode: Inode, how: Callable[..., None], *args: Any) -> None:
        resizes = how is SparseBytes.resize
        if isinstance(inode.contents, Uncached):
            if not resizes or args != (0,):
                raise NotCached(inode)
            self.cache(inode)
        super().change(inode, how, *args)
        if inode in self.places:
            self.unsaved[inode] = None
            if resizes and not inode.open_fds:  # no close will follow
                self.due[inode] = None

    def described(self, inode: Inode) -> None:
        if inode in self.places:
            self.due[inode] = None

    def sync(self, inode: Inode) -> None:
        self.described(inode)

    def sync_names(self, directory: Inode) -> None:
        """Do nothing: entries are stored as they change."""

    def renamed(self, gone: Sequence[Place], come: Sequence[Place]) -> None:
        for parent, name, inode in gone:
            del self.places[inode][parent, name]
        for parent, name, inode in come:
            self.places.setdefault(inode, {})[parent, name] = None
        for parent, _, inode in (*gone, *come):
            parent.tied.clear()
            self.due[parent] = self.due[inode] = None
            below = [inode]
            for each in below:
                below += each.names.values()
            self.moved.update((each, None) for each in below if each.is_file)
        for _, _, inode in gone:
            if not self.places[inode]:
                del self.places[inode]
                self.unsaved.pop(inode, None)
                self.cached.pop(inode, None)


# --- storing the tree -------------------------------------------------------------------------------------------------


class Storage:
    """Keeps the store equal to a `Tree`. Each method that fails with `StoreError` can be repeated.

    A row of the table `contents` has a file's `size`, its `sha256`, and the `paths` of the objects that hold it: one
    per hard link. If the file is too sparse to store whole, the object has only the `pages` that the row lists.

    The flag `unsaved` lists the files with buffered writes. If the process dies, those are lost as in a power loss, so
    the next one reports the brick as suspect.
    """

    def __init__(self, index: Index, file_bytes_max: int) -> None:
        self.index, self.objects = index, index.objects
        self.tree = Tree(index, file_bytes_max)
        self.refused: dict[Inode, str] = {}
        """The files that could not be stored at their own paths, with the reasons."""
        self._contents = index.tables["contents"]
        self._holders = {path: key for key, row in self._contents.items() for path in row["paths"]}
        self._was_suspect = self.tree.suspect
        self._interrupted: list[str] | None = index.tables["flags"].get("unsaved", [])
        """The files that an earlier process was writing when it died. None once `_recover` has run."""
        self._contested = self._paths_in_flux()

    def _paths_in_flux(self) -> dict[str, str | None]:
        """Return the paths that the last writer may change without another commit, with the digests that it means."""
        paths = dict[str, str | None].fromkeys(self.index.garbage)
        for inode in self.tree.moved:
            row = self._contents.get(inode.gfid.hex())
            for path in self.tree.paths_of(inode):
                if row is None or not row["size"]:  # see `_upload`
                    paths[path] = None
                elif path not in row["paths"]:
                    paths.setdefault(path, row["sha256"])
        return paths

    def _is_contested(self, paths: Iterable[str], data_digest: str) -> bool:
        """Return whether a late request of the previous writer could destroy this data at one of the paths."""
        if not self.index.has_predecessor or data_digest == _digest(b""):
            return False
        return any(self._contested.get(path, data_digest) != data_digest for path in paths)

    async def download(self, inode: Inode) -> None:
        """Cache a file's contents. Raise EBADMSG if its object is missing or was changed."""
        row = self._contents[inode.gfid.hex()]
        data = await self._read(row)
        if data is None or _digest(data) != row["sha256"]:
            raise fail(errno.EBADMSG, next(self.tree.paths_of(inode)))
        pages = ((page * PAGE, data[at * PAGE : (at + 1) * PAGE]) for at, page in enumerate(row["pages"] or ()))
        self.tree.cache(inode, [(0, data)] if row["pages"] is None else pages)
        inode.contents.resize(row["size"])

    async def _read(self, row: dict[str, Any]) -> bytes | None:
        """Return a file's stored data: intact if possible, else damaged, else None."""
        if row["sha256"] == _digest(b""):
            return b""
        found = None
        for path in row["paths"]:
            if (data := await self.objects.get(path)) is not None:
                if _digest(data) == row["sha256"]:
                    return data
                found = data
        await self.index.verify()  # the whole store may be missing
        return found

    async def save(self, everything: bool = False) -> None:
        """Commit the inodes that are due, or all that have changed. Then move objects to their files' paths."""
        tree, index = self.tree, self.index
        if not (index.is_owner or index.has_changes or tree.due or tree.unsaved or tree.suspect != self._was_suspect):
            return  # a process that only reads must not disturb one that writes
        due = tree.due | tree.unsaved if everything else tree.due.copy()
        uploads = [inode for inode in due if inode in tree.unsaved]
        self._update_index(due)
        if uploads or index.has_changes or (index.is_owner and index.garbage):
            await index.claim()
            for inode in uploads:
                await self._upload(inode)
            await self.index.commit()
        for inode in due:
            tree.unsaved.pop(inode, None)
            tree.due.pop(inode, None)
        if index.is_owner:
            await self._tidy()

    def _update_index(self, due: Collection[Inode]) -> None:
        """Stage the rows of these inodes, and the tree's flags, for the next commit."""
        tree, index = self.tree, self.index
        for inode in sorted(due, key=lambda inode: inode in tree.places):  # removals first: a heal may reuse a gfid
            key = inode.gfid.hex()
            index.set("inodes", key, tree.row_of(inode) if inode in tree.places else None)
            if inode not in tree.places:
                self._set_contents(key, None)
                self.refused.pop(inode, None)
        index.set("flags", "suspect", tree.suspect or None)
        index.set("flags", "unsaved", [inode.gfid.hex() for inode in tree.unsaved if inode not in due] or None)

    async def _upload(self, inode: Inode) -> None:
        key, contents = inode.gfid.hex(), inode.contents
        pages = sorted(contents.pages) if contents.size > self.tree.file_bytes_max else None
        if pages is None:
            data = contents.read(0, contents.size)
        else:
            data = b"".join(contents.pages[page].ljust(PAGE, b"\0") for page in pages)
        old, digest = self._contents.get(key), _digest(data)
        paths = old["paths"] if old and not old["size"] and pages is None else []  # in place: there is nothing to lose
        if not paths or self._is_contested(paths, digest):
            paths = [self._private_path()] if data else []
        for path in paths:
            await self.objects.put(path, data)
        self._set_contents(key, {"size": contents.size, "sha256": digest, "pages": pages, "paths": paths})
        self.tree.moved[inode] = None

    async def _tidy(self) -> None:
        moved = self.tree.moved
        if self._interrupted is not None:
            await self._recover(self._interrupted)
            self._interrupted = None
        for inode in list(moved):
            if inode in self.tree.places:
                await self._publish(inode)
            del moved[inode]

    async def _recover(self, interrupted: list[str]) -> None:
        """Remove the data of uploads that an earlier process did not commit."""
        stored = await self.objects.list(DATA)
        await self.index.verify()  # otherwise they could be those of the next process
        for path in stored:
            if path not in self._holders:
                await self.objects.delete(path)
        for row in map(self._contents.get, interrupted):
            if row and not row["size"]:
                for path in row["paths"]:
                    await self.objects.put(path, b"")

    async def _publish(self, inode: Inode) -> None:
        """Move a file's objects to its own paths. If the store refuses one, the file gets a private path."""
        key = inode.gfid.hex()
        row = self._contents[key]
        own = (path for path in self.tree.paths_of(inode) if path.partition("/")[0] != PRIVATE)
        wanted = list(own) if row["pages"] is None else []
        self.refused.pop(inode, None)
        if unsafe := [path for path in wanted if any(map(may_be_misread, path.split("/")))]:
            self.refused[inode] = f"this system may take {unsafe[0]!a} for another path"
            wanted = [path for path in wanted if path not in unsafe]  # even a delete could hit another file
        for path in wanted:
            if (holder := self._holders.get(path, key)) != key:  # a renamed file that has not been moved yet
                await self._move(holder, [])
        try:
            await self._move(key, wanted)
        except StoreError as error:
            await self._move(key, [])
            await self.index.commit()  # this fails too if the cause is an outage
            self.refused[inode] = str(error)
            for path in wanted:
                with suppress(StoreError):
                    await self.objects.delete(path)

    async def _move(self, key: str, wanted: list[str]) -> None:
        """Store a file's contents at exactly these paths, and privately if there are none or one is contested."""
        row = self._contents[key]
        if not wanted or self._is_contested(wanted, row["sha256"]):
            private = [path for path in row["paths"] if path.startswith(f"{DATA}/")]
            wanted = [*wanted, *(private or [self._private_path()])]
        if set(wanted) == set(row["paths"]):
            return
        new = [path for path in wanted if path not in row["paths"]]
        data = await self._read(row) if new else b""
        if data is not None:
            for path in new:
                await self.objects.put(path, data)
        self._set_contents(key, {**row, "paths": [] if data is None else wanted})
        await self.index.commit()

    def _private_path(self) -> str:
        return f"{DATA}/{self.objects.node.seams.new_gfid().hex()}"

    def _set_contents(self, key: str, row: dict[str, Any] | None) -> None:
        if key in self._contents:
            for path in self._contents[key]["paths"]:
                del self._holders[path]
                self.index.garbage.add(path)
        if row:
            for path in row["paths"]:
                self._holders[path] = key
                self.index.garbage.discard(path)
        self.index.set("contents", key, row)


# --- the translator ---------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class PathStore(Translator, Diagnosable):
    """A base class for bricks on object storage. A subclass implements `get`, `put`, `delete` and `list`.

    Paths are relative, with `/` as the separator. The store must be empty when first used, must distinguish upper and
    lower case, and must show each change to later calls. One process at a time may use it: once another one
    has written, the brick is offline until it is opened again.

    An exception from one of the four methods takes the brick offline, until it has stored everything that is
    outstanding. The methods are never called concurrently.
    """

    max_file_size: Converted[int] = option(
        size(low=PAGE), default=256 << 20, help="the most data in one file; writes beyond it fail with EFBIG"
    )
    cache_size: Converted[int] = option(
        size(), default=64 << 20, help="the memory for the contents of files that are not open"
    )
    store_timeout: Converted[float] = option(
        duration(low=0.1), default=120.0, help="the time for one call of the store, after which the brick is offline"
    )
    check_interval: Converted[float] = option(
        duration(low=0.1), default=10.0, help="the interval between checks that the store is reachable"
    )

    _memory: Memory = attrs.field(init=False, repr=False)
    _storage: Storage | None = attrs.field(init=False, default=None, repr=False)
    """None until the index has been loaded."""
    _queue: dict[ReplyFuture[Any], Callable[[Storage], Awaitable[Any]]] = attrs.field(
        init=False, factory=dict, repr=False
    )
    """The fops that have no reply yet, in order of arrival."""
    _running_changes: RunningChanges = attrs.field(init=False, factory=RunningChanges, repr=False)
    _store_lock: anyio.Lock = attrs.field(init=False, factory=anyio.Lock, repr=False)
    _monitoring: bool = attrs.field(init=False, default=False, repr=False)

    children_allowed: ClassVar[tuple[int, int | None]] = (0, 0)
    leaf_capabilities: ClassVar[frozenset[Capability]] = EVERYTHING

    @_memory.default
    def _new_memory(self) -> Memory:
        return Memory(self.name, size_limit=CAPACITY)

    async def get(self, path: str) -> bytes:
        """Return an object's data. Raise `FileNotFoundError` if it does not exist."""
        raise NotImplementedError

    async def put(self, path: str, data: bytes) -> None:
        """Create or replace an object, and return once it is durable. This need not be atomic."""
        raise NotImplementedError

    async def delete(self, path: str) -> None:
        """Delete an object. If it does not exist, return or raise `FileNotFoundError`."""
        raise NotImplementedError

    async def list(self, directory: str) -> Iterable[str]:
        """Return the full paths of all objects below a directory, at any depth. `""` is the root."""
        raise NotImplementedError

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp) and not self._monitoring:
            self._monitoring = True
            Graph(self._memory, self.seams)  # links the brick, which has nothing to start
            self._memory.parents.append(self)
            self.tasks.start_daemon(self._monitor())
        elif event.rises and not isinstance(event, (ChildUp, ChildDown)):
            self.rise(event)

    async def stop(self) -> None:
        """Store unsaved contents and compact the index. An override calls this before it closes its client."""
        storage = self._storage
        if storage is None or not storage.index.is_owner:
            return
        try:
            with anyio.fail_after(self.store_timeout):
                async with self._store_lock:
                    await storage.save(everything=True)
                    await storage.index.verify()
                    await storage.index.commit(snapshot=True)
                    await storage.index.release()
        except (StoreError, TimeoutError) as error:
            if storage.tree.unsaved:
                log.warning("%s: writes that were not synced are lost: %s", self.name, str(error) or "timed out")

    async def _monitor(self) -> None:
        while True:
            await self.tasks.start(self._check())  # as work, which closing the graph does not interrupt
            await self.seams.clock.sleep(self.check_interval)

    async def _check(self) -> None:
        async with self._store_lock:
            try:
                if self._storage is None:
                    index = Index(Objects(self, self._go_offline))
                    await index.load()
                    self._storage = Storage(index, self.max_file_size)
                    self._memory.store = self._storage.tree
                    self._memory.store.own_new_root(self.graph.options.user)
                else:
                    await self._storage.index.verify()
                    self._storage.tree.write_back()
                    await self._storage.save(everything=self.state is not State.UP)
            except StoreError as error:
                self._go_offline(str(error))
                return
            if self.state is not State.UP:
                self._memory.restart()
                self.rise(ChildUp(self))

    def _go_offline(self, reason: str) -> None:
        """Fail all fops and drop all locks. The tree keeps its changes, which are stored before the brick returns."""
        if self.state is State.DOWN:
            set_down_reason(self, reason)
            return
        log.warning("%s is offline: %s", self.name, reason)
        self.rise(ChildDown(self, reason))
        self._memory.crash()
        waiting, self._queue = self._queue, {}
        for reply in waiting:
            reply.reject(fail(errno.ENOTCONN, self.name))

    def implementation[P](self, protocol: type[P]) -> P | None:
        return self._memory.implementation(protocol) if protocol is LockKeeper else super().implementation(protocol)

    def diagnose(self) -> Sequence[Problem]:
        if self.state is State.DOWN:
            return [Problem(Code.UNREACHABLE, self.name, self.down_reason, impact=Impact.OFFLINE)]
        problems = [*self._memory.diagnose()]
        if self._storage is not None and (refused := self._storage.refused):
            message = f"{self.name}: files kept in {DATA}: {len(refused)} ({next(iter(refused.values()))})"
            problems.append(Problem("path-refused", self.name, message, impact=Impact.NOTICE))
        return problems

    # --- fops ---------------------------------------------------------------------------------------------------------

    def features(self, inherited: Features) -> Features:
        return Features(checked_rename=True, inline_contents=True, conditional_rename=True)

    def relay[R](self, fop: Callable[..., Awaitable[R]], *args: Any, **kwargs: Any) -> Awaitable[R]:
        if self.state is not State.UP:
            raise fail(errno.ENOTCONN, self.name)
        if FOPS[fop.__name__] is FopKind.LOCK:
            return self._running_changes.wind(getattr(self._memory, fop.__name__), *args, **kwargs)
        reply: ReplyFuture[R] = ReplyFuture()
        self._queue[reply] = partial(self._execute, fop.__name__, args, kwargs)
        if fop.__name__ in CHANGING_FOPS:
            self._running_changes.track(reply, (*args, *kwargs.values()))
        self._wake()
        return reply

    def release(self, fd: Fd) -> None:
        self._running_changes.after_object(fd.gfid, partial(self._release_now, fd))

    def _release_now(self, fd: Fd) -> None:
        self._memory.release(fd)
        if self._save_at_close(fd):
            self._wake()

    def disconnect(self, client: str) -> None:
        self._running_changes.after_client(client, partial(self._memory.disconnect, client))

    def _save_at_close(self, fd: Fd) -> bool:
        """Make the file due if it has unsaved contents, and return whether it has."""
        tree = self._storage and self._storage.tree
        if not tree or (inode := tree.inodes.get(fd.gfid)) is None or inode not in tree.unsaved:
            return False
        tree.due[inode] = None
        return True

    def _wake(self) -> None:
        """Run the queue as work of the graph, so that a cancelled caller does not interrupt a commit."""
        work = self.tasks.start(self._run_queue())
        work.when_settled(lambda: None if work.error is None else self._go_offline(repr(work.error)))

    async def _run_queue(self) -> None:
        """Execute the waiting fops, store their changes in one commit, and then reply."""
        async with self._store_lock:
            storage = self._storage
            if storage is None or self.state is not State.UP:
                return
            outcomes: dict[ReplyFuture[Any], Callable[[], None]] = {}
            try:
                for reply, execute in tuple(self._queue.items()):
                    try:
                        outcomes[reply] = partial(reply.resolve, await execute(storage))
                    except OSError as error:
                        outcomes[reply] = partial(reply.reject, error)
                await storage.save()
            except StoreError as error:
                self._go_offline(str(error))
                return
            for reply, settle in outcomes.items():
                self._queue.pop(reply, None)
                settle()

    async def _execute(self, fop: str, args: tuple[Any, ...], kwargs: dict[str, Any], storage: Storage) -> Any:
        call: Call = args[0]
        if fop != "lookup" and call.xdata and CONTENT_KEY in call.xdata:  # `NotCached` would follow the fop's effect
            args = call.with_xdata({key: value for key, value in call.xdata.items() if key != CONTENT_KEY}), *args[1:]
        if fop == "flush":
            self._save_at_close(kwargs.get("fd") or args[1])
        if fop == "flush" or storage.tree.unopened_bytes > max(self.cache_size, WRITE_BACK_BYTES_MIN):
            storage.tree.write_back()  # features/shard flushes only the first piece of a file
        storage.tree.evict(self.cache_size)
        while True:
            try:
                return await getattr(self._memory, fop)(*args, **kwargs)
            except NotCached as needed:
                await storage.download(needed.inode)
