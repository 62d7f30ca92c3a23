"""The heal state that both bricks keep: changelog counters, heal indexes and baselines.

The heal indexes list the objects that may need healing. An object is listed while any of its `trusted.afr.*` counters
is nonzero. The `dirty` index covers counters of changes in progress, and the `xattrop` index covers counters that blame
a replica. A healer reads both through ordinary fops, as virtual directories whose entries are gfids: `getxattr(root,
XATTROP_KEY)` returns the gfid of such a directory.

One nonzero value is not blame: `ARBITER_MARKER` marks a replica as a file's arbiter, which holds no data. If a mirror
stores most files on only some of its replicas, most files have this value, and the healer would revisit them all
forever.
"""

import errno
import struct
from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import lru_cache, partial
from operator import add, and_, or_

import attrs

from volgraph.graph import Call, Gfid, XattropKind, fail

from ..common.baseline import DAY_NS, QUIESCENT_NS, Baseline, BaselineState, Look, Status

XATTROP = "xattrop"
DIRTY = "dirty"
INDEXES = (XATTROP, DIRTY)

XATTROP_KEY = "glusterfs.xattrop_index_gfid"
DIRTY_KEY = "glusterfs.xattrop_dirty_gfid"
XATTROP_INDEX_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a01")
DIRTY_INDEX_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a02")

ENTRY_CHANGES = "entry-changes"
"""GlusterFS's third index, which lists the changed names of each directory (granular entry heal).

It is always empty here, because volgraph's afr, and its server for GlusterFS clients, blame a directory as a whole. The
entries of `ChangeJournal` are not exposed through it. The index must still exist: a GlusterFS healer that cannot open
it makes only one pass, and leaves the objects that need a second one unhealed.
"""
ENTRY_CHANGES_KEY = "glusterfs.xattrop_entry_changes_gfid"
ENTRY_CHANGES_GFID = Gfid.from_text("8a3c1f52-6d0e-4b7a-9c55-1f2e7d9b4a03")

INDEX_GFID_OF_KEY = {
    XATTROP_KEY: XATTROP_INDEX_GFID,
    DIRTY_KEY: DIRTY_INDEX_GFID,
    ENTRY_CHANGES_KEY: ENTRY_CHANGES_GFID,
}
INDEX_OF_GFID = {XATTROP_INDEX_GFID: XATTROP, DIRTY_INDEX_GFID: DIRTY, ENTRY_CHANGES_GFID: ENTRY_CHANGES}

COUNT_KEY = "link-count"
COUNT_VALUE = "glusterfs.xattrop_index_count"
"""In the xdata of a lookup, `link-count` with this value requests the number of objects in the xattrop index."""

INDEX_FILTER_KEY = "volgraph.index-filter-1"
"""In the xdata of a readdir of the xattrop index: xattr keys, separated by NUL bytes.

The brick may omit the objects that are listed only because of other keys. Ignoring the filter is always correct.
"""

AFR_PREFIX = "trusted.afr."
GENERATION_SUFFIX = ".volgraph-milestone"
ID_SUFFIX, ID_BYTES = ".volgraph-id", 16
NO_COUNTERS = (ID_SUFFIX, GENERATION_SUFFIX)
"""The suffixes of afr keys that are not counters. They hold the ids and generation numbers of its replicas."""

ARBITER_MARKER = struct.pack(">3I", 1 << 30, 0, 0)
"""The counters of a replica that is a file's arbiter and has missed nothing."""


@lru_cache(maxsize=1024)
def index_of(key: str) -> str | None:
    """Return the index to which the counter `key` belongs, or None if the key is not a counter."""
    if not key.startswith(AFR_PREFIX) or key.endswith(NO_COUNTERS):
        return None
    return DIRTY if key.rpartition(".")[2] == DIRTY else XATTROP


def is_arbiter_marker(value: bytes) -> bool:
    """Return whether these counters mark their replica as an arbiter. It may also have missed changes."""
    return len(value) == len(ARBITER_MARKER) and value[0] >> 6 == 1


def counts(value: bytes) -> bool:
    """Return whether these counters indicate that something needs healing."""
    return bool(value.strip(b"\0")) and value != ARBITER_MARKER


def marked(xattrs: Mapping[str, bytes]) -> set[str]:
    """Return the indexes that must list an object with these xattrs."""
    indexes = set()
    for key, value in xattrs.items():
        if (index := index_of(key)) is not None and counts(value):
            indexes.add(index)
    return indexes


def blaming_keys(xattrs: Mapping[str, bytes]) -> frozenset[str]:
    """Return the keys because of which the xattrop index lists an object."""
    return frozenset(key for key, value in xattrs.items() if index_of(key) == XATTROP and counts(value))


def index_filter(call: Call, directory: Gfid) -> Callable[[frozenset[str]], bool] | None:
    """Return the test that a listing applies to `blaming_keys`, if any. A stale entry passes, so that it is removed."""
    if directory != XATTROP_INDEX_GFID or not isinstance(value := call.asked(INDEX_FILTER_KEY), bytes):
        return None
    wanted = frozenset(value.decode(errors="surrogateescape").split("\0"))
    return lambda keys: not keys or not keys.isdisjoint(wanted)


# --- xattrop arithmetic -----------------------------------------------------------------------------------------------
# Pure functions that combine the sent values with the stored ones.

ADD, ADD64, OR, AND, GET_AND_SET, ADD_WITH_DEFAULT, ADD64_WITH_DEFAULT = XattropKind

BELOW_ZERO = frozenset(("trusted.glusterfs.dht.mds",))
"""Counters that may be negative.

A client of a distributed volume decrements this one while it changes a directory's xattrs.
"""

type Joiner = Callable[[bytes | None, bytes], bytes]
"""Takes the stored value (None if there is none) and the one that was sent. Returns the new value."""


