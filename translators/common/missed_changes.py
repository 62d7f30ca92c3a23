"""The record of missed changes: which names a copy missed, and which object stood there before.

Replication writes the record to the bricks that missed nothing. GlusterFS has only counters: they say how many changes
a copy missed, not which. A heal that knows no more cannot tell two files apart: one that the volume removed while the
copy was away, and one that a person has put there meanwhile. It would delete both. So replication records, with each
count, the name and the object that stood there. The record travels in the xdata of existing fops:

    unlink, rmdir, rename    `volgraph.stood` asks for the object that was removed or replaced, and for the one that was
                             moved (`MOVED`); its value may name the objects that the caller expects (`expecting`)
    xattrop                  `volgraph.missed` adds entries to the record, before the counters change
    getxattr of the root     `volgraph.missed` reads the record of one object, page by page
    removexattr of the root  `volgraph.missed` deletes the entries about one copy

The last two act on the root and name their object in xdata (`page_of`, `part_of`): the record of a directory remains
when the directory is gone. To add to such a record, an entry names the directory itself (`addressed_to`).
"""

from __future__ import annotations

import errno
import struct
from base64 import urlsafe_b64decode
from binascii import b2a_base64
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from hashlib import blake2s

import attrs

from volgraph.graph._attrs import field, frozen
from volgraph.graph.errors import fail
from volgraph.graph.types import NULL_GFID, Call, Gfid, Iatt

MISSED_KEY = "volgraph.missed"
ONE_NAME_KEY = "volgraph.missed-name"
"""Beside a question for a page: only the entries of this name are needed. Older bricks answer with the whole page."""
STOOD_KEY = "volgraph.stood"
MOVED = b"moved"
"""Stands in place of a name, for the object that a rename moved."""

PAGE_BYTES = 64 * 1024
"""The greatest size of a page of the record, without its last entry."""

CLOCKS_DIFFER_NS = 1_000_000_000
"""How far the times of one write may differ between copies: each brick sets its own. On one machine they differed by up
to 23 ms."""
ALIKE_NS = CLOCKS_DIFFER_NS // 10
"""Times that differ by less are stored as one."""

TAG_LENGTH = 8
EVERY_COPY = ""
"""Stands in place of a `copy_tag` for all copies about which the name has no other entry. GlusterFS's bricks record
names, but not the copies that missed them."""

_LENGTHS = struct.Struct(">HHH")
_MS = 1_000_000
_NUMBERS_END = 1 << 63
"""Sizes and times have 64 bits."""

_DIRECTORY, _UNKNOWN, _OURS, _EMPTY = -1, -2, -3, -4
"""Stand in place of a size."""


