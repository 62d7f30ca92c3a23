"""A model of the states in which a power loss may leave a disk.

It describes a journaling file system that persists no more than it must. A `Log` records, in order, the changes made by
each system call of a brick, and which of them were synced. A crash preserves all synced changes, and any subset of the
others that these rules allow:

- Changes to the same directory entry, attribute or file size persist in order: a later one requires the earlier.
- An entry persists only together with the attributes (mode, owner, xattrs, symlink target) that its object had when the
  entry was created, but it does not require the object's data. Metadata is journaled in order; data is not.
- A rename is atomic, as are a link, an unlink and a mkdir.
- The removal of a directory persists only after the removal of its entries.
- The size may persist without the data, which then reads as zeros, and the last write may be torn.
- The sidecar database is at one of its commits, no older than the last synced one.

fsync of a file makes its data, size and attributes durable; fdatasync, its data and size; syncfs, everything. fsync of
a directory makes its entries and attributes durable, but of the objects in it only what the second rule requires. After
a failed fsync, no later fsync persists the data that it covered, because Linux marks those pages clean.
"""

from __future__ import annotations

import itertools
import random
import stat as mode_bits
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from typing import Any, TypeAlias

import attrs

ROOT = 0
"""The object number of the brick's root directory."""

Key: TypeAlias = tuple[Any, ...]
"""Identifies what a change modifies.

One of ("name", directory, name), ("attribute", object, which), ("size", object), ("data", object, offset) or
("database",).
"""


@attrs.frozen
class Born:
    """An object's initial state, right after the call that created it. `mode` includes the file type bits."""

    mode: int
    owner: tuple[int, int] = (0, 0)
    target: bytes = b""
    device: int = 0

    @property
    def is_dir(self) -> bool:
        return mode_bits.S_ISDIR(self.mode)


@attrs.frozen
class Snapshot:
    """A copy of the sidecar database.

    Its rows refer to objects by the inode numbers they had at the time. `inodes` maps those to object numbers.
    """

    data: bytes
    inodes: dict[int, int] = attrs.field(eq=False)


