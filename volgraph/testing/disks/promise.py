"""Snapshot a promise at the time the program makes it."""

from __future__ import annotations

import io
import pickle
import warnings
from copy import deepcopy
from types import FunctionType
from typing import Any


class Promise:
    """A deep copy of a yielded value, since the program may later mutate a list or dict that it has yielded.

    An object without `__eq__` is unequal to all its copies, so a check guarded by `if SAVED in promised` would never
    test anything. The check therefore gets the original of such an object, unless the program has since mutated it.
    """

    def __init__(self, value: Any) -> None:
        __tracebackhide__ = True
        copies: dict[int, Any] = {}
        try:
            self._copy = deepcopy(value, copies)
        except Exception as error:
            raise TypeError(
                f"survives() copies each promise, as work() may change it later, and cannot copy this"
                f" {type(value).__name__} ({error}): promise plain data, such as a key and its bytes"
            ) from error
        originals = copies.get(id(copies), [])  # deepcopy keeps a list of all the originals under this key
        self._unique = [
            (original, copies[id(original)], _state(original))
            for original in originals
            if type(original).__eq__ is object.__eq__  # type: ignore[comparison-overlap]  # mypy binds the first
        ]

    def value(self) -> Any:
        """Return the value to pass to the check. Call this after the program has finished."""
        unchanged = {}
        for original, copy, state in self._unique:
            if _state(original) == state:
                unchanged[id(copy)] = original
            else:
                warnings.warn(
                    f"work() changes a {type(original).__name__} after it has promised it, so check() gets a copy,"
                    " which `in` and `==` do not take for the original: give the class an __eq__, or yield plain data",
                    stacklevel=1,
                )
        return deepcopy(self._copy, unchanged) if unchanged else self._copy


class _Pickler(pickle.Pickler):
    """A pickler that also accepts classes and functions defined locally in a test."""

    def persistent_id(self, obj: Any) -> int | None:
        return id(obj) if isinstance(obj, type | FunctionType) else None


def _state(thing: Any) -> bytes | None:
    """Return a fingerprint that changes when the object is mutated, or None if the object cannot be pickled."""
    state = io.BytesIO()
    try:
        _Pickler(state).dump(thing)
    except Exception:
        return None
    return state.getvalue()
