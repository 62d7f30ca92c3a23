"""The result of a heal, for callers and for people."""

from __future__ import annotations

import os
import stat
from collections.abc import Mapping

from volgraph.graph import Gfid, Iatt
from volgraph.graph.lazy_attrs import define, field, frozen


class NamedPath(bytes):
    """A path as bytes, because names on a brick need not be text. It also equals its text: `item.path == "/photos"`."""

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
    """What one copy has. `size` is in bytes, `mtime_ns` is the time of the last change of the contents, `kind` is file,
    directory, symlink or special file; or `file on SET` for a link to a file on another set of a GlusterFS cluster."""

    copy: str
    size: int
    mtime_ns: int
    kind: str = "file"

    @classmethod
    def of(cls, copy: str, iatt: Iatt) -> Version:
        return cls(copy, iatt.size, iatt.mtime_ns, KINDS.get(iatt.kind, "special file"))


DAMAGED_ON = "damaged on the disk of"
"""How the reason begins for an object that the file system of a copy cannot read."""
MOVED_ELSEWHERE = "the directory that it moved to must be healed first"
NOWHERE_WHOLE = "no disk has the whole file"
"""Why a person decides about a file of which only parts are left."""
KINDS = {stat.S_IFREG: "file", stat.S_IFDIR: "directory", stat.S_IFLNK: "symlink"}


@define
class Conflict:
    """Versions of which none is known to be right. `name` is a name in the directory that the item is about. It is
    empty if the conflict is about the object itself."""

    reason: str
    versions: tuple[Version, ...] = ()
    name: bytes = b""

    @classmethod
    def between(cls, reason: str, copies: Mapping[str, Iatt], name: bytes = b"") -> Conflict:
        return cls(reason, tuple(Version.of(copy, iatt) for copy, iatt in copies.items()), name)


def difference(one: str, first: Iatt, two: str, second: Iatt) -> str:
    """The first difference in owner or mode between two copies, for people; empty if there is none."""
    if (first.uid, first.gid) != (second.uid, second.gid):
        return f"it belongs to {first.uid}:{first.gid} on {one}, to {second.uid}:{second.gid} on {two}"
    if first.mode != second.mode and not first.is_symlink:
        return f"its mode is {first.mode & 0o7777:o} on {one}, {second.mode & 0o7777:o} on {two}"
    return ""


@frozen
class NameChange:
    """A name that a heal has taken from the copy, or that came back from it: no other copy had it. `path` begins at the
    directory that was healed."""

    copy: str
    path: bytes


@define
class HealItem:
    """One object that bears marks, or is in conflict. `blamed` are the children that missed something, `sources` those
    that have everything.

    `reason` says why the object is not healed, and `conflicts` what a person has to decide. `removed` are names that
    the volume had removed while a copy was away; `came_back` those that may have been removed on the others. An afr
    knows `path` only if it has healed all directories above. Otherwise `Volume` fills it in. `damaged` are the copies
    whose disk finds the object damaged: a person has to repair that disk first.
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
    """`pending` waits, mostly for a child that is down; `split_brain` waits for a person's decision; `failed` met an
    error. `unlisted` counts what was healed and is not in `healed`: a healer in the background keeps no long lists."""

    healed: list[HealItem] = field(factory=list)
    pending: list[HealItem] = field(factory=list)
    split_brain: list[HealItem] = field(factory=list)
    failed: list[HealItem] = field(factory=list)
    unlisted: int = 0

    def __repr__(self) -> str:
        """Short, as people see it in a notebook: a disk that is back may have missed thousands of files."""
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
        """Nothing is left to heal."""
        return not (self.pending or self.split_brain or self.failed)

    @property
    def waits_for_repair(self) -> bool:
        """Nothing is left to heal, but for what a disk finds damaged. The other copies have that on record."""
        return not (self.pending or self.split_brain) and all(item.damaged for item in self.failed)
