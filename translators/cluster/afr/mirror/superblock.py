"""The superblock: the records that afr stores in xattrs of each replica's root.

`FIELDS` lists them all. No other module names, encodes or decodes a root key. A missing or malformed value decodes as
absent, so a damaged root never prevents a mirror from opening. The mode marker, which bricks also read, is separate
(see `storage.strict.mode`).

The key of a field is `trusted.afr.<afr>` followed by its suffix. All suffixes end in `.volgraph-id` or
`.volgraph-milestone`, so that bricks do not mistake the values for changelog counters. Only `tiebreak` has another
prefix.
"""

import re
import struct
import zlib
from collections import Counter
from collections.abc import Callable, Collection, Container, Iterable, Mapping, Sequence
from enum import IntEnum
from typing import Any, NamedTuple

from attrs import field, frozen

from volgraph.graph import ROOT_LOC, Call, Gfid, Translator, XattropKind, Xdata, host
from volgraph.translators.common.cluster import Label, synced
from volgraph.translators.storage.changelog import AFR_PREFIX, GENERATION_SUFFIX, ID_SUFFIX
from volgraph.translators.storage.changelog import ID_BYTES as ID_BYTES
from volgraph.translators.storage.strict.mode import ModeMarker

NO_ID = bytes(ID_BYTES)
"""The placeholder for a missing UUID."""
PREFIX_BYTES = 8
"""Tombstones and solo runs store only this much of a UUID, since xattr space is limited."""
GFID_BYTES = 16
SEPARATOR = b"\0"
NUMBER = struct.Struct(">Q")


def _chunks(value: bytes, size: int) -> list[bytes]:
    """Split a value into items of one size. Return none if it does not divide evenly."""
    return [] if len(value) % size else [value[at : at + size] for at in range(0, len(value), size)]


def _decode_number(value: bytes) -> int:
    return int.from_bytes(value, "big") if len(value) == NUMBER.size else 0


def _decode_names(value: bytes) -> tuple[str, ...]:
    return tuple(name.decode("utf-8", "surrogateescape") for name in value.split(SEPARATOR))


def _encode_names(names: Iterable[str]) -> bytes:
    return SEPARATOR.join(name.encode("utf-8", "surrogateescape") for name in names)


# --- identity ---------------------------------------------------------------------------------------------------------


@frozen
class Identity:
    """A replica's own UUID and those of all members. `own` is `NO_ID` on the first child during initialization."""

    own: bytes
    everyone: tuple[bytes, ...]

    @classmethod
    def decode(cls, value: bytes) -> Identity:
        """A malformed value fits no position. It does not decode as absent, or the disk could be initialized again."""
        ids = _chunks(value, ID_BYTES) or [NO_ID]
        return cls(ids[0], tuple(ids[1:]))

    def encode(self) -> bytes:
        return self.own + b"".join(self.everyone)

    def at(self, child: int) -> bytes:
        """Return the UUID listed at this position, or `NO_ID`."""
        return self.everyone[child] if child < len(self.everyone) else NO_ID

    def fits(self, child: int) -> bool:
        """Return whether this identity lists its own UUID at this position."""
        return self.own != NO_ID and self.at(child) == self.own

    def lists_mutually(self, child: int, other: Identity, place: int) -> bool:
        """Return whether this identity fits `child`, `other` fits `place`, and each lists the other."""
        return self.fits(child) and other.fits(place) and self.at(place) == other.own and other.at(child) == self.own


# --- member list ------------------------------------------------------------------------------------------------------
# Each root stores the pending keys of all members, in the order of their UUIDs. A spec may reorder, extend or shorten
# that list.
#
# A replica missing from the spec misses every change, like an offline one, so the replicas in use must blame it. For
# example, someone takes one disk of a mirror on a trip and both disks are used separately. If neither blamed the other,
# both would look good afterwards although they differ.


