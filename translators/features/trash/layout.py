"""The stored format of the trash.

A file is stored at `/.trashcan/UID/BATCH/its/own/path`. `UID` is the user who made the change. A batch is named after
its start, and lasts a minute or until a path comes up twice. Overwritten and removed files never share a directory
of a batch.

A removal that leaves no file behind is stored at its path as a directory with a `Record` in an xattr. Readers of
layout 1 know only `REMOVED_DIRECTORY_KEY`. They ignore other directories, and expire them with their batch.

Users can change anything in their own batches, except `trusted.` xattrs. Root therefore believes another user's record
only if it has a matching seal.
"""

import errno
import hashlib
import json
import re
import stat as mode_bits
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from enum import StrEnum
from random import Random

import attrs

from volgraph.graph import NULL_GFID, Call, Gfid, Iatt, Loc, Translator, host

DIRECTORY_KEY = "volgraph.trash"
"""A virtual xattr of the root: the name of the trash directory. Only an active trash answers it."""
REMOVED_DIRECTORY_KEY = "user.volgraph.removed"
"""On a directory in a batch that stands for a removed one: its mode in octal, uid and gid, separated by spaces."""
RECORD_KEY = "user.volgraph.record"
"""A `Record` as a JSON object, with `version`."""
SEAL_KEY = "trusted.volgraph.trash-seal"
"""The SHA-256 of a record with its user and path."""
EXPIRED_KEY = "user.volgraph.expired"
"""On a directory in a batch: the version, a space, and the name of the latest batch to have lost items below it."""
OVERWRITTEN_KEY = "user.volgraph.overwritten"
"""On a directory in a batch whose files and links were overwritten or replaced, not removed: the version."""
VERSION = 2
"""The layout that introduced the last four keys. Values of any other version are ignored."""
RECORD_BYTES_MAX = 3000  # ext4 has one block for all xattrs of an object

UNKNOWN_PATHS = "/.unknown"
"""The directory in a batch for files whose path is unknown, and for `COPY` records. Both are named after gfids."""
BATCH_SECONDS = 60.0
READINGS_DIRECTORY = b".clock-1"
"""Beside the users' directories. It holds an empty directory `at-SECONDS-RANDOM` for each reading of a clock.

The number is the version of this format. In a trash without readings, ages count from the first one.
"""

ACL_KEYS = ("system.posix_acl_access", "system.posix_acl_default")
KEPT_XATTRS = ("user.", *ACL_KEYS)

ROOT = Call()

_EPOCH = datetime.fromtimestamp(0, UTC)
_TIME_FORMAT = "%Y-%m-%dT%H.%M.%S.%fZ"
_BATCH_NAME = re.compile(r"([0-9-]{10}T[0-9.]{15}Z)-[0-9a-f]{8}(\.partial)?")


def batch_name(start_us: int, random: Random) -> str:
    return f"{(_EPOCH + timedelta(microseconds=start_us)).strftime(_TIME_FORMAT)}-{random.getrandbits(32):08x}"


def batch_time(name: str) -> float | None:
    """Return the start of a batch in seconds since the epoch, or None for any other name.

    A temporary object beside the batches is named like one, with the suffix `.partial`, and expires like one.
    """
    try:
        match = _BATCH_NAME.fullmatch(name)
        return None if match is None else datetime.strptime(match[1], _TIME_FORMAT).replace(tzinfo=UTC).timestamp()
    except ValueError:
        return None


def expired_time(xattrs: Mapping[str, bytes]) -> float | None:
    """Return the start of the batch that `EXPIRED_KEY` names."""
    version, _, name = host.fsdecode(bytes(xattrs.get(EXPIRED_KEY, b""))).partition(" ")
    return batch_time(name) if version == str(VERSION) else None


def holds_overwritten(xattrs: Mapping[str, bytes]) -> bool:
    return xattrs.get(OVERWRITTEN_KEY) == b"%d" % VERSION


def prefixes(path: str) -> list[str]:
    """Return `/a` and `/a/b` for `/a/b`."""
    return [path[: match.end()] for match in re.finditer(r"/[^/]+", path)]


class RecordKind(StrEnum):
    DIRECTORY = "directory"
    """A directory was removed."""
    LINK = "link"
    """One of several names of the file `gfid` was removed."""
    COPY = "copy"
    """The file that this record is named after was copied to `gfid` and removed. Its `LINK` records follow."""
    LOST = "lost"
    """A file was removed without being kept."""