@frozen
class Stood:
    """The object at a name, or the state of a file, before the first change that a copy missed.

    Of a directory only the gfid is kept: its size and time say nothing about the names in it.
    """

    gfid: Gfid = NULL_GFID
    size: int = _DIRECTORY
    mtime_ns: int = 0
    changed: tuple[int, int] | None = None
    """The size and the time that the file has if the copy did not miss the change after all: its answer was lost."""
    others: tuple[Stood, ...] = field(default=(), eq=False)
    """What other witnesses have on record. One that was away while the copy was healed still has an earlier state, and
    nothing tells which witness that is. These are not stored."""

    @classmethod
    def of(cls, iatt: Iatt) -> Stood:
        return cls(iatt.gfid) if iatt.is_dir else cls(iatt.gfid, iatt.size, iatt.mtime_ns)

    def or_changed_to(self, iatt: Iatt) -> Stood:
        """The same for a copy that may have the change: then it holds this."""
        return attrs.evolve(self, changed=(iatt.size, iatt.mtime_ns))

    def joined(self, other: Stood) -> Stood:
        """What two witnesses say. The work of the volume itself comes first, and then an object before none."""
        if other is self or other == self:
            return self
        if self.gfid == other.gfid and other.changed is None and self._has_state_of(other):
            return self
        first, second = (other, self) if other.is_ours or self == NOTHING else (self, other)
        if first.gfid == second.gfid and min(first.size, second.size) >= 0 and first.changed is None:
            first = attrs.evolve(first, changed=(second.size, second.mtime_ns))  # this much can be stored
        return attrs.evolve(first, others=(*first.others, *second.each))

    def _has_state_of(self, other: Stood) -> bool:
        """Copies that have taken the same write differ a little in its time."""
        return any(size == other.size >= 0 and abs(time - other.mtime_ns) <= ALIKE_NS for size, time in self.states)

    @property
    def each(self) -> tuple[Stood, ...]:
        """What each witness says."""
        return (attrs.evolve(self, others=()), *self.others) if self.others else (self,)

    @property
    def states(self) -> list[tuple[int, int]]:
        """The sizes and times that the file may have on the copy, if no person has changed it."""
        before = self.size, self.mtime_ns
        return [before] if self.changed is None else [before, self.changed]

    def is_still(self, iatt: Iatt, ahead_ns: int = 0) -> bool:
        """True if the copy holds exactly this now. If not, a person has changed the copy itself. `ahead_ns`: how far
        the copy's clock is ahead of the clock by which the time was recorded."""
        if self.size == _UNKNOWN:
            return True
        if self.gfid != iatt.gfid or self == NOTHING:
            return False
        if self.is_ours:
            return True
        if self.size == _DIRECTORY:
            return iatt.is_dir
        if self.size == _EMPTY:
            return iatt.size == 0
        if iatt.is_symlink:  # a symlink cannot be edited in place, so its time does not matter
            return True
        return any(
            iatt.size == size and abs(iatt.mtime_ns - ahead_ns - mtime_ns) <= CLOCKS_DIFFER_NS
            for size, mtime_ns in self.states
        )

    def is_no_newer(self, iatt: Iatt, ahead_ns: int = 0) -> bool:
        """The same for a copy that lost its power: it may hold an earlier state, too. What a person has changed since
        is newer."""
        latest = max(mtime_ns for _, mtime_ns in self.states)
        older = iatt.mtime_ns - ahead_ns <= latest + CLOCKS_DIFFER_NS
        return self.is_still(iatt, ahead_ns) or (self.size >= 0 and self.gfid == iatt.gfid and older)

    @property
    def is_ours(self) -> bool:
        return self.size == _OURS

    @property
    def is_directory(self) -> bool:
        return self.size == _DIRECTORY and self.gfid != NULL_GFID

    @property
    def text(self) -> str:
        """A short text, with the time in milliseconds. Bricks keep it in a symlink: one of 60 characters takes a block
        on ext4, and 100 times as long to remove."""
        if self.gfid == NULL_GFID and (short := _SHORT.get(self)):
            return short
        text = _text(self.gfid, self.size, self.mtime_ns)
        return text if self.changed is None else f"{text}:{self.changed[0]:x}:{self.changed[1] // _MS:x}"

    @classmethod
    def from_text(cls, text: str) -> Stood:
        """Read `text` back; `UNKNOWN` if it is no such text."""
        if text in _OF_SHORT:
            return _OF_SHORT[text]
        gfid, *rest = text.removeprefix("!").removeprefix("=").split(":")
        try:
            raw = Gfid(urlsafe_b64decode(gfid + "=="))
            size, mtime, *changed = [int(number, 16) for number in rest] or (_DIRECTORY, 0)
            states = [(size, mtime)] if not changed else [(size, mtime), (changed[0], changed[1])]
        except (ValueError, IndexError):
            return UNKNOWN
        if len(raw) != 16 or len(rest) > 4 or not all(map(_is_state, states)):
            return UNKNOWN
        if text.startswith("!"):
            return ours(raw)
        if text.startswith("="):
            return empty(raw)
        return cls(raw, size, mtime * _MS, (changed[0], changed[1] * _MS) if changed else None)


def _is_state(state: tuple[int, int]) -> bool:
    size, mtime = state
    return _DIRECTORY <= size < _NUMBERS_END and abs(mtime) < _NUMBERS_END


NOTHING = Stood()
"""No object stood there."""
UNKNOWN = Stood(size=_UNKNOWN)
"""Any object may have stood there: clients of GlusterFS record only the name."""
_SHORT = {NOTHING: "-", UNKNOWN: "?"}
_OF_SHORT = {text: stood for stood, text in _SHORT.items()}