def known_keys(children: Sequence[str], stored: Iterable[Sequence[str]]) -> tuple[str, ...]:
    """Return the pending keys to use for a spec's children.

    A child that the spec renames keeps its old key, because its blame is stored there and would otherwise be lost.
    `stored` holds the member lists of all roots read so far. If they name the children differently, one is from another
    mirror's disk, and the spec's names are used.
    """
    found = {_named_as_in(members, children) for members in stored if members}
    return found.pop() if len(found) == 1 else tuple(children)


def _named_as_in(members: Sequence[str], children: Sequence[str]) -> tuple[str, ...]:
    renamed = {place for place, key in enumerate(members) if key not in children}
    return tuple(
        members[number] if number in renamed and key not in members else key for number, key in enumerate(children)
    )


@frozen
class MemberOrder:
    """The positions of a spec's replicas in a stored member list. Empty if the two match exactly."""

    positions: tuple[int, ...] = ()
    """The position of each child of the spec, followed by those of the replicas missing from the spec."""
    unconfigured: tuple[str, ...] = ()
    """The pending keys of the replicas missing from the spec."""

    @classmethod
    def of(cls, children: Sequence[str], members: Sequence[str]) -> MemberOrder:
        """Match the keys of a spec's children against a member list.

        A child whose key is in the list has that position. Any other child is either:

        - a renamed replica, if the member at the same position is not in the spec; or
        - a new replica, which is placed after the end of the list.
        """
        if not members:
            return cls()
        missing = [place for place, key in enumerate(members) if key not in children]
        order, new = list[int](), len(members)
        for number, key in enumerate(children):
            if key in members:
                order.append(members.index(key))
            elif number in missing:
                order.append(number)
                missing.remove(number)
            else:
                order.append(new)
                new += 1
        if order == list(range(len(members))):
            return cls()
        return cls((*order, *missing), tuple(members[place] for place in missing))

    def in_spec_order(self, identity: Identity | None) -> Identity | None:
        if identity is None or not self.positions:
            return identity
        return Identity(identity.own, tuple(map(identity.at, self.positions)))

    def in_stored_order[T](self, each: Sequence[T]) -> tuple[T, ...]:
        """Reorder per-replica values from spec order."""
        if not self.positions:
            return tuple(each)
        return tuple(each[number] for number in sorted(range(len(each)), key=self.positions.__getitem__))


# --- solo runs --------------------------------------------------------------------------------------------------------
# A solo run is the latest range of generations that a replica passed while another was offline.
#
# With three replicas, a restored one may run alongside a peer that cannot detect the rollback, until its generation is
# as high as before. When the third replica returns, it has recorded a generation that the restored one passed without
# it. That is only possible if the number was issued twice, so the restored replica lacks the changes from the first
# time.
#
# Every run ever written remains true, so clients need no lock: at worst one shortens another's run.

type SoloRuns = Mapping[bytes, tuple[int, int]]
"""The first and last generation of each run, by the UUID prefix of the offline replica."""
_RUN = struct.Struct(f">{PREFIX_BYTES}sQQ")


def in_solo_run(runs: SoloRuns, disk: bytes, generation: int) -> bool:
    """Return whether this generation was passed without the disk that has this UUID."""
    first, last = runs.get(disk[:PREFIX_BYTES], (1, 0))
    return first <= generation <= last


def extend_solo_runs(runs: SoloRuns, offline: Collection[bytes], generation: int) -> SoloRuns:
    """Return the runs after a generation that the disks with the UUIDs `offline` missed."""
    prefixes = [disk[:PREFIX_BYTES] for disk in offline]
    return {
        disk: (runs[disk][0] if in_solo_run(runs, disk, generation - 1) else generation, generation)
        for disk in prefixes
    }


def _decode_runs(value: bytes) -> SoloRuns:
    return {disk: (first, last) for disk, first, last in map(_RUN.unpack, _chunks(value, _RUN.size)) if first}


def _encode_runs(runs: SoloRuns) -> bytes:
    return b"".join(_RUN.pack(disk, *run) for disk, run in runs.items()) or bytes(_RUN.size)


