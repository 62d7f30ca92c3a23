"""The overhead of a translator layer, and the cost of fops on storage/memory."""

from __future__ import annotations

import attrs

from benchmarks import fops
from benchmarks.measure import Case, Scale, interleave
from benchmarks.stacks import running
from benchmarks.tables import Row, Table
from volgraph.graph import FOPS, Attributes, Call, Graph, Loc, Translator
from volgraph.translators import Memory, PassThrough

LAYERS = 10


@attrs.define(eq=False)
class Awaiting(Translator):
    """A layer that wraps its child's `stat` in a coroutine."""

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        return await self.child.stat(call, loc)


def stacked(kind: type[Translator]) -> Translator:
    """Ten layers over a memory leaf."""
    top: Translator = Memory("memory")
    for level in range(LAYERS):
        top = kind(f"layer{level}", [top])
    return top


def is_bound_to_leaf(graph: Graph, fop: str) -> bool:
    (leaf,) = graph.find(Memory)
    return bool(getattr(graph.top, fop) == getattr(leaf, fop))


async def pass_through(scale: Scale) -> Table:
    """A fop that a layer does not override is bound to the child's method, so the layer costs nothing."""
    async with (
        running(Memory("bare")) as bare,
        running(stacked(PassThrough)) as passed,
        running(stacked(Awaiting)) as awaited,
    ):
        none, passing, awaiting = await interleave(scale, [fops.stat(stack) for stack in (bare, passed, awaited)])
        bypassed = all(is_bound_to_leaf(passed.graph, fop) for fop in FOPS)
    rows = [
        Row(f"{LAYERS} pass-through layers", passing, "no layer", none, "the leaf's own method", bypassed),
        Row(f"{LAYERS} layers of async def + await", awaiting, "no layer", none),
    ]
    about = f"stat through {LAYERS} layers over storage/memory, against the leaf alone (CPU time)"
    return Table("pass-through", about, "cpu", rows)


async def memory(scale: Scale) -> Table:
    """Measure a leaf without disk I/O, which leaves only the overhead of Python and volgraph."""
    named = {
        "stat": fops.stat,
        "lookup by name": fops.lookup,
        "open + close": fops.open_and_close,
        "4 KiB read": fops.read,
        "4 KiB write": fops.write,
        "create + close": fops.create,
    }
    async with running(Memory("memory")) as stack:
        cases = [Case(empty_coroutines), *(make(stack) for make in named.values())]
        peer, *results = await interleave(scale.fewer(3), cases)
    rows = [Row(name, series, "an empty coroutine", peer) for name, series in zip(named, results, strict=True)]
    return Table("storage/memory", "fops of the memory leaf (CPU time)", "cpu", rows)


async def empty() -> None:
    """Do nothing. This is the baseline cost of a coroutine call."""


async def empty_coroutines(count: int) -> None:
    for _ in range(count):
        await empty()
