"""`Rewind` restores the contents of objects in place."""

import itertools
import random
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial

import attrs
import pytest

from volgraph.testing.sweeps.snapshot import Rewind


class Plain:
    def __init__(self) -> None:
        self.name = "before"
        self.rest = [1, 2]


@attrs.define
class Slotted:
    value: object
    later: object = attrs.field(init=False)


def counter() -> Callable[[], int]:
    count = 0

    def step() -> int:
        nonlocal count
        count += 1
        return count

    return step


def test_rewind_restores_attributes_and_removes_new_ones() -> None:
    plain, slotted = Plain(), Slotted({"a": [1]})
    snapshot = Rewind(plain, slotted)
    plain.name, plain.rest = "after", []
    plain.extra = 1  # type: ignore[attr-defined]
    slotted.value, slotted.later = None, 2
    snapshot.back()

    assert vars(plain) == {"name": "before", "rest": [1, 2]}
    assert slotted.value == {"a": [1]}
    assert not hasattr(slotted, "later")


@pytest.mark.parametrize(
    ("found", "change"),
    [
        ([1, [2]], lambda it: (it[1].append(3), it.clear())),
        ({"a": {"b": 1}}, lambda it: (it["a"].update(b=2), it.update(c=3))),
        (OrderedDict(a=1, b=2), lambda it: it.move_to_end("a")),
        ({1, 2}, lambda it: it.add(3)),
        (deque([1, 2], maxlen=3), lambda it: it.extend([3, 4])),
        (bytearray(b"abc"), lambda it: it.extend(b"d")),
        (([1],), lambda it: it[0].append(2)),
    ],
    ids=lambda each: type(each).__name__,
)
def test_rewind_restores_containers_in_place(found, change) -> None:  # type: ignore[no-untyped-def]
    before = repr(found)
    snapshot = Rewind(found)
    for _ in range(2):
        change(found)
        assert repr(found) != before
        snapshot.back()
        assert repr(found) == before


def test_rewind_restores_closures_and_bound_objects() -> None:
    step, kept = counter(), Plain()
    snapshot = Rewind(partial(step), kept.rest.append)

    assert [step(), step()] == [1, 2]
    kept.rest.append(3)
    snapshot.back()
    assert step() == 1
    assert kept.rest == [1, 2]


def test_rewind_restores_counters_and_random_state() -> None:
    holder, rng, slotted = {"ids": itertools.count(5)}, random.Random(1), Slotted(itertools.count(7))
    next(holder["ids"])
    snapshot = Rewind(holder, rng, slotted)
    seen = []
    for _ in range(2):
        seen.append((next(holder["ids"]), rng.random(), next(slotted.value)))  # type: ignore[call-overload]
        snapshot.back()

    assert seen[0] == seen[1]
    assert seen[0][::2] == (6, 7)


def test_rewind_preserves_shared_references() -> None:
    shared = [1]
    one, other = {"it": shared}, {"it": shared}
    snapshot = Rewind(one, other)
    one["it"] = [2]
    snapshot.back()

    assert one["it"] is other["it"] is shared


async def nothing() -> None:
    pass


def test_rewind_rejects_coroutines() -> None:
    work = nothing()
    with pytest.raises(TypeError, match="cannot be restored from a snapshot"):
        Rewind({"work": work})
    work.close()


def test_rewind_looks_into_frozendict_and_accepts_sentinel():
    state = frozendict(seen=[], missing=sentinel("missing"))
    rewind = Rewind(state)
    state["seen"].append(1)
    rewind.back()

    assert state["seen"] == []