# --- generation tags --------------------------------------------------------------------------------------------------
# A copy of a whole volume has the same UUIDs, and passes the same generations with other changes. So each generation of
# a strict mirror has the random tag of the client that has advanced to it. A root stores the tags of its own latest
# generations, and that of the last one which it has recorded for each peer.
#
# Every tag ever written remains true, so clients need no lock: at worst one drops another's.

TAGS_VERSION = 1
OWN_TAGS_MAX = 12
"""The maximum number of a disk's own ranges, limited by xattr space. The oldest are dropped first."""
_TAG = struct.Struct(">III4s")


class TaggedRange(NamedTuple):
    """Consecutive generations of one disk that have the same tag."""

    disk: int
    """The CRC-32 of its UUID. The UUIDs of one mirror share a prefix."""
    first: int
    last: int
    tag: bytes


@frozen
class GenerationTags:
    ranges: tuple[TaggedRange, ...] = ()
    """Oldest first."""

    @classmethod
    def decode(cls, value: bytes) -> GenerationTags:
        chunks = _chunks(value[1:], _TAG.size) if value[0] == TAGS_VERSION else ()
        return cls(tuple(TaggedRange(*_TAG.unpack(each)) for each in chunks))

    def encode(self) -> bytes:
        return bytes([TAGS_VERSION]) + b"".join(_TAG.pack(*each) for each in self.ranges)

    def _of(self, disk: bytes) -> list[TaggedRange]:
        return [each for each in self.ranges if each.disk == zlib.crc32(disk)]

    def extended(
        self, members: Collection[bytes], own: bytes, passed: Mapping[bytes, int], tag: bytes
    ) -> GenerationTags:
        """Return the tags for the root of the disk `own`, after these disks have passed these generations."""
        ranges = list[TaggedRange]()
        for disk in members:
            known = self._of(disk)
            if 0 < (number := passed.get(disk, 0)) < 2**32:
                is_next = known and (known[-1].last, known[-1].tag) == (number - 1, tag)
                known.append(TaggedRange(zlib.crc32(disk), known.pop().first if is_next else number, number, tag))
            ranges += known[-OWN_TAGS_MAX:] if disk == own else known[-1:]
        return GenerationTags(tuple(ranges))

    def confirm(self, disk: bytes, witness: GenerationTags) -> bool | None:
        """Return whether these, a disk's own tags, include the last that a witness has for it. None if too old."""
        for recorded in witness._of(disk)[-1:]:
            for own in self._of(disk):
                if own.first <= recorded.last <= own.last:
                    return own.tag == recorded.tag
        return None


# --- predecessors -----------------------------------------------------------------------------------------------------
# Two disks are known to belong together by the UUID lists of their time. Once every replica of a mirror has been
# replaced, the original disks share no UUID with the current ones. Without a list of replaced disks, an original one
# that reappears would look like that of another mirror, and its old files might be taken for the right ones.

PREDECESSORS_MAX = 32
"""The maximum number of UUIDs, limited by xattr space. The oldest are dropped first."""


def add_predecessor(known: Iterable[Sequence[bytes]], replaced: bytes, current: Container[bytes]) -> tuple[bytes, ...]:
    """Merge the `known` lists and append `replaced`, which may be `NO_ID`. The `current` UUIDs are left out."""
    ids = dict.fromkeys(each for ids in (*known, (replaced,)) for each in ids if each != NO_ID and each not in current)
    return tuple(ids)[-PREDECESSORS_MAX:]


def _decode_predecessors(value: bytes) -> tuple[bytes, ...]:
    return tuple(each for each in _chunks(value, ID_BYTES) if each != NO_ID)


def _encode_predecessors(ids: Iterable[bytes]) -> bytes:
    return b"".join(ids) or NO_ID


# --- tombstones -------------------------------------------------------------------------------------------------------
# A tombstone maps the UUID of a removed or replaced replica to the last generation seen from it. If such a disk
# returns, its files are normally treated as earlier states of the volume and overwritten. But the surviving replica may
# itself have been restored from a backup, in which case the disk has writes that the volume never saw. A generation
# higher than the tombstone's reveals this.

