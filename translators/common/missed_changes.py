"""The change journal: which changes a replica missed, and which object was at each name before them.

Replication writes the journal to the bricks that did not miss the change. GlusterFS has only counters, which give the
number of missed changes but not their names. With those alone a heal cannot distinguish a file that the volume removed
while the replica was offline from one that was put there out of band, and would delete both. So each count is
accompanied by the name and its prior state. The journal travels in the xdata of existing fops:

    unlink, rmdir, rename    `volgraph.stood` requests the object that was removed or replaced, and the one that was
                             moved (`MOVED`); its value may name the objects that the caller expects (`expecting`)
    xattrop                  `volgraph.missed` adds entries to the journal, before the counters change
    getxattr of the root     `volgraph.missed` reads the journal of one object, page by page
    removexattr of the root  `volgraph.missed` deletes the entries for one replica

The last two act on the root and name their object in xdata (`page_of`, `part_of`), because a directory's journal
outlives the directory. An entry for such a journal names the directory itself (`addressed_to`).
"""

import errno
import struct
from base64 import urlsafe_b64decode
from binascii import b2a_base64
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from hashlib import blake2s

import attrs
from attrs import field, frozen

from volgraph.graph.errors import fail
from volgraph.graph.types import NULL_GFID, Call, Gfid, Iatt
from volgraph.graph.xdata import CHECK_ONLY_KEY, MISSED_KEY, PRE_IMAGE_KEY

MOVED = b"moved"
"""Used as the name of the object that a rename moved."""

PAGE_BYTES = 64 * 1024
"""The maximum size of a journal page, not counting its last entry."""

CLOCKS_DIFFER_NS = 1_000_000_000
"""The tolerance between replicas for the mtime of one write, which each brick sets itself.

Differences of up to 23 ms were observed on a single machine.
"""
ALIKE_NS = CLOCKS_DIFFER_NS // 10
"""Times that differ by at most this are stored as one."""

TAG_LENGTH = 8
ALL_REPLICAS = ""
"""A wildcard `replica_tag` for all replicas that have no other entry for the name.

GlusterFS bricks record names, but not which replicas missed them.
"""

_LENGTHS = struct.Struct(">HHH")
_MS = 1_000_000
_NUMBERS_END = 1 << 63
"""Sizes and times have 64 bits."""

_DIRECTORY, _UNKNOWN, _OURS, _EMPTY = -1, -2, -3, -4
"""Sentinel values for `PreImage.size`."""


