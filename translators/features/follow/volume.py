"""A volume of the spec as a target.

Its nodes run as a graph of their own, which starts on first use. So the volume above never waits for them, and no heal,
status or eject mistakes the target for one of its replicas.
"""

import errno
import json
import os
import stat
from collections import Counter
from collections.abc import Awaitable, Callable, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel
import attrs

from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Gfid,
    Graph,
    Iatt,
    Loc,
    Made,
    NewAttributes,
    Renamed,
    ReplyFuture,
    Seams,
    State,
    Translator,
    children_first,
    fail,
    host,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.helpers import NO_FILES, entries_of
from volgraph.graph.linking.secret_files import all_secrets
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.runtime.concurrency import CONCURRENCY, Budget, open_window, run_concurrently
from volgraph.graph.sparse import SparseReader, write_sparse
from volgraph.graph.status.diagnosis import down_reason
from volgraph.graph.xdata import BATCH_FSYNC_KEY

from .helpers import ancestors_of, joined, list_directory, look_up, making, name_of, parent_of
from .target import PIECE_BYTES, RESERVED, RETRY_PAUSES, STAGING, KeyRefused, Metadata, Sink, Source, Target, source_of

log = get_logger("follow")

METADATA_KEY = "user.volgraph.follow"
CONNECT_SECONDS = 15.0
LISTINGS_MAX = 128
"""The number of directories that are open at a time."""
DIRECTORIES_MAX = 10_000
"""The number of directories that are cached, and that may wait for an fsync."""
BAD_NAME = (errno.EISDIR, errno.ENOTDIR, errno.ENOTEMPTY, errno.ENAMETOOLONG, errno.EINVAL, errno.EILSEQ, errno.EPERM)


@attrs.define(eq=False)
class _Directory:
    """A cache entry. The lock makes concurrent uploads create a directory only once."""

    gfid: Gfid | None = None
    lock: anyio.Lock = attrs.field(factory=anyio.Lock)