type Tombstones = Mapping[bytes, int]
"""Generations by UUID prefix, newest last."""
TOMBSTONES_MAX = 8
"""The maximum number of tombstones. The oldest are dropped first."""
_TOMBSTONE = struct.Struct(f">{PREFIX_BYTES}sQ")


def add_tombstones(tombstones: Tombstones, leaving: Mapping[bytes, int]) -> Tombstones:
    """Add tombstones for `leaving`, a map from UUID to generation. An existing tombstone is not changed."""
    new = {disk[:PREFIX_BYTES]: number for disk, number in leaving.items() if disk != NO_ID}
    return dict([*tombstones.items(), *(each for each in new.items() if each[0] not in tombstones)][-TOMBSTONES_MAX:])


def may_have_unseen_writes(tombstones: Tombstones, disk: bytes, number: int, predecessors: Container[bytes]) -> bool:
    """Return whether a disk that returns with generation `number` may have writes that the volume never saw.

    That is so if its generation is higher than its tombstone's, or if the other replicas do not know the disk at all.
    Older releases wrote no tombstones, so the result is false if the roots have none.
    """
    last = tombstones.get(disk[:PREFIX_BYTES])
    return number > last if last is not None else bool(tombstones) and disk not in predecessors


def _decode_tombstones(value: bytes) -> Tombstones:
    return dict(map(_TOMBSTONE.unpack, _chunks(value, _TOMBSTONE.size)))


def _encode_tombstones(tombstones: Tombstones) -> bytes:
    return b"".join(_TOMBSTONE.pack(*each) for each in tombstones.items())


# --- resync marker ----------------------------------------------------------------------------------------------------

_ALL_BLAMED, _OUTDATED = b"all", b"behind"


@frozen
class ResyncMarker:
    """Marks a replica that must not serve without a complete one (see `membership.resync`)."""

    sources: tuple[str, ...] = ()
    """The names of the replicas from which it is resynced."""
    began_ns: int = 0
    """When the resync began, by the replica's clock. Objects finished by a heal have the source's older times.

    On a rolled-back disk that is not yet accepted, this is instead the root's ctime before the marker was set.
    """
    all_blamed: bool = False
    """Whether the others blame this replica for everything it may lack, so that an index heal completes it.

    Otherwise the whole tree must be compared.
    """
    is_outdated: bool = False
    """Whether the replica is only outdated: it was complete and has since missed changes."""

    @classmethod
    def decode(cls, value: bytes) -> ResyncMarker:
        """A malformed value is still a marker, so that damage cannot make an incomplete replica look complete."""
        kind, _, rest = value.partition(SEPARATOR)
        began, has_sources, sources = rest.partition(SEPARATOR)
        return cls(
            _decode_names(sources) if has_sources else (),
            int(began) if began.isdigit() and len(began) < 20 else 0,
            kind in (_ALL_BLAMED, _OUTDATED),
            kind == _OUTDATED,
        )

    def encode(self) -> bytes:
        kind = _OUTDATED if self.is_outdated else _ALL_BLAMED if self.all_blamed else b""
        return kind + SEPARATOR + _encode_names((str(self.began_ns), *self.sources))

    def renamed(self, old: Sequence[str], new: Sequence[str]) -> ResyncMarker:
        """Return the marker with each of the `old` names of its sources replaced by the `new` one."""
        sources = tuple(new[old.index(name)] if name in old else name for name in self.sources)
        return ResyncMarker(sources, self.began_ns, self.all_blamed, self.is_outdated)

    def needs_only(self, name: str) -> bool:
        """Return whether the replica is outdated and `name` is its only source."""
        return self.is_outdated and self.sources == (name,)


# --- tie-breaker ------------------------------------------------------------------------------------------------------

TIEBREAK_VERSION = 1
_TIEBREAK = struct.Struct(f">BBQ{ID_BYTES}s{ID_BYTES}s?Q")  # followed by the holder
HOLDER_BYTES_MAX = 128


