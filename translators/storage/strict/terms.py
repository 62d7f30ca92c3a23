"""The term of a copy, as a brick checks and reports it for a strict mirror.

A brick does this in one step with the read itself, so the mirror needs neither a lock nor a second round trip.

    key             fop                effect
    TERMS_KEY       lookup, resolve    Each directory that is searched must be listed, and meet its condition. If not,
                                       a lookup gives ESTALE and `resolve` None. `resolve` returns `TermedIatt` objects.
                                       With `NO_CONDITIONS`, a posix brick's `resolve` checks no directory.
    SUMMARIES_KEY   lookup             The value is a series of gfids. The reply has a `Summary` of each.
"""

import errno
import struct
from collections.abc import Callable, Mapping
from functools import lru_cache
from stat import S_ISDIR
from typing import NamedTuple

from attrs import define, field

from volgraph.graph import Call, Gfid, Iatt, fail
from volgraph.graph.features import NO_OBJECT, Resolved
from volgraph.graph.xdata import SUMMARIES_KEY, TERMS_KEY

from .parking import RECORD_KEY

DIRTY_KEY = "trusted.afr.volgraph-strict.dirty"
STORED_KEYS = frozenset((RECORD_KEY, DIRTY_KEY))

# --- the stored record ------------------------------------------------------------------------------------------------

VERSION = 1
_RECORD = struct.Struct(">BBHQQ")  # version, partial, holders, ballot, term
_INTENT = struct.Struct(">16s16s16s")  # followed by the old name, a slash and the new name


class Intent(NamedTuple):
    """A move between directories that may be unfinished. Both store one, but only the old one's names count.

    With equal parents, it is a creation that may be unfinished.
    """

    gfid: Gfid
    old_parent: Gfid
    new_parent: Gfid
    old_name: bytes
    new_name: bytes

    @property
    def is_creation(self) -> bool:
        return self.old_parent == self.new_parent

    @property
    def directories(self) -> tuple[Gfid, ...]:
        """The directories that store the intent, in the order of their recovery."""
        return (self.new_parent,) if self.is_creation else (self.new_parent, self.old_parent)


class Record(NamedTuple):
    """The xattr `RECORD_KEY` of one copy. A copy without the xattr has the default values."""

    ballot: int = 0
    """The highest term that was reserved here."""
    term: int = 0
    holders: int = 0
    """The number of replicas that began the term, or 0 for all."""
    partial: bool = False
    """The copy is being overwritten, or has never been filled."""
    intent: Intent | None = None

    @property
    def is_term_ending(self) -> bool:
        """A later term is reserved. In that term, a recovery may take a subdirectory from this copy, if it is dirty."""
        return self.ballot > self.term

    @property
    def is_creating(self) -> bool:
        """It has the intent of a creation. A recovery undoes that, even if every copy has the entry."""
        return self.intent is not None and self.intent.is_creation

    def pack(self) -> bytes:
        packed = _RECORD.pack(VERSION, self.partial, self.holders, self.ballot, self.term)
        if (intent := self.intent) is None:
            return packed
        gfids = _INTENT.pack(intent.gfid, intent.old_parent, intent.new_parent)
        return packed + gfids + intent.old_name + b"/" + intent.new_name

    @classmethod
    def unpack(cls, value: object) -> Record:
        """Raise EBADMSG for a record that is malformed or has another version."""
        if value is None:
            return cls()
        if isinstance(value, bytes) and len(value) >= _RECORD.size:
            version, partial, holders, ballot, term = _RECORD.unpack_from(value)
            rest = value[_RECORD.size :]
            names = rest[_INTENT.size :].split(b"/")
            is_valid = version == VERSION and partial < 2 and term <= ballot < 2**63
            if is_valid and not rest:
                return cls(ballot, term, holders, bool(partial))
            if is_valid and len(names) == 2 and all(names):
                gfid, old_parent, new_parent = map(Gfid, _INTENT.unpack_from(rest))
                return cls(ballot, term, holders, bool(partial), Intent(gfid, old_parent, new_parent, *names))
        raise fail(errno.EBADMSG, "the term record is damaged, or is from a later release")


class Stored(NamedTuple):
    """The state of a copy that is complete and verified, and has a name. No other copy has one."""

    record: Record = Record()
    dirty: bool = False

    @classmethod
    def read(cls, xattrs: Mapping[str, bytes]) -> Stored | None:
        """Decode the `STORED_KEYS`. Return None if the copy is partial, or its record is damaged."""
        if not xattrs:
            return _UNSTAMPED
        try:
            record = Record.unpack(xattrs.get(RECORD_KEY))
        except OSError:
            return None
        return None if record.partial else cls(record, any(xattrs.get(DIRTY_KEY, b"")))


_UNSTAMPED = Stored()

type Inspect = Callable[[Gfid], tuple[Iatt, Stored | None]]
"""Reads the attributes and the state of a brick's copy."""

# --- conditions on directories ----------------------------------------------------------------------------------------


class Term(NamedTuple):
    number: int = 0
    holders: int = 0
    """As in `Record`."""

    @classmethod
    def of(cls, record: Record) -> Term:
        return cls(record.term, record.holders)


