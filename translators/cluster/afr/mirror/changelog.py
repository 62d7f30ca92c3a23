"""The on-disk changelog: per-object xattr counters in which each replica records what the others missed.

Pending counters. The xattr `trusted.afr.<child j>` on replica i blames j: it counts changes that i has and j missed. It
holds three counters, for data, metadata and entries. The dirty key has the same form and counts changes that have
started but whose outcome is not yet known. All counters are big-endian and are modified only by xattrop, so updates
from several clients add up.

Updates. Every change of the counters is an `Update`: one xattrop that also carries the matching entries of the change
journal (see `journal`). `Keys.blame` builds the update that adds blame, and `clear` the one that takes counters back.

Eager entry locks. While a directory on volgraph servers is eagerly locked, its dirty flag is stored under
`trusted.afr.<afr>.volgraph-names.dirty`, which GlusterFS's healer does not know. If a brick went down with the standard
flag set, that healer would merge the replicas and resurrect removed entries.

Cross-directory renames. No xattrop can blame a replica on two directories atomically, and a crash in between would
leave half of the blame. The replica is therefore first blamed on the moved object, under its pending key plus
`.volgraph-moved`. That counter is cleared once both directories carry their blame. If it survives a crash, it decides
which replica is right for both directories.

Link counts. A replica that misses a link, or the removal of one of several names, is blamed on the directory, and its
copy of the file stays good. The entry counter of the file's `.volgraph-moved` key records that this copy has a stale
link count. It only steers readers, so it cannot cause a split-brain. A heal clears it along with the move counters.

Partial copies. While a heal writes a file, or a replica takes writes after missing earlier ones, its copy is neither
the old version nor the new one and may be full of zeros. The copy flags itself under
`trusted.afr.<afr>.volgraph-incomplete`, from before the first byte changes until all data is synced. Without the flag,
nothing on that brick would reveal this while the good replicas are offline. A copy that a heal created together with
its contents has 2^16 in the first counter and the low 31 bits of its mtime (in ns) in the third. This is the only
evidence that the volume wrote those contents, rather than an out-of-band edit.

Arbiters. Some replicas hold no data for a file. Every copy records each such arbiter by adding 2^30 to the arbiter's
data counter. Software that does not know this convention sees blame, so it never reads the arbiter and fills it during
a heal. `Changelog.read` subtracts the offset, which leaves ordinary blame.
"""

import errno
import struct
from collections.abc import Collection, Iterable, Mapping, Sequence
from enum import Enum, IntEnum
from functools import reduce
from operator import sub
from typing import Any

import attrs
from attrs import define, frozen

from volgraph.graph import Answers, Call, Fd, Gfid, Iatt, Loc, Translator, XattropKind, Xattrs, Xdata, fail
from volgraph.graph.xdata import (
    BASELINE_KEY,
    LOST_KEY,
    MISSED_KEY,
    REMEMBERED_KEY,
    SETTLE_KEY,
    STRICT_KEY,
    SYNC_FAILED_KEY,
)
from volgraph.translators.common.missed_changes import NOTHING, MissedChange, PreImage, ours, pack, replica_tag
from volgraph.translators.storage.changelog import AFR_PREFIX, DIRTY, GENERATION_SUFFIX, index_of
from volgraph.translators.storage.changelog import ARBITER_MARKER as ARBITER_MARKER
from volgraph.translators.storage.strict.mode import MODE_KEY
from volgraph.translators.storage.strict.parking import RECEIPT_KEY, RECORD_KEY

from . import superblock

COUNTERS = struct.Struct(">3I")
ZEROS = bytes(COUNTERS.size)
ARBITER_OFFSET: int = COUNTERS.unpack(ARBITER_MARKER)[0]
CREATED_BY_HEAL = 1 << 16
NO_REPLICAS: frozenset[int] = frozenset()
UNSTORABLE_KEY = "trusted.glusterfs.volgraph.unstorable"
"""In a strict mirror, the xattr that lists the entries which a copy of a directory has refused."""


