"""Snapshot and restore an object graph, so that the starting state of many runs is built only once.

    prepared = Rewind(graph, fd)  # while no fop is under way
    ...                           # a run changes them
    prepared.back()

Every object reachable from the roots is restored in place and keeps its identity. Everything that refers to such an
object therefore sees the old state, including closures and bound methods.
"""

import itertools
import random
from collections import deque
from collections.abc import Callable, Iterator
from enum import Enum
from functools import partial
from types import (
    BuiltinFunctionType,
    CellType,
    FunctionType,
    MappingProxyType,
    MemberDescriptorType,
    MethodDescriptorType,
    MethodType,
    MethodWrapperType,
    ModuleType,
    WrapperDescriptorType,
)
from typing import Any

LEAF_TYPES = (
    *(int, float, complex, str, bytes, bool, type(None), type(NotImplemented), type(Ellipsis), range, sentinel),
    *(type, Enum, ModuleType, MappingProxyType, MethodWrapperType, MethodDescriptorType, WrapperDescriptorType),
)
"""Types whose instances are treated as immutable and are not traversed."""
FUNCTIONS = (FunctionType, MethodType, BuiltinFunctionType, partial)
_UNSET = sentinel("_UNSET")


class Rewind:
    """A snapshot of every object reachable from `roots`.

    Raises `TypeError` if one of them cannot be restored, such as a running coroutine.
    """

    def __init__(self, *roots: object) -> None:
        self._known: dict[int, object] = {}
        """Every visited object by id. This also keeps alive the objects that a run drops."""
        self._dicts: list[tuple[dict[Any, Any], dict[Any, Any]]] = []
        self._lists: list[tuple[Any, Any]] = []
        self._sets: list[tuple[set[Any] | deque[Any], list[Any]]] = []
        self._slots: list[tuple[Callable[[Any, Any], object], object, object]] = []
        self._unset: list[tuple[object, str]] = []
        self._counts: list[tuple[Callable[[Any], object], Iterator[int]]] = []
        """Each `itertools.count`, with a setter that installs a fresh copy, since a counter cannot be reset."""
        self._randoms: list[tuple[random.Random, Any]] = []
        rest = list(roots)
        while rest:
            found = rest.pop()
            if not isinstance(found, LEAF_TYPES) and id(found) not in self._known:
                self._known[id(found)] = found
                rest += self._contents(found)

    def back(self) -> None:
        for mapping, items in self._dicts:
            mapping.clear()
            mapping.update(items)
        for sequence, values in self._lists:
            sequence[:] = values
        for group, members in self._sets:
            group.clear()
            group.extend(members) if isinstance(group, deque) else group.update(members)
        for put, owner, value in self._slots:
            put(owner, value)
        for owner, name in self._unset:
            if hasattr(owner, name):
                delattr(owner, name)
        for renew, count in self._counts:
            renew(_copy_counter(count))
        for generator, state in self._randoms:
            generator.setstate(state)

    def _contents(self, found: Any) -> Iterator[object]:
        """Snapshot one object, and yield the objects that it refers to."""
        if isinstance(found, FUNCTIONS):
            yield from _referents(found)
        elif isinstance(found, (tuple, frozenset)):
            yield from found
        elif isinstance(found, frozendict):
            yield from (*found, *found.values())
        elif isinstance(found, dict):
            yield from self._items(found)
        elif isinstance(found, (list, bytearray)):
            self._lists.append((found, found[:]))
            yield from found
        elif isinstance(found, (set, deque)):
            self._sets.append((found, list(found)))
            yield from found
        elif isinstance(found, CellType):
            self._slots.append((_fill, found, found.cell_contents))
            yield found.cell_contents
        elif isinstance(found, random.Random):
            self._randoms.append((found, found.getstate()))
        else:
            yield from self._attributes(found)

    def _items(self, found: dict[Any, Any]) -> Iterator[object]:
        self._dicts.append((found, dict(found)))
        for key, value in found.items():
            if isinstance(value, itertools.count):
                self._counts.append((partial(found.__setitem__, key), _copy_counter(value)))
            else:
                yield key
                yield value

    def _attributes(self, found: Any) -> Iterator[object]:
        slotted = [each for each in type(found).__mro__ if "__slots__" in vars(each)]
        if hasattr(found, "__dict__"):
            yield from self._items(found.__dict__)
        elif not slotted and type(found) is not object:
            raise TypeError(f"{found!r} cannot be restored from a snapshot")
        for slot in (each for cls in slotted for each in vars(cls).values() if isinstance(each, MemberDescriptorType)):
            value = getattr(found, slot.__name__, _UNSET)
            if value is _UNSET:
                self._unset.append((found, slot.__name__))
            elif isinstance(value, itertools.count):
                self._counts.append((partial(slot.__set__, found), _copy_counter(value)))
            else:
                self._slots.append((slot.__set__, found, value))
                yield value


def _referents(found: Any) -> tuple[object, ...]:
    """Return the objects that a function refers to."""
    if isinstance(found, partial):
        return (found.func, found.args, found.keywords)
    if isinstance(found, FunctionType):
        return (found.__closure__, found.__defaults__, found.__kwdefaults__)
    if isinstance(found, MethodType):
        return (found.__func__, found.__self__)
    return (found.__self__,)


def _fill(cell: CellType, content: object) -> None:
    cell.cell_contents = content


def _copy_counter(count: Iterator[int]) -> Iterator[int]:
    """Return a new counter that continues from this one's current value."""
    # A counter cannot be copied. Its repr, such as `count(7)` or `count(7, 2)`, is the only way to read it.
    return itertools.count(*map(int, repr(count).removeprefix("count(").removesuffix(")").split(",")))
