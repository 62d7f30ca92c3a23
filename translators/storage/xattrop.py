"""The arithmetic of xattrop: pure functions that combine the sent values with the stored ones, for both bricks."""

from __future__ import annotations

import errno
import struct
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from operator import add, and_, or_
from typing import TypeAlias

from volgraph.graph import XattropKind, fail

ADD, ADD64, OR, AND, GET_AND_SET, ADD_WITH_DEFAULT, ADD64_WITH_DEFAULT = XattropKind

BELOW_ZERO = frozenset(("trusted.glusterfs.dht.mds",))
"""Counters that may be negative.

A client of a distributed volume decrements this one while it changes a directory's xattrs.
"""

Joiner: TypeAlias = Callable[[bytes | None, bytes], bytes]
"""Takes the stored value (None if there is none) and the one that was sent. Returns the new value."""


def join_all(
    kind: XattropKind, stored: Mapping[str, bytes], values: Mapping[str, bytes]
) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return the values that an xattrop replies with and those that it stores. An all-zero value only reads its key.

    Values that become zero are stored last, so a crash in between can leave an extra counter set but never a missing
    one. Raises EINVAL for a mismatched length, EOVERFLOW, or EOPNOTSUPP for an unknown kind.
    """
    answer, to_store = _join_all(kind, tuple(stored.items()), tuple(values), tuple(map(bytes, values.values())))
    return answer.copy(), to_store.copy()


@lru_cache(maxsize=64)
def _join_all(
    kind: XattropKind, before: tuple[tuple[str, bytes], ...], keys: tuple[str, ...], values: tuple[bytes, ...]
) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Implement `join_all` with a cache, because most transactions apply the same deltas."""
    stored = dict(before)
    answer: dict[str, bytes] = {}
    set_to: dict[str, bytes] = {}
    cleared: dict[str, bytes] = {}
    for key, sent in zip(keys, values, strict=True):
        answer[key], after, zero = _join_one(kind, stored.get(key), sent, key in BELOW_ZERO)
        if after is not None:
            (cleared if zero else set_to)[key] = after
    return answer, set_to | cleared if cleared else set_to


def _join_one(
    kind: XattropKind, before: bytes | None, sent: bytes, below_zero: bool
) -> tuple[bytes, bytes | None, bool]:
    """Return one key's reply value, the value to store or None, and whether the new value is zero."""
    after = _add(4, before, sent, below_zero) if below_zero and kind == ADD else _joiner(kind)(before, sent)
    changes = any(sent)
    earlier = bytes(len(after)) if before is None else before
    answer = after if changes and kind != GET_AND_SET else earlier
    return answer, after if changes else None, not any(after)


def join(kind: XattropKind, stored: bytes | None, sent: bytes) -> bytes:
    """Return the new value of one key. All values are big-endian arrays.

    Deltas are signed, and stored counters are unsigned. A counter never wraps: a sum that does not fit raises
    EOVERFLOW. Raises EINVAL for a mismatched length, and EOPNOTSUPP for an unknown kind.
    """
    return _joiner(kind)(stored, sent)


def _joiner(kind: XattropKind) -> Joiner:
    try:
        return _JOINERS[kind]
    except KeyError:
        raise fail(errno.EOPNOTSUPP, f"xattrop kind {kind}") from None


def _add(width: int, stored: bytes | None, sent: bytes, below_zero: bool = False) -> bytes:
    size = len(sent)
    if stored is None:
        stored = bytes(size)
    if not sent or size % width or len(stored) != size:
        raise fail(errno.EINVAL, f"xattrop: {size} bytes onto {len(stored)}")
    if not any(sent):
        return stored
    signed, unsigned = _arrays(width, size // width)
    kept = signed if below_zero else unsigned
    try:
        return kept.pack(*map(add, kept.unpack(stored), signed.unpack(sent)))
    except struct.error:
        raise fail(errno.EOVERFLOW, "xattrop: a counter would wrap") from None


@lru_cache(maxsize=64)
def _arrays(width: int, count: int) -> tuple[struct.Struct, struct.Struct]:
    """Return the layouts of the signed deltas and of the unsigned stored counters."""
    letter = "i" if width == 4 else "q"
    return struct.Struct(f">{count}{letter}"), struct.Struct(f">{count}{letter.upper()}")


def _add_with_default(width: int, stored: bytes | None, sent: bytes) -> bytes:
    """Add with defaults. The first half of `sent` holds the deltas; the second replaces counters that are zero."""
    half = len(sent) // 2
    if len(sent) % 2 or half % width:
        raise fail(errno.EINVAL, f"xattrop: {len(sent)} bytes are not two arrays")
    before = bytes(half) if stored is None else stored
    if len(before) != half:
        raise fail(errno.EINVAL, f"xattrop: {half} bytes onto {len(before)}")
    defaults = sent[half:]
    words = [before[at : at + width] for at in range(0, half, width)]
    filled = [word if any(word) else defaults[n * width : (n + 1) * width] for n, word in enumerate(words)]
    return _add(width, b"".join(filled), sent[:half])


def _bitwise(operator: Callable[[int, int], int], stored: bytes | None, sent: bytes) -> bytes:
    before = bytes(len(sent)) if stored is None else stored
    if len(before) != len(sent) or not sent:
        raise fail(errno.EINVAL, f"xattrop: {len(sent)} bytes onto {len(before)}")
    joined = operator(int.from_bytes(before, "big"), int.from_bytes(sent, "big"))
    return joined.to_bytes(len(sent), "big")


def _set(stored: bytes | None, sent: bytes) -> bytes:
    return sent


_JOINERS: Mapping[int, Joiner] = {
    ADD: partial(_add, 4),
    ADD64: partial(_add, 8),
    OR: partial(_bitwise, or_),
    AND: partial(_bitwise, and_),
    GET_AND_SET: _set,
    ADD_WITH_DEFAULT: partial(_add_with_default, 4),
    ADD64_WITH_DEFAULT: partial(_add_with_default, 8),
}