class Kind(IntEnum):
    """A kind of change. The value is the index of its counter."""

    DATA = 0
    METADATA = 1
    ENTRY = 2


type Counters = tuple[int, int, int]
NONE: Counters = (0, 0, 0)


def packed(kind: Kind, amount: int) -> bytes:
    """Return the xattrop value that adds `amount` to one counter. Counters wrap at 32 bits, so it may be negative."""
    values = [0, 0, 0]
    values[kind] = amount % 2**32
    return COUNTERS.pack(*values)


def one_change(kind: Kind) -> Counters:
    """Return the dirty counters while one change of this kind is in flight."""
    return int(kind is Kind.DATA), int(kind is Kind.METADATA), int(kind is Kind.ENTRY)


def one_miss(kind: Kind) -> Counters:
    """Return the counter increments for one missed change.

    A missed entry operation counts as both entry and data, which tells GlusterFS's healer to compare all entries.
    Otherwise it would check only the names in its own index (granular entry heal), where ours are not listed.
    """
    return (1, 0, 1) if kind is Kind.ENTRY else (int(kind is Kind.DATA), int(kind is Kind.METADATA), 0)


def about(counters: Counters, kind: Kind) -> Counters:
    """Return the counters that belong to this kind of change, with the others set to 0."""
    data, metadata, entry = counters
    if kind is Kind.ENTRY:
        return data, 0, entry
    return (data, 0, 0) if kind is Kind.DATA else (0, metadata, 0)


def only(counters: Counters, kind: Kind) -> Counters:
    """Return the counter at the position of `kind`, with the others set to 0."""
    data, metadata, entry = (count if position == kind else 0 for position, count in enumerate(counters))
    return data, metadata, entry


def added(counters: Counters, more: Counters) -> Counters:
    return counters[0] + more[0], counters[1] + more[1], counters[2] + more[2]


def created_by_heal_flag(source: Iatt) -> Counters:
    """Return the `incomplete` counters for a copy that a heal creates with the contents and times of `source`."""
    return CREATED_BY_HEAL, 0, source.mtime_ns % 2**31


def unpacked(value: object) -> Counters:
    """Decode stored counters. A missing or malformed value decodes as zeros."""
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
            merged[name] = COUNTERS.pack(*map(max, counters, unpacked(merged.get(name)), strict=False))
        elif name.endswith(GENERATION_SUFFIX) and isinstance(value, bytes):
            merged[name] = max(value, merged.get(name, b""))  # big-endian, so bytes compare like numbers
    return merged


class Field(Enum):
    """What a changelog xattr holds. Its key is `trusted.afr.`, a name, and this suffix.

    The name is that of a replica for `PENDING` and `MOVED`, and that of the afr otherwise.
    """

    PENDING = ""
    MOVED = ".volgraph-moved"
    DIRTY = ".dirty"
    SPARE_DIRTY = ".volgraph-changes.dirty"
    NAMES_DIRTY = ".volgraph-names.dirty"
    UNVERIFIED = ".volgraph-unverified.dirty"
    INCOMPLETE = ".volgraph-incomplete"

    def key(self, name: str) -> str:
        return f"{AFR_PREFIX}{name}{self.value}"


DEFAULT_DIRTY_KEY = "trusted.afr.dirty"


def is_ambiguous_name(replica: str) -> bool:
    """Return whether the pending key of a replica with this name could be taken for another key of afr."""
    key, suffixes = Field.PENDING.key(replica), tuple(field.value for field in Field if field.value)
    return key == DEFAULT_DIRTY_KEY or replica.endswith(suffixes) or superblock.parse_key(key) is not None


type Journal = dict[bytes, dict[int, PreImage]]
"""Pre-images by name and replica. The name `CONTENTS` stands for the contents of a file."""
CONTENTS = b""


