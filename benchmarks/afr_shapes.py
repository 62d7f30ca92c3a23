"""The cost of more replicas and of nesting: flat mirrors and binary trees of memory bricks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack

import attrs

from benchmarks import fops
from benchmarks.measure import Case, Scale, Series, interleave
from benchmarks.stacks import Stack, running
from benchmarks.tables import Row, Table
from volgraph.graph import Translator
from volgraph.translators import Afr, Memory

CHILDREN = range(2, 9)
WITH_TWO_COPIES = 4
"""The mirror with this many children is also measured with only two copies of each file's data."""
DEPTHS = range(1, 5)
TURNS = 4
CREATE_DIVISOR = 10
"""Divides the number of creates, because one at depth 4 takes over a thousand fops."""
BAR_WIDTH = 40
"""The length of the longest bar, in characters."""

FOPS: dict[str, Callable[[Stack], Case]] = {
    "4 KiB eager write": lambda stack: fops.write(stack, fops.without_attributes(stack)),
    "4 KiB read": lambda stack: fops.read(stack, fops.without_attributes(stack)),
    "create + close": fops.create,
}


@attrs.frozen
class Shape:
    name: str
    top: Translator


async def shapes(scale: Scale) -> Table:
    """Measure every shape. Each bar shows the time relative to the slowest shape for that fop."""
    rows: list[Row] = []
    fewer = attrs.evolve(scale.fewer(40), turns=min(scale.turns, TURNS))
    async with AsyncExitStack() as started:
        stacks = {shape.name: await started.enter_async_context(running(shape.top)) for shape in all_shapes()}
        for fop, make in FOPS.items():
            results = await interleave(
                fewer.fewer(CREATE_DIVISOR if make is fops.create else 1), [make(s) for s in stacks.values()]
            )
            rows += _rows(fop, dict(zip(stacks, results, strict=True)))
    return Table("afr shapes", "afr by replica count and nesting depth, over memory bricks (CPU time)", "cpu", rows)


def all_shapes() -> Iterator[Shape]:
    for count in CHILDREN:
        yield Shape(f"{count} children", Afr("mirror", _bricks(count)))
        if count == WITH_TWO_COPIES:
            yield Shape(f"{count} children, 2 copies", Afr("mirror", _bricks(count), replicate="*:2"))
    for depth in DEPTHS:
        yield Shape(f"depth {depth}, {2**depth} bricks", tree("mirror", depth))


def _bricks(count: int) -> list[Memory]:
    return [Memory(f"brick-{number}") for number in range(count)]


def tree(name: str, depth: int) -> Translator:
    """Return a binary tree of mirrors. Depth 0 is a brick."""
    if depth == 0:
        return Memory(name)
    return Afr(name, [tree(f"{name}-{side}", depth - 1) for side in ("near", "far")])


def _rows(fop: str, results: dict[str, Series]) -> Iterator[Row]:
    longest = max(series.best("cpu") for series in results.values())
    for shape, series in results.items():
        yield Row(f"{fop}, {shape}", series, figure="#" * max(round(BAR_WIDTH * series.best("cpu") / longest), 1))
