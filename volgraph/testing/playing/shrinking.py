"""Shrink the plan of a failing run to the steps and faults that are needed to violate an invariant.

    assert_or_shrink(simulate(tree, draw_workload(7), draw_faults(7, tree), seed=7))

Faults and steps are removed, first in large chunks and finally one by one, as long as the run still violates an
invariant that the full plan violated. The remaining ones keep their times.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import TypeAlias, TypeVar

import attrs

from .cluster import Cluster
from .history import History, assert_invariants, violations
from .losses import same
from .simulate import simulate
from .tree import AFR, BRICK, Tree
from .workload import UNDONE_BY, Fault, Step

P = TypeVar("P")

RUNS_MAX = 2000
"""The maximum number of simulations to run while shrinking."""

Fails: TypeAlias = Callable[[History], bool]
Timed: TypeAlias = tuple[int, float, Step]
"""A client number, the step's start time assuming that steps take no time, and the step."""


def broken(history: History) -> frozenset[str]:
    """Return the ids of the invariants that a run violated."""
    return frozenset(wrong.partition(":")[0] for wrong in violations(history))


def assert_or_shrink(history: History) -> None:
    """Raise an `AssertionError` if an invariant is violated.

    The message shows the smallest failing plan found, the operations of its run, and the plan as Python code for a
    test.
    """
    small = shrink(history)
    try:
        assert_invariants(small)
    except AssertionError as error:
        raise AssertionError(f"{error}\n\n{code(small)}") from None


def shrink(history: History, fails: Fails | None = None, runs_max: int = RUNS_MAX) -> History:
    """Return the run of the smallest plan found that still `fails`.

    By default, a run fails if it violates an invariant that `history` violated. If `history` violates none, it is
    returned unchanged.
    """
    if fails is None:
        ids = broken(history)
        if not ids:
            return history
        return shrink(history, lambda tried: not ids.isdisjoint(broken(tried)), runs_max)
    search = _Search(history, fails, runs_max)
    while search.smaller():
        pass
    return search.best


@attrs.define
class _Search:
    """The state of a shrink. `best` is the smallest failing run found so far."""

    best: History
    fails: Fails
    runs_left: int

    def smaller(self) -> bool:
        """Remove the faults and steps that are not needed, and return whether there were any."""
        before = _size(self.best)
        spare(_with_what_undoes_it(self.best.faults), lambda left: self._still(sum(left, ()), self.best.workload))
        spare(list(self.best.faults), lambda left: self._still(left, self.best.workload))
        spare(list(_timed(self.best)), lambda left: self._still(self.best.faults, _workload(left)))
        return _size(self.best) < before

    def _still(self, faults: Sequence[Fault], workload: Sequence[Sequence[Step]]) -> bool:
        if not self.runs_left:
            return False
        self.runs_left -= 1
        best = self.best
        try:
            tried = simulate(best.tree, workload, faults, best.seed, best.backend, best.cluster_type or Cluster)
        except Exception:  # this smaller plan fails in a different way
            return False
        if not self.fails(tried):
            return False
        self.best = tried
        return True


def spare(pieces: list[P], still: Callable[[list[P]], bool]) -> None:
    """Remove as many pieces as possible while `still` reports that the remainder fails."""
    length = len(pieces)
    while length:
        at = 0
        while at < len(pieces):
            left = pieces[:at] + pieces[at + length :]
            if still(left):
                pieces = left
            else:
                at += length
        length //= 2


def _size(history: History) -> int:
    return len(history.faults) + sum(map(len, history.workload))


def _with_what_undoes_it(faults: Iterable[Fault]) -> list[tuple[Fault, ...]]:
    """Pair each fault with the one that undoes it, so that the two are removed together."""
    found: list[tuple[Fault, ...]] = []
    for fault in faults:
        broke = [at for at, each in enumerate(found) if UNDONE_BY.get(each[0].what) is fault.what and len(each) == 1]
        broke = [at for at in broke if same(found[at][0], fault)]
        if broke:
            found[broke[-1]] += (fault,)
        else:
            found.append((fault,))
    return found


def _timed(history: History) -> Iterator[Timed]:
    for client, steps in enumerate(history.workload):
        when = 0.0
        for step in steps:
            when += step.pause
            yield client, when, step


def _workload(steps: Iterable[Timed]) -> list[list[Step]]:
    """Rebuild a workload from timed steps. Each step keeps its time, so its pause absorbs those of removed steps."""
    workload: dict[int, list[Step]] = {}
    now: dict[int, float] = {}
    for client, when, step in steps:
        pause = round(when - now.get(client, 0.0), 3)
        workload.setdefault(client, []).append(attrs.evolve(step, pause=pause))
        now[client] = when
    return [workload.get(client, []) for client in range(max(workload, default=0) + 1)]


# --- the plan as code -------------------------------------------------------------------------------------------------


def code(history: History) -> str:
    """Return the plan as Python code. It uses names from this package's `simulate`, `workload` and `tree` modules."""
    lines = ["simulate(", f"    {tree_code(history.tree)},", "    ["]
    for steps in history.workload:
        lines += ["        [", *(f"            {_step_code(step)}," for step in steps), "        ],"]
    lines += ["    ],", "    [", *(f"        {_fault_code(fault)}," for fault in history.faults), "    ],"]
    lines += [f"    seed={history.seed},", f"    backend={history.backend!r},"]
    if history.cluster_type is not None and history.cluster_type is not Cluster:
        lines.append(f"    cluster_type={history.cluster_type.__name__},")
    return "\n".join([*lines, ")"])


def tree_code(tree: Tree) -> str:
    if tree.type == BRICK:
        return f'brick("{tree.name}")'
    if tree.served:
        return f"served({tree_code(attrs.evolve(tree, served=False))})"
    if tree.make is not None:
        more = [f"{name}={value!r}" for name, value in (("name", tree.name), *tree.options)]
        return f"node({', '.join([tree.type, *map(tree_code, tree.children), *more])})"
    words = [f'"{tree.name}"', *map(tree_code, tree.children)]
    if tree.namespace is not None:
        words.append(f"namespace={tree_code(tree.namespace)}")
    defaults = attrs.fields_dict(Tree)
    options = ("quorum", "strict", "laggard_timeout", "replicate") if tree.type == AFR else ()
    words += [f"{name}={value!r}" for name in options if (value := getattr(tree, name)) != defaults[name].default]
    return f"{tree.type.rpartition('/')[2]}({', '.join(words)})"


def _step_code(step: Step) -> str:
    return f"Step({', '.join([repr(step.pause), str(step.do), repr(step.name), *_more(step)])})"


def _fault_code(fault: Fault) -> str:
    return f"Fault({', '.join([repr(fault.when), str(fault.what), repr(fault.brick), *_more(fault)])})"


def _more(what: Step | Fault) -> list[str]:
    """Format the fields after the first three as keyword arguments, omitting those that have their default value."""
    fields = [(field, getattr(what, field.name)) for field in attrs.fields(type(what))[3:]]
    return [f"{field.name}={value!r}" for field, value in fields if value != field.default]
