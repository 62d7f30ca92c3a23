"""The changelog on disk: counters in xattrs of each object, by which a copy says what other copies have missed.

The xattr `trusted.afr.<name of child j>` on the copy of child i blames j: it counts the changes that i has and j
missed. It has three counters, for data, metadata and entries. The dirty key has three counters of the same form: they
count the changes that have begun, until the outcome of each is known. All are big-endian, and changed only by xattrop,
so that the numbers of several clients add up.

While a directory on our own servers stays locked for the changes to come, its dirty mark stands under
`trusted.afr.<name of the afr>.volgraph-names.dirty`. A healer of GlusterFS does not know this key. If a brick went down
meanwhile, it would take the usual mark for a reason to merge the copies, and bring removed names back.

A move to another directory changes two directories, and no xattrop can blame a copy on both at once. A crash between
the two would leave half of the blame. So the copy is blamed first on the object itself, under the same key with the
ending `.volgraph-moved`. This mark goes when both directories have theirs. After a crash it is still there, and says
for both directories which copy is right.

One mark is about the copy that bears it. While a heal writes a file on a disk, or a copy takes changes though it has
missed earlier ones, that copy is neither the old file nor the new one: it may be full of zeros. So it says itself that
it is not complete, under `trusted.afr.<name of the afr>.volgraph-incomplete`. The mark is set before the first byte
changes, and goes when all bytes are synced. Without it, nothing on that disk would tell once the good copies are away.
A copy that a heal has made together with its bytes counts 2^16 there, and has the low 31 bits of its mtime, in ns, in
the third counter. Nothing else on record says that these bytes are the volume's, and not a person's.

Some copies of a file are to hold no bytes (see `stand_ins`). Every copy says so of each of them, by 2^30 in its data
counter. A program that does not know this takes it for blame: it reads no such copy, and fills it when it heals. Here
the number is taken off when the counters are read (`Record.read`). So what is left in them is blame, as everywhere.
"""

from __future__ import annotations

import struct
from collections.abc import Collection, Container, Iterable, Mapping, Sequence
from enum import Enum, IntEnum
from operator import sub

import attrs

from volgraph.graph import Iatt, Xdata
from volgraph.graph.keys import SETTLE_KEY
from volgraph.graph.lazy_attrs import define, frozen
from volgraph.translators.storage.heal_index import AFR_PREFIX, DIRTY, ID_SUFFIX, MILESTONE_SUFFIX, index_of
from volgraph.translators.storage.heal_index import STANDS_IN as STANDS_IN

COUNTERS = struct.Struct(">3I")
ZEROS = bytes(COUNTERS.size)
STANDS_IN_COUNT: int = COUNTERS.unpack(STANDS_IN)[0]
MADE_WHOLE = 1 << 16
NOBODY: frozenset[int] = frozenset()


class Kind(IntEnum):
    """A kind of change; its value is the place of its counter."""

    DATA = 0
    METADATA = 1
    ENTRY = 2


Counters = tuple[int, int, int]
NONE: Counters = (0, 0, 0)


def packed(kind: Kind, amount: int) -> bytes:
    """The xattrop value that adds `amount` to one counter. The counters wrap at 32 bits, so it may be negative."""
    values = [0, 0, 0]
    values[kind] = amount % 2**32
    return COUNTERS.pack(*values)


def one_change(kind: Kind) -> Counters:
    """The dirty counters during one change of this kind."""
    return int(kind is Kind.DATA), int(kind is Kind.METADATA), int(kind is Kind.ENTRY)


def one_miss(kind: Kind) -> Counters:
    """The numbers by which one missed change raises the counters.

    A missed name is counted as entry and also as data. For a healer of GlusterFS that means: compare all names. Without
    it, that healer looks only at the names that its own index lists (granular entry heal), and ours are not there.
    """
    return (1, 0, 1) if kind is Kind.ENTRY else (int(kind is Kind.DATA), int(kind is Kind.METADATA), 0)


def about(counters: Counters, kind: Kind) -> Counters:
    """The counters that belong to this kind of change; the others are 0."""
    data, metadata, entry = counters
    if kind is Kind.ENTRY:
        return data, 0, entry
    return (data, 0, 0) if kind is Kind.DATA else (0, metadata, 0)


