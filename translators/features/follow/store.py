"""The format on the target: the owner record, the index segments and the keys of files.

Everything that is read from the target is validated here, since anybody with access to it may have written it.
"""

from __future__ import annotations

import errno
import json
import re
import stat
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Any

import anyio
import attrs

from volgraph.graph import Seams
from volgraph.graph.status import SPEC, Code, Remedy, refusal
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.translators.common.encryption import Key, Secret

from .catalog import Catalog, Row
from .helpers import for_each, paced, reason_of
from .target import RESERVED, STAGING, Metadata, Target, source_of

FORMAT = 1
META = f"{RESERVED}/meta/"
OWNER = f"{META}owner"
SEGMENT = re.compile(re.escape(META) + r"index-([0-9]{12})")
OTHER = f"{RESERVED}/other/"
OTHER_KEY = re.compile(re.escape(OTHER) + r"[0-9a-f]{2}/[0-9a-f]{30}")
MARKER = "volgraph"
"""The metadata field that shows that a follower wrote an object. It holds the id of the volume."""

SEGMENT_BYTES = 2 << 20
"""A segment ends with the row that takes it beyond this size, before compression."""
ROW_BYTES_MAX = 4 << 20
SEGMENT_BYTES_MAX = 8 << 20
"""The limit for reading a segment, both compressed and not."""
SEGMENTS_BEFORE_SNAPSHOT = 100
ROWS_PER_SEGMENT_BEFORE_SNAPSHOT = 1000
"""A large index is rewritten less often: at most once in as many segments as it has thousands of rows."""
META_OBJECTS_MAX = 200_000
PREFETCHED = 8

XATTR_PREFIXES = ("user.", "security.", "system.posix_acl_")
"""The xattrs that are copied. `trusted.` ones hold the state of bricks and clusters."""

NOT_OWNER = "not-owner"
"""The problem code for a target that belongs to another volume, or to none."""
EMPTIED = "emptied"
"""The problem code for a target that has lost its copy. It may be the mount point of a disk that is not mounted."""
RESTORE = Remedy("if this volume replaces a lost one", ("volgraph", "restore", SPEC))

# --- paths and keys ---------------------------------------------------------------------------------------------------

_UNSAFE = re.compile(
    r"[\x00-\x1f\x7f-\x9f\\\ud800-\uf8ff\ufdd0-\ufdef\ufff0-\uffff]"  # not every store returns these unchanged
    r"|\.(/|$)|^/|//|/$"
    rf"|^({re.escape(RESERVED)}|\.glusterfs|lost\+found)(/|$)"
)
KEY_BYTES_MAX, KEY_DEPTH_MAX = 900, 50


def text_of(name: bytes) -> str:
    return name.decode(errors="surrogateescape")


def bytes_of(text: str) -> bytes:
    return text.encode(errors="surrogateescape")


def own_key(path: bytes) -> str | None:
    """Return a path as a key, or None if some store would refuse or alter that key."""
    is_safe = 0 < len(path) <= KEY_BYTES_MAX and path.count(b"/") < KEY_DEPTH_MAX and not _UNSAFE.search(text_of(path))
    return text_of(path) if is_safe else None


def metadata_of(row: Row, owner: str) -> Metadata:
    """Return the metadata of an unencrypted object. rclone reads the same fields."""
    seconds, rest = divmod(max(row.mtime, 0), 10**9)
    ids = {"uid": str(row.uid), "gid": str(row.gid)}
    return {MARKER: owner, "mtime": f"{seconds}.{rest:09}", "mode": f"{row.mode:o}", **ids}


def described_by(metadata: Metadata, row: Row) -> Row:
    """Return a row with the attributes from an object's metadata, if they are valid. No set-id bit is taken over."""
    with suppress(KeyError, ValueError):
        fields = {
            "uid": int(metadata["uid"]),
            "gid": int(metadata["gid"]),
            "mtime": int(metadata["mtime"].replace(".", "")),
        }
        changed = row._replace(mode=stat.S_IFREG | int(metadata["mode"], 8) & 0o777, **fields)  # type: ignore[arg-type]
        _validate_numbers(changed)
        return changed
    return row._replace(mode=stat.S_IFREG | row.mode & 0o777)


# --- rows -------------------------------------------------------------------------------------------------------------