@frozen
class Update:
    """One xattrop on the changelog of an object. It is false if it has no counters to send.

    A brick stores the journal entries before it changes the counters, so blame never exists without its entries.
    """

    values: Mapping[str, bytes] = {}
    """The amounts to add, by xattr key."""
    entries: Sequence[MissedChange] = ()

    def __bool__(self) -> bool:
        return bool(self.values)

    def __or__(self, other: Update) -> Update:
        """Merge two updates into one xattrop. As with dicts, `other` wins where both have a key."""
        return Update({**self.values, **other.values}, (*self.entries, *other.entries))

    def send(self, to: Answers[Any], nodes: Sequence[Translator], call: Call, target: Loc | Fd) -> None:
        """Send the update to several replicas without waiting for them."""
        fop: Any = Translator.fxattrop if isinstance(target, Fd) else Translator.xattrop
        to.wind(nodes, fop, self._with_entries(call), target, XattropKind.ADD_ARRAY, self.values)

    async def store(self, node: Translator, call: Call, loc: Loc) -> Mapping[str, bytes]:
        """Apply the update on one replica, and return the new values of its keys."""
        return (await node.xattrop(self._with_entries(call), loc, XattropKind.ADD_ARRAY, self.values)).values

    def _with_entries(self, call: Call) -> Call:
        return call.with_xdata({MISSED_KEY: pack(self.entries)}) if self.entries else call


def flag(key: str, kind: Kind = Kind.DATA) -> Update:
    """Return the update that sets a flag of the copy itself, such as `Keys.dirty` or `Keys.incomplete`."""
    return Update({key: packed(kind, 1)})


def clear(observed: Mapping[str, Counters]) -> Update:
    """Return the update that subtracts previously read counters, given by xattr key.

    Whatever was added since they were read stays. Once a copy no longer blames a replica, its brick deletes the journal
    entries for that replica.
    """
    negated = {key: [-count % 2**32 for count in counters] for key, counters in observed.items() if any(counters)}
    return Update({key: COUNTERS.pack(*counters) for key, counters in negated.items()})