@frozen
class PreImage:
    """The prior state of a name or a file: what was there before the first change that a replica missed.

    For a directory only the gfid is kept, since its size and mtime say nothing about its entries.
    """

    gfid: Gfid = NULL_GFID
    size: int = _DIRECTORY
    mtime_ns: int = 0
    changed: tuple[int, int] | None = None
    """The file's size and mtime if the replica applied the change after all, and only its reply was lost."""
    others: tuple[PreImage, ...] = field(default=(), eq=False)
    """The states that other witnesses have journaled. They are not stored.

    A witness that was offline while the replica was healed still has an older state, and cannot be identified.
    """

    @classmethod
    def of(cls, iatt: Iatt) -> PreImage:
        return cls(iatt.gfid) if iatt.is_dir else cls(iatt.gfid, iatt.size, iatt.mtime_ns)

    def or_changed_to(self, iatt: Iatt) -> PreImage:
        """Return this state with `iatt` as an alternative, for a replica that may have applied the change."""
        return attrs.evolve(self, changed=(iatt.size, iatt.mtime_ns))

    def joined(self, other: PreImage) -> PreImage:
        """Merge the states of two witnesses. The volume's own write takes precedence, then an object over none."""
        if other is self or other == self:
            return self
        if self.gfid == other.gfid and other.changed is None and self._has_state_of(other):
            return self
        first, second = (other, self) if other.is_ours or self == NOTHING else (self, other)
        if first.gfid == second.gfid and min(first.size, second.size) >= 0 and first.changed is None:
            first = attrs.evolve(first, changed=(second.size, second.mtime_ns))  # one alternative can be stored
        return attrs.evolve(first, others=(*first.others, *second.each))

    def _has_state_of(self, other: PreImage) -> bool:
        """Return whether `other` matches one of `states`, allowing for small mtime differences between replicas."""
        return any(size == other.size >= 0 and abs(time - other.mtime_ns) <= ALIKE_NS for size, time in self.states)

    @property
    def each(self) -> tuple[PreImage, ...]:
        """The state according to each witness."""
        return (attrs.evolve(self, others=()), *self.others) if self.others else (self,)

    @property
    def states(self) -> list[tuple[int, int]]:
        """The (size, mtime) pairs that the replica's file may have if it was not edited out of band."""
        before = self.size, self.mtime_ns
        return [before] if self.changed is None else [before, self.changed]

    def is_still(self, iatt: Iatt, ahead_ns: int = 0) -> bool:
        """Return whether the replica still has this state. If not, it was changed out of band.

        `ahead_ns` is how far the replica's clock is ahead of the clock that recorded the time.
        """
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
        """Like `is_still`, but also accept an older state, as after a power loss. An out-of-band edit is newer."""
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
        """The compact text form, with times in milliseconds.

        Bricks store it in a symlink. On ext4, one of 60 characters or more needs a block and takes 100 times as long to
        remove.
        """
        if self.gfid == NULL_GFID and (short := _SHORT.get(self)):
            return short
        text = _text(self.gfid, self.size, self.mtime_ns)
        if self.changed is None:
            return text
        size, mtime_ns = self.changed
        return f"{text}:{size:x}:{mtime_ns // _MS:x}"

    @classmethod
    def from_text(cls, text: str) -> PreImage:
        """Parse the `text` form. Return `UNKNOWN` if it is malformed."""
        if text in _OF_SHORT:
            return _OF_SHORT[text]
        gfid, *rest = text.removeprefix("!").removeprefix("=").split(":")
        try:
            raw = Gfid(urlsafe_b64decode(gfid + "=="))
            size, mtime, *changed = [int(number, 16) for number in rest] or (_DIRECTORY, 0)
            states = [(size, mtime)] if not changed else [(size, mtime), (changed[0], changed[1])]
        except ValueError, IndexError:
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


NOTHING = PreImage()
"""The name did not exist."""
UNKNOWN = PreImage(size=_UNKNOWN)
"""Any object may have been there. GlusterFS clients record only the name."""
_SHORT = {NOTHING: "-", UNKNOWN: "?"}
_OF_SHORT = {text: pre_image for pre_image, text in _SHORT.items()}


_SIGNS = {_OURS: "!", _EMPTY: "="}
_URL_SAFE = bytes.maketrans(b"+/", b"-_")


def _text(gfid: Gfid, size: int, mtime_ns: int) -> str:
    encoded = b2a_base64(gfid)[:22].translate(_URL_SAFE).decode()
    if size in _SIGNS:
        return _SIGNS[size] + encoded
    return encoded if size == _DIRECTORY else f"{encoded}:{size:x}:{mtime_ns // _MS:x}"


def ours(gfid: Gfid) -> PreImage:
    """Return the state of an object that the volume itself wrote on the replica, so that it is no out-of-band edit.

    The write was a heal, or a change after the missed ones.
    """
    return PreImage(gfid, _OURS)


def empty(gfid: Gfid) -> PreImage:
    """Return the state of a file of which the replica was meant to hold neither data nor timestamps."""
    return PreImage(gfid, _EMPTY)


LACKED = ours(NULL_GFID)
"""An object was created at this name out of band on another replica. The volume changed nothing there."""


@frozen
class MissedChange:
    """One journal entry. `name` is empty for the data of a file.

    `copy` is the replica that missed the change: a `replica_tag`, or `ALL_REPLICAS`.
    """

    name: bytes
    copy: str
    pre_image: PreImage


