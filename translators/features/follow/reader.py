"""Reads one version of an object of the volume, while callers may change it."""

import errno
import hashlib
from collections.abc import Iterator
from contextlib import contextmanager

import anyio.lowlevel

from volgraph.graph import Call, Fd, Iatt, Loc, State, Translator, children_first, read_in_full
from volgraph.graph.helpers import STEP_NS
from volgraph.graph.logs import get_logger, log_ignored

from .catalog import SETTLE_NS, Row
from .changes import Changes, Watch
from .helpers import reason_of
from .store import ROW_BYTES_MAX, XATTR_PREFIXES, encode_row, text_of
from .target import PIECE_BYTES

log = get_logger("follow")

CATCH_UP_MAX = 10
"""The number of times that the first pass over a growing file continues to its new end."""


class Skipped(Exception):
    """One path cannot be sent now. `cause` is a problem code, if only the operator can change that."""

    def __init__(self, reason: str, cause: str = "") -> None:
        super().__init__(reason)
        self.cause = cause


class Unstable(Skipped):
    def __init__(self) -> None:
        super().__init__("it changed while it was read")


class VersionReader:
    """Raises `Unstable` instead of returning a mixture of versions, and `Skipped` if the object is unreadable.

    A file must normally stay unchanged from `describe` until its last piece is read. After `describe_growing` it may
    grow. It is read twice then, and the equal hashes show that it had these contents between the two passes.
    """

    row: Row

    def __init__(self, child: Translator, changes: Changes, watch: Watch) -> None:
        self._child, self._changes, self._watch = child, changes, watch
        self._may_grow = False
        self.rewind()

    def rewind(self) -> None:
        self._offset, self._digest = 0, hashlib.sha256()
        self.sha256 = ""
        """Set when the last piece has been read, and the pieces are known to be one version."""

    @contextmanager
    def _reading(self) -> Iterator[None]:
        """An error of the volume concerns one file, unless the whole volume is down."""
        try:
            yield
        except OSError as error:
            if self._child.state is not State.UP:
                raise
            raise Skipped(reason_of(error)) from None

    async def stat(self) -> Iatt:
        with self._reading():
            return (await self._child.stat(Call(), Loc(self._watch.gfid))).iatt

    async def describe(self) -> Row:
        """Choose the present version, and return its row without the contents."""
        child, gfid, xattrs = self._child, self._watch.gfid, dict[str, bytes]()
        seen, iatt = child.seams.clock.time_ns(), await self.stat()
        with self._reading():
            target = (await child.readlink(Call(), Loc(gfid), 4096)).target if iatt.is_symlink else b""
            try:
                xattrs = (await child.getxattr(Call(), Loc(gfid), None)).values
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.ENODATA):
                    raise
                log_ignored(log, error)
        kept = tuple(sorted((name, value.hex()) for name, value in xattrs.items() if name.startswith(XATTR_PREFIXES)))
        row = Row(gfid.hex(), iatt.mode, iatt.uid, iatt.gid, iatt.mtime_ns, seen, 0, iatt.rdev, kept, text_of(target))
        if kept and len(encode_row(b"", row)) > ROW_BYTES_MAX:
            raise Skipped("its extended attributes are too large")
        if iatt.is_file:
            tick = STEP_NS if iatt.ctime_ns % 10**9 else SETTLE_NS  # another change within it may leave the same ctime
            row = row._replace(size=iatt.size, ctime=iatt.ctime_ns if 0 < iatt.ctime_ns <= seen - tick else 0)
        self.row = row
        return row

    async def describe_growing(self) -> Row:
        """After `Unstable`: hash a file that has grown up to its end, and choose the version that ends there."""
        size = self.row.size
        if (await self.describe()).size <= size:
            raise Unstable
        self._may_grow, self._watch.size = True, size
        self.rewind()
        for looks_left in reversed(range(CATCH_UP_MAX)):
            while self._offset < self.row.size:
                await self._next_piece()
            if not looks_left or (await self.describe()).size == self._offset:
                break
        self.row = self.row._replace(sha256=self._digest.hexdigest())
        return self.row

    async def hash(self) -> str:
        self.rewind()
        while await self.read():
            pass
        return self.sha256

    async def read(self) -> bytes:
        """Return the next piece, or nothing at the end."""
        if self.sha256:
            return b""
        child, row = self._child, self.row
        is_fresh = not self._offset and abs(row.seen - row.mtime) < STEP_NS
        if is_fresh and any(node.remote for node in children_first(child)):
            await child.seams.clock.sleep(STEP_NS / 1e9)  # so that a write by another client changes the mtime
        piece = await self._next_piece()
        if not self._may_grow:
            now = await self.stat()
            if (now.size, now.mtime_ns) != (row.size, row.mtime) or not self._changes.is_steady(self._watch):
                raise Unstable
        if self._offset == row.size:
            if self._may_grow and self._digest.hexdigest() != row.sha256:
                raise Unstable
            self.sha256 = self._digest.hexdigest()
        return piece

    async def _next_piece(self) -> bytes:
        fd, size = Fd(self._watch.gfid), min(PIECE_BYTES, self.row.size - self._offset)
        if self._offset:
            await anyio.lowlevel.checkpoint()
        with self._reading():
            piece = bytes(await read_in_full(self._child, Call(), fd, size, self._offset)) if size else b""
        if len(piece) != size or (self._may_grow and self._changes.is_rewritten(self._watch)):
            raise Unstable
        self._offset += size
        self._digest.update(piece)
        return piece
