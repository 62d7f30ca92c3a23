"""A program whose trace depends on the order in which the loop runs ready tasks."""

from collections.abc import Callable, Coroutine
from typing import Any

import anyio

from volgraph.testing.runtime.transcript import note


def racing(order: list[int]) -> Callable[[], Coroutine[Any, Any, None]]:
    """Ten tasks that are ready at the same times, over and over."""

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
