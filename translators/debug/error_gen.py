"""debug/error-gen: injects errors into selected fops."""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any, Concatenate

import attrs

from volgraph.graph import Features, Translator, fail, host, option
from volgraph.graph.options import Converted, OptionType, boolean, nearest, path, percent

from .fop_choice import UNLESS_A_FOP_HAS_NO_RATE, fop_rates, is_triggered, rates, unknown

SHORT_WRITE = "short-write"
SHORT_WRITE_IN_GLUSTERFS = "GF_ERROR_SHORT_WRITE"


def _error_name(value: str) -> str:
    if value in (SHORT_WRITE, SHORT_WRITE_IN_GLUSTERFS):
        return SHORT_WRITE
    name = value.upper()
    if name not in host.ERRNOS:
        raise unknown("errno", value, nearest(name, sorted(host.ERRNOS)) or nearest(value.lower(), [SHORT_WRITE]))
    return name


def _checked(value: Any) -> str:
    """Return the name of an errno that a Python caller gave as a number, such as `errno.EIO`."""
    if value not in host.errorcode:
        raise ValueError(f"{value!r} is not an errno")
    return _error_name(host.errorcode[value])


error_name = OptionType(f"errno name | {SHORT_WRITE}", _error_name, _checked)


@attrs.define(eq=False)
class ErrorGen(Translator):
    """Fail some fops before they reach the child, so that they have no effect.

        volume faulty
          type debug/error-gen
          option failure 10
          option error-no EIO
          option enable writev:50,fsync
          option trigger-file /run/faulty
          subvolumes brick
        end-volume

    `enable` selects the fops, and NAME:PERCENT gives one its own rate. `failure` is the percentage of the selected fops
    that fail. Failures are evenly spaced and counted separately for each fop (10: the tenth, the twentieth, ...), or
    random with `random-failure`. With `trigger-file`, fops are counted and fail only while that file exists.

    With `error-no short-write`, a selected writev writes only the first half of its data and returns that count. No
    other fop is affected. Fops that are not selected are forwarded unchanged.
    """

    failure: float = option(
        percent, default=10.0, help="the percentage of the selected fops to fail", no_effect=UNLESS_A_FOP_HAS_NO_RATE
    )
    error_no: str | int = option(error_name, default="EIO", help="the errno to fail with")
    enable: Sequence[str] | Mapping[str, float] = option(
        fop_rates,
        default=(),
        aliases=("error-fops",),
        help="the fops to fail, each as NAME or NAME:PERCENT; by default all",
    )
    random_failure: bool = option(boolean, default=False, help="fail random fops instead of evenly spaced ones")
    trigger_file: Converted[str | None] = option(path, default=None, help="fail only while this file exists")

    _errno: int | None = attrs.field(init=False, repr=False)
    """None for `short-write`."""
    _rates: dict[str, float] = attrs.field(init=False, repr=False)
    _counts: dict[str, int] = attrs.field(init=False, repr=False, factory=dict)

    def __attrs_post_init__(self) -> None:
        self._rates = rates(self.enable, self.failure)
        self._errno = None if self.error_no == SHORT_WRITE else host.ERRNOS[str(self.error_no)]
        if self._errno is None:
            self._rates = {name: rate for name, rate in self._rates.items() if name == "writev"}

    def problems(self) -> Sequence[tuple[str | None, str, str]]:
        others = [word for word in self.enable if word.partition(":")[0] != "writev"]
        if self._errno is None and others:
            return [("error-no", f"{SHORT_WRITE} applies only to writev, not to {others[0]}", "enable only writev")]
        return ()

    def features(self, inherited: Features) -> Features:
        return inherited.only("watches", "name_watches")

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        name = fop.__name__
        given: Sequence[Any] = args
        rate = self._rates.get(name)
        if rate is not None and is_triggered(self.seams, self.trigger_file) and self._is_due(name, rate):
            if self._errno is not None:
                raise fail(self._errno, f"{self.name}: {name}")
            given = _with_first_half(*args)
        answer: Awaitable[R] = getattr(self.child, name)(*given, **kwargs)
        return answer

    def _is_due(self, name: str, rate: float) -> bool:
        if self.random_failure:
            return self.seams.random.random() * 100 < rate
        before = self._counts.get(name, 0)
        self._counts[name] = before + 1
        return int((before + 1) * rate / 100) > int(before * rate / 100)


def _with_first_half(call: Any, fd: Any, data: Any, *rest: Any) -> tuple[Any, ...]:
    """Return writev arguments with only the first half of the data, but at least one byte."""
    return (call, fd, memoryview(data)[: max(1, len(data) // 2)], *rest)