@attrs.define(eq=False)
class Image:
    """The contents of a disk."""

    objects: dict[int, Born]
    entries: dict[tuple[int, bytes], int] = attrs.field(factory=dict)
    attributes: dict[tuple[int, str], Any] = attrs.field(factory=dict)
    data: dict[int, bytes] = attrs.field(factory=dict)
    database: Snapshot | None = None

    def copy(self) -> Image:
        return Image(self.objects, dict(self.entries), dict(self.attributes), dict(self.data), self.database)

    def apply(self, changes: Mapping[Key, Any], torn: bool = False) -> None:
        for key, value in changes.items():
            kind = key[0]
            if kind == "name":
                if value is None:
                    self.entries.pop(key[1:], None)
                else:
                    self.entries[key[1:]] = value
            elif kind == "attribute":
                self.attributes[key[1:]] = value
            elif kind == "size":
                known = self.data.get(key[1], b"")
                self.data[key[1]] = known[:value].ljust(value, b"\0")
            elif kind == "data":
                self._overwrite(key[1], key[2], value[: len(value) // 2] if torn else value)
            else:
                self.database = value

    def _overwrite(self, thing: int, offset: int, value: bytes) -> None:
        known = self.data.get(thing, b"")
        self.data[thing] = (known[:offset] + value + known[offset + len(value) :])[: len(known)]

    def xattrs(self, thing: int) -> dict[tuple[int, str], bytes]:
        return {
            key: value
            for key, value in self.attributes.items()
            if key[0] == thing and key[1] not in ("mode", "owner") and value is not None
        }

    def tree(self) -> list[tuple[int, bytes, int]]:
        """Return every entry below the root as (directory, name, object). A directory precedes its own entries."""
        inside = defaultdict(list)
        for (directory, name), thing in self.entries.items():
            inside[directory].append((directory, name, thing))
        found = list(inside[ROOT])
        for _, _, thing in found:  # the list grows during the loop
            if self.objects[thing].is_dir:
                found += inside.pop(thing, ())
        return found

    def key(self) -> Key:
        """Return a key that is equal for two states if a brick started on them could not distinguish them."""
        tree = self.tree()
        alive = {ROOT, *(thing for _, _, thing in tree)}
        return (
            frozenset(tree),
            frozenset(item for item in self.attributes.items() if item[0][0] in alive and item[1] is not None),
            frozenset(item for item in self.data.items() if item[0] in alive),
            self.database,
        )


@attrs.define(eq=False)
class Effect:
    """A set of changes that persists atomically, and only together with the effects whose numbers are in `needs`."""

    call: int
    changes: dict[Key, Any]
    needs: set[int]


@attrs.define(eq=False)
class Log:
    """The effects of a sequence of calls on an initially durable image. Calls are numbered from 1."""

    base: Image
    effects: list[Effect] = attrs.field(factory=list)
    calls: int = 0
    syncs: list[tuple[int, set[int]]] = attrs.field(factory=list)
    """For each sync, its call number and the effects that it made durable."""
    _last: dict[Key, int] = attrs.field(factory=dict)
    _about: dict[int, list[int]] = attrs.field(factory=lambda: defaultdict(list))
    """For each object, the effects that an fsync of it makes durable."""
    _attributes: dict[int, set[int]] = attrs.field(factory=lambda: defaultdict(set))
    forgotten: set[int] = attrs.field(factory=set)
    """The data effects that were covered by a failed fsync. No later fsync makes them durable."""

    # --- recording ----------------------------------------------------------------------------------------------------

    def begin(self) -> None:
        """Start a new call. The effects added from now on belong to it."""
        self.calls += 1

    def born(self, born: Born) -> int:
        number = len(self.base.objects)
        self.base.objects[number] = born
        return number

    def add(self, changes: dict[Key, Any]) -> None:
        number = len(self.effects)
        needs = {self._last[key] for key in changes if key in self._last and key[0] != "data"}
        for key, value in changes.items():
            if key[0] == "name":
                if value is not None:
                    needs |= self._attributes[value]
                needs |= self._emptied(key)
            elif key[0] == "data" and ("size", key[1]) in self._last:
                needs.add(self._last["size", key[1]])
        for key in changes:
            self._last[key] = number
            if key[0] != "database":
                self._about[key[1]].append(number)
            if key[0] == "attribute":
                self._attributes[key[1]].add(number)
        self.effects.append(Effect(self.calls, changes, needs))

    def until(self, calls: int) -> Log:
        """Return this log as it was after the first `calls` calls."""
        log = Log(attrs.evolve(self.base, objects=dict(self.base.objects)))
        for effect in self.effects[: self.made(calls)]:
            log.calls = effect.call
            log.add(effect.changes)
        log.calls = calls
        log.syncs = [(call, kept) for call, kept in self.syncs if call <= calls]
        return log

    def _emptied(self, key: Key) -> set[int]:
        """If the entry refers to a directory, return the changes to its entries, which must precede its removal."""
        old = self.named(key)
        if old is None or not self.base.objects[old].is_dir:
            return set()
        return {number for number in self._about[old] if any(k[0] == "name" for k in self.effects[number].changes)}

    def named(self, key: Key) -> int | None:
        """Return the object that this entry currently refers to, or None."""
        last = self._last.get(key)
        return self.base.entries.get(key[1:]) if last is None else self.effects[last].changes[key]

    def sync(self, thing: int, data_only: bool = False) -> None:
        kept = set(self._about[thing]) - self.forgotten
        if data_only:
            kept = {n for n in kept if any(k[0] in ("size", "data") for k in self.effects[n].changes)}
        self.syncs.append((self.calls, kept))

    def sync_write(self, thing: int) -> None:
        """Record that the current call is a synchronous write, as with O_DSYNC.

        It makes its own data durable, but not the data of earlier writes.
        """
        self.sync(thing)
        self.syncs[-1][1].difference_update(n for n in self._data(thing) if self.effects[n].call < self.calls)

    def sync_all(self) -> None:
        self.syncs.append((self.calls, set(range(len(self.effects))) - self.forgotten))

    def sync_failed(self, thing: int) -> None:
        self.forgotten |= self._data(thing) - self.pinned(self.calls)

    def _data(self, thing: int) -> set[int]:
        return {n for n in self._about[thing] if any(key[0] == "data" for key in self.effects[n].changes)}

    def sync_database(self) -> None:
        last = self._last.get(("database",))
        if last is not None:
            self.syncs.append((self.calls, {last}))

    # --- states after a crash -----------------------------------------------------------------------------------------

    def closed(self, wanted: Iterable[int]) -> set[int]:
        """Return the given effects and their transitive dependencies."""
        found: set[int] = set()
        todo = list(wanted)
        while todo:
            number = todo.pop()
            if number not in found:
                found.add(number)
                todo += self.effects[number].needs
        return found

    def pinned(self, calls: int) -> set[int]:
        """Return the effects that are durable after the first `calls` calls."""
        return self.closed(itertools.chain.from_iterable(kept for call, kept in self.syncs if call <= calls))

    def image(self, kept: Iterable[int], torn: int | None = None) -> Image:
        image = self.base.copy()
        for number in sorted(kept):
            image.apply(self.effects[number].changes, number == torn)
        return image

    def made(self, calls: int) -> int:
        """Return the number of effects of the first `calls` calls."""
        return sum(effect.call <= calls for effect in self.effects)

    def states(
        self, calls: int, rng: random.Random, drawn: int, every_max: int
    ) -> Iterator[tuple[set[int], int | None]]:
        """Yield possible states after a crash, each as the effects that persist and the one that is torn, if any.

        The first states keep these of the unsynced effects: all, none, each prefix, each one alone, and all but each
        one. Then the last write is torn. Finally come all subsets if there are at most `every_max`, or else `drawn`
        random ones. Some states are yielded more than once.
        """
        pinned = self.pinned(calls)
        loose = [number for number in range(self.made(calls)) if number not in pinned]
        yield {*pinned, *loose}, None
        yield set(pinned), None
        for count in range(1, len(loose)):
            yield {*pinned, *loose[:count]}, None
        for one in loose:
            yield pinned | self.closed((one,)), None
            yield self._without(pinned, loose, {one}), None
        writes = [number for number in loose if any(key[0] == "data" for key in self.effects[number].changes)]
        if writes:
            yield {*pinned, *loose}, writes[-1]
            yield pinned | self.closed(writes[-1:]), writes[-1]
        if 1 << len(loose) <= every_max:
            for bits in range(1 << len(loose)):
                lost = {number for at, number in enumerate(loose) if bits >> at & 1}
                yield self._without(pinned, loose, lost), None
            return
        for _ in range(drawn):
            likely = rng.choice((0.1, 0.3, 0.5))
            yield self._without(pinned, loose, {number for number in loose if rng.random() < likely}), None

    def _without(self, pinned: set[int], loose: list[int], lost: set[int]) -> set[int]:
        kept = set(pinned)
        for number in loose:
            if number not in lost and self.effects[number].needs <= kept:
                kept.add(number)
        return kept