def added(counters: Counters, more: Counters) -> Counters:
    return counters[0] + more[0], counters[1] + more[1], counters[2] + more[2]


def made_whole(source: Iatt) -> Counters:
    """The mark of a copy that a heal makes with the bytes and the times of this file."""
    return MADE_WHOLE, 0, source.mtime_ns % 2**31


def taken_back(counters: Counters) -> bytes:
    """The xattrop value that subtracts counters that were read before."""
    data, metadata, entry = counters
    return COUNTERS.pack(-data % 2**32, -metadata % 2**32, -entry % 2**32)


def unpacked(value: object) -> Counters:
    """The counters in a stored value. A value that is missing or of another form counts as zeros."""
    if value is not None and isinstance(value, (bytes, bytearray, memoryview)) and len(value) == COUNTERS.size:
        data, metadata, entry = COUNTERS.unpack(value)
        return data, metadata, entry
    return NONE


def settling(*kinds: Kind) -> dict[str, int]:
    """Return the xdata of a lookup that makes afrs below settle these kinds of change first."""
    return {SETTLE_KEY: sum(1 << kind for kind in kinds)}


def is_dirty_key(name: str) -> bool:
    """Return whether an xattr is the dirty flag of any afr."""
    return index_of(name) == DIRTY


def highest(replicas: Iterable[Xdata | None]) -> dict[str, bytes]:
    """Return the highest value of each afr counter and generation number in the xattrs of several replicas.

    Counters that are zero everywhere are left out.
    """
    merged: dict[str, bytes] = {}
    for name, value in (item for xattrs in replicas for item in (xattrs or {}).items()):
        if index_of(name) is not None and any(counters := unpacked(value)):
            merged[name] = COUNTERS.pack(*map(max, counters, unpacked(merged.get(name))))
        elif name.endswith(MILESTONE_SUFFIX) and isinstance(value, bytes):
            merged[name] = max(value, merged.get(name, b""))  # big-endian, so bytes compare like numbers
    return merged


class Field(Enum):
    """What an xattr of afr holds. Its key is `trusted.afr.`, a name, and this suffix.

    The name is that of a replica for `PENDING` and `MOVED`, and that of the afr otherwise.
    """

    PENDING = ""
    MOVED = ".volgraph-moved"
    DIRTY = ".dirty"
    SPARE_DIRTY = ".volgraph-changes.dirty"
    NAMES_DIRTY = ".volgraph-names.dirty"
    UNVERIFIED = ".volgraph-unverified.dirty"
    INCOMPLETE = ".volgraph-incomplete"
    GENERATION = MILESTONE_SUFFIX
    IDENTITY = ID_SUFFIX
    # Further keys on each root. They end like the identity, so that bricks do not take them for counters.
    COMPARED = f".compared{ID_SUFFIX}"
    COPIES = f".copies{ID_SUFFIX}"
    FAREWELLS = f".farewells{ID_SUFFIX}"
    FILLING = f".filling{ID_SUFFIX}"
    HISTORY = f".history{ID_SUFFIX}"
    PASSED_WITHOUT = f".without{ID_SUFFIX}"
    REPLACED = f".replaced{ID_SUFFIX}"
    SUSPECT = f".suspect{ID_SUFFIX}"
    USED = f".used{ID_SUFFIX}"
    VERSIONS = f".versions{ID_SUFFIX}"
    WANTED = f".wanted{ID_SUFFIX}"

    def key(self, name: str) -> str:
        return f"{AFR_PREFIX}{name}{self.value}"


DEFAULT_DIRTY_KEY = "trusted.afr.dirty"
_LONGEST_FIRST = sorted(Field, key=lambda field: -len(field.value))


def parse_key(key: str, siblings: Container[str] = ()) -> tuple[str, Field] | None:
    """Split an xattr key into its name and field. Return None if it does not belong to afr.

    Names may contain dots, so `trusted.afr.a.history.volgraph-id` is the history of mirror `a` if its identity is among
    the `siblings`, the other keys of the same root. Otherwise it is the identity of mirror `a.history`.
    """
    if key == DEFAULT_DIRTY_KEY:
        return "", Field.DIRTY
    for field in _LONGEST_FIRST:
        name = key.removeprefix(AFR_PREFIX).removesuffix(field.value)
        needs_identity = field is not Field.IDENTITY and field.value.endswith(ID_SUFFIX)
        if name and key == field.key(name) and (not needs_identity or Field.IDENTITY.key(name) in siblings):
            return name, field
    return None


