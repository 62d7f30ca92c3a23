"""The hash of a name. It says which child gets a new file, and which child is asked first for an old one.

It is the Tiny Encryption Algorithm in Davies-Meyer mode: each block of the name is a key, with which the state is
encrypted. All clients of a volume must agree about it. So it is GlusterFS's own, also where that is odd.
"""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from functools import lru_cache

DELTA = 0x9E3779B9
"""TEA's constant."""
WORD = 0xFFFFFFFF
BEGINNING = (0x9464A485, 0x542E1A94)
"""The state before the first block."""
BLOCK_BYTES = 16
ROUNDS, LAST_ROUNDS = 6, 10
SUMS = [DELTA * (number + 1) & WORD for number in range(LAST_ROUNDS)]

RSYNC_NAMES = r"^\.(.+)\.[^.]+$"
"""rsync writes `photo.jpg` as `.photo.jpg.Xy12zz`, and renames it at the end. Hashed by its later name, the file is
on the right child from the start."""

Key = tuple[int, int, int, int]
_words = struct.Struct("<4I").unpack


@lru_cache(maxsize=1024)  # each step of a change asks for it
def hash_of(name: bytes) -> int:
    """A number of 32 bits."""
    state = BEGINNING
    whole = len(name) - len(name) % BLOCK_BYTES
    for start in range(0, whole, BLOCK_BYTES):
        state = _stirred(state, _words(name[start : start + BLOCK_BYTES]), ROUNDS)
    left, right = _stirred(state, _words(_last_block(name[whole:], len(name))), LAST_ROUNDS)
    return left ^ right


def hashes_of(names: Sequence[bytes]) -> dict[bytes, int]:
    """The same of many names, in a tenth of the time: those of the same number of blocks are reckoned side by side."""
    by_blocks: dict[int, list[bytes]] = {}
    for name in names:
        by_blocks.setdefault(len(name) // BLOCK_BYTES, []).append(name)
    found: dict[bytes, int] = {}
    for blocks, some in by_blocks.items():
        lanes = int.from_bytes(b"\1\0\0\0\0\0\0\0" * len(some), "little")
        state = BEGINNING[0] * lanes, BEGINNING[1] * lanes
        for start in range(0, blocks * BLOCK_BYTES, BLOCK_BYTES):
            state = _stirred(state, _side_by_side([name[start : start + BLOCK_BYTES] for name in some]), ROUNDS, lanes)
        last = [_last_block(name[blocks * BLOCK_BYTES :], len(name)) for name in some]
        left, right = _stirred(state, _side_by_side(last), LAST_ROUNDS, lanes)
        hashes = struct.unpack(f"<{len(some)}Q", (left ^ right).to_bytes(8 * len(some), "little"))
        found.update(zip(some, hashes, strict=True))
    return found


def _side_by_side(blocks: Sequence[bytes]) -> Key:
    """The first words of all blocks in one number, the second ones in another, and so on. Each word has 64 bits there,
    so that what is added or shifted in one stays out of the others."""
    words = struct.unpack(f"<{4 * len(blocks)}I", b"".join(blocks))
    one, two, three, four = (
        int.from_bytes(struct.pack(f"<{len(blocks)}Q", *words[place::4]), "little") for place in range(4)
    )
    return one, two, three, four


def _stirred(state: tuple[int, int], key: Key, rounds: int, lanes: int = 1) -> tuple[int, int]:
    """Add to the state what TEA makes of it. `lanes`: a 1 at each place where a word stands."""
    left, right = state
    one, two, three, four = key
    word = WORD * lanes
    for total in SUMS[:rounds]:
        add = total * lanes
        left = (left + (((right << 4) + one) ^ (right + add) ^ ((right >> 5 & word) + two))) & word
        right = (right + (((left << 4) + three) ^ (left + add) ^ ((left >> 5 & word) + four))) & word
    return (state[0] + left) & word, (state[1] + right) & word


def _last_block(rest: bytes, length: int) -> bytes:
    """The bytes that fill no block, and after them the length of the name in every byte.

    The bytes behind the last whole word are in reverse order. They are signed, as they are in C on x86: one of 0x80 or
    more sets all bits above it.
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
    """The part of a temporary name that is hashed: what the first pattern that fits has in its brackets."""
    for pattern in patterns:
        if (found := pattern.search(name)) is not None and found.groups() and found[1]:
            return found[1]
    return name
