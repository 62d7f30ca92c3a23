"""The timing harness: a case and its peer run in alternating turns, each measured in wall and CPU time.

Absolute times vary on a shared machine, so results are ratios to a peer measured at the same time. The best turn
estimates the undisturbed cost, and the median is the typical cost in this run.
"""

import statistics
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Sequence

import attrs

WARM_UP_DIVISOR = 10
"""The untimed warm-up is a tenth of a turn."""


async def no_cleanup() -> None:
    """The default for a case that needs no cleanup."""


@attrs.frozen
class Case:
    """A benchmark case. `run(n)` performs the operation n times, and the untimed `clean` undoes it."""

    run: Callable[[int], Awaitable[None]]
    clean: Callable[[], Awaitable[None]] = no_cleanup


@attrs.define
class Series:
    """The wall and CPU seconds per call of one case, with one sample per turn."""

    wall: list[float] = attrs.field(factory=list)
    cpu: list[float] = attrs.field(factory=list)

    def add(self, wall: float, cpu: float) -> None:
        self.wall.append(wall)
        self.cpu.append(cpu)

    def times(self, clock: str) -> list[float]:
        return self.cpu if clock == "cpu" else self.wall

    def best(self, clock: str) -> float:
        return min(self.times(clock))

    def median(self, clock: str) -> float:
        return statistics.median(self.times(clock))


type Turn = dict[str, tuple[float, float]]
"""The wall and CPU seconds per call of each step of a turn."""


@attrs.define
class Contender:
    """A system whose turn has several steps. `turn(n)` makes n calls in each."""

    turn: Callable[[int], Awaitable[Turn]]
    results: dict[str, Series] = attrs.field(factory=lambda: defaultdict(Series))

    async def take_turn(self, calls: int) -> None:
        for key, figures in (await self.turn(calls)).items():
            self.results[key].add(*figures)


@attrs.frozen
class Scale:
    """The size of a run: `turns` per case, with `calls` in each."""

    turns: int
    calls: int
    inodes: tuple[int, ...]
    """The number of inodes accessed at each point of a memory curve."""
    copied: int
    """The size of the copied file, in bytes."""
    replicas: tuple[int, ...]
    """The sizes of the flat mirrors and trees that are compared; powers of two."""

    def fewer(self, divisor: int, turns: int | None = None) -> Scale:
        """Return a scale with fewer calls and at most `turns` turns, for slow operations."""
        return attrs.evolve(self, calls=max(self.calls // divisor, 1), turns=min(self.turns, turns or self.turns))


FULL = Scale(
    turns=15,
    calls=3000,
    inodes=(50_000, 100_000, 200_000, 400_000),
    copied=256 << 20,
    replicas=(2, 4, 8, 16),
)
QUICK = Scale(turns=2, calls=20, inodes=(100, 200), copied=1 << 20, replicas=(2, 4))
"""A smoke test of the tables. Its figures are meaningless."""


async def interleave(scale: Scale, cases: Sequence[Case]) -> list[Series]:
    """Time the cases in alternating turns. The order reverses after each pass, so that no case is always first."""
    results = [Series() for _ in cases]
    for case in cases:
        await case.run(max(scale.calls // WARM_UP_DIVISOR, 1))
        await case.clean()
    order = list(zip(cases, results, strict=True))
    for _ in range(scale.turns):
        for case, series in order:
            series.add(*await timed(case, scale.calls))
            await case.clean()
        order.reverse()
    return results


async def take_turns(scale: Scale, *contenders: Contender | None) -> None:
    """Alternate like `interleave`. None stands for a peer that is not installed."""
    order = [each for each in contenders if each is not None]
    for _ in range(scale.turns):
        for contender in order:
            await contender.take_turn(scale.calls)
        order.reverse()


async def timed(case: Case, calls: int) -> tuple[float, float]:
    """Wall and CPU seconds per call of one turn."""
    wall, cpu = time.perf_counter(), time.process_time()
    await case.run(calls)
    return (time.perf_counter() - wall) / calls, (time.process_time() - cpu) / calls
