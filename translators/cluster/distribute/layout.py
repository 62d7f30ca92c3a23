"""File placement: directory layouts, the name hash, free space and link files.

A directory's layout assigns a range of name hashes to each child. Each child stores its own range on its copy of the
directory, in GlusterFS's format. So the whole layout is known only if all children have replied.

The hash of a name selects the child that gets a new file and is queried first for an existing one. A file that is
stored elsewhere has a link file on that child.
"""

import re
import stat as mode_bits
import struct
from collections.abc import Mapping, Sequence
from functools import lru_cache

from attrs import frozen

from volgraph.graph import ROOT_LOC, Call, Iatt, Space, State, Translator, Xdata, fan_out
from volgraph.graph.options import Share
from volgraph.translators.common.cluster import has_link_mode

LAYOUT_KEY = "trusted.glusterfs.dht"
"""The xattr that holds a child's range."""

HASHES = 1 << 32
_RECORD = struct.Struct(">4I")
_BY_NAME = 0
"""The only hash type."""

MADE, REPAIRED = 0, 1
"""The values that this translator writes to `Range.number`.

GlusterFS clients trust a negative lookup only in a directory to which a rebalance has given the volume's own number. So
a client that writes a layout must not use that number.
"""


@frozen
class Range:
    """The hashes from `first` to `last`, inclusive."""

    first: int
    last: int
    number: int = MADE

    def pack(self) -> bytes:
        return _RECORD.pack(self.number, _BY_NAME, self.first, self.last)

    @classmethod
    def unpack(cls, packed: object) -> Range | None:
        """Parse a range. Return None if it is absent, invalid, or 0 to 0, as on a child that gets no files."""
        if not isinstance(packed, bytes) or len(packed) != _RECORD.size:
            return None
        number, kind, first, last = _RECORD.unpack(packed)
        return cls(first, last, number) if kind == _BY_NAME and first < last else None


NO_RANGE = Range(0, 0)
"""The range of a child that gets no files."""

type Layout = Mapping[Translator, Range]
"""The range of each child that has one."""


def child_for(layout: Layout, name_hash: int) -> Translator | None:
    """Return the child whose range contains the hash, or None if none is known."""
    for child, part in layout.items():
        if part.first <= name_hash <= part.last:
            return child
    return None


def is_complete(layout: Layout) -> bool:
    """Return whether every hash belongs to exactly one child."""
    expected = 0
    for part in sorted(layout.values(), key=lambda part: part.first):
        if part.first != expected:
            return False
        expected = part.last + 1
    return expected == HASHES


def new_layout(sizes: Mapping[Translator, int], turn: int, number: int = MADE) -> dict[Translator, Range]:
    """Return ranges in proportion to the children's sizes. The last child gets the remainder.

    `turn` selects the child with the first range. It varies between directories, so that no child gets all files named
    `index.html`.
    """
    children, whole = list(sizes), sum(sizes.values())
    layout: dict[Translator, Range] = {}
    first = 0
    for place in range(len(children)):
        child = children[(turn + place) % len(children)]
        behind = first + (HASHES - 1) * sizes[child] // whole if place < len(children) - 1 else HASHES
        if behind > first + 1:
            layout[child] = Range(first, behind - 1, number)
            first = behind
    return layout


# --- name hash --------------------------------------------------------------------------------------------------------
# The hash is the Tiny Encryption Algorithm (TEA) in Davies-Meyer mode: each block of the name is a key that encrypts
# the state. All clients of a volume must agree on it, so it matches GlusterFS's hash, quirks included.

DELTA = 0x9E3779B9
"""TEA's constant."""
WORD = 0xFFFFFFFF
BEGINNING = (0x9464A485, 0x542E1A94)
"""The initial state."""
BLOCK_BYTES = 16
ROUNDS, LAST_ROUNDS = 6, 10
SUMS = [DELTA * (number + 1) & WORD for number in range(LAST_ROUNDS)]

