"""The format on the target: the owner record, the index segments and the keys of files.

Everything that is read from the target is validated here, since anybody with access to it may have written it.
"""

import errno
import hashlib
import json
import re
import stat
import unicodedata
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from itertools import chain
from typing import Any, NamedTuple

import anyio
import attrs

from volgraph.graph import Seams, SecretFile, host
from volgraph.graph.logs import get_logger, log_ignored
from volgraph.graph.runtime.concurrency import run_concurrently
from volgraph.graph.status import SPEC, Code, Remedy, refusal
from volgraph.graph.types import NAME_BYTES_MAX
from volgraph.translators.common.encryption import Key, Secret

from .cache import IndexCache, Unusable
from .catalog import TIME_MAX, Catalog, Row
from .clocks import TOLERANCE_NS, UNDATED, Reading, State, credited
from .helpers import paced, reason_of, run_steps
from .history import UNKNOWN, Gap, History, Record, Stray, Version
from .target import NO_SPACE, RESERVED, STAGING, UNKNOWN_ETAG, Archived, KeyRefused, Metadata, Target, source_of

log = get_logger("follow")


FORMAT = 1
HISTORY_FORMAT = 1
CLOCKS_FORMAT = 1
META = f"{RESERVED}/meta/"
OWNER = f"{META}owner"
CLOCK = f"{META}clock"
"""An object that is written only to learn the target's time."""
COPY = f"{META}copy-"
"""The prefix of the second copy of the owner record and of each segment."""
SEGMENT = re.compile(re.escape(META) + r"(?:copy-)?index-([0-9]{12})")
OTHER = f"{RESERVED}/other/"
OTHER_KEY = re.compile(re.escape(OTHER) + r"[0-9a-f]{2}/[0-9a-f]{30}")
OLD = f"{RESERVED}/old/"
UNINDEXED = f"{OLD}unindexed/"
NO_OWNER = "0" * 32
"""Stands for the owner of a target that has an index and no owner record."""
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
META_OBJECTS_MAX = 400_000
PREFETCHED = 8
UNCACHED_ROWS_MAX = 1000
"""A load that parses more rows and history records than this writes the cache."""
UNSAVED_AGE_NS = 6 * 3600 * 10**9
"""After this time an idle round writes a segment, so that the next process need not take it for a clock jump."""
OVERDUE_NS = 3600 * 10**9
"""A shorter delay of expiry is not reported."""

XATTR_PREFIXES = ("user.", "security.", "system.posix_acl_")
"""The xattrs that are copied. `trusted.` ones hold the state of bricks and clusters."""

NOT_OWNER = "not-owner"
"""The problem code for a target that belongs to another volume, or to none."""
EMPTIED = "emptied"
"""The problem code for a target that has lost its copy. It may be the mount point of a disk that is not mounted."""
TARGET_FULL = "target-full"
MAY_BE_DAMAGED = "may-be-damaged"
"""The problem code for a file whose contents have changed, while its size and times have not."""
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


def upload_key(path: bytes) -> str | None:
    """Like `own_key`, for a new object. Some stores take all Unicode forms of a key for one, so only NFC is written."""
    return own_key(path) if unicodedata.is_normalized("NFC", text_of(path)) else None


def old_key(sha256: str) -> str:
    return f"{OLD}{sha256[:2]}/{sha256[2:]}"


def sha256_in(key: str) -> str:
    """The inverse of `old_key`."""
    return key.removeprefix(OLD).replace("/", "")


def _segment_key(number: int) -> str:
    return f"{META}index-{number:012}"


def _copies(key: str) -> tuple[str, str]:
    return key, COPY + key.removeprefix(META)


def metadata_of(row: Row, owner: str) -> Metadata:
    """Return the metadata of an unencrypted object. rclone reads its mtime, mode, uid and gid."""
    seconds, rest = divmod(max(row.mtime, 0), 10**9)
    numbers = {name: str(getattr(row, name)) for name in ("uid", "gid", "size", "seen")}
    return {MARKER: owner, "mtime": f"{seconds}.{rest:09}", "mode": f"{row.mode:o}", **numbers}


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
    "ctime": range(1 << 63),
    "suspect": range(2),
}
NUMBER_MAX = TIME_MAX - 10**18
_DAMAGED = (errno.EBADMSG, host.EUCLEAN)
_MALFORMED = (ValueError, TypeError, AttributeError, KeyError, RecursionError, zlib.error)


def _line(fields: object) -> bytes:
    return json.dumps(fields, separators=(",", ":")).encode() + b"\n"


