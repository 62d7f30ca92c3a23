"""The progress line of a heal: `42 %, 1,234 of 2,900, 18.3 MiB/s, 3 min left`."""

from __future__ import annotations

import sys
from collections import deque
from collections.abc import Callable

from volgraph.volspec.errors import printable

from ..health import duration
from ..status import HealProgress
from ..units import human

LINE_SECONDS = 60.0
LOOKED_BACK = 20
"""The number of samples over which the speed is averaged, since heals are bursty."""


class Speed:
    """The moving average rate of a byte counter, per second."""

    def __init__(self, now: Callable[[], float]) -> None:
        self._now = now
        self._seen: deque[tuple[float, int]] = deque(maxlen=LOOKED_BACK)

    def of(self, count: int) -> float:
        if self._seen and count < self._seen[-1][1]:  # a new heal has started
            self._seen.clear()
        self._seen.append((self._now(), count))
        (began, before), (now, _) = self._seen[0], self._seen[-1]
        return (count - before) / (now - began) if now > began else 0.0


class NowAndThen:
    """Prints progress to stderr once a minute, for output that is not a terminal."""

    def __init__(self, title: str, now: Callable[[], float]) -> None:
        self._title = title
        self._now = now
        self._said_at = now()

    def say(self, text: str) -> None:
        if self._now() - self._said_at >= LINE_SECONDS:
            self._said_at = self._now()
            print(printable(f"volgraph: {self._title}: {text}"), file=sys.stderr, flush=True)


class ProgressLine:
    """The progress display of one heal. `say` replaces the displayed text."""

    def __init__(self, say: Callable[[str], None], now: Callable[[], float]) -> None:
        self._say = say
        self._speed = Speed(now)
        self._healed = 0
        self._progress = ""

    def healed(self, count: int) -> None:
        self._healed += count
        self._show()

    def progressed(self, progress: HealProgress | None) -> None:
        if progress is not None:
            self._progress = f", {progress_line(progress, self._speed.of(progress.bytes))}"
            self._show()

    def _show(self) -> None:
        self._say(f"{self._healed:,} healed{self._progress}")


def progress_line(progress: HealProgress, speed: float) -> str:
    words = [] if progress.fills else [f"{progress.percent} %", f"{progress.done:,} of {progress.total:,}"]
    words.append(f"{human(int(speed))}/s")
    if progress.seconds_left is not None:
        words.append(f"{duration(progress.seconds_left)} left")
    return ", ".join(words)
