"""Contracts: rules that every translator must follow, each a small function whose name states the rule."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable

import attrs

from volgraph.graph import Capability, Graph, Translator, all_capabilities

from .fop_bench import FopBench, holds
from .no_answer import within

SECONDS_MAX = 30.0
"""The time limit for one contract. A contract that hangs counts as violated."""

Run = Callable[[FopBench], Awaitable[None]]


@attrs.frozen
class Contract:
    """One contract and the conditions under which it applies.

    - `needs`: a translator without this capability may fail with EOPNOTSUPP.
    - `optional`: any translator may fail with EOPNOTSUPP.
    - `brick`: the rule holds for bricks and for translators over a single brick, but not for clusters.
    - `orders`: the number of interleavings to try, for a contract with concurrent callers.
    - `faults`: the contract injects disk faults through `bench.disks`.
    """

    run: Run
    needs: Capability | None = None
    optional: bool = False
    brick: bool = False
    orders: int = 1
    faults: bool = False

    @property
    def name(self) -> str:
        return getattr(self.run, "__name__", "contract")

    def __str__(self) -> str:
        return self.name

    async def prove(self, top: Translator) -> None:
        """Open a new graph and test the contract on it. Raise `Broken`, or the translator's own error, on failure.

        The bricks below `top` must be empty. Like any `Translator`, `top` can be opened only once.
        """
        error: Exception | None = None
        bench = FopBench(top)
        if self.faults:
            bench.disks.plant_below(top)
        async with Graph(top) as graph:
            try:
                holds(await graph.up(SECONDS_MAX), f"{top.name} does not come up: {top.down_reason}")
                await within(SECONDS_MAX, self._run_on(bench), graph.tasks)
            except Exception as raised:  # re-raised below, because a graph wraps exceptions from its body
                error = raised
            finally:
                bench.close_all()
            if isinstance(error, OSError) and error.errno == errno.EOPNOTSUPP and self._may_refuse(graph):
                return
        if error is not None:
            raise error

    async def _run_on(self, bench: FopBench) -> None:
        """Wrap `run` in a coroutine, since it may return any kind of awaitable."""
        await self.run(bench)

    def _may_refuse(self, graph: Graph) -> bool:
        if self.optional:
            return True
        return self.needs is not None and self.needs not in all_capabilities(graph.nodes)[graph.top]


class Chapter:
    """An ordered group of contracts on one subject. Calling it returns a decorator that registers a contract."""

    def __init__(self, orders: int = 1, faults: bool = False) -> None:
        self.orders = orders
        self.faults = faults
        self.contracts: list[Contract] = []

    def __call__(
        self, *, needs: Capability | None = None, optional: bool = False, brick: bool = False
    ) -> Callable[[Run], Run]:
        def declare(run: Run) -> Run:
            self.contracts.append(Contract(run, needs, optional, brick, self.orders, self.faults))
            return run

        return declare