@frozen
class Keys:
    """The xattr keys that one afr uses, and the xattrop values built from them."""

    pending: tuple[str, ...]
    """The pending counters that blame each replica, in replica order."""
    dirty: str
    """The dirty flag: changes in flight whose outcome is not yet known."""
    afr: str = ""
    """The afr's name on its bricks."""
    own_dirty: str = ""
    """The dirty flag of an eagerly locked directory. Only volgraph reads it."""
    incomplete: str = ""
    """The flag of a partial copy."""
    unverified: str = ""
    """The flag of a file whose replicas were added out of band and have not been compared completely."""
    arbiters: frozenset[int] = NO_REPLICAS
    """The replicas that are arbiters for every file. This is not recorded on the files."""
    contested: frozenset[tuple[int, int]] = frozenset()
    """Pairs of a replica and the different one to which another history gives its pending key."""
    moved: tuple[str, ...] = attrs.field(init=False)
    """The counters that blame each replica for a missed cross-directory rename."""
    asked: dict[str, int] = attrs.field(init=False)
    """Lookup xdata that requests all counters. The values are their sizes, as in GlusterFS."""
    own: frozenset[str] = attrs.field(init=False)
    """All keys reserved by this afr: those of the changelog and of the superblock."""
    suspect: str = attrs.field(init=False)
    """The root key of `Superblock.suspect`."""
    _pre_ops: Sequence[dict[str, bytes]] = attrs.field(init=False)
    """The pre-op xattrop values, by kind of change."""
    _post_ops: Sequence[dict[str, bytes]] = attrs.field(init=False)
    """The xattrop values of a post-op that blames nobody, by kind of change."""
    _eager_pre_op: dict[str, bytes] = attrs.field(init=False)
    _eager_post_op: dict[str, bytes] = attrs.field(init=False)
    """`_eager_pre_op` and `_eager_post_op` are the pre-op and post-op values for an eagerly locked directory."""
    entry_pre_op: dict[str, bytes] = attrs.field(init=False)
    """The standard entry pre-op, extended to read `own_dirty`. A GlusterFS brick would store that key."""

    @classmethod
    def of(cls, afr: str, pending: tuple[str, ...], dirty: str, arbiters: frozenset[int] = NO_REPLICAS) -> Keys:
        """Return the keys of an afr.

        A replica may be named so that its pending key is the `dirty` key. Bricks may already hold blame under it, so it
        is the dirty flag that moves.
        """
        return cls(
            pending=pending,
            dirty=Field.SPARE_DIRTY.key(afr) if dirty in pending else dirty,
            afr=afr,
            own_dirty=Field.NAMES_DIRTY.key(afr),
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
        of_root = superblock.keys(self.afr, positions=range(len(self.pending)))
        return frozenset((*of_changes, *of_root, RECORD_KEY, RECEIPT_KEY, UNSTORABLE_KEY, STRICT_KEY, MODE_KEY))

    @_pre_ops.default
    def _default_pre_ops(self) -> Sequence[dict[str, bytes]]:
        zeros = dict.fromkeys(self.pending, ZEROS)
        zeros_of_bytes = {**zeros, self.incomplete: ZEROS}
        return [{self.dirty: packed(kind, 1), **(zeros_of_bytes if kind is Kind.DATA else zeros)} for kind in Kind]

    @_post_ops.default
    def _default_post_ops(self) -> Sequence[dict[str, bytes]]:
        return [{self.dirty: packed(kind, -1)} for kind in Kind]

    @_eager_pre_op.default
    def _default_eager_pre_op(self) -> dict[str, bytes]:
        return {self.own_dirty: packed(Kind.ENTRY, 1), **dict.fromkeys((*self.pending, self.dirty), ZEROS)}

    @entry_pre_op.default
    def _default_entry_pre_op(self) -> dict[str, bytes]:
        return {**self._pre_ops[Kind.ENTRY], self.own_dirty: ZEROS}

    @_eager_post_op.default
    def _default_eager_post_op(self) -> dict[str, bytes]:
        return {self.own_dirty: packed(Kind.ENTRY, -1)}

    @suspect.default
    def _of_suspect_flag(self) -> str:
        return superblock.keys(self.afr, ["suspect"])[0]

    def owned(self, name: str) -> bool:
        """Return whether this afr reserves the xattr."""
        return name in self.own

    @property
    def move_request(self) -> dict[str, int]:
        """Lookup xdata that requests the counters for missed cross-directory renames."""
        return dict.fromkeys(self.moved, COUNTERS.size)

    def pre_op(self, kind: Kind, uses_own_dirty: bool = False) -> dict[str, bytes]:
        """Return the pre-op xattrop values. The zeros for the other keys only read the existing counters.

        With `uses_own_dirty`, the dirty flag goes under `own_dirty`.
        """
        return self._eager_pre_op if uses_own_dirty else self._pre_ops[kind]

    def post_op(self, kind: Kind, uses_own_dirty: bool = False) -> dict[str, bytes]:
        """Return the xattrop values that clear the dirty flag of `pre_op`."""
        return self._eager_post_op if uses_own_dirty else self._post_ops[kind]

    def tag(self, child: int) -> str:
        """Return the name of a replica in the journal."""
        return replica_tag(self.pending[child])

    def blame(
        self, sinks: Collection[int], kinds: Sequence[Kind], held: Mapping[bytes, PreImage] = frozendict()
    ) -> Update:
        """Return the update that blames the `sinks` for one missed change of each kind.

        `held` is what the sinks hold instead, by entry name or `CONTENTS`, and goes into the journal. With no `kinds`,
        the update only adds to the journal.
        """
        amounts = COUNTERS.pack(*reduce(added, map(one_miss, kinds), NONE))
        journal = {name: dict.fromkeys(sinks, pre_image) for name, pre_image in held.items()}
        return Update({self.pending[sink]: amounts for sink in sinks}) | self.journal_entries(journal, sinks)

    def heal_targets(self, gfid: Gfid, sinks: Collection[int]) -> Update:
        """Return the update that journals the `sinks` as heal targets: the volume itself writes their copies of a file.

        It must precede those writes. Otherwise what a killed heal leaves behind would look like an out-of-band edit.
        """
        return self.blame(sinks, (), {CONTENTS: ours(gfid)})

    def journal_entries(self, journal: Journal, replicas: Collection[int]) -> Update:
        """Return the part of a journal that concerns these replicas, to be merged into the update that blames them."""
        entries = [
            MissedChange(name, self.tag(child), pre_image)
            for name, held in journal.items()
            for child, pre_image in held.items()
            if child in replicas
        ]
        return Update(entries=entries)

    def arbiter_markers(self, children: Collection[int]) -> dict[str, bytes]:
        """Return the xattrs that record these replicas as arbiters of a file."""
        return {self.pending[child]: ARBITER_MARKER for child in children}

    def promote_arbiters(self, arbiters: Collection[int], blamed: bool = False) -> Update:
        """Return the update that turns arbiters into data replicas.

        Either they already hold all the data, or they are `blamed` for it. Anything that they hold is then journaled as
        written out of band, so that the heal saves it as a conflict copy.
        """
        values = {self.pending[child]: packed(Kind.DATA, blamed - ARBITER_OFFSET) for child in arbiters}
        return self.blame(arbiters if blamed else (), (), {CONTENTS: NOTHING}) | Update(values)

    def requested_arbiters(self, xdata: Xdata | None) -> frozenset[int]:
        """Return the replicas that the xdata of a create call designates as arbiters."""
        if not xdata or xdata.keys().isdisjoint(self.pending):
            return NO_REPLICAS
        return frozenset(child for child, key in enumerate(self.pending) if key in xdata)

    def move_blame(self, failed: Collection[int], amount: int = 1) -> Update:
        """Return the update that blames `failed`, on the moved object, for a missed cross-directory rename.

        An `amount` of -1 clears the blame. The metadata counter is used for all object types, because bricks may
        increment an entry counter on their own.
        """
        return Update({self.moved[child]: packed(Kind.METADATA, amount) for child in failed})

    def link_blame(self, failed: Collection[int]) -> Update:
        """Return the update that records, on a file, that `failed` missed a change of its link count."""
        return Update({self.moved[child]: packed(Kind.ENTRY, 1) for child in failed})


@define
class Changelog:
    """The decoded changelog of one copy of an object."""

    pending: list[Counters]
    """The changes that each replica missed, by replica index."""
    dirty: Counters = NONE
    """Changes in flight whose outcome is not yet known."""
    own_dirty: Counters = NONE
    """The part of `dirty` that is stored under `Keys.own_dirty`."""
    incomplete: Counters = NONE
    """Nonzero if this copy is partial. It counts as missing data."""
    file_arbiters: frozenset[int] = NO_REPLICAS
    """The arbiters, if the object is a file."""
    unverified: Counters = NONE
    """Nonzero if the replicas look alike but only their ends have been compared. This blames none of them."""
    sync_failed: bool = False
    """Whether the disk may lack what a read returns. That counts as one data change in `dirty`, but is no xattr."""

    @classmethod
    def read(cls, keys: Keys, values: Xdata | Mapping[str, bytes] | None) -> Changelog:
        values = values or {}
        pending, file_arbiters = [unpacked(values.get(name)) for name in keys.pending], keys.arbiters
        for child, (data, metadata, entry) in enumerate(pending):
            if ARBITER_OFFSET <= data < 2 * ARBITER_OFFSET:
                pending[child] = data - ARBITER_OFFSET, metadata, entry
                file_arbiters |= {child}
        own_dirty = unpacked(values.get(keys.own_dirty))
        dirty = added(unpacked(values.get(keys.dirty)), own_dirty)
        incomplete, unverified = unpacked(values.get(keys.incomplete)), unpacked(values.get(keys.unverified))
        if sync_failed := SYNC_FAILED_KEY in values:
            dirty = added(dirty, one_change(Kind.DATA))
        return cls(pending, dirty, own_dirty, incomplete, file_arbiters, unverified, sync_failed)

    @classmethod
    def of_moves(cls, keys: Keys, values: Xdata | Mapping[str, bytes] | None) -> Changelog:
        """Decode the counters for missed cross-directory renames, which use the metadata position."""
        return cls([unpacked((values or {}).get(name)) for name in keys.moved])

    def dirty_counters(self, keys: Keys) -> dict[str, Counters]:
        """Return the dirty counters by xattr key."""
        data, metadata, entry = map(sub, self.dirty, self.own_dirty, strict=False)
        return {keys.dirty: (data - self.sync_failed, metadata, entry), keys.own_dirty: self.own_dirty}

    def marks(self, keys: Keys) -> dict[str, Counters]:
        """Return the pending and dirty counters by xattr key."""
        return dict(zip(keys.pending, self.pending, strict=True)) | self.dirty_counters(keys)

    @property
    def created_by_heal(self) -> bool:
        """Whether a heal created this copy with its contents and has not finished."""
        return self.incomplete[Kind.DATA] >= CREATED_BY_HEAL

    def unchanged_since_heal(self, copy: Iatt) -> bool:
        """Return whether an unfinished heal created this copy and it has not been written since."""
        return self.created_by_heal and self.incomplete[-1] == created_by_heal_flag(copy)[-1]

    @property
    def accuses(self) -> bool:
        """Whether this copy blames any replica for any change."""
        return any(map(any, self.pending))

    @property
    def marked(self) -> bool:
        return self.accuses or any(self.dirty) or any(self.incomplete)

    def lacks(self, kinds: Sequence[Kind]) -> bool:
        """Return whether this copy is partial and `kinds` includes data."""
        return Kind.DATA in kinds and any(self.incomplete)

    def has_counters(self, kind: Kind) -> bool:
        """Return whether any pending or dirty counter is set for this kind of change."""
        return any(any(about(counters, kind)) for counters in (self.dirty, *self.pending))

    def blames(self, child: int, kinds: Sequence[Kind]) -> bool:
        return any(self.pending[child][kind] for kind in kinds)


def hide_foreign_blame(keys: Keys, records: Mapping[int, Changelog]) -> None:
    """Subtract from the decoded changelogs of one object what another history has stored under a contested key.

    Such blame shows as a copy that blames itself, although it is the newer one. Its peers in that change have the same
    amounts. The counters stay on disk, for the heal of their own history.
    """
    for replica, meant in sorted(keys.contested):
        if replica in records:
            foreign = records[replica].pending[replica]
            for pending in (record.pending for child, record in records.items() if child != meant):
                data, metadata, entry = (max(0, count) for count in map(sub, pending[replica], foreign, strict=False))
                pending[replica] = data, metadata, entry


# --- reserved xattrs --------------------------------------------------------------------------------------------------
# Callers can neither read nor change a reserved xattr, on the root or on any other object.


def without_own(keys: Keys, xdata: Xdata | None) -> Xdata | None:
    """Return a reply's xdata without the reserved keys."""
    if xdata is None or keys.own.isdisjoint(xdata):
        return xdata
    return {name: value for name, value in xdata.items() if name not in keys.own}


def hide_own(keys: Keys, reply: Xattrs) -> Xattrs:
    """Return a getxattr reply without the reserved keys."""
    if any(map(keys.owned, reply.values)):
        values = {name: value for name, value in reply.values.items() if not keys.owned(name)}
        return attrs.evolve(reply, values=values)
    return reply


def refuse_hidden(keys: Keys, name: str | None) -> None:
    """Raise ENODATA for a key that callers may not read: a reserved key, or one local to a single replica."""
    is_local = name in (BASELINE_KEY, LOST_KEY, REMEMBERED_KEY)
    if name is not None and (is_local or keys.owned(name) or name.startswith("glusterfs.xattrop_")):
        raise fail(errno.ENODATA, name)


def refuse_own(keys: Keys, names: Collection[str], code: int) -> None:
    """Raise an error with errno `code` if any of `names` is a reserved key."""
    for name in names:
        if keys.owned(name):
            error = fail(code, name)
            error.add_note(
                f"{keys.afr} keeps its own changelog under this key. An afr above it needs other keys: set its options "
                "afr-pending-xattr and afr-dirty-xattr"
            )
            raise error