class VolumeTarget(Target):
    """Stores each object as a file. It is written in `STAGING`, synced and renamed, and never changed afterwards."""

    concurrency = 512

    def __init__(self, top: Translator, owner: Translator) -> None:
        """`owner` is the node whose graph provides the seams, and outlives the target's."""
        self._top, self._owner = top, owner
        self._template = top
        """The nodes that a reload knows, which have the current paths of their secrets."""
        self._secrets = all_secrets(top)
        """Those that a reload knows. They pass new values on to the nodes that are rebuilt."""
        self._running: ReplyFuture[Graph] | None = None
        self._was_used = False
        self._call = Call(*owner.graph.options.credentials(), os.getpid(), client=owner.name)
        self._directories: dict[bytes, _Directory] = {}
        self._unsynced: set[Gfid] = set()
        self._writing = Counter[bytes]()
        """The directories that are about to get a file, and must not be removed for being empty."""
        self._large_uploads = 0
        """They share one budget, because every other request queues behind their writes."""
        self._budget = Budget()

    # --- the target's graph -------------------------------------------------------------------------------------------

    async def _connect(self) -> None:
        """Start the graph unless it runs, and raise ENOTCONN unless it is up."""
        if self._running is None:
            self._running = ReplyFuture()
            self._owner.tasks.start_daemon(self._run(self._running))
        await (await self._running).heard_from_all(CONNECT_SECONDS)
        if self._top.state is not State.UP:
            lowest = next(node for node in children_first(self._top) if node.state is not State.UP)
            raise OSError(errno.ENOTCONN, f"{self._top.name} is offline ({down_reason(lowest) or 'down'})")

    async def _run(self, running: ReplyFuture[Graph]) -> None:
        if self._was_used:  # a node can be started only once, even if that failed
            self._top = _rebuilt(self._template, {})
            for known, in_use in zip(self._secrets, all_secrets(self._top), strict=False):
                known.on_rotation = [in_use.adopt]
        self._was_used, seams = True, self._owner.seams
        try:
            graph = Graph(self._top, Seams(seams.clock, seams.random, seams.blocking.alone(), seams.network))
            graph.options.user = self._owner.graph.options.user
            async with graph:
                running.resolve(graph)
                await anyio.sleep_forever()
        except OSError as error:
            where = f"{host.fsdecode(error.filename)}: " if isinstance(error.filename, str | bytes) else ""
            running.reject(OSError(errno.ENOTCONN, f"{self._top.name} is offline ({where}{error.strerror})"))
        except Exception as error:  # a failing target must not stop the volume
            running.reject(error)
        finally:
            running.reject(fail(errno.ENOTCONN))
            self._running = None

    # --- reading ------------------------------------------------------------------------------------------------------

    async def list(self, prefix: str, visit: Callable[[str, str], object]) -> None:
        await self._connect()
        self._directories.clear()  # every round begins with a listing, and the target may have changed since the last
        top = prefix.rstrip("/").encode()
        gfid = await self._directory(top)
        todo = [] if gfid is None else [(top, gfid)]

        async def entry(path: bytes, directory: Gfid, name: bytes, iatt: Iatt | None) -> None:
            if not path and name in NO_FILES:
                return
            if (iatt := iatt or await look_up(self._top, self._call, directory, name)) is None:
                return
            if iatt.is_dir:
                todo.append((joined(path, name), iatt.gfid))
            else:
                visit(joined(path, name).decode(errors="replace"), _etag(iatt))

        def scan(each: tuple[bytes, Gfid]) -> Awaitable[None]:
            return list_directory(self._top, self._call, each[1], partial(entry, *each))

        while todo:
            await run_concurrently(scan, [todo.pop() for _ in todo[-LISTINGS_MAX:]], LISTINGS_MAX)

    async def get(self, key: str, sink: Sink | None) -> Metadata:
        iatt = await self._file(key)
        metadata = await self._metadata(iatt)
        reader, done = SparseReader(self._top, self._call, Fd(iatt.gfid), iatt.size), 0
        while sink is not None and (piece := await self._next_piece(reader)):
            offset, data = piece
            for at in range(done, offset, PIECE_BYTES):  # a hole
                await anyio.lowlevel.checkpoint()
                await sink(bytes(min(PIECE_BYTES, offset - at)))
            await sink(data)
            done = reader.offset
        return metadata

    async def _next_piece(self, reader: SparseReader) -> tuple[int, bytes] | None:
        """Read from an object. If the connection is lost, wait for the target to reconnect."""
        for pause in RETRY_PAUSES:
            try:
                return await anext(reader, None)
            except OSError as error:
                if error.errno not in (errno.ENOTCONN, errno.ETIMEDOUT):
                    raise
                log_ignored(log, error)
            await self._owner.seams.clock.sleep(pause)
        return await anext(reader, None)

    async def _metadata(self, iatt: Iatt) -> Metadata:
        try:
            reply = await self._top.getxattr(self._call, Loc(iatt.gfid), METADATA_KEY)
            return parse_metadata(reply.values.get(METADATA_KEY, b""))
        except OSError as error:
            if error.errno not in (errno.ENODATA, errno.EOPNOTSUPP):
                raise
            return {}

    async def _file(self, key: str) -> Iatt:
        directory = await self._directory(parent_of(key.encode()))
        iatt = directory and await look_up(self._top, self._call, directory, name_of(key.encode()))
        if not iatt or not iatt.is_file:
            raise fail(errno.ENOENT, key)
        return iatt

    async def _directory(self, path: bytes, create: bool = False) -> Gfid | None:
        """Return the gfid of a directory, or None. With `create`, raise ENOTDIR if a file is in the way."""
        if not path:
            return ROOT_GFID
        if len(self._directories) > DIRECTORIES_MAX:
            self._directories.clear()
        known = self._directories.get(path) or self._directories.setdefault(path, _Directory())
        if known.gfid is None:
            async with known.lock:
                known.gfid = known.gfid or await self._find_directory(path, create)
        return known.gfid

    async def _find_directory(self, path: bytes, create: bool) -> Gfid | None:
        parent, name = await self._directory(parent_of(path), create), name_of(path)
        if parent is None:
            return None
        iatt = await look_up(self._top, self._call, parent, name)
        if create and iatt is None:
            self._unsynced.add(parent)
            with suppress(FileExistsError):
                made = await self._top.mkdir(making(self._top, self._call), Loc(parent=parent, name=name), 0o700, 0)
                return made.iatt.gfid
            iatt = await look_up(self._top, self._call, parent, name)
        if iatt is not None and iatt.is_dir:
            return iatt.gfid
        if create:
            raise fail(errno.ENOTDIR, path)
        return None

    # --- writing ------------------------------------------------------------------------------------------------------

    async def put(self, key: str, source: Source, size: int, metadata: Metadata) -> str:
        async def publish(staged: Loc) -> Iatt:
            return await self._named(key, partial(self._top.rename, self._call, staged))

        return await self._write(source, size, metadata, publish)

    async def create(self, key: str, data: bytes) -> str:
        async def publish(staged: Loc) -> Iatt:
            place = await self._place(key.encode())
            try:
                made = await self._top.link(self._call, staged, place)  # unlike rename, it fails if the name exists
            except OSError as error:
                if error.errno != errno.EOPNOTSUPP:
                    raise
                if await look_up(self._top, self._call, place.parent, place.name):
                    raise fail(errno.EEXIST, key) from None
                return (await self._top.rename(self._call, staged, place)).iatt
            await self._top.unlink(self._call, staged)
            return made.iatt

        await self._sync_directories()
        etag = await self._write(source_of(data), len(data), {}, publish)
        await self._sync_directories()
        return etag

    async def copy(self, old: str, new: str, size: int) -> str:
        """Make a hard link, which is as good as a copy, since no object is changed in place."""
        top, call, source = self._top, self._call, Loc((await self._file(old)).gfid)

        async def link(place: Loc) -> Made:
            with suppress(FileExistsError):
                return await top.link(call, source, place)
            staged = await self._staging_place()
            made = await top.link(call, source, staged)
            staged.gfid = source.gfid
            try:
                await top.rename(call, staged, place)
            finally:  # a rename onto another name of the same file succeeds, and keeps both
                await self._remove(top.unlink, STAGING.encode() + staged.name)
            return made

        return _etag(await self._named(new, link, errno.EOPNOTSUPP, errno.EMLINK, errno.EXDEV, errno.EEXIST))

    async def read_clock(self, key: str) -> int | None:
        """A local brick has the sender's clock."""
        if not all(node.remote for node in children_first(self._top) if not node.below):
            return None
        await self.put(key, source_of(b""), 0, {})
        return (await self._file(key)).ctime_ns

    async def _staging_place(self) -> Loc:
        staging = await self._directory(STAGING.rstrip("/").encode(), create=True)
        assert staging is not None
        return Loc(parent=staging, name=self._top.seams.new_gfid().hex().encode())

    async def _write(
        self, source: Source, size: int, metadata: Metadata, publish: Callable[[Loc], Awaitable[Iatt]]
    ) -> str:
        top, call = self._top, self._call
        piece = await source()
        staged = await self._staging_place()
        staged.gfid = (await top.mknod(making(top, call), staged, stat.S_IFREG | 0o600, 0, 0)).iatt.gfid
        fd, is_large = Fd(staged.gfid, os.O_WRONLY), size > PIECE_BYTES
        if is_large and not self._large_uploads:
            self._budget = Budget()  # idle time says nothing about the link
        self._large_uploads += is_large
        try:
            if is_large:  # small ones stay anonymous, or they would use up the target's file descriptors
                await top.open(call, Loc(fd.gfid), fd.flags, fd)
            await self._fill(fd, piece, source, CONCURRENCY if is_large else 1)
            await self._describe(fd, metadata)
            await top.fsync(call.with_xdata({BATCH_FSYNC_KEY: 1}), fd)
            return _etag(await publish(staged))
        except Exception:  # after a cancellation the file stays, and a later round deletes it
            with best_effort(log):
                await top.unlink(call, staged)
            raise
        finally:
            if is_large:
                self._large_uploads -= 1
                top.release(fd)

    async def _fill(self, fd: Fd, piece: bytes, rest: Source, limit: int) -> None:
        async def write(data: bytes, at: int) -> None:
            self._budget.record(await write_sparse(self._top, self._call, fd, data, at))

        offset, ends_in_zero = 0, False
        async with open_window(limit) as window:
            while piece:
                window.max_bytes = self._budget.max_bytes() // max(self._large_uploads, 1)
                await window.start(partial(write, piece, offset), len(piece))
                offset, ends_in_zero, piece = offset + len(piece), piece[-1] == 0, await rest()
        if ends_in_zero:
            await self._top.ftruncate(self._call, fd, offset)

    async def _describe(self, fd: Fd, metadata: Metadata) -> None:
        """Store the metadata, and set the mtime. It is part of the etag, so it must be equal on all replicas."""
        try:
            if metadata:
                await self._top.fsetxattr(self._call, fd, {METADATA_KEY: json.dumps(metadata).encode()})
        except OSError as error:
            if error.errno != errno.EOPNOTSUPP:
                raise
            log_ignored(log, error)
        mtime = int(metadata["mtime"].replace(".", "")) if "mtime" in metadata else self._top.seams.clock.time_ns()
        await self._top.fsetattr(self._call, fd, NewAttributes(mtime_ns=mtime))

    async def _named(self, key: str, name: Callable[[Loc], Awaitable[Made | Renamed]], *refusals: int) -> Iatt:
        """Give an object its key by a link or a rename. Raise `KeyRefused` for a bad name, or one of `refusals`."""
        directories = Counter(ancestors_of(key.encode()))
        self._writing += directories
        try:
            place = await self._place(key.encode())
            with suppress(IsADirectoryError, FileExistsError):
                return (await name(place)).iatt
            await self._remove_empty_tree(key.encode())  # left by an interrupted `delete`
            return (await name(place)).iatt
        except OSError as error:
            if error.errno in (*BAD_NAME, *refusals):
                raise KeyRefused(error.errno, error.strerror, key) from None
            raise
        finally:
            self._writing -= directories

    async def _remove_empty_tree(self, path: bytes) -> None:
        if (directory := await self._directory(path)) is not None:
            for entry in await entries_of(self._top, self._call, directory):
                await self._remove_empty_tree(joined(path, entry.name))
            await self._remove(self._top.rmdir, path)

    async def _place(self, path: bytes) -> Loc:
        """Return the location of a new entry, after creating its directory."""
        if len(self._unsynced) > DIRECTORIES_MAX:
            await self._sync_directories()
        directory = await self._directory(parent_of(path), create=True)
        assert directory is not None
        self._unsynced.add(directory)
        return Loc(parent=directory, name=name_of(path))

    async def _sync_directories(self) -> None:
        """Each directory reports a power loss once. All are tried, so that only one round fails."""
        losses: list[OSError] = []

        async def sync(gfid: Gfid) -> None:
            try:
                await self._top.fsyncdir(self._call.with_xdata({BATCH_FSYNC_KEY: 1}), Fd(gfid, is_dir=True))
            except OSError as error:
                if error.errno == errno.EIO:
                    losses.append(error)
                elif error.errno not in ABSENT:
                    raise

        directories, self._unsynced = self._unsynced, set()
        await run_concurrently(sync, directories, self.concurrency)
        if losses:
            raise losses[0]

    async def delete(self, keys: Sequence[str]) -> None:
        paths = [key.encode() for key in keys]
        await run_concurrently(partial(self._remove, self._top.unlink), paths, self.concurrency)
        emptied = {
            each for path in paths if not path.startswith(f"{RESERVED}/".encode()) for each in ancestors_of(path)
        }
        for depth in sorted({each.count(b"/") for each in emptied}, reverse=True):
            level = (each for each in emptied if each and each.count(b"/") == depth and not self._writing[each])
            await run_concurrently(partial(self._remove, self._top.rmdir), level, self.concurrency)

    async def _remove(self, fop: Callable[[Call, Loc], Awaitable[object]], path: bytes) -> None:
        if (directory := await self._directory(parent_of(path))) is None:
            return
        try:
            await fop(self._call, Loc(parent=directory, name=name_of(path)))
        except OSError as error:
            if error.errno not in (*ABSENT, errno.ENOTEMPTY, errno.ENOTDIR, errno.EISDIR):
                raise
        else:
            self._directories.pop(path, None)


def parse_metadata(stored: bytes) -> Metadata:
    """Decode the value of `METADATA_KEY`. A malformed one is empty."""
    try:
        return {str(name): str(value) for name, value in json.loads(stored).items()}
    except ValueError, AttributeError, RecursionError:
        return {}


def _etag(iatt: Iatt) -> str:
    return f"{iatt.gfid.hex()}-{iatt.size}-{iatt.mtime_ns}"


def _rebuilt(value: Any, made: dict[Translator, Translator]) -> Any:
    """Return a value with each translator in it replaced by a new one, constructed from the same arguments."""
    if isinstance(value, list | tuple):
        return tuple(_rebuilt(each, made) for each in value)
    if not isinstance(value, Translator):
        return value
    if value not in made:
        args, keywords = vars(value)["_made_with"]
        made[value] = type(value)(
            *_rebuilt(args, made), **{key: _rebuilt(each, made) for key, each in keywords.items()}
        )
        made[value].type_name = value.type_name
    return made[value]