@lru_cache(maxsize=1024)
def replica_tag(key: str) -> str:
    """Return the journal's short tag for the replica that is blamed under this key."""
    return blake2s(key.encode(), digest_size=TAG_LENGTH // 2).hexdigest()


def is_replica_tag(text: str) -> bool:
    return len(text) == TAG_LENGTH and not text.strip("0123456789abcdef")


def pack(entries: Iterable[MissedChange]) -> bytes:
    """Encode entries for xdata."""
    return b"".join([_packed(entry.name, entry.copy.encode(), entry.pre_image.text) for entry in entries])


def pack_pre_image(name: bytes, iatt: Iatt) -> bytes:
    """Encode one `ALL_REPLICAS` entry for the object that is now at `name`.

    Bricks return this for every unlink and rename, so it avoids creating a `MissedChange` and a `PreImage`.
    """
    if iatt.gfid == NULL_GFID:
        return pack([MissedChange(name, ALL_REPLICAS, PreImage.of(iatt))])
    size, mtime_ns = (_DIRECTORY, 0) if iatt.is_dir else (iatt.size, iatt.mtime_ns)
    return _packed(name, ALL_REPLICAS.encode(), _text(iatt.gfid, size, mtime_ns))


class PreImageXdata(Mapping[str, bytes]):
    """Reply xdata that reports the objects a change removed and moved.

    The value is encoded lazily, because a mirror reads it only when a replica has missed the change.
    """

    __slots__ = ("_gone", "_moved")

    def __init__(self, gone: Iatt | None, moved: Iatt | None) -> None:
        self._gone, self._moved = gone, moved

    def __getitem__(self, key: str) -> bytes:
        if key != PRE_IMAGE_KEY:
            raise KeyError(key)
        named = ((b"", self._gone), (MOVED, self._moved))
        return b"".join([pack_pre_image(name, iatt) for name, iatt in named if iatt is not None])

    def __contains__(self, key: object) -> bool:
        return key == PRE_IMAGE_KEY

    def __iter__(self) -> Iterator[str]:
        return iter((PRE_IMAGE_KEY,))

    def __len__(self) -> int:
        return 1


def _packed(name: bytes, copy: bytes, pre_image: str) -> bytes:
    return _LENGTHS.pack(len(name), len(copy), len(pre_image)) + name + copy + pre_image.encode()


def unpack(packed: object) -> Iterator[MissedChange]:
    """Yield the entries of an untrusted xdata value, stopping at the first truncated one."""
    data = bytes(packed) if isinstance(packed, (bytes, bytearray, memoryview)) else b""
    at = 0
    while at + _LENGTHS.size <= len(data):
        name_length, copy_length, pre_image_length = _LENGTHS.unpack_from(data, at)
        name_at = at + _LENGTHS.size
        copy_at = name_at + name_length
        pre_image_at = copy_at + copy_length
        at = pre_image_at + pre_image_length
        if at > len(data):
            return
        name, copy, pre_image = data[name_at:copy_at], data[copy_at:pre_image_at], data[pre_image_at:at]
        yield MissedChange(
            name, copy.decode("ascii", "replace"), PreImage.from_text(pre_image.decode("ascii", "replace"))
        )


# --- the value of `volgraph.stood` for unlink, rmdir and rename -------------------------------------------------------


def expecting(gone: Gfid, moved: Gfid | None = None) -> bytes:
    """Encode the objects that the caller expects to remove or replace (`gone`) and to move (`moved`).

    `NULL_GFID` means unknown, or, for the target of a rename, that there is none.
    """
    return gone if moved is None else gone + moved


def expected_by(call: Call) -> bytes | None:
    """Return the caller's `expecting` value, or None if it expects no particular object.

    A translator passes this on instead of its own expectation. It knows which object is at the name, but only its
    caller knows which one should be: the translator may be a stale replica of a mirror above.
    """
    asked = call.asked(PRE_IMAGE_KEY)
    return asked if isinstance(asked, bytes) and len(asked) in (16, 32) and asked != NULL_GFID else None


def is_from_mirror(call: Call) -> bool:
    """Return whether a mirror has sent this removal or rename, and needs the pre-images. A pool needs only a check."""
    return call.asked(PRE_IMAGE_KEY) is not None and call.asked(CHECK_ONLY_KEY) is None


def check_expected(asked: object, gone: Gfid | None, moved: Gfid | None = None) -> None:
    """Raise ESTALE if the objects are not those that the caller expects.

    They may have been put on this replica out of band, and would be lost.

    This also applies to a rename between two links to one file, which is a no-op. If the caller does not expect the
    second link, this replica missed its removal, and would keep both names while the others move the file.
    """
    if asked in (gone, NULL_GFID) or not isinstance(asked, bytes) or len(asked) not in (16, 32):
        return
    expected, expected_moved = asked[:16], asked[16:]
    # a file created out of band has no gfid yet
    is_other = gone is not None and (gone != expected or gone == NULL_GFID)
    if is_other or expected_moved not in (b"", NULL_GFID, moved):
        raise fail(errno.ESTALE, "the entry has a different gfid on this replica")


# --- the value of `volgraph.missed` for getxattr and removexattr of the root ------------------------------------------

PART = b"/"
"""Separates a gfid from a `replica_tag`. No name contains it."""


def page_of(gfid: Gfid, after: MissedChange | None = None) -> bytes:
    """Return the getxattr request for the page of an object's journal that follows the entry `after`.

    An empty page marks the end.
    """
    return gfid if after is None else gfid + (after.name or b"\0")  # NUL sorts before every valid name


def part_of(gfid: Gfid, copy: str = ALL_REPLICAS) -> bytes:
    """Return the removexattr request for an object's journal entries about one replica, or about all."""
    return gfid + PART + copy.encode()


def tombstone_id(gfid: Gfid) -> Gfid:
    """Return the id under which a journal lists the replicas that missed the removal of an object's last name.

    A tombstone is stored and read like the entry for a file's contents. The id contains the version of this format.
    """
    return Gfid(blake2s(gfid, digest_size=len(NULL_GFID), person=b"removed1").digest())


def addressed_to(directory: Gfid, entry: MissedChange) -> MissedChange:
    """Redirect an xattrop entry to the journal of a removed directory, which no fop can address.

    GlusterFS bricks ignore the entry, because its name is not valid.
    """
    return attrs.evolve(entry, name=directory + PART + entry.name)


def addressee(target: Gfid, entry: MissedChange) -> tuple[Gfid, MissedChange]:
    """Undo `addressed_to`. Any other entry belongs to the `target` of its xattrop."""
    if entry.name[16:17] != PART:
        return target, entry
    return Gfid(entry.name[:16]), attrs.evolve(entry, name=entry.name[17:])


def object_of(asked: object) -> tuple[Gfid, bytes]:
    """Split a `page_of` or `part_of` value into the gfid and the rest. Raise EINVAL if it is malformed."""
    if not isinstance(asked, bytes) or len(asked) < len(NULL_GFID):
        raise fail(errno.EINVAL, f"{MISSED_KEY}: {asked!r}")
    return Gfid(asked[:16]), bytes(asked[16:])


# --- retagging, for a translator between afr and the bricks that names replicas differently ---------------------------


def retag(packed: bytes, tags: Mapping[str, str]) -> bytes:
    """Return the packed entries with their replica tags mapped through `tags`."""
    return pack(MissedChange(entry.name, tags.get(entry.copy, entry.copy), entry.pre_image) for entry in unpack(packed))


def retag_request(asked: bytes, tags: Mapping[str, str]) -> bytes:
    """Like `retag`, for a `page_of` or `part_of` value."""
    gfid, rest = asked[:16], asked[16:]
    copy = rest.removeprefix(PART).decode("ascii", "replace")
    return gfid + PART + tags[copy].encode() if rest.startswith(PART) and copy in tags else asked
