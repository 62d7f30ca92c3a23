"""Enumerate the states in which a power loss may leave a directory, simplest first."""

from __future__ import annotations

import itertools
import math
import random
import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

import attrs

from .model import Image, Log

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
        ((_, thing, at), data) = next(iter(log.effects[last].changes.items()))
        if at + len(data) == len(image.data[thing]) and ("size", thing) in log.effects[last - 1].changes:
            image.apply({("size", thing): at + len(data) // 2})  # the file had not grown to its full size yet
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
    (((_, thing, at), data),) = log.effects[page.write].changes.items()
    start, end = max(page.number * PAGE, at), (page.number + 1) * PAGE
    image.apply({("data", thing, at): data[: start - at]})
    image.apply({("data", thing, end): data[end - at :]})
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
        raise ValueError(f"{text!r}: take it from a failure, such as 'power 15 without 10 12' or 'kill 15'")
    calls = int(found[1] or found[2])
    if not 0 < calls <= log.calls:
        made = f"{log.calls} call{'s' * (log.calls != 1)}"
        raise ValueError(f"{text!r}: this time the program made only {made}: run without the replay")
    lost: set[int] = set()
    half, page = False, None
    effects = _by_call(log, calls)
    for word in (found[3] or "").split():
        number, _, part = word.partition(":")
        call = int(number)
        if not 0 < call <= calls:
            raise ValueError(f"{text!r}: call {call} comes after the loss of power")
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
    loose = {cut: [n for n in range(log.made(cut)) if n not in pinned] for cut in cuts for pinned in [log.pinned(cut)]}
    yield from map(Loss, cuts)
    for cut in cuts:
        yield Loss(cut, frozenset(loose[cut]))
        if _ends_with_a_write(log, cut, loose[cut]):
            yield Loss(cut, half=True)

    def lose(count: int) -> Iterator[Loss]:
        for cut in cuts:
            for few in _some(loose[cut], count, rng):
                yield Loss(cut, with_dependents(log, cut, few))

    yield from lose(1)
    for cut in cuts:
        for write in loose[cut]:
            for number in _some_pages(_pages(log, write), rng):
                yield Loss(cut, with_dependents(log, cut, [write]) - {write}, page=Page(write, number))
    for count in range(2, max(map(len, loose.values()), default=0)):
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


def _some(loose: list[int], count: int, rng: random.Random) -> Iterable[tuple[int, ...]]:
    if math.comb(len(loose), count) <= DRAWN:
        return itertools.combinations(loose, count)
    return (tuple(rng.sample(loose, count)) for _ in range(DRAWN))


def _ends_with_a_write(log: Log, cut: int, loose: list[int]) -> bool:
    if not loose or log.effects[loose[-1]].call != cut:
        return False
    return any(key[0] == "data" and len(value) > 1 for key, value in log.effects[loose[-1]].changes.items())