def encode_row(path: bytes, row: Row | None, **times: int) -> bytes:
    """Return one line of a segment. A path without a row has been removed."""
    fields = {} if row is None else row._replace(xattrs=dict(row.xattrs))._asdict()  # type: ignore[arg-type]
    given = {name: value for name, value in fields.items() if value or name not in Row._field_defaults}
    return _line({"path": text_of(path), **given, **times})


def _decode_row(fields: Any) -> tuple[bytes, Row | None]:
    path = bytes_of(fields.pop("path"))
    names = path.split(b"/") if path else ()
    if b"\0" in path or any(name in (b"", b".", b"..") or len(name) > NAME_BYTES_MAX for name in names):
        raise ValueError("invalid path")
    if not fields:
        return path, None
    xattrs = tuple(sorted(fields.pop("xattrs", {}).items()))
    row = Row(xattrs=xattrs, **{name: value for name, value in fields.items() if name in Row._fields})
    _validate(path, row)
    return path, row


def _encode_record(record: Record) -> bytes:
    if isinstance(record, State | Stray):
        return _line(record._asdict())
    row = record.row if isinstance(record, Version) else None
    return encode_row(record.path, row, since=record.since, until=record.until or 0)


def _decode_record(fields: Any, history: History, age: int) -> Record:
    """`age` is that of the segment. The history supplies the clock readings of a state that was stored without them."""
    if "pending" in fields:
        time, pending = _number(fields["time"]), _number(fields["pending"], UNKNOWN)
        if "label" not in fields:
            return history.inferred_state(time, pending)
        return State(time, pending, *_decode_reading(fields, "label"), _number(fields["setback"], UNDATED))
    since = _number(fields.pop("since"))
    if "path" not in fields:
        return Stray(fields["key"].encode().decode(), since, _number(fields.get("age", age), -NUMBER_MAX))
    until = _number(fields.pop("until"), 1)
    path, row = _decode_row(fields)
    return Gap(path, since, until) if row is None else Version(path, since, until, row)


def _decode_reading(fields: Any, wall: str = "wall") -> Reading:
    skew = None if fields["skew"] is None else _number(fields["skew"], -NUMBER_MAX)
    return Reading(_number(fields[wall]), _number(fields["age"], -NUMBER_MAX), skew)


def _bounded(value: int, low: int = -NUMBER_MAX) -> int:
    """Return the nearest number that a reader accepts, with a margin for the states that follow."""
    return max(low, min(value, NUMBER_MAX - 10**17))


def _number(value: object, low: int = 0) -> int:
    """Validate a time or a count. The bound leaves a range for the times that follow it."""
    if type(value) is not int or not low <= value < NUMBER_MAX:
        raise ValueError("a number is out of range")
    return value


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


class _Segment(NamedTuple):
    sha256: str
    """Of the stored bytes."""
    base: int
    snapshot: int
    rows: bytes
    time: int = 0
    """0 if its writer kept no history."""
    horizon: int = 0
    records: tuple[Any, ...] = ()
    reading: Reading | None = None


class Outdated(Exception):
    """The owner record, the index, an object or the id of the volume has changed since it was read."""


