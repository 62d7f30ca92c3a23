"""The data that `Healable` nodes take and return: heal requests, reports and statistics."""

import errno
import math
import stat
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from enum import StrEnum
from typing import Self

from attrs import define, field, frozen

from . import host
from .types import Gfid, Iatt

# --- reports ----------------------------------------------------------------------------------------------------------


class NamedPath(bytes):
    """A path as bytes, since names on a brick need not be text.

    It also compares equal to its text: `item.path == "/photos"`.
    """

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        return bytes.__eq__(self, host.fsencode(other) if isinstance(other, str) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __str__(self) -> str:
        return host.fsdecode(self)


@define
class Version:
    """One replica's version of an object.

    `size` is in bytes, and `mtime_ns` is the modification time. `kind` is file, directory, symlink or special file; or
    `file on SET` for a link to a file on another replica set of a GlusterFS cluster.
    """

    copy: str
    size: int
    mtime_ns: int
    kind: str = "file"

    @classmethod
    def of(cls, copy: str, iatt: Iatt) -> Version:
        return cls(copy, iatt.size, iatt.mtime_ns, KINDS.get(iatt.kind, "special file"))


KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


@define
class Conflict:
    """A split-brain: versions of which none is known to be right.

    `name` is an entry of the directory that the item refers to. It is empty if the conflict concerns the object itself.
    `metadata` is true if the versions differ only in owner, mode or other attributes.
    If a version consists of several entries, as a database and its log do, `files` has their names for each replica.
    """

    reason: str
    versions: tuple[Version, ...] = ()
    name: bytes = b""
    metadata: bool = False
    files: Mapping[str, tuple[bytes, ...]] = field(factory=dict)

    @classmethod
    def between(cls, reason: str, copies: Mapping[str, Iatt], name: bytes = b"", metadata: bool = False) -> Conflict:
        return cls(reason, tuple(Version.of(copy, iatt) for copy, iatt in copies.items()), name, metadata)


@frozen
class NameChange:
    """An entry that a heal removed from the replica `copy`, or restored from it because no other had it.

    `path` is relative to the healed directory.
    """

    copy: str
    path: bytes


class HealCode(StrEnum):
    """The reasons for an unhealed object that code acts on."""

    NONE = ""
    DAMAGED = "damaged"
    """A replica's file system cannot read the object."""
    BLOCKED = "blocked"
    """Another directory must be healed first, because an entry has to move there."""
    UNSUPPORTED = "unsupported"
    """The item stands for a whole node, which does not implement `Healable`."""


@define
class HealItem:
    """The report on one object that needed a heal. Only `gfid` is required.

    - `blamed` are the children that missed something, and `sources` those that have everything.
    - `reason` tells people why the object is not healed, or what its heal has found and where it has set a copy aside.
      Code acts on `code`, and on `errors`: the errnos that the heal met, each with the name of the replica, or ""
      if that is unknown.
    - `conflicts` is what the operator has to decide.
    - `removed` are entries that the volume had removed while a replica was offline. `came_back` are restored entries
      that may have been removed on the other replicas.
    - `path` may be left out, since an object does not record it. `Volume` then fills it in. After a heal of a large
      volume it may stay None for a healed or pending file, whose path would take a search.
    - `damaged` are the replicas whose file system reports the object as damaged. The operator must repair those disks
      first.
    """

    gfid: Gfid
    blamed: tuple[str, ...] = ()
    sources: tuple[str, ...] = ()
    reason: str = ""
    path: bytes | None = None
    conflicts: tuple[Conflict, ...] = ()
    removed: tuple[NameChange, ...] = ()
    came_back: tuple[NameChange, ...] = ()
    damaged: tuple[str, ...] = ()
    code: HealCode = HealCode.NONE
    errors: tuple[tuple[str, int], ...] = ()


@define
class HealReport:
    """The results of a heal, by outcome.

    `pending` objects are waiting, usually for an offline child. `split_brain` objects need the operator's decision, and
    `failed` ones hit an error. `unlisted` counts healed objects that are not in `healed`, since a background heal
    limits the length of that list. `uncompared` names the replicas, disks and subtrees that were offline or quarantined
    during any part of a scrub. `leftovers` are the paths that a scrub found with the temporary names of an fsspec
    transaction. It never removes them, and they do not affect `clean`.
    """

    healed: list[HealItem] = field(factory=list)
    pending: list[HealItem] = field(factory=list)
    split_brain: list[HealItem] = field(factory=list)
    failed: list[HealItem] = field(factory=list)
    unlisted: int = 0
    uncompared: list[str] = field(factory=list)
    leftovers: list[bytes] = field(factory=list)

    def __repr__(self) -> str:
        """Return counts only, for use in a notebook: a returning replica may have missed thousands of files."""
        left = f"{len(self.pending):,} pending, {len(self.split_brain):,} in conflict, {len(self.failed):,} failed"
        uncompared = f"; not compared: {', '.join(self.uncompared)}" if self.uncompared else ""
        return f"<HealReport: {len(self.healed) + self.unlisted:,} healed, {left}{uncompared}>"

    def add(self, other: HealReport) -> None:
        """Merge another report into this one."""
        self.healed += other.healed
        self.pending += other.pending
        self.split_brain += other.split_brain
        self.failed += other.failed
        self.unlisted += other.unlisted
        self.uncompared = sorted({*self.uncompared, *other.uncompared})
        self.leftovers += other.leftovers

    @property
    def items(self) -> list[HealItem]:
        """All items: healed, pending, in split-brain and failed."""
        return [*self.healed, *self.pending, *self.split_brain, *self.failed]

    @property
    def clean(self) -> bool:
        """Whether nothing is left to heal, and a scrub has compared every replica. Bit rot leaves no other trace."""
        return not (self.pending or self.split_brain or self.failed or self.uncompared)

    @property
    def waits_for_repair(self) -> bool:
        """Whether nothing is left to heal except damaged objects, which the other replicas have journaled."""
        return not (self.pending or self.split_brain) and all(item.damaged for item in self.failed)


# --- requests ---------------------------------------------------------------------------------------------------------

SOURCE = "source="
RULES = ("newest", "largest", "majority")
RULE_FORMS = f"{SOURCE}CHILD, {', '.join(RULES[:-1])} or {RULES[-1]}"
GLUSTERFS_RULES = {"mtime": "newest", "ctime": "newest", "size": "largest", "none": ""}
"""Maps the values of GlusterFS's option favorite-child-policy to the rules here."""


def invalid_rule(text: str, children: Collection[str]) -> OSError:
    """Return the EINVAL error for a text that selects no version, listing the valid forms."""
    names = ", ".join(children) or "none"
    return OSError(errno.EINVAL, f"'{text}' selects no version: use {RULE_FORMS}; the children are {names}")


@frozen
class Resolution:
    """The operator's choice between the versions of a conflict.

    The version of the child `source` wins or, if that is empty, the one that `rule` selects: one of `RULES`. The other
    versions are saved as conflict copies, unless `discard` is set.
    """

    rule: str = ""
    source: str = ""
    discard: bool = False

    @classmethod
    def parse(cls, text: str, children: Collection[str], discard: bool = False) -> Self:
        """Parse a rule. An empty one decides nothing. Raise EINVAL if it is invalid."""
        text = GLUSTERFS_RULES.get(text, text)
        if text in RULES or not text:
            return cls(text, "", discard)
        source = text.removeprefix(SOURCE)
        if source == text or source not in children:
            raise invalid_rule(text, children)
        return cls("", source, discard)

    @property
    def decides(self) -> bool:
        return bool(self.rule or self.source)


type Progress = Callable[[HealReport], object]


def _ignore(report: HealReport) -> None:
    """Report no progress."""


@frozen
class HealRequest:
    """What to heal. The default is everything that is known to be pending.

    A simple mirror needs to read only `verify`: it may heal more than it is asked to, and it may leave every conflict.
    """

    verify: bool = False
    """Compare everything in scope, including contents, and not only what is known to be pending."""
    scope: Mapping[Gfid, bytes] | None = None
    """The objects to heal, parents first, or None for all. A value other than b"" limits a directory to that entry."""
    resolve: Resolution | None = None
    """How to resolve the `conflicts`, and those that `verify` finds."""
    conflicts: Sequence[Gfid] = ()
    """Objects that were found in conflict earlier. They may have no pending counters, so they must be compared."""
    unfinished: Sequence[Gfid] = ()
    """Likewise, objects that an earlier comparison could not heal."""
    changed_below: Sequence[Gfid] = ()
    """Objects that a lower mirror has healed. That can change what one child shows, and leaves no pending counter."""
    rate: float = math.inf
    """The limit on copying and comparing, in bytes per second."""
    background: bool = False
    """This is a scheduled scrub. No caller waits for it, so clients should barely notice it."""
    progress: Progress = _ignore
    """May be called with parts of the result as soon as they are known."""


# --- statistics for `status` ------------------------------------------------------------------------------------------


@frozen
class Backlog:
    """What one mirror has to heal, in numbers.

    - `pending`: the total number of objects.
    - `conflicts`: how many of them need the operator's decision.
    - `unfinished`: how many were being changed when a process was killed, so that no replica is blamed.
    - `missed`: by replica name, how many objects it has missed.
    - `lacks`: by replica name, how many bytes of file data it lacks.
    - `removes`: by replica name, how many entries a heal will remove, as far as that is cheap to find.
    - `damaged`: by replica name, the paths that its file system cannot read.
    - `failure`: why nothing could be counted, or "".
    - `parked`: how many removed objects still take space. They need no heal.
    - `partial`: how many of the pending objects have no complete, current copy online.
    """

    pending: int = 0
    conflicts: int = 0
    unfinished: int = 0
    missed: Mapping[str, int] = field(factory=dict)
    lacks: Mapping[str, int] = field(factory=dict)
    removes: Mapping[str, int] = field(factory=dict)
    damaged: Mapping[str, Sequence[str]] = field(factory=dict)
    failure: str = ""
    parked: int = 0
    partial: int = 0
    _salvageable: Mapping[str, int] = field(factory=dict, kw_only=True, repr=False)
    """By replica name, the number of inspected `partial` files of which it has every acknowledged write."""

    @classmethod
    def of(cls, report: HealReport) -> Backlog:
        """Count the unhealed objects of a report."""
        waiting = (*report.pending, *report.failed)
        missed = Counter(name for item in waiting for name in item.blamed)
        return cls(len(waiting) + len(report.split_brain), len(report.split_brain), missed=dict(missed))


@frozen
class HealProgress:
    """The progress of a running heal, counted in objects (files, directories and so on)."""

    done: int
    total: int
    """The objects known so far. More may be found during the heal."""
    seconds_left: float | None = None
    """None if there is no estimate."""
    begun: float = 0.0
    """The completed fraction of the large files now being healed: 0.5 is half a file."""
    bytes: int = 0
    """The bytes copied and compared so far."""
    fills: bool = False
    """A new replica is being filled. Most objects are then discovered late, so `total` and `percent` mean little."""

    @property
    def percent(self) -> int:
        """The percentage done. It is 100 only when nothing is left."""
        return min(100, int(100 * (self.done + self.begun) / self.total)) if self.total else 100


@frozen
class HealHistory:
    """What a mirror remembers of earlier heals. Times are in seconds since the epoch, or None if unknown."""

    healed_at: float | None = None
    """When the last heal ended."""
    compared_at: float | None = None
    """When the last comparison of all files ended."""
    last_change: float | None = None
    """While a replica is missing: when the others were last changed, or compared with all replicas."""
    leaves: tuple[tuple[str, int], ...] = ()
    """The counts above 1 that `Healable.record_leaves` has stored, by the name of a protocol client."""
