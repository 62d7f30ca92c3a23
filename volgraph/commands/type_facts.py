"""Descriptions of a translator type, for `volgraph explain` and the pages in docs/translators."""

from __future__ import annotations

import inspect
from typing import Any

import attrs

from volgraph.graph import FOPS, Option, Translator


def summary_of(cls: type[Translator]) -> str:
    return (inspect.getdoc(cls) or "").partition("\n")[0]


def children_of(cls: type[Translator]) -> str:
    low, high = cls.children_allowed
    if high == 0:
        return "none"
    if low == high:
        return str(low)
    return f"{low} or more" if high is None else f"{low} to {high}"


def listed(capabilities: frozenset[Any]) -> str:
    return ", ".join(sorted(each.value for each in capabilities))


MISSING_MAX = 3
"""If a type handles all but this many fops, the exceptions are listed instead."""


def fops_of(cls: type[Translator]) -> str:
    own = [name for name in FOPS if getattr(cls, name) is not getattr(Translator, name)]
    missing = [name for name in FOPS if name not in own]
    if cls.relay is not Translator.relay or not missing:
        return "every fop"
    if len(missing) <= MISSING_MAX:
        return f"every fop but {', '.join(missing)}"
    if own:
        return ", ".join(own)
    return "no fop: all go to its child" if cls.children_allowed[1] == 1 else "no fop"


def default_of(option: Option) -> str:
    """Format an option's default as a spec would write it."""
    value = option.default
    if option.required:
        return "required"
    if isinstance(value, attrs.Factory):  # type: ignore[arg-type]
        return ""
    if isinstance(value, bool):
        return "on" if value else "off"
    if isinstance(value, tuple):
        return ",".join(str(each) for each in value)
    return "" if value is None or value == {} else str(value)
