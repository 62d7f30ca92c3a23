"""Bounded concurrency, to overlap network latency when working on many files of a served volume."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import anyio

T = TypeVar("T")

AT_ONCE = 16
"""The number of items processed concurrently."""


async def side_by_side(work: Callable[[T], Awaitable[object]], items: Sequence[T]) -> None:
    """Run `work` on each item, starting them in order, `AT_ONCE` at a time.

    After an error no more items start, and those running finish. The first error is then raised directly, not in an
    exception group. It gets the notes of the others, which say what was left behind.
    """
    left, cancelled = iter(items), anyio.get_cancelled_exc_class()
    errors: list[BaseException] = []

    async def one_after_the_other() -> None:
        try:
            for item in left:
                if errors:
                    return
                await work(item)
        except (cancelled, GeneratorExit):
            raise
        except BaseException as error:  # includes KeyboardInterrupt, which would stop the loop if a task raised it
            errors.append(error)

    async with anyio.create_task_group() as group:
        for _ in range(min(AT_ONCE, len(items))):
            group.start_soon(one_after_the_other)
    for later in errors[1:]:
        for note in [*getattr(later, "__notes__", ())]:
            if note not in getattr(errors[0], "__notes__", ()):
                errors[0].add_note(note)
    if errors:
        raise errors[0]
