"""Which classes were written outside volgraph, and the text that each was made from."""

from __future__ import annotations

import linecache
import sys
from weakref import WeakKeyDictionary

_lines: WeakKeyDictionary[type, list[str]] = WeakKeyDictionary()


def is_plugin(module: str) -> bool:
    """False for the modules of volgraph, and for those of `object`, `ABC` and `Generic`."""
    return not module.startswith("volgraph.") and module not in ("builtins", "abc", "typing")


def plugin_classes(cls: type) -> list[type]:
    """The class and its bases, as far as they were written outside volgraph."""
    return [each for each in cls.__mro__ if is_plugin(each.__module__)]


def remember_source(cls: type) -> None:
    """Called when a class is made. Its file may be edited later, while the program goes on with the old code."""
    for each in plugin_classes(cls):
        if each not in _lines:
            module = getattr(sys.modules.get(each.__module__), "__dict__", {})
            path = module.get("__file__") or ""
            linecache.checkcache(path)
            _lines[each] = linecache.getlines(path, module)


def source_of(cls: type) -> list[str]:
    """The lines of the module of a class, as they were when the class was made. Empty if it was typed at a prompt."""
    return _lines.get(cls, [])
