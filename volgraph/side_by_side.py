"""Work on many files of a volume that another process serves. Each step waits for the network, so the waits overlap."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from typing import TypeVar

import anyio

T = TypeVar("T")

AT_ONCE = 16
"""How many files are worked on at the same time."""


async def side_by_side(work: Callable[[T], Awaitable[object]], items: Sequence[T]) -> None:
    """Do the work for each item. They begin in their order, `AT_ONCE` at a time.

    After an error no further item begins. Those under way are finished, and then the first error is raised as it is, in
    no group. It gets the notes of the others, which say what was left behind.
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
        except BaseException as error:  # also KeyboardInterrupt: a task that raised it would stop the loop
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