def milestone_keys(name: str, children: int) -> tuple[str, ...]:
    return tuple(Field.GENERATION.key(f"{name}.{place}") for place in range(children))


@frozen
class Keys:
    """The names of the xattrs that one afr uses."""

    pending: tuple[str, ...]
    """For the marks that blame each copy, in the order of the copies."""
    dirty: str
    """For changes that have begun, until the outcome is known."""
    own_dirty: str = ""
    """The same, for names in a directory that stays locked. Only volgraph reads it."""
    identity: str = ""
    """On each root: the ids of the children (see `identities`)."""
    milestones: tuple[str, ...] = ()
    """On each root: how far each copy has come (see `milestones`), by its place in the list of `copies`."""
    passed_without: str = ""
    """On each root: the milestones that it has passed while other copies were away (see `passed_without`)."""
    copies: str = ""
    """On each root: the keys in `pending` of all copies (see `left_out`)."""
    compared: str = ""
    """On a root: how far a comparison has come (see `progress`)."""
    history: str = ""
    """On each root: when the last heal ended (see `healing.history`)."""
    versions: str = ""
    """On each root: where other versions of files were kept (see `healing.versions`)."""
    filling: str = ""
    """On the root of a copy that is not complete yet (see `filling`)."""
    replaced: str = ""
    """On each root: the ids of disks that had a place here before (see `predecessors`)."""
    farewells: str = ""
    """On each root: the last milestones of those disks, and of forgotten ones (see `farewells`)."""
    used: str = ""
    """On each root: when the copy last took part (see `older_disks`)."""
    wanted: str = ""
    """On each root: for which number of copies all files were healed last (see `number_of_copies`)."""
    suspect: str = ""
    """On each root: a mirror above has yet to heal what this one may have lost (see `suspects`)."""
    incomplete: str = ""
    """For the mark of a file of which this copy has only a part."""
    unverified: str = ""
    """For the flag of a file whose replicas were added out of band and have not been compared completely."""
    arbiters: frozenset[int] = NOBODY
    """The copies that hold no bytes of any file. No file has a mark that says so."""
    moved: tuple[str, ...] = attrs.field(init=False)
    """For the marks that blame each copy for a missed move to another directory."""
    asked: dict[str, int] = attrs.field(init=False)
    """The xdata of a lookup that wants all counters. The values are their sizes, as in GlusterFS."""
    own: frozenset[str] = attrs.field(init=False)
    """All keys that the afr keeps for itself."""
    _begun: Sequence[dict[str, bytes]] = attrs.field(init=False)
    """By kind of change, the xattrop values of a pre-op."""
    _ended: Sequence[dict[str, bytes]] = attrs.field(init=False)
    """By kind of change, the xattrop values of a post-op after which no copy is blamed."""
    _held: dict[str, bytes] = attrs.field(init=False)
    _released: dict[str, bytes] = attrs.field(init=False)
    """The same two for names in a directory that stays locked."""
    beside_own_mark: dict[str, bytes] = attrs.field(init=False)
    """The usual pre-op for names, which also reads `own_dirty`. A brick of GlusterFS would store that key."""

    @classmethod
    def of(cls, afr: str, pending: tuple[str, ...], dirty: str, arbiters: frozenset[int] = NOBODY) -> Keys:
        """Return the keys of an afr.

        A replica may be named so that its pending key is the `dirty` key. Bricks may already hold blame under it, so it
        is the dirty flag that moves.
        """
        return cls(
            pending=pending,
            dirty=Field.SPARE_DIRTY.key(afr) if dirty in pending else dirty,
            own_dirty=Field.NAMES_DIRTY.key(afr),
            identity=Field.IDENTITY.key(afr),
            milestones=milestone_keys(afr, len(pending)),
            passed_without=Field.PASSED_WITHOUT.key(afr),
            copies=Field.COPIES.key(afr),
            compared=Field.COMPARED.key(afr),
            history=Field.HISTORY.key(afr),
            versions=Field.VERSIONS.key(afr),
            filling=Field.FILLING.key(afr),
            replaced=Field.REPLACED.key(afr),
            farewells=Field.FAREWELLS.key(afr),
            used=Field.USED.key(afr),
            wanted=Field.WANTED.key(afr),
            suspect=Field.SUSPECT.key(afr),
            incomplete=Field.INCOMPLETE.key(afr),
            unverified=Field.UNVERIFIED.key(afr),
            arbiters=arbiters,
        )

    @moved.default
    def _of_moves(self) -> tuple[str, ...]:
        return tuple(f"{name}{Field.MOVED.value}" for name in self.pending)

    @asked.default
    def _of_counters(self) -> dict[str, int]:
        flags = self.dirty, self.own_dirty, self.incomplete, self.unverified
        return dict.fromkeys((*self.pending, *flags), COUNTERS.size)

    @own.default
    def _all_names(self) -> frozenset[str]:
        of_changes = (self.dirty, self.own_dirty, self.incomplete, self.unverified, *self.pending, *self.moved)
        notes = (self.compared, self.history, self.versions, self.used, self.wanted, self.farewells, self.suspect)
        milestones = (*self.milestones, self.passed_without)
        return frozenset((*of_changes, self.identity, self.copies, self.replaced, self.filling, *notes, *milestones))

    @_begun.default
    def _said_before(self) -> Sequence[dict[str, bytes]]:
        zeros = dict.fromkeys(self.pending, ZEROS)
        zeros_of_bytes = {**zeros, self.incomplete: ZEROS}
        return [{self.dirty: packed(kind, 1), **(zeros_of_bytes if kind is Kind.DATA else zeros)} for kind in Kind]

    @_ended.default
    def _said_after(self) -> Sequence[dict[str, bytes]]:
        return [{self.dirty: packed(kind, -1)} for kind in Kind]

    @_held.default
    def _said_while_locked(self) -> dict[str, bytes]:
        return {self.own_dirty: packed(Kind.ENTRY, 1), **dict.fromkeys((*self.pending, self.dirty), ZEROS)}

    @beside_own_mark.default
    def _said_to_our_servers(self) -> dict[str, bytes]:
        return {**self._begun[Kind.ENTRY], self.own_dirty: ZEROS}

    @_released.default
    def _said_at_unlock(self) -> dict[str, bytes]:
        return {self.own_dirty: packed(Kind.ENTRY, -1)}

    def owned(self, name: str) -> bool:
        """True if the xattr is one of these."""
        return name in self.own

    @property
    def asked_moves(self) -> dict[str, int]:
        """The xdata of a lookup that wants the marks for missed moves."""
        return dict.fromkeys(self.moved, COUNTERS.size)

    def pre_op(self, kind: Kind, own_mark: bool = False) -> dict[str, bytes]:
        """The xattrop values that announce a change. The zeros for the other keys only read the marks that exist.
        `own_mark`: under the key that only volgraph reads."""
        return self._held if own_mark else self._begun[kind]

    def post_op(self, kind: Kind, failed: Collection[int], own_mark: bool = False) -> dict[str, bytes]:
        """The xattrop values that end a change and blame the copies `failed`. A single xattrop does both, so that no
        crash comes between."""
        ended = self._released if own_mark else self._ended[kind]
        return {**ended, **self.owed(failed, (kind,))} if failed else ended

    def owed(self, failed: Collection[int], kinds: Sequence[Kind]) -> dict[str, bytes]:
        """The xattrop values that blame the copies `failed` for one missed change of each kind."""
        owed = NONE
        for kind in kinds:
            owed = added(owed, one_miss(kind))
        return {self.pending[child]: COUNTERS.pack(*owed) for child in failed}

    def standing_in(self, children: Collection[int]) -> dict[str, bytes]:
        """The xattrs by which a copy of a file says that these copies are to hold no bytes."""
        return {self.pending[child]: STANDS_IN for child in children}

    def hold_all(self, stand_ins: Collection[int]) -> dict[str, bytes]:
        """The xattrop values that take that back. Such a copy must have all bytes already."""
        return {self.pending[child]: packed(Kind.DATA, -STANDS_IN_COUNT) for child in stand_ins}

    def said_to_stand_in(self, xdata: Xdata | None) -> frozenset[int]:
        """The copies of which the call that makes a file says so."""
        if not xdata or xdata.keys().isdisjoint(self.pending):
            return NOBODY
        return frozenset(child for child, key in enumerate(self.pending) if key in xdata)

    def owed_move(self, failed: Collection[int], amount: int = 1) -> dict[str, bytes]:
        """The xattrop values that blame the copies `failed`, on an object, for a missed move to another directory; -1
        takes the blame back. The metadata counter serves for all types of objects: bricks may raise an entry counter by
        themselves."""
        return {self.moved[child]: packed(Kind.METADATA, amount) for child in failed}


