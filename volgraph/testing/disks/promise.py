"""Keeps a promise as it was when the program made it."""

from __future__ import annotations

import io
import pickle
import warnings
from copy import deepcopy
from types import FunctionType
from typing import Any


class Promise:
    """The check gets a copy, as the program may go on to change a list or a dict that it has yielded.

    An object without `__eq__` equals none of its copies, so a check that asks `if SAVED in promised` would never test
    anything. The check gets such an object itself, unless the program has changed it since.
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
        originals = copies.get(id(copies), [])  # there deepcopy lists all that it has copied
        self._unique = [
            (original, copies[id(original)], _state(original))
            for original in originals
            if type(original).__eq__ is object.__eq__  # type: ignore[comparison-overlap]  # mypy binds the first
        ]

    def value(self) -> Any:
        """What the check gets. Ask when the program has ended."""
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
    """Takes classes and functions that a test has defined locally, too."""

    def persistent_id(self, obj: Any) -> int | None:
        return id(obj) if isinstance(obj, type | FunctionType) else None


def _state(thing: Any) -> bytes | None:
    """Differs once the object has changed. None if pickle cannot read it."""
    state = io.BytesIO()
    try:
        _Pickler(state).dump(thing)
    except Exception:
        return None
    return state.getvalue()
