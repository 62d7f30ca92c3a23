"""`check` tells whether a translator keeps every contract. It is one line in the test of a plugin."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from difflib import get_close_matches

import anyio
import attrs

from volgraph.graph import Translator, children_first
from volgraph.graph.misspelt_fops import misspelt_fops
from volgraph.translators.storage.memory import Memory

from ..made import made_by
from .any_order import AnyOrder
from .conformance import contracts
from .contract import Contract
from .fop_bench import Broken

NO_CONTRACTS: Mapping[str, str] = {}
ALIKE_MAX = 20
"""Of more contracts with the same error only one is named."""


@attrs.frozen
class Checked:
    """What was tried, and what was not."""

    contracts: int
    left_out: Mapping[str, str]
    """By contract, the reason."""
    misspelt: Sequence[str] = ()
    """What is said of methods that were probably meant as fops."""

    def __str__(self) -> str:
        return "\n".join([f"{self.contracts} contracts are kept", *_reasons(self.left_out), *self.misspelt])


def check(
    factory: Callable[[Translator], Translator],
    *,
    brick: Callable[[], Translator] = lambda: Memory("brick"),
    backend: str = "asyncio",
    only: Iterable[Contract] | None = None,
    without: Mapping[str, str] = NO_CONTRACTS,
) -> Checked:
    """Test every contract, each on a new `factory(brick())`.

        testing.check(lambda child: Meter("meter", [child]))

    AssertionError names every broken contract and says what differed. `without` leaves contracts out, and says why:
    `without={"a_hard_link_is_one_more_name_of_the_same_object": "names are kept in a table"}`. `backend` is `asyncio`
    or `trio`.
    """
    __tracebackhide__ = True
    top = made_by(factory, brick())  # an error of the factory itself is told once, not for every contract
    misspelt = [said for cls in {type(node): None for node in children_first(top)} for _, said in misspelt_fops(cls)]
    asked = contracts() if only is None else list(only)
    _refuse_unknown(without, [contract.name for contract in asked])
    chosen = [contract for contract in asked if contract.name not in without]
    broken: dict[str, Exception] = {}

    async def prove_all() -> None:
        for contract in chosen:
            try:
                for order in range(contract.orders):
                    child = brick() if contract.orders == 1 else AnyOrder("any-order", [brick()], order)
                    await contract.prove(factory(child))
            except Exception as error:
                broken[contract.name] = error

    with _same_orders_each_time(backend):
        anyio.run(prove_all, backend=backend)
    if broken:
        told = [f"{len(broken)} of {len(chosen)} contracts are broken:", *_by_error(broken)]
        raise AssertionError("\n".join([*told, *_reasons(without), *misspelt]))
    return Checked(len(chosen), without, misspelt)


def _same_orders_each_time(backend: str) -> AbstractContextManager[None]:
    """trio runs its tasks in a random order. Without a seed, a broken contract would pass now and then."""
    if backend != "trio":
        return nullcontext()
    from ..time.trio_loop import seeded

    return seeded(0)


def _refuse_unknown(without: Mapping[str, str], names: list[str]) -> None:
    """A name that is wrong would leave out nothing, and nobody would notice when a contract gets another name."""
    if not isinstance(without, Mapping):
        raise TypeError("say why each contract is left out: without={'its_name': 'the reason'}")
    for name in without:
        if name not in names:
            near = get_close_matches(name, names, n=1, cutoff=0.0)
            raise ValueError(f"without: there is no contract {name!r}; the nearest is {near[0]!r}")


def _by_error(broken: Mapping[str, Exception]) -> Iterator[str]:
    """A line for each contract; and one for many that all end with the same error, such as one of the first call."""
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