@define
class Record:
    """The marks on one copy of an object."""

    pending: list[Counters]
    """By child, the changes that it missed."""
    dirty: Counters = NONE
    """The changes that have begun, and whose outcome is not known yet."""
    own_dirty: Counters = NONE
    """Those of them that stand under the key that only volgraph reads."""
    incomplete: Counters = NONE
    """Not zero: this copy has only a part of the file. It counts as bytes."""
    stand_ins: frozenset[int] = NOBODY
    """The copies that are to hold no bytes, if the object is a file."""
    unverified: Counters = NONE
    """Not zero: the replicas look alike, but only their ends have been compared. This blames none of them."""

    @classmethod
    def read(cls, keys: Keys, values: Xdata | Mapping[str, bytes] | None) -> Record:
        values = values or {}
        pending, stand_ins = [unpacked(values.get(name)) for name in keys.pending], keys.arbiters
        for child, (data, metadata, entry) in enumerate(pending):
            if STANDS_IN_COUNT <= data < 2 * STANDS_IN_COUNT:
                pending[child] = data - STANDS_IN_COUNT, metadata, entry
                stand_ins |= {child}
        own_dirty = unpacked(values.get(keys.own_dirty))
        dirty = added(unpacked(values.get(keys.dirty)), own_dirty)
        incomplete, unverified = unpacked(values.get(keys.incomplete)), unpacked(values.get(keys.unverified))
        return cls(pending, dirty, own_dirty, incomplete, stand_ins, unverified)

    @classmethod
    def of_moves(cls, keys: Keys, values: Xdata | Mapping[str, bytes] | None) -> Record:
        """The marks for missed moves. They stand in the metadata counters."""
        return cls([unpacked((values or {}).get(name)) for name in keys.moved])

    def dirty_marks(self, keys: Keys) -> dict[str, Counters]:
        """The changes that have begun, by the key under which they stand."""
        data, metadata, entry = map(sub, self.dirty, self.own_dirty)
        return {keys.dirty: (data, metadata, entry), keys.own_dirty: self.own_dirty}

    def marks(self, keys: Keys) -> dict[str, Counters]:
        """What this copy says of all copies, by key."""
        return dict(zip(keys.pending, self.pending, strict=True)) | self.dirty_marks(keys)

    @property
    def was_made_whole(self) -> bool:
        """Has a heal made this copy with its bytes, and not come to its end?"""
        return self.incomplete[Kind.DATA] >= MADE_WHOLE

    def is_as_made(self, copy: Iatt) -> bool:
        """Is this such a copy, and has it not been written since?"""
        return self.was_made_whole and self.incomplete[-1] == made_whole(copy)[-1]

    @property
    def accuses(self) -> bool:
        """True if the copy blames any child for any change."""
        return any(map(any, self.pending))

    @property
    def marked(self) -> bool:
        return self.accuses or any(self.dirty) or any(self.incomplete)

    def lacks(self, kinds: Sequence[Kind]) -> bool:
        """True if this copy has only a part of what these kinds of changes make."""
        return Kind.DATA in kinds and any(self.incomplete)

    def speaks_of(self, kind: Kind) -> bool:
        """True if there is any mark about this kind of change."""
        return any(any(about(counters, kind)) for counters in (self.dirty, *self.pending))

    def blames(self, child: int, kinds: Sequence[Kind]) -> bool:
        return any(self.pending[child][kind] for kind in kinds)
