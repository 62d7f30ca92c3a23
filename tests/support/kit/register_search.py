"""A slow check of a register's linearizability, which tries possible orders (Wing, Gong, Lowe), to test `zones`."""

from collections.abc import Hashable, Iterable

from volgraph.testing.simulation.linearizability import Access, Operation

SEARCH_MAX = 64
"""The maximum number of operations for `search`, whose cost grows steeply with the number of concurrent ones."""


def search(operations: Iterable[Operation], initial: Hashable = None) -> bool:
    """Return whether there is an order in which every read returns the most recently written value.

    The search tries each operation that may come next, and visits no state twice.
    """
    todo = sorted(operations, key=lambda each: each.called)
    if len(todo) > SEARCH_MAX:
        raise ValueError(f"{len(todo)} operations are more than {SEARCH_MAX}")
    required = sum(1 << number for number, each in enumerate(todo) if not each.maybe)
    seen: set[tuple[int, Hashable]] = {(0, initial)}
    stack: list[tuple[int, Hashable]] = [(0, initial)]
    while stack:
        done, value = stack.pop()
        if done & required == required:
            return True
        left = [(number, each) for number, each in enumerate(todo) if not done >> number & 1]
        deadline = min(each.returned for _, each in left)
        for number, each in left:
            if each.called > deadline or (each.access is Access.READ and each.value != value):
                continue
            after = done | 1 << number, each.value
            if after not in seen:
                seen.add(after)
                stack.append(after)
    return False