class TiebreakKind(IntEnum):
    PAIRED = 1
    """The replica may serve alone once the ticket is spent on it."""
    WANTED = 2
    """Like `PAIRED`, and a client asks the ticket's host to do that."""
    GRANTED = 3
    FORCED = 4
    """Like `GRANTED`, but decided by the operator."""
    OVERRULED = 5
    """It had a grant, and so had the other replica, which prevails."""


@frozen
class Tiebreak:
    """Whether a replica of a strict pair may serve alone (see `strict.tiebreaker`)."""

    kind: TiebreakKind = TiebreakKind.PAIRED
    number: int = 0
    """The number of grants so far, including this one."""
    disk: bytes = NO_ID
    """The replica's UUID. The record is void on any other disk."""
    ticket: bytes = NO_ID
    is_durable: bool = False
    """Whether the ticket is in a file, and not in the memory of a process."""
    holder: str = ""
    """The user and host that have the ticket. Only reports use it."""
    forced_ns: int = 0
    """When the operator has forced the grant, by the clock of that command."""

    @property
    def is_granted(self) -> bool:
        return self.kind in (TiebreakKind.GRANTED, TiebreakKind.FORCED)

    @property
    def claim(self) -> tuple[int, int, int, bytes] | None:
        """The part that admission depends on."""
        return self.rank if self.is_granted or self.kind is TiebreakKind.OVERRULED else None

    @property
    def rank(self) -> tuple[int, int, int, bytes]:
        """Rule P7: of two grants the forced one prevails, or else the later. All clients break a tie alike."""
        return self.kind, self.forced_ns, self.number, self.disk

    @classmethod
    def decode(cls, value: bytes) -> Tiebreak:
        if len(value) < _TIEBREAK.size or value[0] != TIEBREAK_VERSION or value[1] not in TiebreakKind:
            return cls()
        _, kind, number, disk, ticket, is_durable, forced_ns = _TIEBREAK.unpack_from(value)
        holder = value[_TIEBREAK.size :][:HOLDER_BYTES_MAX].decode(errors="replace")
        return cls(TiebreakKind(kind), number % 2**63, disk, ticket, is_durable, holder, forced_ns)

    def encode(self) -> bytes:
        fields = self.kind, self.number, self.disk, self.ticket, self.is_durable, self.forced_ns
        return _TIEBREAK.pack(TIEBREAK_VERSION, *fields) + self.holder.encode(errors="replace")[:HOLDER_BYTES_MAX]


# --- heal history -----------------------------------------------------------------------------------------------------

UNDECIDED_MAX = 50
"""The maximum number of objects listed, since xattr space is limited."""
_TIMES = struct.Struct(">QQ")


@frozen
class History:
    """When the last volume-wide heal and the last scrub ended, in seconds since the epoch. 0 means never."""

    healed_at: int = 0
    compared_at: int = 0
    undecided: tuple[Gfid, ...] = ()
    """Objects whose copies differed, although no counter shows it. They may be equal by now."""

    @classmethod
    def decode(cls, value: bytes) -> History:
        if not (chunks := _chunks(value, GFID_BYTES)):
            return cls()
        healed_at, compared_at = _TIMES.unpack(chunks[0])
        return cls(healed_at, compared_at, tuple(map(Gfid, chunks[1:])))

    def encode(self) -> bytes:
        return _TIMES.pack(self.healed_at, self.compared_at) + b"".join(self.undecided[:UNDECIDED_MAX])


# --- conflict copies --------------------------------------------------------------------------------------------------
# Each item is stored as the directory's gfid, the length of the name, and the name.

type ConflictCopy = tuple[Gfid, bytes]
"""A directory, and the name of a conflict copy in it."""
EVERY = b""
"""A wildcard name for all conflict copies in a directory, which then has to be listed in full."""
CONFLICT_LIST_BYTES_MAX = 1024


