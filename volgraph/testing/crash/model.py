"""A model of the states in which a power loss may leave a disk.

It describes a journaling file system that persists no more than it must. A `Log` records, in order, the changes made by
each system call of a program, and which of them were synced. A crash preserves all synced changes, and any subset of
the others that these rules allow:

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

`Ext4Log` and `PosixLog` are variants of these rules.
"""

import itertools
import math
import random
import re
import stat
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from itertools import islice
from typing import Any, NamedTuple

import attrs

ROOT = 0
"""The object number of the root directory."""

type Key = tuple[Any, ...]
"""Identifies what a change modifies.

One of ("name", directory, name), ("attribute", object, which), ("size", object), ("data", object, offset) or
("database",).
"""


@attrs.frozen
class InitialState:
    """An object's initial state, right after the call that created it. `mode` includes the file type bits."""

    mode: int
    owner: tuple[int, int] = (0, 0)
    target: bytes = b""
    device: int = 0

    @property
    def is_dir(self) -> bool:
        return stat.S_ISDIR(self.mode)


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

    objects: dict[int, InitialState]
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

    def _overwrite(self, obj: int, offset: int, value: bytes) -> None:
        known = self.data.get(obj, b"")
        self.data[obj] = (known[:offset] + value + known[offset + len(value) :])[: len(known)]

    def xattrs(self, obj: int) -> dict[tuple[int, str], bytes]:
        return {
            key: value
            for key, value in self.attributes.items()
            if key[0] == obj and key[1] not in ("mode", "owner") and value is not None
        }

    def tree(self) -> list[tuple[int, bytes, int]]:
        """Return every entry below the root as (directory, name, object). A directory precedes its own entries."""
        inside = defaultdict(list)
        for (directory, name), obj in self.entries.items():
            inside[directory].append((directory, name, obj))
        found = list(inside[ROOT])
        for _, _, obj in found:  # the list grows during the loop
            if self.objects[obj].is_dir:
                found += inside.pop(obj, ())
        return found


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

    def born(self, born: InitialState) -> int:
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

    def sync(self, obj: int, data_only: bool = False) -> None:
        kept = set(self._about[obj]) - self.forgotten
        if data_only:
            kept = {n for n in kept if any(k[0] in ("size", "data") for k in self.effects[n].changes)}
        self.syncs.append((self.calls, kept))

    def sync_write(self, obj: int) -> None:
        """Record that the current call is a synchronous write, as with O_DSYNC.

        It makes its own data durable, but not the data of earlier writes.
        """
        self.sync(obj)
        self.syncs[-1][1].difference_update(n for n in self._data(obj) if self.effects[n].call < self.calls)

    def sync_all(self) -> None:
        self.syncs.append((self.calls, set(range(len(self.effects))) - self.forgotten))

    def sync_failed(self, obj: int) -> None:
        self.forgotten |= self._data(obj) - self.pinned(self.calls)

    def _data(self, obj: int) -> set[int]:
        return {n for n in self._about[obj] if any(key[0] == "data" for key in self.effects[n].changes)}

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


# --- ext4 and POSIX variants ------------------------------------------------------------------------------------------
# With its default mount options, ext4 preserves more after a power loss than POSIX guarantees.


@attrs.define(eq=False)
class Ext4Log(Log):
    """A log in which changes to directory entries and attributes go through one ordered journal.

    As a result:

    - such a change persists only together with all earlier ones, including those of other files;
    - an fsync of a file also persists all such changes up to that file's last change;
    - when a rename replaces a file, the new file's data reaches the disk before its new name (`auto_da_alloc`).

    A rename does not wait for data that was covered by a failed fsync. Linux treats that data as written, even on ext4.
    """

    def add(self, changes: dict[Key, Any]) -> None:
        number = len(self.effects)
        replacing = {
            value
            for key, value in changes.items()
            if key[0] == "name" and value is not None and self.named(key) is not None
        }
        super().add(changes)
        if self._in_journal(number):
            self.effects[number].needs.update(islice(filter(self._in_journal, reversed(range(number))), 1))
        for obj in replacing:
            self.effects[number].needs.update(set(self._about[obj]) - self.forgotten)

    def sync_failed(self, obj: int) -> None:
        super().sync_failed(obj)
        for effect in self.effects:
            effect.needs -= self.forgotten

    def sync(self, obj: int, data_only: bool = False) -> None:
        super().sync(obj, data_only)
        about = [number for number in range(len(self.effects)) if self._concerns(number, obj, data_only)]
        self.syncs[-1][1].update(filter(self._in_journal, range(max(about, default=-1) + 1)))

    def _in_journal(self, number: int) -> bool:
        return any(key[0] in ("name", "attribute") for key in self.effects[number].changes)

    def _concerns(self, number: int, obj: int, data_only: bool) -> bool:
        changes = self.effects[number].changes
        if ("database",) in changes:  # a commit belongs to no object; `sync_database` makes it durable
            return False
        if data_only:
            return ("size", obj) in changes
        return any(key[1] == obj or (key[0] == "name" and value == obj) for key, value in changes.items())