@attrs.frozen
class Record:
    """A removal, with the attributes that the object had."""

    kind: RecordKind
    time_ns: int
    """Zero in layout 1."""
    gfid: Gfid
    mode: int
    uid: int
    gid: int
    mtime_ns: int = 0
    xattrs: Mapping[str, bytes] = attrs.field(factory=dict)
    exact: bool = True
    """False if the ACL is unknown, and the mode has been narrowed for that reason."""
    scratch: tuple[Gfid, ...] = ()
    """Files that other processes had created in the directory and removed again. They are not part of its removal."""

    @classmethod
    def of(cls, kind: RecordKind, time_ns: int, old: Iatt) -> Record:
        return cls(kind, time_ns, old.gfid, old.mode, old.uid, old.gid, old.mtime_ns)

    def with_xattrs(self, xattrs: Mapping[str, bytes] | None) -> Record:
        """Add the xattrs, or only the ACLs if no more fit. Without those too, the record is of a private directory."""
        if xattrs is not None:
            for wanted in (KEPT_XATTRS, ACL_KEYS):
                record = attrs.evolve(self, xattrs={key: xattrs[key] for key in xattrs if key.startswith(wanted)})
                if len(record.encode()) <= RECORD_BYTES_MAX:
                    return record
        return attrs.evolve(self, mode=self.mode & ~0o077, exact=False)

    def encode(self) -> bytes:
        xattrs = {key: b64encode(value).decode() for key, value in self.xattrs.items()}
        fields = {"version": VERSION, **attrs.asdict(self), "gfid": self.gfid.text, "xattrs": xattrs}
        fields["scratch"] = [gfid.text for gfid in self.scratch]
        return json.dumps(fields, separators=(",", ":"), sort_keys=True).encode()

    @classmethod
    def read(cls, xattrs: Mapping[str, bytes]) -> Record | None:
        """Return the record among the xattrs of a directory in a batch, or None if there is no valid one."""
        with suppress(KeyError, ValueError, TypeError, AttributeError, RecursionError):
            record = cls._decode(bytes(xattrs[RECORD_KEY]))
            # A reader of layout 1 removes only its own key when it restores a directory.
            if record.kind is not RecordKind.DIRECTORY or REMOVED_DIRECTORY_KEY in xattrs:
                return record
        with suppress(KeyError, ValueError):
            return cls._decode_layout_1(bytes(xattrs[REMOVED_DIRECTORY_KEY]))
        return None

    @classmethod
    def _decode(cls, value: bytes) -> Record:
        fields = json.loads(value)
        if fields.pop("version") != VERSION:
            raise ValueError("unknown version")
        xattrs = {key: b64decode(text) for key, text in fields.pop("xattrs").items() if key.startswith(KEPT_XATTRS)}
        if any(b"\0" in host.fsencode(key) for key in xattrs):
            raise ValueError("invalid xattr name")
        kind, gfid = RecordKind(fields.pop("kind")), Gfid.from_text(fields.pop("gfid"))
        scratch = tuple(map(Gfid.from_text, fields.pop("scratch")))
        return cls(kind=kind, gfid=gfid, xattrs=xattrs, scratch=scratch, **fields)._validated()

    @classmethod
    def _decode_layout_1(cls, value: bytes) -> Record:
        """The group bits may have been the mask of an ACL, so the group gets no more than all other users."""
        octal, uid, gid = value.split()
        mode = mode_bits.S_IFDIR | int(octal, 8) & 0o7777
        narrowed = mode & (~0o070 | mode << 3)
        record = cls(RecordKind.DIRECTORY, 0, NULL_GFID, narrowed, int(uid), int(gid), exact=narrowed == mode)
        return record._validated()

    def _validated(self) -> Record:
        widths = (self.mode, 16), (self.uid, 32), (self.gid, 32), (self.time_ns, 64), (abs(self.mtime_ns), 96)
        if not all(isinstance(number, int) and 0 <= number < 1 << bits for number, bits in widths):
            raise ValueError("number out of range")
        if mode_bits.S_ISDIR(self.mode) != (self.kind is RecordKind.DIRECTORY):
            raise ValueError("wrong file type")
        return self


def _seal(record: Record, user: int, path: str) -> bytes:
    return hashlib.sha256(b"%d\0%b\0%b" % (user, host.fsencode(path), record.encode())).digest()


def is_sealed(record: Record, user: int, path: str, xattrs: Mapping[str, bytes]) -> bool:
    """Return whether root wrote this record, for this user and path. Only root can read a seal."""
    return xattrs.get(SEAL_KEY) == _seal(record, user, path)


async def write_record(node: Translator, call: Call, place: Loc, record: Record, user: int, path: str) -> None:
    """Store a record on a directory, with a seal if the caller may set one."""
    xattrs = {RECORD_KEY: record.encode()}
    if record.kind is RecordKind.DIRECTORY:
        mode = record.mode & (0o7700 if ACL_KEYS[0] in record.xattrs else 0o7777)
        xattrs[REMOVED_DIRECTORY_KEY] = b"%o %d %d" % (mode, record.uid, record.gid)
    try:
        await node.setxattr(call, place, {**xattrs, SEAL_KEY: _seal(record, user, path)})
    except PermissionError:
        await node.setxattr(call, place, xattrs)


async def remove_xattrs(node: Translator, call: Call, gfid: Gfid, keys: Iterable[str]) -> None:
    """Remove those of `keys` that an object has."""
    try:
        present = (await node.getxattr(call, Loc(gfid), None)).values
    except OSError as error:
        if error.errno != errno.EOPNOTSUPP:
            raise
        return
    for key in keys:
        if key in present:
            await node.removexattr(call, Loc(gfid), key)
