"""`define`, `frozen` and `field`: those of attrs, with their work put off until a class is used.

attrs writes the methods of a class as source and compiles them, which takes half a millisecond for each class. A
command imports 160 classes, and uses half of them. So here a class gets the methods of attrs when one of them is first
needed, and its first objects do without them (`first_objects`). It differs in nothing else.
Options of translators are declared with attrs itself.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from attrs import define as define
    from attrs import field as field
    from attrs import frozen as frozen

# --- first_objects ----------------------------------------------------------------------------------------------------
# Filling the first objects of a class of `lazy_attrs`, for which attrs has not written an `__init__` yet.
#
# A command makes one or two objects of most classes. To go through the fields for these takes a hundredth of the time
# in which attrs compiles an `__init__`.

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


# --- lazy_attrs (main) ------------------------------------------------------------------------------------------------

FIRST = ("__attrs_attrs__", "__match_args__", "__getstate__", "__setstate__")
APART = ("__repr__", "__eq__", "__hash__")
"""Made only when one of them is needed: few classes are printed or compared, and these take longest to compile."""
OF_FROZEN = ("__setattr__", "__delattr__")
FIRST_OBJECTS = 30
"""So many objects are filled field by field. That takes less time than to compile an `__init__`."""


class _Later:
    """Stands in a class for something that attrs will put there."""

    __slots__ = ("cls", "how", "name", "written")

    def __init__(self, written: type, how: dict[str, Any]) -> None:
        self.written, self.how = written, how

    def __set_name__(self, cls: type, name: str) -> None:
        self.cls, self.name = cls, name

    def __get__(self, instance: object, _: type | None = None) -> Any:
        how = self.how if self.name in APART else {**self.how, "eq": False, "repr": False}
        for name, value in list(vars(self.written).items()):
            if isinstance(value, Field):
                setattr(self.written, name, attrs.field(**value))
        made = vars(attrs.define(self.written, **how))
        for name in made.keys() - vars(self.written).keys() - {"__slots__"}:
            if name.startswith("__"):  # others are fields
                setattr(self.cls, name, made[name])
        made_now = vars(self.cls)[self.name]
        return made_now.__get__(instance, self.cls) if callable(made_now) else made_now


class _LaterInit(_Later):
    """Stands for `__init__`, and fills the first objects itself."""

    __slots__ = ("fields", "left")

    def __init__(self, written: type, how: dict[str, Any], fields: dict[str, Field]) -> None:
        super().__init__(written, how)
        self.fields, self.left = fields, FIRST_OBJECTS

    def __get__(self, instance: object, _: type | None = None) -> Any:
        # `inspect.signature` may bind `__init__` to the class itself. It needs the real method.
        if isinstance(instance, self.cls) and self.left > 0 and can_fill(self.cls, self.fields):
            self.left -= 1
            return partial(self._fill, instance)
        return super().__get__(instance)

    def _fill(self, instance: object, /, *args: object, **named: object) -> None:
        if not fill(instance, self.fields, args, named):
            super().__get__(instance)(*args, **named)  # which says what is wrong


def _define(cls: type | None = None, *, frozen: bool = False, eq: bool = True, repr: bool = True) -> Any:
    """A class with the fields of `cls` as slots, which gets its methods later."""
    how: dict[str, Any] = {"frozen": frozen, "eq": eq, "repr": repr}
    if cls is None:
        return partial(_define, **how)
    body = dict(vars(cls))
    body.pop("__dict__", None)
    fields = {name: Field() for name, kind in cls.__annotations__.items() if not kind.startswith("ClassVar")}
    for name in fields.keys() & body.keys():
        value = body.pop(name)
        fields[name] = value if isinstance(value, Field) else Field(default=value)
    slots = (*fields, "__weakref__") if body.pop("__weakref__", None) else fields
    methods = (*FIRST, *OF_FROZEN * frozen, *["__repr__"] * repr, *["__eq__"] * eq)
    later: dict[str, Any] = {name: _Later(cls, how) for name in methods} | {"__init__": _LaterInit(cls, how, fields)}
    if eq:
        later["__hash__"] = _Later(cls, how) if frozen else None
    later |= {"__slots__": tuple(slots), "__qualname__": cls.__qualname__}
    made = type(cls)(cls.__name__, cls.__bases__, later | body)
    for value in body.values():
        function = getattr(value, "fget", None) or getattr(value, "__func__", value)
        for cell in getattr(function, "__closure__", None) or ():
            if cell.cell_contents is cls:  # where `super()` finds the class of its method
                cell.cell_contents = made
    return made


if not TYPE_CHECKING:
    define, frozen, field = _define, partial(_define, frozen=True), Field
