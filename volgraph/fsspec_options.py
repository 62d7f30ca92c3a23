"""Type conversion for the storage options of the fsspec file system.

fsspec's configuration files give every option as a string, so strings are parsed where that is unambiguous.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import Any

from volgraph.graph.options import boolean
from volgraph.volspec.fill import texts_of

from .fsspec_paths import whole
from .opening import seconds


def flag(name: str, value: object) -> bool:
    """Convert a value to bool. Raise TypeError for a string that is not a boolean."""
    try:
        return boolean.read(value) if isinstance(value, str) else bool(value)
    except ValueError:
        raise TypeError(f"{name} is a yes or a no: write {name!r}: False, not {value!r:.80}") from None


def _top(value: Any) -> str:
    try:
        return os.fsdecode(value)
    except TypeError:
        raise TypeError(f"top is the name of a volume in the spec: write 'top': 'mirror', not {value!r:.80}") from None


_READERS: Mapping[str, Callable[[Any], object]] = {
    "spec": lambda value: str(whole(value)),
    "top": _top,
    "params": texts_of,
    "wait": seconds,
    "auto_mkdir": lambda value: flag("auto_mkdir", value),
    "asynchronous": lambda value: flag("asynchronous", value),
}
OPTIONS = tuple(_READERS)
"""The option names, in the order of the constructor's parameters."""


def usable(options: Mapping[str, Any]) -> dict[str, Any]:
    """Convert each known option to its type. Raise TypeError if that is ambiguous or impossible."""
    return {
        name: value if value is None or name not in _READERS else _READERS[name](value)
        for name, value in options.items()
    }
