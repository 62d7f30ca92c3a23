"""The heal report: the result of a heal, for callers and for display."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping

from volgraph.graph import Gfid, Iatt
from volgraph.graph._attrs import define, field, frozen


class NamedPath(bytes):
    """A path as bytes, since names on a brick need not be text.

    It also compares equal to its text: `item.path == "/photos"`.
    """

    __slots__ = ()
    __hash__ = bytes.__hash__

    def __eq__(self, other: object) -> bool:
        return bytes.__eq__(self, os.fsencode(other) if isinstance(other, str) else other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    def __str__(self) -> str:
        return os.fsdecode(self)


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


DAMAGED_ON = "damaged on the disk of"
"""The prefix of the reason for an object that a replica's file system cannot read."""
MOVED_ELSEWHERE = "the directory that it moved to must be healed first"
NOWHERE_WHOLE = "no disk has the whole file"
"""The reason for a split-brain in which only partial copies of a file are left."""
KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


@define
class Conflict:
    """A split-brain: versions of which none is known to be right.

    `name` is an entry of the directory that the item refers to. It is empty if the conflict concerns the object itself.
    """

    reason: str
    versions: tuple[Version, ...] = ()
    name: bytes = b""

    @classmethod
    def between(cls, reason: str, copies: Mapping[str, Iatt], name: bytes = b"") -> Conflict:
        return cls(reason, tuple(Version.of(copy, iatt) for copy, iatt in copies.items()), name)


def difference(one: str, first: Iatt, two: str, second: Iatt) -> str:
    """Describe the first difference in owner or mode between two copies. Return "" if there is none."""
    if (first.uid, first.gid) != (second.uid, second.gid):
        return f"it belongs to {first.uid}:{first.gid} on {one}, to {second.uid}:{second.gid} on {two}"
    if first.mode != second.mode and not first.is_symlink:
        return f"its mode is {first.mode & 0o7777:o} on {one}, {second.mode & 0o7777:o} on {two}"
    return ""


@frozen
class NameChange:
    """An entry that a heal removed from the replica `copy`, or restored from it because no other had it.

    `path` is relative to the healed directory.
    """

    copy: str
    path: bytes


@define
class HealItem:
    """The report on one object that has changelog counters or is in split-brain.

    - `blamed` are the children that missed something, and `sources` those that have everything.
    - `reason` says why the object is not healed, and `conflicts` what the operator has to decide.
    - `removed` are entries that the volume had removed while a replica was offline. `came_back` are restored entries
      that may have been removed on the other replicas.
    - `path` is known to an afr only if it has healed all ancestors too. Otherwise `Volume` fills it in.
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


@define
class HealReport:
    """The results of a heal, by outcome.

    `pending` objects are waiting, usually for an offline child. `split_brain` objects need the operator's decision, and
    `failed` ones hit an error. `unlisted` counts healed objects that are not in `healed`, since a background heal
    limits the length of that list.
    """

    healed: list[HealItem] = field(factory=list)
    pending: list[HealItem] = field(factory=list)
    split_brain: list[HealItem] = field(factory=list)
    failed: list[HealItem] = field(factory=list)
    unlisted: int = 0

    def __repr__(self) -> str:
        """Return counts only, for use in a notebook: a returning replica may have missed thousands of files."""
        left = f"{len(self.pending):,} pending, {len(self.split_brain):,} in conflict, {len(self.failed):,} failed"
        return f"<HealReport: {len(self.healed) + self.unlisted:,} healed, {left}>"

    def add(self, other: HealReport) -> None:
        self.healed += other.healed
        self.pending += other.pending
        self.split_brain += other.split_brain
        self.failed += other.failed
        self.unlisted += other.unlisted

    @property
    def items(self) -> list[HealItem]:
        return [*self.healed, *self.pending, *self.split_brain, *self.failed]

    @property
    def clean(self) -> bool:
        """Whether nothing is left to heal."""
        return not (self.pending or self.split_brain or self.failed)

    @property
    def waits_for_repair(self) -> bool:
        """Whether nothing is left to heal except damaged objects, which the other replicas have journaled."""
        return not (self.pending or self.split_brain) and all(item.damaged for item in self.failed)
