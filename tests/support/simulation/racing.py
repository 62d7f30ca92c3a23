"""A program whose trace depends on the order in which the loop runs ready tasks."""

from collections.abc import Callable, Coroutine
from typing import Any

import anyio

from volgraph.testing.runtime.transcript import note


def racing(order: list[int]) -> Callable[[], Coroutine[Any, Any, None]]:
    """Return a main function with ten tasks that repeatedly become ready at the same time."""

    async def one(number: int) -> None:
        for _ in range(5):
            await anyio.sleep(1)
            order.append(number)
            note(f"{number} ran")

    async def main() -> None:
        async with anyio.create_task_group() as group:
            for number in range(10):
                group.start_soon(one, number)

    return main
