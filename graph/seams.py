"""The four seams: a graph reaches time, randomness, blocking calls and the network only through these.

Production uses the classes of this package. A simulation gives the graph others, and no translator notices.
"""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable
from typing import Any, Protocol, TypeVar

import anyio

from .disk import Disk
from .futures import ReplyFuture, running_loop
from .lazy_attrs import define, field
from .network import Network
from .pool import Pool
from .sockets import Sockets
from .types import Gfid

R = TypeVar("R")

NEAR_MAX = 1024
"""How many new gfids in turn begin alike."""
_BEGINNING = 0xFFFF << 112
"""The first two bytes of a gfid."""
_CHOSEN = 0xF << 76 | 0x3 << 62
_VERSION_4 = 0x4 << 76 | 0x2 << 62
"""Bits of a UUID that say that the others are random, and their values."""


class Clock:
    """The time. Sleeping follows the time of the event loop, which a simulation controls."""

    def time_ns(self) -> int:
        """Wall clock, nanoseconds since 1970."""
        return time.time_ns()

    def monotonic(self) -> float:
        """Seconds that never go back. A thread without an event loop counts them from another start."""
        loop = running_loop()
        if loop is not None:
            return loop.time()
        try:
            return anyio.current_time()
        except RuntimeError:  # no event loop runs here
            return time.monotonic()

    async def sleep(self, seconds: float) -> None:
        await anyio.sleep(seconds)

    async def within(self, seconds: float, news: ReplyFuture[Any]) -> bool:
        """Wait for `news`, for `seconds` at most (which may be infinite). True if it has come."""
        with anyio.move_on_after(seconds):
            await news
        return news.settled


def monotonic_here(clock: Clock) -> Callable[[], float]:
    """`clock.monotonic` for callers on the present event loop. To look for that loop takes a system call each time."""
    loop = running_loop()
    return loop.time if loop is not None and type(clock) is Clock else clock.monotonic


class Blocking(Protocol):
    """Runs calls that may block."""

    disk: Disk
    """For system calls on files that are made directly: cached metadata and page-cache I/O. A thread for each would
    cost 30 to 100 times as much."""

    def run(self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        """Run a call that will probably block (fsync, a cold scan) on a thread. It runs even if nothing awaits it."""
        ...

    def alone(self, threads: int = ...) -> Blocking:
        """Other threads on the same disk, so that their calls wait for no others. The caller must close them."""
        ...

    def close(self) -> None: ...


@define(eq=False)
class Seams:
    clock: Clock = field(factory=Clock)
    random: random.Random = field(factory=random.SystemRandom)
    blocking: Blocking = field(factory=Pool)
    network: Network = field(factory=Sockets)

    _near: int = field(init=False, default=0)
    _near_left: int = field(init=False, default=0)

    def new_gfid(self) -> Gfid:
        """A new random gfid, in the form of a version 4 UUID.

        `NEAR_MAX` of them in turn have the same first two bytes: a brick keeps the handles of such objects in one
        folder. If each had a folder of its own, most creates on a young brick would have to make folders first. The
        other 106 bits are random.
        """
        number = self.random.getrandbits(128) & ~_CHOSEN | _VERSION_4
        if self._near_left:
            self._near_left -= 1
            number = number & ~_BEGINNING | self._near
        else:
            self._near_left, self._near = NEAR_MAX - 1, number & _BEGINNING
        return Gfid(number.to_bytes(16, "big"))