def _encode_conflict_copies(copies: Iterable[ConflictCopy]) -> bytes:
    """While the list is too long, collapse the directory with the most names to `EVERY`; then drop the oldest items."""
    left = list(copies)
    while len(raw := b"".join(gfid + bytes([len(name)]) + name for gfid, name in left)) > CONFLICT_LIST_BYTES_MAX:
        if names := Counter(directory for directory, name in left if name != EVERY):
            ((largest, _),) = names.most_common(1)
            left = [(largest, EVERY), *(each for each in left if each[0] != largest)]
        else:
            left.pop()
    return raw


def _decode_conflict_copies(value: bytes) -> tuple[ConflictCopy, ...]:
    found, at = list[ConflictCopy](), 0
    while at + GFID_BYTES < len(value):
        name = at + GFID_BYTES + 1
        end = name + value[name - 1]
        if end <= len(value):
            found.append((Gfid(value[at : at + GFID_BYTES]), value[name:end]))
        at = end
    return tuple(found)


# --- the superblock and its fields ------------------------------------------------------------------------------------


@frozen
class Superblock:
    """The decoded root keys of one replica. A field that is absent, or was not requested, has its default."""

    identity: Identity | None = None
    members: tuple[str, ...] = ()
    """The pending keys of all members, including those missing from the spec, in the order of `identity`."""
    generations: Mapping[int, int] = field(factory=dict)
    """By position in `members`: this replica's own generation number, and those it has recorded for the others."""
    solo_runs: SoloRuns = field(factory=dict)
    predecessors: tuple[bytes, ...] = ()
    """The UUIDs of replaced disks, newest last."""
    tombstones: Tombstones = field(factory=dict)
    resync: ResyncMarker | None = None
    last_used_ns: int = 0
    """When the replica was last in use, by its own clock."""
    suspect: bool = False
    """Whether a mirror above has yet to heal what this one may have lost in an unclean shutdown."""
    history: History = field(factory=History)
    scrub_cursor: bytes = b""
    """The gfid that an interrupted scrub reached."""
    conflict_copies: tuple[ConflictCopy, ...] = ()
    """Where conflict copies were saved, newest first."""
    replica_rules: tuple[str, ...] = ()
    """The `replicate` rules that were last applied to all files (see `ReplicaCounts.stamp`)."""
    leaves: Mapping[str, int] = field(factory=dict)
    """The number of replicas behind each protocol client whose server has several. Only `status` uses it."""
    tags: GenerationTags = field(factory=GenerationTags)
    tiebreak: Tiebreak = field(factory=Tiebreak)

    @property
    def own_tiebreak(self) -> Tiebreak:
        """The record of the tie-breaker, unless it was stored for another disk."""
        return self.tiebreak if self.identity and self.identity.own == self.tiebreak.disk else Tiebreak()

    def has_retired(self, disk: bytes) -> bool:
        """Return whether this replica knows that the disk with this UUID was replaced or removed."""
        return disk in self.predecessors or disk[:PREFIX_BYTES] in self.tombstones


@frozen
class Field:
    """How one attribute of `Superblock` is stored."""

    name: str
    suffix: str
    decode: Callable[[bytes], Any]
    """It gets a non-empty value and never raises."""
    encode: Callable[[Any], bytes]
    probed: bool = False
    """Whether admission depends on it, so that the probe of a child requests it."""
    prefix: str = AFR_PREFIX

    def key(self, afr: str) -> str:
        return f"{self.prefix}{afr}{self.suffix}"


def _decode_rules(value: bytes) -> tuple[str, ...]:
    return tuple(host.fsdecode(value).split("\0"))


def _decode_leaves(value: bytes) -> dict[str, int]:
    version, *items = _decode_names(value)
    matches = [re.fullmatch(r"(.+)=([0-9]{1,6})", item) for item in items if version == "1"]
    return {match[1]: int(match[2]) for match in matches if match}


def _encode_leaves(counts: Mapping[str, int]) -> bytes:
    return _encode_names(["1", *(f"{name}={count}" for name, count in sorted(counts.items()))])


