"""The name hash, which selects the child that gets a new file and is queried first for an existing one.

It is the Tiny Encryption Algorithm (TEA) in Davies-Meyer mode: each block of the name is a key that encrypts the state.
All clients of a volume must agree on it, so it matches GlusterFS's hash, quirks included.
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
"""The initial state."""
BLOCK_BYTES = 16
ROUNDS, LAST_ROUNDS = 6, 10
SUMS = [DELTA * (number + 1) & WORD for number in range(LAST_ROUNDS)]

RSYNC_NAMES = r"^\.(.+)\.[^.]+$"
"""Matches rsync's temporary names.

rsync writes `photo.jpg` as `.photo.jpg.Xy12zz` and then renames it. Hashing the final name puts the file on the right
child from the start.
"""

Key = tuple[int, int, int, int]
_words = struct.Struct("<4I").unpack


@lru_cache(maxsize=1024)  # every step of an operation needs the hash
def hash_of(name: bytes) -> int:
    """Return the 32-bit hash of a name."""
    state = BEGINNING
    whole = len(name) - len(name) % BLOCK_BYTES
    for start in range(0, whole, BLOCK_BYTES):
        state = _stirred(state, _words(name[start : start + BLOCK_BYTES]), ROUNDS)
    left, right = _stirred(state, _words(_last_block(name[whole:], len(name))), LAST_ROUNDS)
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
            state = _stirred(state, _side_by_side([name[start : start + BLOCK_BYTES] for name in some]), ROUNDS, lanes)
        last = [_last_block(name[blocks * BLOCK_BYTES :], len(name)) for name in some]
        left, right = _stirred(state, _side_by_side(last), LAST_ROUNDS, lanes)
        hashes = struct.unpack(f"<{len(some)}Q", (left ^ right).to_bytes(8 * len(some), "little"))
        found.update(zip(some, hashes, strict=True))
    return found


def _side_by_side(blocks: Sequence[bytes]) -> Key:
    """Pack the first words of all blocks into one integer, the second words into another, and so on.

    Each word gets a 64-bit lane, so that additions and shifts do not spill into other lanes.
    """
    words = struct.unpack(f"<{4 * len(blocks)}I", b"".join(blocks))
    one, two, three, four = (
        int.from_bytes(struct.pack(f"<{len(blocks)}Q", *words[place::4]), "little") for place in range(4)
    )
    return one, two, three, four


def _stirred(state: tuple[int, int], key: Key, rounds: int, lanes: int = 1) -> tuple[int, int]:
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