@attrs.define(eq=False)
class PosixLog(Log):
    """A log in which a cross-directory rename is made durable by an fsync of the target directory, not the source."""

    def sync(self, obj: int, data_only: bool = False) -> None:
        super().sync(obj, data_only)
        kept = self.syncs[-1][1]
        kept.difference_update([number for number in kept if self._moves_out(number, obj)])

    def _moves_out(self, number: int, directory: int) -> bool:
        names = {key[1]: obj for key, obj in self.effects[number].changes.items() if key[0] == "name"}
        return len(names) == 2 and directory in names and names[directory] is None


# --- enumerating crash states, simplest first -------------------------------------------------------------------------

DRAWN = 100
"""The maximum number of sets of lost effects to try for each set size and crash point."""
PAGE = 4096
"""The pages of one write may reach the disk in any order."""
PAGES_MAX = 8
"""The maximum number of pages of one write to lose in turn. The first and the last are always among them."""


class Page(NamedTuple):
    """The part of a write that falls within one page of its file."""

    write: int
    """The number of the write's effect."""
    number: int
    """The page's index in the file, counting from 0."""


@attrs.frozen
class Loss:
    """A power loss after the first `calls` calls."""

    calls: int
    lost: frozenset[int] = frozenset()
    """The effects that did not reach the disk."""
    half: bool = False
    """Whether only the first half of the last write reached the disk."""
    page: Page | None = None
    """The only page of its write that did not reach the disk, if any."""

    @property
    def harmed(self) -> frozenset[int]:
        """The effects that are lost or are missing a page."""
        return self.lost | {self.page.write} if self.page else self.lost

    @property
    def loses(self) -> bool:
        """Whether anything is lost that would have survived if the process had only been killed."""
        return bool(self.harmed or self.half)

    def image(self, log: Log) -> Image:
        kept = set(range(log.made(self.calls))) - self.lost
        if self.page:
            return _image_without(self.page, log, kept)
        if not self.half:
            return log.image(kept)
        last = max(kept)
        image = log.image(kept, torn=last)
        ((_, obj, at), data) = next(iter(log.effects[last].changes.items()))
        if at + len(data) == len(image.data[obj]) and ("size", obj) in log.effects[last - 1].changes:
            image.apply({("size", obj): at + len(data) // 2})  # the file had not grown to its full size yet
        return image

    def text(self, log: Log) -> str:
        """Format the loss for `read`, as in `power 15 without 10 13:data`, or `kill 15` if nothing is lost."""
        lost = []
        for call, effects in _by_call(log, self.calls).items():
            gone = self.lost.intersection(effects)
            if gone:
                lost.append(f"{call}" if len(gone) == len(effects) else f"{call}:data")
        if self.page:
            lost.append(f"{log.effects[self.page.write].call}:page{self.page.number}")
        if self.half:
            lost.append(f"{self.calls}:half")
        return f"power {self.calls} without {' '.join(lost)}" if lost else f"kill {self.calls}"


def _image_without(page: Page, log: Log, kept: set[int]) -> Image:
    image = log.image(number for number in kept if number < page.write)
    (((_, obj, at), data),) = log.effects[page.write].changes.items()
    start, end = max(page.number * PAGE, at), (page.number + 1) * PAGE
    image.apply({("data", obj, at): data[: start - at]})
    image.apply({("data", obj, end): data[end - at :]})
    for number in sorted(kept):
        if number > page.write:
            image.apply(log.effects[number].changes)
    return image


def read(text: str, log: Log, names: Sequence[str]) -> Loss:
    """Parse the text form of a loss. `names` describes each call, for error messages.

    Raise `ValueError` if the log allows no such loss, for example because the program has changed.
    """
    __tracebackhide__ = True
    found = re.fullmatch(r"kill (\d+)|power (\d+) without((?: \d+(?::data|:half|:page\d+)?)+)", text)
    if found is None:
        raise ValueError(f"{text!r}: copy it from a failure, such as 'power 15 without 10 12' or 'kill 15'")
    calls = int(found[1] or found[2])
    if not 0 < calls <= log.calls:
        made = "1 call" if log.calls == 1 else f"{log.calls} calls"
        raise ValueError(f"{text!r}: this time the program made only {made}: run without the replay")
    lost: set[int] = set()
    half, page = False, None
    effects = _by_call(log, calls)
    for word in (found[3] or "").split():
        number, _, part = word.partition(":")
        call = int(number)
        if not 0 < call <= calls:
            raise ValueError(f"{text!r}: call {call} comes after the power loss")
        changes = effects.get(call, [])
        can_tear = call == calls and _ends_with_a_write(log, call, changes)
        if changes and part.startswith("page"):
            page = Page(changes[-1], int(part.removeprefix("page")))
        if not changes or (part == "half" and not can_tear) or (page and page.number not in _pages(log, page.write)):
            raise ValueError(f"{text!r}: call {call} is now {names[call - 1]!r}: run without the replay")
        if part == "half":
            half = True
        elif not part.startswith("page"):
            lost.update(changes[-1 if part else 0 :])
    return Loss(calls, frozenset(lost), half, page)


def _by_call(log: Log, calls: int) -> dict[int, list[int]]:
    found: dict[int, list[int]] = {}
    for number in range(log.made(calls)):
        found.setdefault(log.effects[number].call, []).append(number)
    return found


def losses(log: Log, cuts: Sequence[int], rng: random.Random) -> Iterator[Loss]:
    """Yield losses for each crash point in `cuts`, simplest first.

    The order is: nothing lost; all unsynced effects lost, or the last write torn; one effect; one page of a write; two
    effects, and so on. Where there are too many combinations, a random sample is used.
    """
    unsynced = {
        cut: [n for n in range(log.made(cut)) if n not in pinned] for cut in cuts for pinned in [log.pinned(cut)]
    }
    yield from map(Loss, cuts)
    for cut in cuts:
        yield Loss(cut, frozenset(unsynced[cut]))
        if _ends_with_a_write(log, cut, unsynced[cut]):
            yield Loss(cut, half=True)

    def lose(count: int) -> Iterator[Loss]:
        for cut in cuts:
            for few in _some(unsynced[cut], count, rng):
                yield Loss(cut, with_dependents(log, cut, few))

    yield from lose(1)
    for cut in cuts:
        for write in unsynced[cut]:
            for number in _some_pages(_pages(log, write), rng):
                yield Loss(cut, with_dependents(log, cut, [write]) - {write}, page=Page(write, number))
    for count in range(2, max(map(len, unsynced.values()), default=0)):
        yield from lose(count)


def with_dependents(log: Log, calls: int, lost: Iterable[int]) -> frozenset[int]:
    """Return the given effects and all effects that cannot persist without them."""
    gone = set(lost)
    for number in range(log.made(calls)):
        if log.effects[number].needs & gone:
            gone.add(number)
    return frozenset(gone)


def is_legal(log: Log, loss: Loss) -> bool:
    harmed = loss.harmed
    return with_dependents(log, loss.calls, harmed) == harmed and not harmed & log.pinned(loss.calls)


def _pages(log: Log, effect: int) -> range:
    """Return the pages that an effect writes, or an empty range unless it is a write that spans several."""
    key, data = next(iter(log.effects[effect].changes.items()))
    pages = range(key[2] // PAGE, (key[2] + len(data) - 1) // PAGE + 1) if key[0] == "data" else range(0)
    return pages if len(pages) > 1 else range(0)


def _some_pages(pages: range, rng: random.Random) -> Iterable[int]:
    if len(pages) <= PAGES_MAX:
        return pages
    return pages[0], *sorted(rng.sample(pages[1:-1], PAGES_MAX - 2)), pages[-1]


def _some(unsynced: list[int], count: int, rng: random.Random) -> Iterable[tuple[int, ...]]:
    if math.comb(len(unsynced), count) <= DRAWN:
        return itertools.combinations(unsynced, count)
    return (tuple(rng.sample(unsynced, count)) for _ in range(DRAWN))


def _ends_with_a_write(log: Log, cut: int, unsynced: list[int]) -> bool:
    if not unsynced or log.effects[unsynced[-1]].call != cut:
        return False
    return any(key[0] == "data" and len(value) > 1 for key, value in log.effects[unsynced[-1]].changes.items())
