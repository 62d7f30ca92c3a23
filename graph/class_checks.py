"""Mistakes in the class of a translator that would show only later, as something else: a node without state, or one
whose parents never hear of it."""

from __future__ import annotations

import linecache
import sys
import warnings
from collections.abc import Iterator
from inspect import iscoroutinefunction
from types import FunctionType
from weakref import WeakKeyDictionary

import attrs

from .fops import FOPS, Fops


class ClassMistake(TypeError):
    """The message names the class, and says what to write."""


def refuse_hidden_names(cls: type, base: type) -> None:
    """A field must not have the name of something that `base` has. Called when attrs has made the class."""
    for field in attrs.fields(cls):
        if not field.inherited and (hasattr(base, field.name) or field.name in attrs.fields_dict(base)):
            raise ClassMistake(
                f"{cls.__name__}: the field {field.name} hides {base.__name__}.{field.name}: give it another name"
                f" (an option keeps its name in specs with key='{field.name.replace('_', '-')}')"
            )


_DECORATED: set[type] = set()
"""Classes without such a mistake. This is asked whenever a translator is made."""


def refuse_undecorated(cls: type) -> None:
    """Options and other fields are nothing without attrs."""
    if cls in _DECORATED:
        return
    kind = type(attrs.field())
    lost = [name for each in cls.__mro__ for name, value in vars(each).items() if isinstance(value, kind)]
    if lost:
        raise ClassMistake(
            f"{cls.__name__} has fields ({', '.join(lost)}): write @attrs.define(eq=False) above the class"
        )
    _DECORATED.add(cls)


# --- misspelt_fops ----------------------------------------------------------------------------------------------------
# A misspelt fop, such as `wirtev`: nothing ever calls it, and the translator does nothing of what its author wants.

LIKENESS_MIN = 0.75
"""`opne` is so like `open`."""


_LOOKED_AT: set[type[Fops]] = set()


def warn_of_misspelt_fops(cls: type[Fops]) -> None:
    """Called whenever a translator is made; looks at each class once. No error, as the class may have worked so far."""
    if cls in _LOOKED_AT:
        return
    _LOOKED_AT.add(cls)
    for method, said in misspelt_fops(cls):
        warnings.warn_explicit(said, UserWarning, method.__code__.co_filename, method.__code__.co_firstlineno)


def misspelt_fops(cls: type[Fops]) -> Iterator[tuple[FunctionType, str]]:
    """Each public coroutine method with almost the name of a fop, and what to say of it. A method that the class itself
    uses is none."""
    own = [each for each in cls.__mro__ if not each.__module__.startswith(("volgraph.", "builtins"))]
    methods = {name: value for each in own for name, value in vars(each).items() if isinstance(value, FunctionType)}
    called = {name for method in methods.values() for name in method.__code__.co_names}
    called.update(*(vars(each) for each in cls.__mro__ if each not in own))
    for name, method in methods.items():
        if name.startswith("_") or name in called or not iscoroutinefunction(method):
            continue
        from difflib import get_close_matches  # here: few programs have classes of their own

        for fop in get_close_matches(name, FOPS, n=1, cutoff=LIKENESS_MIN):
            yield method, f"{cls.__name__}.{name} is no fop: did you mean {fop}?"


# --- origins ----------------------------------------------------------------------------------------------------------
# Which classes were written outside volgraph, and the text that each was made from.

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