_KINDS = (stat.S_IFREG, stat.S_IFDIR, stat.S_IFLNK, stat.S_IFIFO, stat.S_IFSOCK, stat.S_IFCHR, stat.S_IFBLK)
_RANGES = {
    "mode": range(1 << 16),
    "uid": range((1 << 32) - 1),
    "gid": range((1 << 32) - 1),
    "mtime": range(-(1 << 92), 1 << 92),
    "seen": range(1 << 63),
    "size": range(1 << 63),
    "rdev": range(1 << 64),
}


def encode_row(path: bytes, row: Row | None) -> bytes:
    """Return one line of a segment. A path without a row has been removed."""
    fields = {} if row is None else row._replace(xattrs=dict(row.xattrs))._asdict()  # type: ignore[arg-type]
    given = {name: value for name, value in fields.items() if value or name not in Row._field_defaults}
    return json.dumps({"path": text_of(path), **given}, separators=(",", ":")).encode() + b"\n"


def decode_row(line: bytes) -> tuple[bytes, Row | None]:
    """Parse and validate one line of a segment. Raise ValueError if it is malformed."""
    try:
        fields = json.loads(line)
        path = bytes_of(fields.pop("path"))
        names = path.split(b"/") if path else ()
        if b"\0" in path or any(name in (b"", b".", b"..") or len(name) > NAME_BYTES_MAX for name in names):
            raise ValueError("invalid path")
        if not fields:
            return path, None
        xattrs = tuple(sorted(fields.pop("xattrs", {}).items()))
        row = Row(xattrs=xattrs, **{name: value for name, value in fields.items() if name in Row._fields})
        _validate(path, row)
    except (TypeError, AttributeError, KeyError, RecursionError) as error:
        raise ValueError("malformed row") from error
    return path, row


def _validate_numbers(row: Row) -> None:
    if not all(type(getattr(row, name)) is int and getattr(row, name) in valid for name, valid in _RANGES.items()):
        raise ValueError("a number is out of range")


def _validate(path: bytes, row: Row) -> None:
    _validate_numbers(row)
    kind, target = stat.S_IFMT(row.mode), bytes_of(row.target)
    if kind not in _KINDS or (not path and kind != stat.S_IFDIR) or not re.fullmatch(r"[0-9a-f]{32}", row.gfid):
        raise ValueError("invalid object")
    if b"\0" in target or bool(target) != (kind == stat.S_IFLNK):
        raise ValueError("invalid symlink")
    if kind == stat.S_IFREG:
        is_valid = row.key == own_key(path) or OTHER_KEY.fullmatch(row.key)
        if not (is_valid and re.fullmatch(r"[0-9a-f]{64}", row.sha256) and row.etag.isascii()):
            raise ValueError("invalid file")
    elif (row.key, row.sha256, row.etag) != ("", "", ""):
        raise ValueError("only a file has contents")
    for name, value in row.xattrs:
        bytes.fromhex(value)
        if not name.startswith(XATTR_PREFIXES) or b"\0" in bytes_of(name):
            raise ValueError("invalid xattr")


# --- the store --------------------------------------------------------------------------------------------------------


class Outdated(Exception):
    """The owner record, the index or the id of the volume has changed since it was read."""


