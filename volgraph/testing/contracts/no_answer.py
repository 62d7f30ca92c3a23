"""The contract timeout, and a report of which fop is blocked at which line of the plugin."""

from __future__ import annotations

import linecache
import re
from collections.abc import Coroutine, Iterator, Sequence
from types import FrameType
from typing import Any

import anyio

from volgraph.graph.fops import FOPS
from volgraph.graph.tasks import Tasks

from ..blamed import innermost, line_of
from .fop_bench import Broken


class NoAnswer(Broken, TimeoutError):
    """A contract timed out."""


async def within(seconds: float, work: Coroutine[Any, Any, None], tasks: Tasks) -> None:
    """Await `work`, or raise `NoAnswer` after `seconds`. `tasks` belongs to the graph that `work` calls."""
    older = [task.coro for task in anyio.get_running_tasks()]
    told = ""

    async def watch() -> None:
        """Capture the stacks before cancelling, because a cancelled fop no longer shows where it was blocked."""
        nonlocal told
        await anyio.sleep(seconds)
        begun = [task.coro for task in anyio.get_running_tasks() if task.coro not in older]
        told = _told([list(_frames(each)) for each in (work, *begun)], seconds)
        limit.cancel()

    with anyio.CancelScope() as limit:
        tasks.start_daemon(watch())
        await work
    if limit.cancelled_caught:
        raise NoAnswer(told)


def _told(stacks: Sequence[Sequence[FrameType]], seconds: float) -> str:
    """Return the timeout message.

    The first stack is the contract's. The others belong to tasks started since then, in which its fops may be blocked.
    """
    in_fops = [(fop, stack) for stack in stacks if (fop := _fop_of(stack))]
    said = f"{in_fops[0][0] if in_fops else 'a fop'} gave no answer in {seconds:g} seconds"
    frames = [innermost(reversed(stack)) for _, stack in in_fops]
    places = {f"{frame.f_code.co_qualname} ({line_of(frame)})": None for frame in frames if frame}
    return f"{said}: it waits in {' and in '.join(places)}" if places else said


def _frames(coroutine: Any) -> Iterator[FrameType]:
    """Yield the frames of a suspended coroutine, outermost first."""
    while frame := getattr(coroutine, "cr_frame", None) or getattr(coroutine, "gi_frame", None):
        yield frame
        coroutine = getattr(coroutine, "cr_await", None) or getattr(coroutine, "gi_yieldfrom", None)


def _fop_of(stack: Sequence[FrameType]) -> str | None:
    return next((name for frame in stack for name in _names_in(frame) if name in FOPS), None)


def _names_in(frame: FrameType) -> Iterator[str]:
    """Yield the names in a frame that may identify a fop.

    These are the function's own name, the `fop` argument of a `relay`, and any method of `top` that the current source
    line calls. The source line is needed because a fop that returned a future has no frame of its own.
    """
    yield frame.f_code.co_name
    yield getattr(frame.f_locals.get("fop"), "__name__", "")
    yield from re.findall(r"\btop\.(\w+)\(", linecache.getline(frame.f_code.co_filename, frame.f_lineno))
