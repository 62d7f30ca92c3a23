"""The `Seams` of a simulated host: virtual time, seeded randomness, inline blocking calls and an in-memory network."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable
from typing import TypeVar

from volgraph.graph import ReadyReply, ReplyFuture, Seams
from volgraph.graph.disk import Disk
from volgraph.graph.seams import Clock

from .network import SimNetwork

R = TypeVar("R")

START_NS = 1_767_225_600 * 10**9
"""The initial wall clock time: 2026-01-01 00:00 UTC."""


class SimClock(Clock):
    """A clock whose wall time is a fixed date plus the virtual time. `skew_seconds` may be changed at any time."""

    def __init__(self, skew_seconds: float = 0.0) -> None:
        self.skew_seconds = skew_seconds

    def time_ns(self) -> int:
        return START_NS + int((self.monotonic() + self.skew_seconds) * 1e9)


class Inline:
    """The blocking seam without threads. `run` makes the call immediately; awaiting its result raises any error."""

    def __init__(self) -> None:
        self.disk = Disk()

    def run(self, call: Callable[..., R], *args: object) -> Awaitable[R]:
        try:
            return ReadyReply(call(*args))
        except Exception as error:
            failed: ReplyFuture[R] = ReplyFuture()
            failed.reject(error)
            return failed

    def alone(self, threads: int = 1) -> Inline:
        return self

    def close(self) -> None:
        pass


def simulated(seed: int, host: str = "host", network: SimNetwork | None = None, skew_seconds: float = 0.0) -> Seams:
    """Return the seams for one host's graph. Hosts that share a `SimNetwork` can reach each other.

    Each host has its own random generator and its own wall clock, so a single brick's clock can be skewed.
    """
    return Seams(
        clock=SimClock(skew_seconds),
        random=random.Random(f"{seed}/{host}"),
        blocking=Inline(),
        network=(network or SimNetwork(seed)).at(host),
    )