_SIGNS = {_OURS: "!", _EMPTY: "="}
_URL_SAFE = bytes.maketrans(b"+/", b"-_")


def _text(gfid: Gfid, size: int, mtime_ns: int) -> str:
    encoded = b2a_base64(gfid)[:22].translate(_URL_SAFE).decode()
    if size in _SIGNS:
        return _SIGNS[size] + encoded
    return encoded if size == _DIRECTORY else f"{encoded}:{size:x}:{mtime_ns // _MS:x}"


def ours(gfid: Gfid) -> Stood:
    """The volume itself has written this object on the copy, by a heal or by a change after the missed ones. So its
    state there is not the work of a person."""
    return Stood(gfid, _OURS)


def empty(gfid: Gfid) -> Stood:
    """The copy was to hold no bytes of this file, and none of its times."""
    return Stood(gfid, _EMPTY)


LACKED = ours(NULL_GFID)
"""A person has put an object at the name on another copy. The volume has changed nothing there."""


@frozen
class Missed:
    """One entry of the record. `name` is empty for the contents of a file. `copy` is the copy that missed the change: a
    `copy_tag`, or `EVERY_COPY`."""

    name: bytes
    copy: str
    stood: Stood


@lru_cache(maxsize=1024)
def copy_tag(key: str) -> str:
    """The short name, in the record, of the copy that is blamed under this key."""
    return blake2s(key.encode(), digest_size=TAG_LENGTH // 2).hexdigest()


def is_copy_tag(text: str) -> bool:
    return len(text) == TAG_LENGTH and not text.strip("0123456789abcdef")


def pack(entries: Iterable[Missed]) -> bytes:
    """Entries as bytes for xdata."""
    return b"".join([_packed(entry.name, entry.copy.encode(), entry.stood.text) for entry in entries])


def pack_standing(name: bytes, iatt: Iatt) -> bytes:
    """`pack` of one entry for every copy: the object that stands there now. Bricks answer this to each unlink and
    rename, so it is made without an object of either class."""
    if iatt.gfid == NULL_GFID:
        return pack([Missed(name, EVERY_COPY, Stood.of(iatt))])
    size, mtime_ns = (_DIRECTORY, 0) if iatt.is_dir else (iatt.size, iatt.mtime_ns)
    return _packed(name, EVERY_COPY.encode(), _text(iatt.gfid, size, mtime_ns))


class Standing(Mapping[str, bytes]):
    """The xdata of a reply that tells which objects a change has removed and moved. The value is packed only if it is
    read: a mirror reads it when a copy has missed the change."""

    __slots__ = ("_gone", "_moved")

    def __init__(self, gone: Iatt | None, moved: Iatt | None) -> None:
        self._gone, self._moved = gone, moved

    def __getitem__(self, key: str) -> bytes:
        if key != STOOD_KEY:
            raise KeyError(key)
        named = ((b"", self._gone), (MOVED, self._moved))
        return b"".join([pack_standing(name, iatt) for name, iatt in named if iatt is not None])

    def __contains__(self, key: object) -> bool:
        return key == STOOD_KEY

    def __iter__(self) -> Iterator[str]:
        return iter((STOOD_KEY,))

    def __len__(self) -> int:
        return 1


def _packed(name: bytes, copy: bytes, stood: str) -> bytes:
    return _LENGTHS.pack(len(name), len(copy), len(stood)) + name + copy + stood.encode()


def unpack(packed: object) -> Iterator[Missed]:
    """The entries in a value of xdata, up to the first that cannot be read: a peer may send anything."""
    data = bytes(packed) if isinstance(packed, (bytes, bytearray, memoryview)) else b""
    at = 0
    while at + _LENGTHS.size <= len(data):
        lengths = _LENGTHS.unpack_from(data, at)
        name_at = at + _LENGTHS.size
        copy_at = name_at + lengths[0]
        stood_at = copy_at + lengths[1]
        at = stood_at + lengths[2]
        if at > len(data):
            return
        name, copy, stood = data[name_at:copy_at], data[copy_at:stood_at], data[stood_at:at]
        yield Missed(name, copy.decode("ascii", "replace"), Stood.from_text(stood.decode("ascii", "replace")))


# --- the value of `volgraph.stood` for unlink, rmdir and rename -------------------------------------------------------


def expecting(gone: Gfid, moved: Gfid | None = None) -> bytes:
    """The objects that the caller expects: the one that it removes or replaces, and the one that it moves. `NULL_GFID`
    means that the caller does not know it; for an object that is replaced, that there is none."""
    return gone if moved is None else gone + moved


def expected_by(call: Call) -> bytes | None:
    """Return the caller's `expecting` value, or None if it expects no particular object.

    A translator passes this on instead of its own expectation. It knows which object is at the name, but only its
    caller knows which one should be: the translator may be a stale replica of a mirror above.
    """
    asked = call.asked(STOOD_KEY)
    return asked if isinstance(asked, bytes) and len(asked) in (16, 32) and asked != NULL_GFID else None


def refuse_others(asked: object, gone: Gfid | None, moved: Gfid | None = None) -> None:
    """Raise ESTALE if other objects stand there than the caller expects. A person may have put them into this copy, and
    they would be lost.

    That also holds for a rename between two names of one file, which changes nothing. If the caller expects no such
    second name, this copy has missed its removal. Then both names would stay here, while the others move the file.
    """
    if asked in (gone, NULL_GFID) or not isinstance(asked, bytes) or len(asked) not in (16, 32):
        return
    expected, expected_moved = asked[:16], asked[16:]
    is_other = gone is not None and (gone != expected or gone == NULL_GFID)  # a person's new file has no gfid yet
    if is_other or expected_moved not in (b"", NULL_GFID, moved):
        raise fail(errno.ESTALE, "another object stands there on this copy")


# --- the value of `volgraph.missed` for getxattr and removexattr of the root ------------------------------------------

PART = b"/"
"""Separates a gfid from a `copy_tag`. No name contains it."""


def page_of(gfid: Gfid, after: Missed | None = None) -> bytes:
    """For getxattr: ask for a page of an object's record. `after` is the last entry of the page before. An empty page
    is the end."""
    return gfid if after is None else gfid + (after.name or b"\0")  # sorts before every name, and is none


def part_of(gfid: Gfid, copy: str = EVERY_COPY) -> bytes:
    """For removexattr: name the entries of an object's record about one copy, or all of them."""
    return gfid + PART + copy.encode()


def addressed_to(directory: Gfid, entry: Missed) -> Missed:
    """For xattrop: redirect an entry to the record of a removed directory, which no fop can address.

    Older bricks ignore the entry, because its name is not valid.
    """
    return attrs.evolve(entry, name=directory + PART + entry.name)


def addressee(target: Gfid, entry: Missed) -> tuple[Gfid, Missed]:
    """Undo `addressed_to`. Any other entry belongs to the `target` of its xattrop."""
    if entry.name[16:17] != PART:
        return target, entry
    return Gfid(entry.name[:16]), attrs.evolve(entry, name=entry.name[17:])


def object_of(asked: object) -> tuple[Gfid, bytes]:
    """Split a value of `page_of` or `part_of` into the object and the rest. EINVAL."""
    if not isinstance(asked, bytes) or len(asked) < len(NULL_GFID):
        raise fail(errno.EINVAL, f"{MISSED_KEY}: {asked!r}")
    return Gfid(asked[:16]), bytes(asked[16:])


# --- for a translator between afr and the bricks that names the copies differently ------------------------------------


def with_copies(packed: bytes, tags: Mapping[str, str]) -> bytes:
    """The same entries, with each copy's tag replaced by the one that `tags` has for it."""
    return pack(Missed(entry.name, tags.get(entry.copy, entry.copy), entry.stood) for entry in unpack(packed))


def part_with_copies(asked: bytes, tags: Mapping[str, str]) -> bytes:
    """The same for a value of `page_of` or `part_of`."""
    gfid, rest = asked[:16], asked[16:]
    copy = rest.removeprefix(PART).decode("ascii", "replace")
    return gfid + PART + tags[copy].encode() if rest.startswith(PART) and copy in tags else asked
