"""Fixed scenes that expose well-known bugs of replicated storage.

Random scenes rarely find these bugs, because each needs a particular combination of faults.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Sequence

from .play import Story
from .scene import CLIENTS, Line, disks_of, read


def textbook(copies: int, clients: int, tried: Callable[[Sequence[Line]], Story]) -> Iterator[list[Line]]:
    """Yield the fixed scenes. `tried` plays a scene, which reveals when a put is acknowledged."""
    disks, reader = disks_of(copies), CLIENTS[:2][:clients][-1]
    for text in (*_without_power(disks, tried), *_apart(disks, reader)):
        yield read(text, copies)


def _without_power(disks: str, tried: Callable[[Sequence[Line]], Story]) -> Iterator[str]:
    """Yield scenes in which all disks lose power right after a key's first or second put is acknowledged."""
    for puts in ("0 one put x", "0 one put x; 1 one put x"):
        *_, put = (done for done in tried(read(puts, len(disks))).played.done if done.does == "put")
        after = math.floor(put.returned * 1000 + 1) / 1000 if put.acked else 2
        yield f"{puts}; {_each(f'{after} {{}} power', disks)}"


def _apart(disks: str, reader: str) -> Iterator[str]:
    """Yield scenes in which a writer and a reader reach different disks.

    Both the first and the last disk are tried, because stores often prefer one of them.
    """
    if len(disks) == 1:
        return
    first, rest = disks[: len(disks) // 2], disks[len(disks) // 2 :]
    if reader != "one":  # split-brain
        apart = f"{_each('1 one loses {}', rest)}; {_each('1 two loses {}', first)}"
        yield f"0 one put x; {apart}; 2 one put x; 2 two put x"
    for disk in (disks[0], disks[-1]):
        others = disks.replace(disk, "")
        read_without_it = f"4 {reader} loses {disk}; 5 {reader} get x"
        # Only this disk accepts the put. A full disk still serves the reads that a put may start with. An empty disk
        # has one free page even when it is "full", so y uses up that page.
        yield f"0 one put y; {_each('1 {} full', others)}; 2 one put x; {read_without_it}"
        yield f"{_each('0 one loses {}', others)}; 1 one put x; {_each('2 one finds {}', others)}; {read_without_it}"
        # Only this disk misses the put.
        yield f"0 one loses {disk}; 1 one put x; 2 one finds {disk}; 5 {reader} get x"


def _each(line: str, disks: Iterable[str]) -> str:
    return "; ".join(map(line.format, disks))
