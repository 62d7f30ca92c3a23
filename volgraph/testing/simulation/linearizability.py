"""Check whether the history of one register, such as a file block or a directory entry, is linearizable.

Each operation takes effect at one instant between its call and its return. A history is linearizable if these instants
can be chosen so that every read returns the most recently written value. A write whose outcome is unknown returns at
infinity. `zones` decides that in n log n steps, but requires every written value to be unique.
"""

import math
from collections.abc import Hashable, Iterable
from enum import Enum
from itertools import pairwise

import attrs

NEVER = math.inf


class Access(Enum):
    READ = "read"
    WRITE = "write"


@attrs.frozen
class Operation:
    """One access to the register. `returned` is `NEVER` for a write of unknown outcome."""

    access: Access
    value: Hashable
    called: float
    returned: float

    @property
    def maybe(self) -> bool:
        return self.returned == NEVER


def read(value: Hashable, called: float, returned: float) -> Operation:
    return Operation(Access.READ, value, called, returned)


def write(value: Hashable, called: float, returned: float = NEVER) -> Operation:
    return Operation(Access.WRITE, value, called, returned)


@attrs.frozen
class _Zone:
    """The earliest return and the latest call among all operations on one value.

    If the earliest return precedes the latest call (a forward zone), the register held the value throughout that
    interval. Otherwise (a backward zone) it may have held the value for only an instant, anywhere in the interval.
    """

    value: Hashable
    first_return: float
    last_call: float

    @property
    def forward(self) -> bool:
        return self.first_return < self.last_call

    @property
    def low(self) -> float:
        return min(self.first_return, self.last_call)

    @property
    def high(self) -> float:
        return max(self.first_return, self.last_call)


def zones(operations: Iterable[Operation], initial: Hashable = None) -> str:
    """Return why a history is not linearizable, or "" if it is, using Gibbons and Korach's algorithm.

    Raise `ValueError` if the written values are not unique.
    """
    writes: dict[Hashable, Operation] = {initial: Operation(Access.WRITE, initial, -math.inf, -math.inf)}
    reads: dict[Hashable, list[Operation]] = {}
    for operation in operations:
        if operation.access is Access.READ:
            reads.setdefault(operation.value, []).append(operation)
        elif operation.value in writes:
            raise ValueError(f"written twice: {operation.value!r}")
        else:
            writes[operation.value] = operation
    found: list[_Zone] = []
    for value, seen in reads.items():
        if value not in writes:
            return f"{value!r} was read and never written"
        if any(each.returned < writes[value].called for each in seen):
            return f"{value!r} was read before it was written"
    for value, written in writes.items():
        members = [written, *reads.get(value, ())]
        if written.maybe and len(members) == 1:
            continue  # no read saw this write of unknown outcome, so assume that it never happened
        found.append(_Zone(value, min(each.returned for each in members), max(each.called for each in members)))
    return _conflict(found)


def _conflict(found: list[_Zone]) -> str:
    """Describe two overlapping forward zones, or a backward zone inside a forward one. Otherwise return ""."""
    forward = sorted((zone for zone in found if zone.forward), key=lambda zone: zone.low)
    for one, other in pairwise(forward):
        if other.low < one.high:
            return f"{one.value!r} and {other.value!r} were both current at {other.low}"
    backward = sorted((zone for zone in found if not zone.forward), key=lambda zone: zone.low)
    around = iter(forward)
    outer = next(around, None)
    for zone in backward:
        while outer is not None and outer.high <= zone.low:
            outer = next(around, None)
        if outer is not None and outer.low < zone.low and zone.high < outer.high:
            return f"{outer.value!r} was current from {outer.low} to {outer.high}, and so was {zone.value!r} in between"
    return ""