RSYNC_NAMES = r"^\.(.+)\.[^.]+$"
"""Matches rsync's temporary names.

rsync writes `photo.jpg` as `.photo.jpg.Xy12zz` and then renames it. Hashing the final name puts the file on the right
child from the start.
"""

type Key = tuple[int, int, int, int]
_words = struct.Struct("<4I").unpack


@lru_cache(maxsize=1024)  # every step of an operation needs the hash
def hash_of(name: bytes) -> int:
    """Return the 32-bit hash of a name."""
    state = BEGINNING
    whole = len(name) - len(name) % BLOCK_BYTES
    for start in range(0, whole, BLOCK_BYTES):
        state = _tea_mix(state, _words(name[start : start + BLOCK_BYTES]), ROUNDS)
    left, right = _tea_mix(state, _words(_last_block(name[whole:], len(name))), LAST_ROUNDS)
    return left ^ right


def hashes_of(names: Sequence[bytes]) -> dict[bytes, int]:
    """Hash many names in a tenth of the time, by packing those with equal block counts into one big integer."""
    by_blocks: dict[int, list[bytes]] = {}
    for name in names:
        by_blocks.setdefault(len(name) // BLOCK_BYTES, []).append(name)
    found: dict[bytes, int] = {}
    for blocks, some in by_blocks.items():
        lanes = int.from_bytes(b"\1\0\0\0\0\0\0\0" * len(some), "little")
        state = BEGINNING[0] * lanes, BEGINNING[1] * lanes
        for start in range(0, blocks * BLOCK_BYTES, BLOCK_BYTES):
            state = _tea_mix(state, _pack_lanes([name[start : start + BLOCK_BYTES] for name in some]), ROUNDS, lanes)
        last = [_last_block(name[blocks * BLOCK_BYTES :], len(name)) for name in some]
        left, right = _tea_mix(state, _pack_lanes(last), LAST_ROUNDS, lanes)
        hashes = struct.unpack(f"<{len(some)}Q", (left ^ right).to_bytes(8 * len(some), "little"))
        found.update(zip(some, hashes, strict=True))
    return found


def _pack_lanes(blocks: Sequence[bytes]) -> Key:
    """Pack the first words of all blocks into one integer, the second words into another, and so on.

    Each word gets a 64-bit lane, so that additions and shifts do not spill into other lanes.
    """
    words = struct.unpack(f"<{4 * len(blocks)}I", b"".join(blocks))
    one, two, three, four = (
        int.from_bytes(struct.pack(f"<{len(blocks)}Q", *words[place::4]), "little") for place in range(4)
    )
    return one, two, three, four


def _tea_mix(state: tuple[int, int], key: Key, rounds: int, lanes: int = 1) -> tuple[int, int]:
    """Add the TEA encryption of the state to the state. `lanes` has a 1 in the lowest bit of each lane."""
    left, right = state
    one, two, three, four = key
    word = WORD * lanes
    for total in SUMS[:rounds]:
        add = total * lanes
        left = (left + (((right << 4) + one) ^ (right + add) ^ ((right >> 5 & word) + two))) & word
        right = (right + (((left << 4) + three) ^ (left + add) ^ ((left >> 5 & word) + four))) & word
    return (state[0] + left) & word, (state[1] + right) & word


def _last_block(rest: bytes, length: int) -> bytes:
    """Return the final block: the remaining bytes, padded with the length of the name in every byte.

    The bytes after the last whole word are in reverse order. They are signed, as in C on x86: a byte of 0x80 or more
    sets all bits above it.
    """
    filler = bytes((length & 0xFF,)) * (BLOCK_BYTES - len(rest))
    whole = len(rest) - len(rest) % 4
    last = rest[whole:]
    if last.isascii():
        return rest[:whole] + last[::-1] + filler
    word = filler[0] * 0x01010101
    for byte in last:
        word = (word << 8 | (byte if byte < 0x80 else byte - 0x100)) & WORD
    return rest[:whole] + word.to_bytes(4, "little") + filler[4 - len(last) :]


def hashed_part(name: bytes, *patterns: re.Pattern[bytes]) -> bytes:
    """Return the part of a name that is hashed: the first group of the first matching pattern, or the whole name."""
    for pattern in patterns:
        if (found := pattern.search(name)) is not None and found.groups() and found[1]:
            return found[1]
    return name


# --- size and free space ----------------------------------------------------------------------------------------------
# Larger children get wider hash ranges, and nearly full ones no new files.

ASK_SECONDS = 10.0
"""How long the children's free space is cached."""


class FreeSpace:
    """A cache of the children's statfs replies."""

    def __init__(self, node: Translator, kept_free: Share, by_size: bool) -> None:
        self._node = node
        self._kept_free = kept_free
        """A child with less free space gets no new files."""
        self._by_size = by_size
        self._spaces: dict[Translator, Space] = {}
        self._asked = float("-inf")

    async def ask(self, call: Call) -> None:
        """Query all children, if the cached replies have expired."""
        now = self._node.seams.clock.monotonic()
        if now < self._asked + ASK_SECONDS:
            return
        self._asked = now
        up = [child for child in self._node.children if child.state is State.UP]
        for outcome in await fan_out(up, Translator.statfs, call, ROOT_LOC):
            if outcome.value is not None:
                self._spaces[outcome.child] = outcome.value

    def size(self, child: Translator) -> int:
        """Return a child's weight: its size in bytes, or 1 for all if any size is unknown or weighting is off."""
        sizes = {child: space.blocks * space.frsize for child, space in self._spaces.items()}
        return sizes[child] if self._by_size and len(sizes) == len(self._node.children) and all(sizes.values()) else 1

    def is_full(self, child: Translator) -> bool:
        space = self._spaces.get(child)
        return space is not None and self._free(child) < self._kept_free.of(space.blocks * space.frsize)

    def _free(self, child: Translator) -> int:
        space = self._spaces[child]
        return space.bavail * space.frsize

    def instead_of(self, child: Translator) -> Translator | None:
        """If `child` is full, return the child with the most free space that is not. Otherwise return None."""
        if not self.is_full(child):
            return None
        others = [each for each in self._spaces if each.state is State.UP and not self.is_full(each)]
        return max(others, key=self._free, default=None)


# --- link files -------------------------------------------------------------------------------------------------------
# How the mode and the `linkto` xattr encode link files and migrating files.
#
# A file that is not on its hashed child has a link file there: an empty file with the same gfid, and the name of the
# child that has the data. When GlusterFS migrates a file, the file and a link file swap roles:
#
#     mode                        linkto      the file is
#     01000                       a child     on that child
#     any that includes 03000     a child     here, and migrating there: changes must reach both
#     any other                               here

LINKTO_KEY = "trusted.glusterfs.dht.linkto"
"""The xattr that holds the name of the other child, NUL-terminated."""

COPIED_MODE = mode_bits.S_ISGID | mode_bits.S_ISVTX


def linkto_of(xdata: Xdata | None) -> str:
    """Return the name of the other child, or ""."""
    value = None if xdata is None else xdata.get(LINKTO_KEY)
    return value.rstrip(b"\0").decode(errors="replace") if isinstance(value, bytes) else ""


def is_link(iatt: Iatt, xdata: Xdata | None) -> bool:
    return xdata is not None and LINKTO_KEY in xdata and has_link_mode(iatt) and bool(linkto_of(xdata))


def has_migrating_mode(iatt: Iatt) -> bool:
    """Return whether the mode is that of a migrating file."""
    return iatt.is_file and iatt.mode & COPIED_MODE == COPIED_MODE


def without_migrating_mode(iatt: Iatt) -> Iatt:
    """Return the attributes of a migrating file as callers see them."""
    return iatt.replaced(mode=iatt.mode & ~COPIED_MODE)
