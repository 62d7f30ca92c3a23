"""Fault injection for storage/memory. The plan is data, so a run is reproducible."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from typing import Any

from volgraph.graph import FOPS, FopKind, fail
from volgraph.graph.lazy_attrs import define, frozen


@frozen
class Fault:
    """One injected fault: the call fails with the errno `code` and has no effect.

    If `done` is set, the call takes effect first, so only the reply is lost. Code 0 causes a short write, which writes
    half of the data and returns that count.
    """

    code: int
    done: bool = False


@define
class Faults:
    """A plan of faults by call number, starting at 1.

    Lock calls are not counted. The store keeps the plan and the `calls` counter across restarts of the brick.
    """

    plan: Mapping[int, Fault]
    calls: int = 0

    def detours(self, node: object) -> Mapping[str, Callable[..., Any]]:
        """Return the node's fops, wrapped to inject these faults."""
        counted = [name for name, kind in FOPS.items() if kind is not FopKind.LOCK and name not in ("ipc", "getspec")]
        return {name: partial(self._call, name, getattr(node, name)) for name in counted}

    def _call(self, name: str, fop: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        self.calls += 1
        fault = self.plan.get(self.calls)
        if fault is None:
            return fop(*args, **kwargs)
        if not fault.code:
            return fop(*_halved(args), **kwargs) if name == "writev" else fop(*args, **kwargs)
        if fault.done:
            fop(*args, **kwargs)
        raise fail(fault.code, f"{name}, call {self.calls}")


def _halved(args: tuple[Any, ...]) -> tuple[Any, ...]:
    """Return the arguments of a writev with its data cut to half, rounded up."""
    call, fd, data, *rest = args
    return (call, fd, data[: (len(data) + 1) // 2], *rest)
