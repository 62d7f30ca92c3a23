"""debug/delay-gen: injects delays into selected fops."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Concatenate

import attrs

from volgraph.graph import Features, Translator, option
from volgraph.graph.options import Converted, integer, path, percent

from .fop_choice import UNLESS_A_FOP_HAS_NO_RATE, fop_rates, is_triggered, rates

DURATION_MAX = 3_600_000_000
"""One hour, in microseconds. A longer delay would be an outage."""


@attrs.define(eq=False)
class DelayGen(Translator):
    """Delay some fops before forwarding them to the child.

        volume slow
          type debug/delay-gen
          option delay-percentage 10
          option delay-duration 100000
          option enable writev:100,fsync
          option trigger-file /run/slow
          subvolumes brick
        end-volume

    `enable` selects the fops, and NAME:PERCENT gives one its own rate. A random share of the selected fops is delayed,
    so others may overtake them. With `trigger-file`, new delays start only while that file exists. Other fops are
    forwarded unchanged.
    """

    delay_percentage: float = option(
        percent, default=10.0, help="the percentage of the selected fops to delay", no_effect=UNLESS_A_FOP_HAS_NO_RATE
    )
    delay_duration: int = option(integer(low=0, high=DURATION_MAX), default=100_000, help="the delay, in microseconds")
    enable: Sequence[str] | Mapping[str, float] = option(
        fop_rates, default=(), help="the fops to delay, each as NAME or NAME:PERCENT; by default all"
    )
    trigger_file: Converted[str | None] = option(path, default=None, help="delay only while this file exists")

    _rates: dict[str, float] = attrs.field(init=False, repr=False)

    def __attrs_post_init__(self) -> None:
        self._rates = rates(self.enable, self.delay_percentage)

    def features(self, inherited: Features) -> Features:
        return inherited.only("watches", "name_watches")

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        rate = self._rates.get(fop.__name__)
        child_fop: Callable[P, Awaitable[R]] = getattr(self.child, fop.__name__)
        if rate is None or not is_triggered(self.seams, self.trigger_file) or self.seams.random.random() * 100 >= rate:
            return child_fop(*args, **kwargs)
        return self._late(child_fop, *args, **kwargs)

    async def _late[**P, R](self, child_fop: Callable[P, Awaitable[R]], *args: P.args, **kwargs: P.kwargs) -> R:
        await self.seams.clock.sleep(self.delay_duration / 1e6)
        return await child_fop(*args, **kwargs)