IDENTITY = Field("identity", ID_SUFFIX, Identity.decode, Identity.encode, probed=True)
GENERATIONS = Field("generations", GENERATION_SUFFIX, _decode_number, NUMBER.pack, probed=True)
"""The only field with several keys: one for each position, as in `trusted.afr.<afr>.0.volgraph-milestone`."""
FIELDS = (
    IDENTITY,
    Field("members", f".copies{ID_SUFFIX}", _decode_names, _encode_names, probed=True),
    GENERATIONS,
    Field("solo_runs", f".without{ID_SUFFIX}", _decode_runs, _encode_runs, probed=True),
    Field("predecessors", f".replaced{ID_SUFFIX}", _decode_predecessors, _encode_predecessors, probed=True),
    Field("tombstones", f".farewells{ID_SUFFIX}", _decode_tombstones, _encode_tombstones, probed=True),
    Field("resync", f".filling{ID_SUFFIX}", ResyncMarker.decode, ResyncMarker.encode, probed=True),
    Field("last_used_ns", f".used{ID_SUFFIX}", _decode_number, NUMBER.pack),
    Field("suspect", f".suspect{ID_SUFFIX}", bool, lambda _: b"1"),
    Field("history", f".history{ID_SUFFIX}", History.decode, History.encode),
    Field("scrub_cursor", f".compared{ID_SUFFIX}", bytes, bytes),
    Field("conflict_copies", f".versions{ID_SUFFIX}", _decode_conflict_copies, _encode_conflict_copies),
    Field("replica_rules", f".wanted{ID_SUFFIX}", _decode_rules, lambda rules: host.fsencode("\0".join(rules))),
    # Stored without `ID_SUFFIX`, so that it is never taken for the identity of another mirror.
    Field("leaves", f".leaves{GENERATION_SUFFIX}", _decode_leaves, _encode_leaves),
    Field("tags", f".tags{GENERATION_SUFFIX}", GenerationTags.decode, GenerationTags.encode, probed=True),
    # A key with this prefix is never compared or healed.
    Field("tiebreak", "", Tiebreak.decode, Tiebreak.encode, probed=True, prefix="trusted.glusterfs.volgraph-tiebreak."),
)
PROBED = tuple(each.name for each in FIELDS if each.probed)
_BY_NAME = {each.name: each for each in FIELDS}
_LONGEST_FIRST = sorted(FIELDS, key=lambda each: -len(each.suffix))
_GENERATION_KEY = re.compile(rf"{re.escape(AFR_PREFIX)}(.+)\.(0|[1-9][0-9]{{0,5}}){re.escape(GENERATION_SUFFIX)}", re.S)


def keys(afr: str, names: Iterable[str] = _BY_NAME, positions: Iterable[int] = ()) -> list[str]:
    """Return the xattr keys of the named fields, by default all. `generations` has one for each of `positions`."""
    found = list[str]()
    for each in map(_BY_NAME.__getitem__, names):
        found += [each.key(f"{afr}.{position}") for position in positions] if each is GENERATIONS else [each.key(afr)]
    return found


def request(afr: str, names: Iterable[str], positions: Iterable[int] = ()) -> dict[str, int]:
    """Return the xdata with which a lookup of the root requests these fields."""
    return dict.fromkeys(keys(afr, names, positions), 1)


def parse_key(key: str, siblings: Container[str] = ()) -> tuple[str, Field] | None:
    """Split a root key into its name and field. Return None if it is not a root key of an afr.

    Names may contain dots, so `trusted.afr.a.history.volgraph-id` is the history of mirror `a` if its identity is among
    the `siblings`, the other keys of the same root. Otherwise it is the identity of mirror `a.history`.
    """
    for each in _LONGEST_FIRST:
        name = key.removeprefix(each.prefix).removesuffix(each.suffix)
        if name and key == each.key(name) and (each in (IDENTITY, GENERATIONS) or IDENTITY.key(name) in siblings):
            return name, each
    return None


def is_key_of(afr: str, key: str) -> bool:
    """Return whether a root key is in the superblock of this mirror."""
    generation = _GENERATION_KEY.fullmatch(key)
    return key in keys(afr) or (generation is not None and generation[1] == afr)


