"""`check`, which tests a translator against every contract in a single call."""

from __future__ import annotations

import random
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from difflib import get_close_matches
from typing import Any

import anyio
import anyio.lowlevel
import attrs

from volgraph.graph import Translator, children_first
from volgraph.graph.class_checks import misspelt_fops
from volgraph.graph.features import fast_paths
from volgraph.translators.storage.memory import Memory

from .._common import made_by
from .catalog import contracts
from .harness import Broken, Contract

# --- reordering concurrent fops, as a busy disk or a network does -----------------------------------------------------

PAUSES_MAX = 4
"""The maximum number of event loop iterations by which a fop is delayed before it runs, and again before it returns."""


@attrs.define(eq=False)
class AnyOrder(Translator):
    """Each `seed` is an order of its own."""

    seed: int = 0
    _random: random.Random = attrs.field(init=False, repr=False)

    @_random.default
    def _seeded(self) -> random.Random:
        return random.Random(self.seed)

    async def relay(self, fop: Callable[..., Awaitable[Any]], *args: Any, **kwargs: Any) -> Any:
        before, after = self._random.randint(0, PAUSES_MAX), self._random.randint(0, PAUSES_MAX)
        for _ in range(before):
            await anyio.lowlevel.checkpoint()
        try:
            return await getattr(self.child, fop.__name__)(*args, **kwargs)
        finally:
            for _ in range(after):
                await anyio.lowlevel.checkpoint()


# --- running the contracts --------------------------------------------------------------------------------------------

NO_CONTRACTS: Mapping[str, str] = {}
ALIKE_MAX = 20
"""If more contracts than this fail with the same error, the report names only the first."""


@attrs.frozen
class Checked:
    """The result of `check`: how many contracts ran, and which were skipped."""

    contracts: int
    left_out: Mapping[str, str]
    """Maps each skipped contract to the reason."""
    misspelt: Sequence[str] = ()
    """Warnings about methods whose names look like misspelled fops."""

    def __str__(self) -> str:
        return "\n".join([f"{self.contracts} contracts are kept", *_reasons(self.left_out), *self.misspelt])


def check(
    factory: Callable[[Translator], Translator],
    *,
    brick: Callable[[], Translator] = lambda: Memory("brick"),
    backend: str = "asyncio",
    only: Iterable[Contract] | None = None,
    without: Mapping[str, str] = NO_CONTRACTS,
    disable: Iterable[str] | str = (),
) -> Checked:
    """Test every contract, each on a new `factory(brick())`.

        testing.check(lambda child: Meter("meter", [child]))

    Raise an `AssertionError` that names every violated contract and the mismatch. `backend` is `asyncio` or `trio`.
    `without` names the contracts to skip, each with a reason:
    `without={"a_hard_link_is_one_more_name_of_the_same_object": "names are kept in a table"}`. `disable` names the
    features to turn off on every node, or is `all`.
    """
    __tracebackhide__ = True
    top = made_by(factory, brick())  # report an error in the factory once, not for every contract
    misspelt = [said for cls in {type(node): None for node in children_first(top)} for _, said in misspelt_fops(cls)]
    asked = contracts() if only is None else list(only)
    _refuse_unknown(without, [contract.name for contract in asked])
    chosen = [contract for contract in asked if contract.name not in without]
    disabled = fast_paths(disable)
    broken: dict[str, Exception] = {}

    async def prove_all() -> None:
        for contract in chosen:
            try:
                for order in range(contract.orders):
                    child = brick() if contract.orders == 1 else AnyOrder("any-order", [brick()], order)
                    await contract.prove(factory(child), disable=disabled)
            except Exception as error:
                broken[contract.name] = error

    with _same_orders_each_time(backend):
        anyio.run(prove_all, backend=backend)
    if broken:
        told = [f"{len(broken)} of {len(chosen)} contracts are broken:", *_by_error(broken)]
        raise AssertionError("\n".join([*told, *_reasons(without), *misspelt]))
    return Checked(len(chosen), without, misspelt)


def _same_orders_each_time(backend: str) -> AbstractContextManager[None]:
    """Seed trio's random scheduler. Otherwise a violated contract would pass intermittently."""
    if backend != "trio":
        return nullcontext()
    from ..runtime.trio_loop import seeded

    return seeded(0)


def _refuse_unknown(without: Mapping[str, str], names: list[str]) -> None:
    """Reject unknown names in `without`. A typo or a renamed contract would otherwise silently skip nothing."""
    if not isinstance(without, Mapping):
        raise TypeError("say why each contract is left out: without={'its_name': 'the reason'}")
    for name in without:
        if name not in names:
            near = get_close_matches(name, names, n=1, cutoff=0.0)
            raise ValueError(f"without: there is no contract {name!r}; the nearest is {near[0]!r}")


def _by_error(broken: Mapping[str, Exception]) -> Iterator[str]:
    """Yield one report line per failed contract.

    More than `ALIKE_MAX` contracts with the same error, such as a failure of the very first fop, share one line.
    """
    names: dict[str, list[str]] = {}
    for name, error in broken.items():
        names.setdefault(_said(error), []).append(name)
    for said, alike in names.items():
        if len(alike) > ALIKE_MAX:
            alike = [f"{alike[0]} and {len(alike) - 1} others"]
        yield from (f"  {name}: {said}" for name in alike)


def _reasons(left_out: Mapping[str, str]) -> list[str]:
    return [f"left out: {name}: {why}" for name, why in left_out.items()]


def _said(error: Exception) -> str:
    return str(error) if isinstance(error, Broken) else repr(error)
