"""Filling the first objects of a class of `lazy_attrs`, for which attrs has not written an `__init__` yet.

A command makes one or two objects of most classes. To go through the fields for these takes a hundredth of the time in
which attrs compiles an `__init__`.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import attrs

UNDERSTOOD = frozenset(("default", "factory", "init", "kw_only", "repr", "eq"))
"""The arguments of `attrs.field` that `fill` follows, or that mean nothing for it."""
_OF_ATTRS: tuple[type, ...] = (type(attrs.field()), type(attrs.Factory(list)))


class Field(dict[str, Any]):
    """The arguments for an `attrs.field`."""


def can_fill(cls: type, fields: Mapping[str, Field]) -> bool:
    """Would the `__init__` of attrs do nothing but what `fill` does?"""
    return (
        not any("__attrs_attrs__" in vars(base) for base in cls.__mro__[1:])
        and not hasattr(cls, "__attrs_pre_init__")
        and not issubclass(cls, BaseException)
        and all(each.keys() <= UNDERSTOOD for each in fields.values())
        and not any(isinstance(each.get("default"), _OF_ATTRS) for each in fields.values())
    )


def fill(instance: object, fields: Mapping[str, Field], args: Sequence[object], named: Mapping[str, object]) -> bool:
    """Do what `__init__(*args, **named)` would. False, and nothing is done, if the arguments do not fit."""
    arguments = {name.lstrip("_"): each for name, each in fields.items() if each.get("init", True)}
    positions = [name for name, each in arguments.items() if not each.get("kw_only")]
    given = {**dict(zip(positions, args, strict=False)), **named}
    needed = {name for name, each in arguments.items() if "default" not in each and "factory" not in each}
    if len(given) != len(args) + len(named) or not needed <= given.keys() <= arguments.keys():
        return False
    for name, each in fields.items():
        if each.get("init", True) and name.lstrip("_") in given:
            object.__setattr__(instance, name, given[name.lstrip("_")])
        elif "factory" in each:
            object.__setattr__(instance, name, each["factory"]())
        elif "default" in each:
            object.__setattr__(instance, name, each["default"])
    if hasattr(type(instance), "__attrs_post_init__"):
        instance.__attrs_post_init__()  # type: ignore[attr-defined]
    return True
