"""The unsynced changes of a memory brick, and the states that a power loss may leave.

A power loss leaves a state that a journaling file system could leave:

- An object's attributes and xattrs form one block, which holds a state that they had at some point.
- Each write to a file persists or is lost independently of the others.
- A change to directory entries, including a rename, is atomic.
- Changes to directory entries persist in any order that respects their dependencies. A name is reused only after its
  previous object has left it. A directory is removed only after its entries. No object is moved into a directory that
  does not exist yet. Directory renames persist in order.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Literal, TypeAlias

import attrs

from volgraph.graph import Stat
from volgraph.graph.lazy_attrs import define

from .inode import Inode
from .sparse import SparseBytes

Keep: TypeAlias = Literal["all", "synced", "prefix", "subset", "torn", "sizes"]
"""Which unsynced changes survive a crash:

- `all`: every one, as when only the process is killed
- `synced`: none
- `prefix`: those up to a random point
- `subset`: a random subset that can persist without the others
- `torn`: those up to the middle of a write
- `sizes`: all, but some files have grown without their data
"""

JOURNAL_MAX = 65536
"""The maximum number of unsynced changes. Beyond it the oldest half becomes durable, as with background writeback."""

Place: TypeAlias = tuple[Inode, bytes, Inode]
"""A directory, a name in it, and the object that has this name."""


@define(eq=False)
class Contents:
    """A change to a file's contents, applied as `how(contents, *args)`."""

    inode: Inode
    how: Callable[..., None]
    args: tuple[Any, ...]

    @property
    def inodes(self) -> tuple[Inode, ...]:
        return (self.inode,)

    @property
    def is_write(self) -> bool:
        return self.how is SparseBytes.write

    def apply(self) -> None:
        assert self.inode.durable is not None
        self.how(self.inode.durable.contents, *self.args)

    def apply_torn(self, length: int) -> None:
        """Apply only the first bytes of a write."""
        offset, data = self.args
        attrs.evolve(self, args=(offset, data[:length])).apply()

    def apply_size(self) -> None:
        """Extend the file without the write's data. The range reads as zeros or as the old bytes."""
        assert self.inode.durable is not None
        offset, data = self.args
        self.inode.durable.contents.extend(offset + len(data))


@define(eq=False)
class Block:
    """A snapshot of an object's attributes and xattrs."""

    inode: Inode
    st: Stat
    xattrs: dict[str, bytes]

    @property
    def inodes(self) -> tuple[Inode, ...]:
        return (self.inode,)

    def apply(self) -> None:
        assert self.inode.durable is not None
        self.inode.durable.st, self.inode.durable.xattrs = self.st, self.xattrs


@define(eq=False)
class Names:
    """The directory entries that one atomic change removed and added."""

    gone: Sequence[Place]
    come: Sequence[Place]

    @property
    def inodes(self) -> tuple[Inode, ...]:
        """The directories whose entries changed."""
        return tuple(directory for directory, _, _ in (*self.gone, *self.come))

    @property
    def directories(self) -> tuple[Inode, ...]:
        """The directories that the changed entries refer to."""
        return tuple(inode for _, _, inode in (*self.gone, *self.come) if inode.is_dir)

    @property
    def removed(self) -> tuple[Inode, ...]:
        """The directories that lost their name without gaining another."""
        stays = {id(inode) for _, _, inode in self.come}
        return tuple(inode for _, _, inode in self.gone if inode.is_dir and id(inode) not in stays)

    def apply(self) -> None:
        for directory, name, inode in self.gone:
            assert directory.durable is not None
            if directory.durable.names.get(name) is inode:
                del directory.durable.names[name]
        for directory, name, inode in self.come:
            assert directory.durable is not None
            directory.durable.names[name] = inode


Change: TypeAlias = Contents | Block | Names


class Journal:
    """The changes that a power loss may lose, oldest first."""

    def __init__(self) -> None:
        self.changes: list[Change] = []

    def add(self, change: Change) -> None:
        self.changes.append(change)
        if len(self.changes) > JOURNAL_MAX:
            oldest = self.changes[: JOURNAL_MAX // 2]
            del self.changes[: JOURNAL_MAX // 2]
            _apply(oldest)

    def synced(self, inodes: Iterable[Inode]) -> None:
        """Drop the changes of inodes that were just pinned, because they can no longer be lost."""
        pinned = {id(inode) for inode in inodes}
        self.changes = [change for change in self.changes if not any(id(inode) in pinned for inode in change.inodes)]

    def lose(self, keep: Keep, rng: random.Random) -> None:
        """Simulate a power loss: apply the surviving changes to the durable states, and clear the journal."""
        changes, self.changes = self.changes, []
        if keep == "prefix":
            _apply(changes[: rng.randint(0, len(changes))])
        elif keep == "subset":
            _apply(possible(changes, [rng.random() < 0.5 for _ in changes]))
        elif keep == "torn":
            _tear(changes, rng)
        elif keep == "sizes":
            _grow(changes, rng)


def _apply(changes: Iterable[Change]) -> None:
    for change in changes:
        change.apply()


def _tear(changes: Sequence[Change], rng: random.Random) -> None:
    """Apply all changes up to a random write, and the first bytes of that write."""
    writes = [at for at, change in enumerate(changes) if isinstance(change, Contents) and change.is_write]
    if not writes:
        _apply(changes[: rng.randint(0, len(changes))])
        return
    at = rng.choice(writes)
    _apply(changes[:at])
    last = changes[at]
    assert isinstance(last, Contents)
    last.apply_torn(rng.randrange(len(last.args[1])))


def _grow(changes: Sequence[Change], rng: random.Random) -> None:
    """Apply all changes, but for a random subset of the writes only extend the file."""
    for change in changes:
        if isinstance(change, Contents) and change.is_write and rng.random() < 0.5:
            change.apply_size()
        else:
            change.apply()


def possible(changes: Sequence[Change], wanted: Sequence[bool]) -> list[Change]:
    """Return those of the `wanted` changes that can persist without the others."""
    lost: set[Any] = set()
    kept: list[Change] = []
    for change, chosen in zip(changes, wanted, strict=True):
        if isinstance(change, Names):
            if not chosen or _needs(change) & lost:
                lost |= _provides(change)
                continue
        elif not chosen:
            continue
        kept.append(change)
    return kept


def _needs(change: Names) -> set[Any]:
    """Return the preconditions of a change. It can survive only if none of them is lost."""
    needs: set[Any] = {(id(directory), name) for directory, name, _ in (*change.gone, *change.come)}
    needs |= {("made", id(directory)) for directory in change.inodes}
    needs |= {("emptied", id(directory)) for directory in change.removed}
    needs |= {inode.gfid for _, _, inode in change.come}
    if change.directories:
        needs.add("tree")
    return needs


def _provides(change: Names) -> set[Any]:
    """Return the preconditions of later changes that are lost if this change is lost."""
    provides: set[Any] = {(id(directory), name) for directory, name, _ in (*change.gone, *change.come)}
    provides |= {("emptied", id(directory)) for directory in change.inodes}
    provides |= {("made", id(inode)) for _, _, inode in change.come if inode.is_dir}
    provides |= {inode.gfid for _, _, inode in change.gone}  # two objects must never share a gfid
    if change.directories:
        provides.add("tree")
    return provides