def decode(afr: str, xattrs: Xdata | None) -> Superblock:
    """Decode the superblock of the named afr from the xattrs of a root."""
    values = _values(xattrs)
    fields = {each.name: each.decode(values[key]) for each in FIELDS if (key := each.key(afr)) in values}
    matches = [found for key in values if (found := _GENERATION_KEY.fullmatch(key)) and found[1] == afr]
    fields[GENERATIONS.name] = {int(found[2]): GENERATIONS.decode(values[found[0]]) for found in matches}
    return Superblock(**fields)


def encode(afr: str, **fields: Any) -> dict[str, bytes]:
    """Return the xattrs for these values of `Superblock` attributes. A brick stores them in the given order."""
    xattrs = dict[str, bytes]()
    for name, value in fields.items():
        each = _BY_NAME[name]
        values = value if each is GENERATIONS else {0: value}
        xattrs.update(zip(keys(afr, [name], values), map(each.encode, values.values()), strict=True))
    return xattrs


def identities(xattrs: Xdata | None, afr: str = "") -> dict[str, Identity]:
    """Return all identities on a root by mirror name: a brick may be in several mirrors, nested or in succession.

    The keys of the mirror `afr` are recognized even without its identity, which a new disk gets last.
    """
    values = _values(xattrs)
    siblings = {*values, IDENTITY.key(afr)}
    found = {}
    for key, value in values.items():
        if (parsed := parse_key(key, siblings)) is not None:
            name, stored_field = parsed
            if stored_field is IDENTITY:
                found[name] = Identity.decode(value)
    return found


def mirror_labels(xattrs: Xdata | None) -> dict[str, Label]:
    """Return the label of each mirror that has used a root, by the mirror's name."""
    labels, marker = {}, ModeMarker.read(xattrs)
    for afr, identity in identities(xattrs).items():
        stored, ids = decode(afr, xattrs), identity.everyone
        names = tuple(key.removeprefix(AFR_PREFIX) for key in stored.members)
        if ids:
            labels[afr] = Label(
                ids[0] if identity.own == NO_ID else identity.own,
                ids,
                names if len(names) == len(ids) else ("",) * len(ids),
                generation=max(stored.generations.values(), default=0),
                used_ns=stored.last_used_ns,
                retired=(*stored.predecessors, *stored.tombstones),
                replicate=next((each for each in stored.replica_rules if ":" in each), ""),
                is_strict=marker is not None and marker.mirror == afr,
            )
    return labels


def _values(xattrs: Xdata | None) -> dict[str, bytes]:
    items = (xattrs or {}).items()
    return {key: bytes(value) for key, value in items if isinstance(value, (bytes, bytearray, memoryview)) and value}


@frozen
class Root:
    """Access to the superblock on one child. Errors of the child propagate."""

    node: Translator
    call: Call
    afr: str

    async def load(self, *names: str, positions: Iterable[int] = ()) -> Superblock:
        """Read the named fields with one lookup. `positions` selects the `generations`."""
        reply = await self.node.lookup(self.call.with_xdata(request(self.afr, names, positions)), ROOT_LOC)
        return decode(self.afr, reply.xdata)

    async def store(self, *, sync: bool = False, flags: int = 0, **fields: Any) -> None:
        """Write these fields with one setxattr, and with `sync` make them durable."""
        await self.node.setxattr(self.call, ROOT_LOC, encode(self.afr, **fields), flags)
        if sync:
            await synced(self.node)

    async def erase(self, name: str, position: int = 0) -> None:
        """Remove a field, or one of the `generations`. Raise ENODATA if it is absent."""
        (key,) = keys(self.afr, [name], [position])
        await self.node.removexattr(self.call, ROOT_LOC, key)

    async def update_generations(self, kind: XattropKind, numbers: Mapping[int, int]) -> Mapping[int, int]:
        """Apply an atomic xattrop to generation numbers, by position, and return the numbers in its reply."""
        reply = await self.node.xattrop(self.call, ROOT_LOC, kind, encode(self.afr, generations=numbers))
        found = decode(self.afr, reply.values).generations
        return {position: found.get(position, 0) for position in numbers}