type Condition = Term | None
"""The term that a directory must have, clean or dirty. With None it must be clean, in any term."""

_CONDITION = struct.Struct(">16sqH")  # gfid, term or -1, holders
CONDITIONS_MAX = 2048
NO_CONDITIONS = b""
"""What the sole owner of a brick sends if it knows the state of the directories (rule 60)."""


def may_search(condition: Condition, directory: Stored, name: bytes) -> bool:
    """Rules 33 and 71: return whether a directory meets its condition.

    A recovery undoes a creation without a new term. It never changes the names of a move on which all holders agree.
    """
    intent = directory.record.intent
    if condition is None:
        return not directory.dirty and intent is None
    if directory.dirty and directory.record.is_term_ending:
        return False
    may_be_undone = intent is not None and intent.is_creation and name == intent.new_name
    return condition == Term.of(directory.record) and not may_be_undone


def pack_conditions(conditions: Mapping[Gfid, Condition]) -> bytes:
    return b"".join([_CONDITION.pack(gfid, *(term or (-1, 0))) for gfid, term in conditions.items()])


@lru_cache(maxsize=16)
def _unpack_conditions(packed: bytes) -> Mapping[bytes, Condition]:
    return {gfid: None if term < 0 else Term(term, holders) for gfid, term, holders in _CONDITION.iter_unpack(packed)}


def check_condition(call: Call, gfid: Gfid, name: bytes, inspect: Inspect) -> None:
    """Raise ESTALE unless a call with `TERMS_KEY` may search a directory for this name."""
    conditions = _unpack_conditions(_series(call, TERMS_KEY, _CONDITION.size, CONDITIONS_MAX))
    directory = inspect(gfid)[1] if gfid in conditions else None
    if directory is None or not may_search(conditions[gfid], directory, name):
        raise fail(errno.ESTALE, gfid)


def _series(call: Call, key: str, item_bytes: int, items_max: int) -> bytes:
    value = call.asked(key)
    if not isinstance(value, bytes) or len(value) % item_bytes or len(value) > item_bytes * items_max:
        raise fail(errno.EINVAL, key)
    return value


# --- reports about objects --------------------------------------------------------------------------------------------


@define
class TermedIatt(Iatt):
    """A result of `resolve` with the state of its copy. An intent counts as a dirty flag."""

    term: Term = field(factory=Term)
    dirty: bool = False

    def replaced(self, **changes: int) -> Iatt:
        return TermedIatt(self.gfid, Iatt.replaced(self, **changes).st, 0, self.term, self.dirty)


def with_term(iatt: Iatt, stored: Stored | None) -> Iatt | None:
    """Add the state of a copy to its attributes. Return None if it has none."""
    if stored is None:
        return None
    dirty = stored.dirty or stored.record.intent is not None
    return TermedIatt(iatt.gfid, iatt.st, iatt.links_hidden, Term.of(stored.record), dirty)


def with_terms(results: Resolved, inspect: Inspect) -> Resolved:
    """Add the state of each copy to the results of a brick's `resolve`."""

    def termed(iatt: Iatt) -> Iatt | None:
        try:
            return with_term(iatt, inspect(iatt.gfid)[1])
        except OSError:  # the caller's lookup reports it
            return None

    return [iatt if iatt is None or iatt is NO_OBJECT else termed(iatt) for iatt in results]


class Summary(NamedTuple):
    """What equal copies have in common."""

    term: int
    holders: int
    nlink: int
    size: int
    mode: int
    uid: int
    gid: int

    @classmethod
    def of(cls, iatt: Iatt, record: Record) -> Summary:
        """The size and link count of a directory depend on its brick's file system, and are left out."""
        st = iatt.st
        nlink, size = (0, 0) if S_ISDIR(st.st_mode) else (iatt.nlink, st.st_size)
        return cls(record.term, record.holders, nlink, size, st.st_mode, st.st_uid, st.st_gid)


_SUMMARY = struct.Struct(">QHIQIII")  # all zeros for a copy that is missing, or has no `Stored` state
_GFID = struct.Struct("16s")
SUMMARIES_MAX = 1024


def summarize(call: Call, inspect: Inspect) -> bytes:
    """Return a brick's reply to `SUMMARIES_KEY`, for rule 35."""

    def packed(gfid: Gfid) -> bytes:
        try:
            iatt, stored = inspect(gfid)
        except OSError:  # the copy is unknown, and confirms nothing
            stored = None
        return bytes(_SUMMARY.size) if stored is None else _SUMMARY.pack(*Summary.of(iatt, stored.record))

    gfids = _GFID.iter_unpack(_series(call, SUMMARIES_KEY, _GFID.size, SUMMARIES_MAX))
    return b"".join([packed(Gfid(gfid)) for (gfid,) in gfids])


def unpack_summaries(value: object, count: int) -> list[Summary | None]:
    """Decode the reply for `count` gfids. One that is missing or malformed has no summaries."""
    if not isinstance(value, bytes) or len(value) != count * _SUMMARY.size:
        return [None] * count
    return [Summary(*fields) if any(fields) else None for fields in _SUMMARY.iter_unpack(value)]