@attrs.define(eq=False)
class Store:
    """A target in this format, with its index in a catalog."""

    target: Target
    location: str
    catalog: Catalog
    seams: Seams
    secret: SecretFile[Secret] | None
    """None for a target without encryption."""
    keep_ns: int = 0
    cache: IndexCache | None = None

    history: History = attrs.field(init=False)
    owner: str = attrs.field(init=False, default="")
    key: Key | None = attrs.field(init=False, default=None, repr=False)
    damage: dict[str, str] = attrs.field(init=False, factory=dict)
    """What is wrong with each record or segment of which no copy could be read completely, by key."""
    bad_copies: dict[str, str] = attrs.field(init=False, factory=dict)
    """What is wrong with each copy whose twin is intact, by key."""
    has_unsaved_history: bool = attrs.field(init=False, default=False)
    new_keys: set[str] = attrs.field(init=False, factory=set)
    """The random keys that this process has chosen and not yet indexed. They are no sign of a lost segment."""
    is_expiry_held: bool = attrs.field(init=False, default=False)
    """Whether the last `prune` kept a version that is older than `keep` by the sender's clock."""
    _reading: Reading | None = attrs.field(init=False, default=None)
    _read_at: int | None = attrs.field(init=False, default=None)
    """The monotonic time of `_reading`, if this process took it."""
    _saved_reading: Reading | None = attrs.field(init=False, default=None)
    _state_offset: int | None = attrs.field(init=False, default=None)
    """The wall clock minus the monotonic clock at the latest state, if this process recorded it."""
    _clock_lock: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)
    _meta: dict[str, str] = attrs.field(init=False, factory=dict)
    """The etags of the owner record and the segments."""
    _key_record: str = attrs.field(init=False, default="")
    _base: int = attrs.field(init=False, default=1)
    """The first segment that is needed."""
    _last: int = attrs.field(init=False, default=0)
    _snapshot_end: int = attrs.field(init=False, default=0)
    _snapshot_rows: int = attrs.field(init=False, default=0)
    """The number of rows and history records in the latest snapshot."""
    _verified: bool = attrs.field(init=False, default=False)
    _lock: anyio.Lock = attrs.field(init=False, factory=anyio.Lock)
    """Keeps `verify` from listing the segments while one is written or deleted."""

    def __attrs_post_init__(self) -> None:
        self.history = History(self.catalog)

    def new_key(self, prefix: str = OTHER) -> str:
        digits = f"{self.seams.random.getrandbits(128):032x}"
        self.new_keys.add(key := f"{prefix}{digits[:2]}/{digits[2:]}")
        return key

    # --- ownership ----------------------------------------------------------------------------------------------------

    async def read_owner(self) -> str:
        """Return the id of the volume that owns the target, or "" if it holds no copy."""
        self._meta, self.owner, self._verified = await self._list_meta(), "", True
        self.damage, self.bad_copies = {}, {}
        if found := await self._read_either(OWNER, self._parse_owner, both=True):
            self.owner, key_record = found
            if key_record != self._key_record:
                self._key_record, self.key = key_record, None
        elif not self._meta:
            self.damage = {}
        elif self.secret is not None:
            raise self._misconfigured(f"has no usable key record in {OWNER}: {self.damage[OWNER]}")
        else:
            self.owner = NO_OWNER
        return self.owner

    def _parse_owner(self, data: bytes) -> tuple[str, str]:
        record = json.loads(data)
        version, owner, key_record = record["format"], record["id"], bytes.fromhex(record["key"]).hex()
        checksum = _owner_checksum(version, owner, key_record)
        if not re.fullmatch(r"[0-9a-f]{32}", owner) or record.get("crc32", checksum) != checksum:
            raise ValueError("invalid owner record")
        if version != FORMAT:
            raise self._misconfigured("was written by a later release of volgraph")
        return owner, key_record

    async def unlock(self) -> None:
        """Get the key of an encrypted target. Raise an error unless the spec and the target agree."""
        if self._key_record and self.secret is None:
            raise self._misconfigured("is encrypted", Remedy("add its key-file or passphrase-file to the spec"))
        if self.secret is not None and not self._key_record:
            raise self._misconfigured("is not encrypted", Remedy("to encrypt the copy, name an empty target"))
        if self.secret is not None and self.key is None:
            self.key = await self._with_secret(lambda secret: secret.unlock(bytes.fromhex(self._key_record)))

    async def _with_secret(self, use: Callable[[Secret], Any]) -> Any:
        assert self.secret is not None
        try:
            return await self.seams.blocking.run(use, await self.secret.get(self.seams.blocking))
        except OSError as error:
            self.secret.forget()
            raise refusal(error.errno or errno.EIO, reason_of(error), cause=Code.MISCONFIGURED) from None

    def _misconfigured(self, fact: str, *remedies: Remedy) -> OSError:
        return refusal(errno.EINVAL, f"{self.location} {fact}", *remedies, cause=Code.MISCONFIGURED)

    def not_ours(self) -> OSError:
        if self.owner == NO_OWNER:
            message = f"{self.location} has no usable owner record in {OWNER}: {self.damage[OWNER]}"
            return refusal(errno.EBUSY, message, Remedy("to take the target over", RESTORE.argv), cause=NOT_OWNER)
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
        self.key, record = await self._with_secret(Secret.new_record) if self.secret else (None, b"")
        self._key_record = record.hex()
        try:
            await self._create_both(OWNER, self._owner_record(owner))
        except FileExistsError:
            raise self.not_ours() from None
        self.owner = owner

    async def take_over(self, owner: str) -> None:
        record = self._owner_record(owner)
        for key in reversed(_copies(OWNER)):  # the first copy decides
            await self.target.put(key, source_of(record), len(record), {})

    def _owner_record(self, owner: str) -> bytes:
        checksum = _owner_checksum(FORMAT, owner, self._key_record)
        return _line({"format": FORMAT, "id": owner, "key": self._key_record, "crc32": checksum})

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

    async def verify_listing(self) -> None:
        """Like `verify`, but for all objects. No upload may be in flight."""
        missing, stamp = self.catalog.object_count(), self.catalog.next_stamp()

        def visit(key: str, etag: str) -> None:
            nonlocal missing
            if not key.startswith(META):
                missing -= self.catalog.stamp_object(key, stamp)
                if self.catalog.etag(key) != etag:
                    raise Outdated

        await self.verify()
        await self.target.list("", visit)
        if missing:
            raise Outdated

    async def _list_meta(self) -> dict[str, str]:
        found = dict[str, str]()

        def visit(key: str, etag: str) -> None:
            if key in _copies(OWNER) or SEGMENT.fullmatch(key):
                found[key] = etag
            if len(found) > META_OBJECTS_MAX:
                raise self._misconfigured(f"has more than {META_OBJECTS_MAX:,} index segments")

        await self.target.list(META, visit)
        return found

    # --- two copies ---------------------------------------------------------------------------------------------------

    async def _read(self, key: str) -> bytes:
        data = bytearray()

        async def sink(piece: bytes) -> None:
            data.extend(piece)
            if len(data) > SEGMENT_BYTES_MAX:
                raise ValueError("it is too large")

        await self.target.get(key, sink)
        return bytes(data)

    async def _read_either[T](self, key: str, parse: Callable[[bytes], T], both: bool) -> T | None:
        """Parse the first intact copy of a record or segment. Note faults in `bad_copies`, or else in `damage`."""
        found, faults = None, dict[str, str]()
        for each in _copies(key):
            try:
                if each not in self._meta:
                    faults[each] = "it is missing"
                elif found is None:
                    found = parse(data := await self._read(each))
                elif both and await self._read(each) != data:
                    faults[each] = "it differs from the first copy"
            except Archived:
                faults[each] = "it is archived"
            except _MALFORMED:
                faults[each] = "it is damaged"
            except OSError as error:
                if error.errno not in _DAMAGED:
                    raise
                faults[each] = "it is damaged"
        if found is None:
            self.damage[key] = faults[key]
        else:
            self.bad_copies.update(faults)
        return found

    async def _create_both(self, key: str, data: bytes) -> None:
        async with self._lock:
            for each in _copies(key):
                self._meta[each] = await self.target.create(each, data)

    async def repair_copies(self) -> None:
        """Replace each of `bad_copies` with its twin. This also completes a target that has only first copies."""
        for key, fault in tuple(self.bad_copies.items()):
            (twin,) = set(_copies(key.replace(COPY, META))) - {key}
            if twin in self._meta:
                log.info("%s: writing %s again, because %s", self.location, key, fault)
                data = await self._read(twin)
                async with self._lock:
                    if key in self._meta:
                        self._meta[key] = await self.target.put(key, source_of(data), len(data), {})
                    else:
                        self._meta[key] = await self.target.create(key, data)
            del self.bad_copies[key]

    # --- reading the index --------------------------------------------------------------------------------------------

    async def load(self, both_copies: bool = False, reparse: bool = False, prefix: str = "") -> None:
        """Fill the catalog with the listing and the index. What cannot be parsed is skipped, and noted in `damage`.

        The cache saves only the parsing, and the result is the same without it. With `reparse` it is not read.
        Only the objects below `prefix` are listed.
        """
        await self._start_from_listing(prefix)
        numbers = sorted({int(found[1]) for key in self._meta if (found := SEGMENT.fullmatch(key))})
        self._base, self._last, self._snapshot_end, self._snapshot_rows = 1, max(numbers, default=0), 0, 0
        for number in reversed(numbers):
            if segment := await self._segment(number):
                self._base, self._snapshot_end = segment.base, segment.snapshot
                break
        known, self._saved_reading = self._saved_reading, None
        hashes = [] if reparse else await self._read_cache(both_copies, prefix)
        uncached = [number for number in numbers if number >= self._base + len(hashes)]
        if await self._replay(uncached, hashes, both_copies) > UNCACHED_ROWS_MAX:
            await self._write_cache(hashes)
        if known is None or known != self._saved_reading:  # otherwise, what this process has measured since still holds
            self._reading, self._read_at, self._state_offset = self._saved_reading, None, None
        async for key, *_ in paced(self.history.strays()):
            if key not in self._meta and self.catalog.etag(key) is None:
                self.history.drop_stray(key)
        await run_steps(self.history.check_out())

    async def load_without_listing(self, both_copies: bool) -> None:
        """Like `load`, but list only the reserved directory. Any other object that the index names may then exist.

        That suffices to read files, which are verified, but not to change the target or to find unindexed files.
        """
        await self.load(both_copies, prefix=f"{RESERVED}/")
        async for version in paced(self.history.versions()):
            if version.row.key and version.row.key == own_key(version.path):
                self.catalog.set_object(version.row.key, UNKNOWN_ETAG)

    async def _start_from_listing(self, prefix: str) -> None:
        def listed(key: str, etag: str) -> None:
            if not key.startswith(META):
                self.catalog.set_object(key, etag)

        await run_steps(self.catalog.forget_target())
        await self.target.list(prefix, listed)
        self.history, self.has_unsaved_history = History(self.catalog), False

    async def _replay(self, numbers: list[int], hashes: list[str], both_copies: bool) -> int:
        """Apply segments in order. From the first fault on, every state is `UNKNOWN`.

        Extend `hashes`, which has those of the segments applied so far. Return the number of rows and records parsed.
        """
        fetched, expected, is_whole, parsed = dict[int, _Segment | None](), self._base + len(hashes), True, 0

        async def fetch(number: int) -> None:
            fetched[number] = await self._segment(number, both_copies)

        for at, number in enumerate(numbers):
            if not fetched:
                await run_concurrently(fetch, numbers[at : at + PREFETCHED], PREFETCHED)
            segment = fetched.pop(number)
            if number != expected:
                self.damage[_segment_key(expected)] = "it is missing"
            if is_whole and (segment is None or number != expected):
                self.history.add(self.history.inferred_state(self.history.next_time(0), UNKNOWN))
                is_whole = False
            if segment is not None:
                is_whole = await self._apply(number, segment, is_whole)
                hashes.append(segment.sha256)
                parsed += segment.rows.count(b"\n") + len(segment.records)
            expected = number + 1
        return parsed

    async def _apply(self, number: int, segment: _Segment, is_whole: bool) -> bool:
        """Add a segment to the history. Return whether that is still whole."""
        history, lines = self.history, segment.rows.splitlines()
        time = seen = segment.time or history.next_time(0)
        async for line in paced(lines):
            try:
                fields = json.loads(line)
                since = _number(fields.pop("since", time))
                path, row = _decode_row(fields)
                seen = max(seen, _number(row.seen) if row else 0)
                history.set_row(path, row, since)
            except _MALFORMED:
                self.damage[_segment_key(number)], is_whole = "it has invalid rows", False
        wall = segment.time or seen
        self._saved_reading = reading = segment.reading or Reading(wall, history.inferred_state(wall, 0).age)
        # A writer without history has replaced objects, so its last state is the only one.
        async for fields in paced(segment.records if segment.time else [{"time": seen, "pending": 0}]):
            try:
                record = _decode_record(fields, history, reading.age)
                history.add(record._replace(pending=UNKNOWN) if isinstance(record, State) and not is_whole else record)
            except _MALFORMED:
                self.damage[_segment_key(number)], is_whole = "it has invalid history records", False
        await run_steps(history.expire(segment.horizon if segment.time else seen))
        if number <= self._snapshot_end:
            self._snapshot_rows += len(lines) + len(segment.records)
        return is_whole

    async def _segment(self, number: int, both_copies: bool = False) -> _Segment | None:
        return await self._read_either(_segment_key(number), partial(self._parse_segment, number), both_copies)

    def _parse_segment(self, number: int, data: bytes) -> _Segment:
        inflater = zlib.decompressobj(wbits=31)
        text = inflater.decompress(self.key.unseal(data, b"index %d" % number) if self.key else data, SEGMENT_BYTES_MAX)
        line, _, rows = text.partition(b"\n")
        header = json.loads(line)
        base, snapshot = _number(header["base"], 1), _number(header["snapshot"])
        if not inflater.eof or _number(header["number"]) != number or base > number:
            raise ValueError("invalid segment")
        sha256 = hashlib.sha256(data).hexdigest()
        if "history" not in header:
            return _Segment(sha256, base, snapshot, rows)
        if header["history"] != HISTORY_FORMAT or header.get("clocks", CLOCKS_FORMAT) != CLOCKS_FORMAT:
            raise self._misconfigured("was written by a later release of volgraph")
        time, horizon = _number(header["time"], 1), _number(header["horizon"])
        reading = _decode_reading(header) if "clocks" in header else None
        return _Segment(sha256, base, snapshot, rows, time, horizon, tuple(header["records"]), reading)

    # --- the cache ----------------------------------------------------------------------------------------------------

    async def _write_cache(self, hashes: list[str]) -> None:
        """Save the result of a replay. Nothing else may have changed the history yet."""
        if self.cache is not None and not self.damage:
            results = (self._snapshot_rows, self.history.horizon, self._saved_reading)
            header = (self._base, self._snapshot_end, hashes, *results)
            await self.cache.write(self.owner, self.key, chain([header], self.catalog.export_index()))

    async def _read_cache(self, both_copies: bool, prefix: str) -> list[str]:
        """Apply the cached segments, if the index still begins with them. Return their hashes."""
        if self.cache is None or self.damage:
            return []
        has_imported = False
        try:
            with self.cache.reading(self.owner, self.key) as read:
                base, snapshot_end, hashes, snapshot_rows, horizon, reading = await read()
                if (base, snapshot_end) != (self._base, self._snapshot_end):
                    raise Unusable("the index has another snapshot")
                await self._require_segments(hashes, both_copies)
                while page := await read():
                    has_imported = True
                    self.catalog.import_page(*page)
        except Unusable as reason:
            log.debug("%s: not using the cached index: %s", self.location, reason)
            if has_imported:
                await self._start_from_listing(prefix)
            return []
        self._snapshot_rows, self.history.horizon, self._saved_reading = snapshot_rows, horizon, Reading(*reading)
        return list(hashes)

    async def _require_segments(self, hashes: list[str], both_copies: bool) -> None:
        """Raise `Unusable` unless the first segments have these hashes. An etag would not show bit rot."""
        expected = {
            key: sha256
            for number, sha256 in enumerate(hashes, self._base)
            for key in _copies(_segment_key(number))[: 1 + both_copies]
        }

        async def compare(key: str) -> None:
            try:
                if key in self._meta and hashlib.sha256(await self._read(key)).hexdigest() == expected[key]:
                    return
            except (Archived, ValueError) as error:
                log_ignored(log, error)
            except OSError as error:
                if error.errno not in _DAMAGED:
                    raise
            raise Unusable(f"{key} has changed")

        await run_concurrently(compare, expected, PREFETCHED)

    # --- reading the history ------------------------------------------------------------------------------------------

    async def rewind(self, chosen: State) -> State:
        """Give the catalog the rows of a state. A file that was thinned there has no row."""
        if chosen.pending == UNKNOWN and not self.damage:
            self.damage[META] = "a part of the index of that time was lost"
        await run_steps(self.history.check_out(chosen.time))
        return chosen._replace(pending=max(chosen.pending, 0))

    def locations(self, row: Row) -> list[str]:
        """Return the keys that may hold the contents of a row, best first."""
        catalog = self.catalog
        keys = [row.key] if catalog.is_intact(row) else []
        keys += [old_key(row.sha256), catalog.key_with(row.sha256) or ""]
        keys += [] if catalog.sha256(row.key) else [row.key]
        keys += self.history.keys_of(row.sha256)
        return [key for key in dict.fromkeys(keys) if catalog.etag(key) is not None]

    def retains(self, sha256: str) -> bool:
        """Return whether the target has these contents, and keeps them after the volume has dropped them."""
        has_object = self.catalog.key_with(sha256) or self.catalog.etag(old_key(sha256))
        return bool(self.keep_ns and has_object) and self.history.size_of(sha256) is not None

    def is_indexed(self, key: str) -> bool:
        """Return whether the index or its history explains an object."""
        if self.catalog.sha256(key) or self.history.stray(key):
            return True
        if key.startswith(OLD):
            return self.history.size_of(sha256_in(key)) is not None
        if (version := self.history.newest_with_key(key)) is None:
            return False
        return version.until is None or key.startswith(OTHER) or self.locations(version.row) == [key]

    def unindexed(self) -> Iterator[str]:
        return (key for key in self.catalog.keys() if not self.is_indexed(key))  # noqa: SIM118

    # --- clocks -------------------------------------------------------------------------------------------------------

    @property
    def skew(self) -> int:
        return (self._reading and self._reading.skew) or 0

    def _now(self) -> tuple[int, int]:
        """Return the wall clock and the monotonic clock."""
        return _bounded(self.seams.clock.time_ns(), 1), int(self.seams.clock.monotonic() * 1e9)

    async def _read_clocks(self, recheck: bool = False) -> Reading:
        """Credit the time since the last reading. The target is asked unless the monotonic clock confirms that time.

        With `recheck`, it is also asked if it did not agree the last time.
        """
        async with self._clock_lock:
            last, read_at, (wall, monotonic) = self._reading, self._read_at, self._now()
            is_steady = last and read_at is not None and abs(wall - last.wall - (monotonic - read_at)) <= TOLERANCE_NS
            if last and is_steady and (last.skew == 0 or not recheck):
                skew = last.skew
            else:
                skew = await self._measure_skew() if self.keep_ns else None
                wall, monotonic = self._now()
            measured = 0 if read_at is None else monotonic - read_at
            age = last.age + credited(last, wall, skew, measured, self.history.highest_label) if last else wall
            self._reading, self._read_at = Reading(wall, _bounded(age), skew), monotonic
            return self._reading

    async def _measure_skew(self) -> int | None:
        await self.verify()
        _, began = self._now()
        try:
            theirs = await self.target.read_clock(CLOCK)
        except OSError as error:
            if not isinstance(error, KeyRefused) and error.errno not in NO_SPACE:
                raise
            log_ignored(log, error)  # expiry must still be able to free a full target
            return None
        if theirs is None:
            return None
        ours, ended = self._now()
        return 0 if began - ended - TOLERANCE_NS <= theirs - ours <= TOLERANCE_NS else _bounded(theirs - ours)

    def _setback(self) -> int:
        """Return how far the clock is known to have gone back since the latest state."""
        if (latest := self.history.latest) is None:
            return 0
        wall, monotonic = self._now()
        expected = latest.label if self._state_offset is None else monotonic + self._state_offset
        return _bounded(expected - wall) if expected - wall > TOLERANCE_NS else 0

    # --- shortening the history ---------------------------------------------------------------------------------------

    async def expire_history(self) -> Reading:
        """Drop the versions that have been unused for `keep`, in credited time. Return the reading that decided."""
        history, reading = self.history, await self._read_clocks(recheck=True)
        horizon = history.time_at_age(history.next_age(reading) - self.keep_ns if self.keep_ns else TIME_MAX)
        if await run_steps(history.expire(horizon)):
            log.info("%s: expiring the versions that have been unused for longer than keep", self.location)
            self.has_unsaved_history = True
        return reading

    async def prune(self) -> None:
        """Expire and thin the history. The objects that this frees may be deleted after the next commit."""
        history, saved, thinned = self.history, self._saved_reading, 0
        self.is_expiry_held = False
        if self._setback():  # the labels alone may not show it by the time of the next change
            self.has_unsaved_history = True
        if not (history.has_past or self.skew):
            return
        reading = await self.expire_history()
        if saved and history.has_past and abs(reading.wall - saved.wall) >= UNSAVED_AGE_NS:
            self.has_unsaved_history = True
        if until := history.oldest_end:
            self.is_expiry_held = reading.wall - history.label_at(until) > self.keep_ns + OVERDUE_NS
        async for gap in paced(history.thin(reading.age)):
            if gap is not None:
                self._add(gap)
                thinned += 1
        if thinned:
            log.info("%s: thinning %d short-lived versions of busy files", self.location, thinned)
        async for key in paced(self.catalog.retained()):
            self.catalog.add_garbage(key)

    async def add_stray(self, key: str) -> None:
        if self.keep_ns and not self.history.stray(key):
            reading = await self._read_clocks()
            self._add(Stray(key, reading.wall, self.history.next_age(reading)))

    def keeps_stray(self, key: str) -> bool:
        stray = self.history.stray(key)
        if stray is None or not self.keep_ns:
            return False
        return self._reading is None or self._reading.age < stray.age + self.keep_ns

    def _add(self, record: Record) -> None:
        self.history.add(record)
        self.catalog.add_note(_encode_record(record))
        self.has_unsaved_history = True

    # --- writing the index --------------------------------------------------------------------------------------------

    async def commit(self, pending: int) -> None:
        """Write the unsaved rows and history records as new segments. `pending` paths are still to be sent."""
        await self.verify()
        history, latest, batch = self.history, self.history.latest, _Batch()
        state = history.next_state(await self._read_clocks(), pending, self._setback())
        time, (wall, monotonic) = state.time, self._now()
        is_new_state = latest is None or latest.pending == UNKNOWN or bool(latest.pending) != bool(pending)
        if state.setback:
            log.warning(
                "%s: the clock has gone back by %d s since the last state", self.location, state.setback // 10**9
            )
            is_new_state = True
        self.has_unsaved_history = False

        async def flush(left: int) -> None:
            if is_new_state:
                history.add(state._replace(pending=left))
                batch.add_record(_encode_record(state._replace(pending=left)))
            if not self.keep_ns:
                await run_steps(history.expire(time))
            await self._write_segment(batch, time)

        async for record in paced(self.catalog.take_notes()):
            if batch.is_full:
                await flush(pending + 1)
            batch.add_record(record)
        for with_removals in (False, True):  # removals come last, so that a renamed file is never without a row
            async for path in paced(self.catalog.unsaved()):
                if batch.is_full:
                    await flush(pending + 1)
                if (row := self.catalog.row(path)) is not None or with_removals:
                    self.catalog.set_unsaved(path, False)
                    is_new_state |= history.set_row(path, row, time)
                    batch.add_row(encode_row(path, row))
        await flush(pending)
        if is_new_state:
            self._state_offset = wall - monotonic
        async for key in paced(tuple(self.new_keys)):
            if history.newest_with_key(key) or history.stray(key):
                self.new_keys.discard(key)

    @property
    def snapshot_due(self) -> bool:
        rows = max(self.catalog.row_count, self._snapshot_rows)
        limit = max(SEGMENTS_BEFORE_SNAPSHOT, rows // ROWS_PER_SEGMENT_BEFORE_SNAPSHOT)
        return bool(self.damage) or self._last - self._snapshot_end >= limit

    async def snapshot(self) -> None:
        """Repeat the saved rows and their history, so that the earlier segments become unnecessary."""
        await self.verify()
        for key, fault in self.damage.items():
            log.warning("%s: replacing the index, because of %s: %s", self.location, key, fault)
        if self.damage:
            for key in filter(SEGMENT.fullmatch, self._meta):
                await self.add_stray(key)
        first, time, batch, self._snapshot_rows = self._last + 1, self.history.next_time(0), _Batch(), 0
        async for record in paced(self.history.records()):
            if batch.is_full:
                await self._write_segment(batch, time)
            if isinstance(record, Version) and record.until is None:
                batch.add_row(encode_row(record.path, record.row, since=record.since))
            else:
                batch.add_record(_encode_record(record))
            self._snapshot_rows += 1
        self._base, self._snapshot_end, self.damage = first, self._last + 1, {}  # only the last segment declares this
        await self._write_segment(batch, time)

    async def _write_segment(self, batch: _Batch, time: int) -> None:
        number, (rows, records) = self._last + 1, batch.take()
        reading = self._reading or await self._read_clocks()
        header = {"number": number, "base": self._base, "snapshot": self._snapshot_end}
        header |= {"history": HISTORY_FORMAT, "time": time, "horizon": self.history.horizon}
        header |= {"clocks": CLOCKS_FORMAT, **reading._asdict()}
        first_line = _line(header).removesuffix(b"}\n") + b',"records":[%b]}\n' % b",".join(records)
        deflater = zlib.compressobj(wbits=31)
        data = b"".join([*[deflater.compress(line) async for line in paced([first_line, *rows])], deflater.flush()])
        try:
            await self._create_both(
                _segment_key(number), self.key.seal(data, b"index %d" % number) if self.key else data
            )
        except FileExistsError:
            raise Outdated from None
        self._last, self._saved_reading = number, reading

    async def delete_old_segments(self) -> None:
        superseded = (key for key in self._meta if (found := SEGMENT.fullmatch(key)) and int(found[1]) < self._base)
        if old := [key for key in superseded if not self.keeps_stray(key)]:
            await self.verify()
            async with self._lock:
                await self.target.delete(old)
                for key in old:
                    del self._meta[key]


@attrs.define
class _Batch:
    """The rows and the history records for the next segment."""

    _rows: list[bytes] = attrs.field(factory=list)
    _records: list[bytes] = attrs.field(factory=list)
    _size: int = 0

    @property
    def is_full(self) -> bool:
        return self._size > SEGMENT_BYTES

    def add_row(self, line: bytes) -> None:
        self._rows.append(line)
        self._size += len(line)

    def add_record(self, line: bytes) -> None:
        self._records.append(line.rstrip())
        self._size += len(line)

    def take(self) -> tuple[list[bytes], list[bytes]]:
        taken, self._rows, self._records, self._size = (self._rows, self._records), [], [], 0
        return taken


def _owner_checksum(version: object, owner: str, key_record: str) -> int:
    return zlib.crc32(f"{version} {owner} {key_record}".encode())