def apply_xattrop(
    kind: XattropKind, stored: Mapping[str, bytes], values: Mapping[str, bytes]
) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return the values that an xattrop replies with and those that it stores. An all-zero value only reads its key.

    Values that become zero are stored last, so a crash in between can leave an extra counter set but never a missing
    one. Raises EINVAL for a mismatched length, EOVERFLOW, or EOPNOTSUPP for an unknown kind.
    """
    answer, to_store = _apply_xattrop_cached(
        kind, tuple(stored.items()), tuple(values), tuple(map(bytes, values.values()))
    )
    return answer.copy(), to_store.copy()


@lru_cache(maxsize=64)
def _apply_xattrop_cached(
    kind: XattropKind, before: tuple[tuple[str, bytes], ...], keys: tuple[str, ...], values: tuple[bytes, ...]
) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Implement `apply_xattrop` with a cache, because most transactions apply the same deltas."""
    stored = dict(before)
    answer: dict[str, bytes] = {}
    set_to: dict[str, bytes] = {}
    cleared: dict[str, bytes] = {}
    for key, sent in zip(keys, values, strict=True):
        answer[key], after, zero = _xattrop_key(kind, stored.get(key), sent, key in BELOW_ZERO)
        if after is not None:
            (cleared if zero else set_to)[key] = after
    return answer, set_to | cleared if cleared else set_to


def _xattrop_key(
    kind: XattropKind, before: bytes | None, sent: bytes, below_zero: bool
) -> tuple[bytes, bytes | None, bool]:
    """Return one key's reply value, the value to store or None, and whether the new value is zero."""
    after = _add(4, before, sent, below_zero) if below_zero and kind == ADD else _xattrop_function(kind)(before, sent)
    changes = any(sent)
    earlier = bytes(len(after)) if before is None else before
    answer = after if changes and kind != GET_AND_SET else earlier
    return answer, after if changes else None, not any(after)


def join(kind: XattropKind, stored: bytes | None, sent: bytes) -> bytes:
    """Return the new value of one key. All values are big-endian arrays.

    Deltas are signed, and stored counters are unsigned. A counter never wraps: a sum that does not fit raises
    EOVERFLOW. Raises EINVAL for a mismatched length, and EOPNOTSUPP for an unknown kind.
    """
    return _xattrop_function(kind)(stored, sent)


def _xattrop_function(kind: XattropKind) -> Joiner:
    try:
        return _XATTROP_FUNCTIONS[kind]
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
        return kept.pack(*map(add, kept.unpack(stored), signed.unpack(sent), strict=False))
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


_XATTROP_FUNCTIONS: Mapping[int, Joiner] = {
    ADD: partial(_add, 4),
    ADD64: partial(_add, 8),
    OR: partial(_bitwise, or_),
    AND: partial(_bitwise, and_),
    GET_AND_SET: _set,
    ADD_WITH_DEFAULT: partial(_add_with_default, 4),
    ADD64_WITH_DEFAULT: partial(_add_with_default, 8),
}


# --- baselines --------------------------------------------------------------------------------------------------------
# A baseline is a file's stat signature when all replicas were last known to be equal (see `common.baseline`). The rules
# are here; each brick stores the rows in its own way.
#
# Baselines serve only to distinguish an out-of-band edit from a conflict. A lost or stale row is therefore harmless:
# the operator decides instead.


class BaselineTable(ABC):
    """The baselines of one brick, with one row per file."""

    # --- storage ------------------------------------------------------------------------------------------------------

    @abstractmethod
    def _row(self, gfid: Gfid) -> Baseline | None:
        """Return a file's row, or None if it has none or the table cannot be read."""

    @abstractmethod
    def _store(self, gfid: Gfid, row: Baseline, followed_ns: int) -> None:
        """Store a row. `followed_ns` is when an out-of-band edit of the file was propagated, or 0."""

    @abstractmethod
    def _propagated_since(self, time_ns: int) -> int:
        """Return the number of files whose `followed_ns` is after `time_ns`."""

    # --- for the fops of the brick ------------------------------------------------------------------------------------

    def answer(self, gfid: Gfid, st: Status, now_ns: int) -> bytes:
        """Return the reply to a getxattr of the baseline key."""
        look, row = Look.of(st), self._row(gfid)
        followed = 0 if row is None or row.look == look else self._propagated_since(now_ns - DAY_NS)
        return BaselineState(look, now_ns, followed, row).pack()

    def is_current(self, gfid: Gfid, st: Status) -> bool:
        """Whether the file has not been touched since it was equal on all replicas."""
        row = self._row(gfid)
        return row is not None and row.rested and row.look == Look.of(st)

    def learn(self, gfid: Gfid, st: Status, packed: bytes, now_ns: int) -> None:
        """Handle a setxattr that declares all replicas equal.

        Raises EAGAIN if this replica has changed since it was read, and EINVAL if the value is malformed.
        """
        received = Baseline.unpack(packed)
        if received.look != Look.of(st):
            raise fail(errno.EAGAIN, gfid.text)
        self._keep(gfid, received, now_ns)

    def attributes_changed(self, gfid: Gfid, before: Status, after: Status, now_ns: int) -> None:
        """Handle a setattr that aligns the attributes of equal replicas. Update the row only if it matched `before`."""
        row = self._row(gfid)
        if row is not None and row.look == Look.of(before):
            self._keep(gfid, attrs.evolve(row, look=Look.of(after)), now_ns)

    def _keep(self, gfid: Gfid, row: Baseline, now_ns: int) -> None:
        rested = now_ns - row.look.ctime_ns >= QUIESCENT_NS
        self._store(gfid, attrs.evolve(row, rested=rested), now_ns if row.followed else 0)
