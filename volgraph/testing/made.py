"""Call a test's translator factory and validate the result."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from volgraph.graph import Translator

Below = TypeVar("Below")


def made_by(factory: Callable[[Below], Translator], below: Below) -> Translator:
    """Return `factory(below)`, or raise `TypeError` if that is not a translator.

    Without this check, the eventual failure would not point to the factory.
    """
    __tracebackhide__ = True
    top = factory(below)
    if isinstance(top, Translator):
        return top
    kind = type(top).__name__
    if hasattr(top, "put"):
        raise TypeError(f"{kind} is no translator: a class with put() and get() is given by its name, store={kind}")
    raise TypeError(f"the factory must return a translator, not {top!r}: lambda disk: Meter('meter', [disk])")