@attrs.define(eq=False)
class Store:
    """A target in this format, with its index in a catalog."""

    target: Target
    location: str
    catalog: Catalog
    seams: Seams
    read_secret: Callable[[], Secret] | None
    """None for a target without encryption."""

    owner: str = attrs.field(init=False, default="")
    key: Key | None = attrs.field(init=False, default=None, repr=False)
    damage: dict[str, str] = attrs.field(init=False, factory=dict)
    """What is wrong with each segment that the last `load` could not read completely, by key."""
    _meta: dict[str, str] = attrs.field(init=False, factory=dict)
    """The etags of the owner record and the segments."""
    _key_record: str = attrs.field(init=False, default="")
    _base: int = attrs.field(init=False, default=1)
    """The first segment that is needed."""
    _last: int = attrs.field(init=False, default=0)
    _snapshot_end: int = attrs.field(init=False, default=0)
    _verified: bool = attrs.field(init=False, default=False)
    _lock: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)
    """Keeps `verify` from listing the segments while one is written or deleted."""

    def new_key(self) -> str:
        digits = f"{self.seams.random.getrandbits(128):032x}"
        return f"{OTHER}{digits[:2]}/{digits[2:]}"

    # --- ownership ----------------------------------------------------------------------------------------------------

    async def read_owner(self) -> str:
        """Return the id of the volume that owns the target, or "" if it has no owner record."""
        self._meta, self.owner, self._verified = await self._list_meta(), "", True
        if OWNER in self._meta:
            try:
                record = json.loads(await self._read(OWNER, 4096))
                version, owner, key_record = record["format"], record["id"], bytes.fromhex(record["key"]).hex()
                if not re.fullmatch(r"[0-9a-f]{32}", owner):
                    raise ValueError(owner)
            except (ValueError, TypeError, KeyError, RecursionError):
                raise self._misconfigured(f"has a damaged owner record, {OWNER}") from None
            if version != FORMAT:
                raise self._misconfigured("was written by a later release of volgraph")
            if key_record != self._key_record:
                self._key_record, self.key = key_record, None
            self.owner = owner
        return self.owner

    async def unlock(self) -> None:
        """Get the key of an encrypted target. Raise an error unless the spec and the target agree."""
        if self._key_record and self.read_secret is None:
            raise self._misconfigured("is encrypted", Remedy("add its key-file or passphrase-file to the spec"))
        if self.read_secret is not None and not self._key_record:
            raise self._misconfigured("is not encrypted", Remedy("to encrypt the copy, name an empty target"))
        if self.read_secret is not None and self.key is None:
            self.key = await self._with_secret(lambda secret: secret.unlock(bytes.fromhex(self._key_record)))

    async def _with_secret(self, use: Callable[[Secret], Any]) -> Any:
        assert self.read_secret is not None
        try:
            return await self.seams.blocking.run(use, self.read_secret())
        except OSError as error:
            raise refusal(error.errno or errno.EIO, reason_of(error), cause=Code.MISCONFIGURED) from None

    def _misconfigured(self, fact: str, *remedies: Remedy) -> OSError:
        return refusal(errno.EINVAL, f"{self.location} {fact}", *remedies, cause=Code.MISCONFIGURED)

    def not_ours(self) -> OSError:
        message = f"{self.location} belongs to another volume"
        return refusal(errno.EBUSY, message, RESTORE, Remedy("otherwise, name an empty target"), cause=NOT_OWNER)

    async def require_empty(self) -> None:
        def visit(key: str, etag: str) -> None:
            if not key.startswith(STAGING):
                raise refusal(
                    errno.ENOTEMPTY, f"{self.location} is not empty", Remedy("name an empty target"), cause=NOT_OWNER
                )

        await self.target.list("", visit)

    async def claim(self, owner: str) -> None:
        """Write the owner record of an empty target."""
        self.key, record = await self._with_secret(Secret.new_record) if self.read_secret else (None, b"")
        self._key_record = record.hex()
        try:
            self._meta[OWNER] = await self.target.create(OWNER, self._owner_record(owner))
        except FileExistsError:
            raise self.not_ours() from None
        self.owner = owner

    async def take_over(self, owner: str) -> None:
        record = self._owner_record(owner)
        await self.target.put(OWNER, source_of(record), len(record), {})

    def _owner_record(self, owner: str) -> bytes:
        return json.dumps({"format": FORMAT, "id": owner, "key": self._key_record}).encode() + b"\n"

    def expire(self) -> None:
        """Make the next `verify` ask the target."""
        self._verified = False

    async def verify(self) -> None:
        """Raise `Outdated` if the target was taken over, emptied, or written by another client of this volume."""
        if not self._verified:
            async with self._lock:
                if not self._verified and await self._list_meta() != self._meta:
                    raise Outdated
                self._verified = True

    async def _list_meta(self) -> dict[str, str]:
        found = dict[str, str]()

        def visit(key: str, etag: str) -> None:
            if key == OWNER or SEGMENT.fullmatch(key):
                found[key] = etag
            if len(found) > META_OBJECTS_MAX:
                raise self._misconfigured(f"has more than {META_OBJECTS_MAX:,} index segments")

        await self.target.list(META, visit)
        return found

    async def _read(self, key: str, limit: int) -> bytes:
        data = bytearray()

        async def sink(piece: bytes) -> None:
            data.extend(piece)
            if len(data) > limit:
                raise ValueError("it is too large")

        await self.target.get(key, sink)
        return bytes(data)

    # --- reading the index --------------------------------------------------------------------------------------------

    async def load(self) -> None:
        """Fill the catalog with the listing and the index. What cannot be parsed is skipped, and noted in `damage`."""

        def listed(key: str, etag: str) -> None:
            if not key.startswith(META):
                self.catalog.set_object(key, etag)

        async for _ in paced(self.catalog.forget_target(), 1):
            pass
        await self.target.list("", listed)
        numbers, self.damage = self._numbers(), {}
        self._base, self._last, self._snapshot_end = 1, max(numbers, default=0), 0
        for number in reversed(numbers):
            if segment := await self._segment(number):
                self._base, self._snapshot_end = segment[0]["base"], segment[0]["snapshot"]
                break
        needed = [number for number in numbers if number >= self._base]
        for before, number in zip([self._base - 1, *needed], needed, strict=False):
            if number != before + 1:
                self.damage[_segment_key(before + 1)] = "it is missing"
        for at in range(0, len(needed), PREFETCHED):
            await self._replay(needed[at : at + PREFETCHED])

    def _numbers(self) -> list[int]:
        return sorted(int(found[1]) for key in self._meta if (found := SEGMENT.fullmatch(key)))

    async def _replay(self, numbers: list[int]) -> None:
        bodies = dict[int, bytes]()

        async def fetch(number: int) -> None:
            if segment := await self._segment(number):
                bodies[number] = segment[1]

        await for_each(numbers, fetch, PREFETCHED)
        for number in sorted(bodies):
            async for line in paced(bodies.pop(number).splitlines()):
                try:
                    self.catalog.set_row(*decode_row(line))
                except ValueError:
                    self.damage[_segment_key(number)] = "it has invalid rows"

    async def _segment(self, number: int) -> tuple[dict[str, int], bytes] | None:
        """Return the header and the rows of a segment, or None if it is damaged."""
        try:
            data = await self._read(_segment_key(number), SEGMENT_BYTES_MAX)
            inflater = zlib.decompressobj(wbits=31)
            text = inflater.decompress(
                self.key.unseal(data, b"index %d" % number) if self.key else data, SEGMENT_BYTES_MAX
            )
            line, _, body = text.partition(b"\n")
            header = json.loads(line)
            is_numbered = all(type(header[name]) is int for name in ("number", "base", "snapshot"))
            if inflater.eof and is_numbered and header["number"] == number and 1 <= header["base"] <= number:
                return header, body
        except (ValueError, TypeError, KeyError, RecursionError, zlib.error):
            pass
        except OSError as error:
            if error.errno not in (errno.EBADMSG, errno.EUCLEAN):
                raise
        self.damage[_segment_key(number)] = "it is damaged"
        return None

    # --- writing the index --------------------------------------------------------------------------------------------

    async def commit(self, may_snapshot: bool) -> None:
        """Write the unsaved rows as new segments. Removals come last, so that a renamed file is never without a row."""
        await self.verify()
        limit = max(SEGMENTS_BEFORE_SNAPSHOT, self.catalog.row_count // ROWS_PER_SEGMENT_BEFORE_SNAPSHOT)
        is_snapshot = may_snapshot and (bool(self.damage) or self._last - self._snapshot_end >= limit)
        first = self._last + 1
        async for path, _ in paced(self.catalog.rows() if is_snapshot else ()):
            self.catalog.set_unsaved(path)
        lines, size = list[bytes](), 0
        async for line in paced(self._unsaved_lines()):
            if size > SEGMENT_BYTES:
                await self._write_segment(lines)
                lines, size = [], 0
            lines.append(line)
            size += len(line)
        if is_snapshot:  # only its last segment declares the earlier ones unnecessary
            self._base, self._snapshot_end, self.damage = first, self._last + 1, {}
        if size or is_snapshot:
            await self._write_segment(lines)

    def _unsaved_lines(self) -> Iterator[bytes]:
        """Yield the line for each unsaved path. It is empty for one that is left to the second pass."""
        for with_removals in (False, True):
            for path in self.catalog.unsaved():
                row = self.catalog.row(path)
                if row is not None or with_removals:
                    self.catalog.set_unsaved(path, False)
                yield encode_row(path, row) if row is not None or with_removals else b""

    async def _write_segment(self, lines: list[bytes]) -> None:
        number = self._last + 1
        header = json.dumps({"number": number, "base": self._base, "snapshot": self._snapshot_end}).encode() + b"\n"
        deflater = zlib.compressobj(wbits=31)
        data = b"".join([*[deflater.compress(line) async for line in paced([header, *lines])], deflater.flush()])
        async with self._lock:
            try:
                sealed = self.key.seal(data, b"index %d" % number) if self.key else data
                self._meta[_segment_key(number)] = await self.target.create(_segment_key(number), sealed)
            except FileExistsError:
                raise Outdated from None
        self._last = number

    async def delete_old_segments(self) -> None:
        if old := [_segment_key(number) for number in self._numbers() if number < self._base]:
            await self.verify()
            async with self._lock:
                await self.target.delete(old)
                for key in old:
                    del self._meta[key]


def _segment_key(number: int) -> str:
    return f"{META}index-{number:012}"
