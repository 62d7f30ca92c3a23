"""Lazy versions of attrs' `define`, `frozen` and `field`, which reduce import time.

attrs generates and compiles the methods of a class, at about half a millisecond per class. A command imports 160
classes and uses half of them. Here the methods are generated on first use, and the first instances are initialized
without them. The classes otherwise behave the same.

Translator options are declared with attrs itself.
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

# --- initialization without a generated `__init__` --------------------------------------------------------------------
# A command creates one or two instances of most classes. Looping over their fields takes a hundredth of the time that
# attrs needs to compile an `__init__`.

UNDERSTOOD = frozenset(("default", "factory", "init", "kw_only", "repr", "eq"))
"""The arguments of `attrs.field` that `fill` implements or can ignore."""
_OF_ATTRS: tuple[type, ...] = (type(attrs.field()), type(attrs.Factory(list)))


class Field(dict[str, Any]):
    """The arguments for an `attrs.field`."""


def can_fill(cls: type, fields: Mapping[str, Field]) -> bool:
    """Return whether `fill` is equivalent to the `__init__` that attrs would generate."""
    return (
        not any("__attrs_attrs__" in vars(base) for base in cls.__mro__[1:])
        and not hasattr(cls, "__attrs_pre_init__")
        and not issubclass(cls, BaseException)
        and all(each.keys() <= UNDERSTOOD for each in fields.values())
        and not any(isinstance(each.get("default"), _OF_ATTRS) for each in fields.values())
    )


def fill(instance: object, fields: Mapping[str, Field], args: Sequence[object], named: Mapping[str, object]) -> bool:
    """Emulate `__init__(*args, **named)`. Return False, with no effect, if the arguments do not match."""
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


# --- lazy classes -----------------------------------------------------------------------------------------------------

FIRST = ("__attrs_attrs__", "__match_args__", "__getstate__", "__setstate__")
APART = ("__repr__", "__eq__", "__hash__")
"""Generated separately, on demand: few classes are printed or compared, and these take longest to compile."""
OF_FROZEN = ("__setattr__", "__delattr__")
FIRST_OBJECTS = 30
"""The number of instances to initialize with `fill`. Up to here that is faster than compiling an `__init__`."""


class _LazyAttribute:
    """A placeholder for a class attribute that attrs generates on first access."""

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


class _LazyInit(_LazyAttribute):
    """The placeholder for `__init__`. It initializes the first instances itself."""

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
            super().__get__(instance)(*args, **named)  # raises the proper TypeError


def _define(cls: type | None = None, *, frozen: bool = False, eq: bool = True, repr: bool = True) -> Any:
    """Return a slotted copy of `cls` whose attrs methods are generated lazily."""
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
    later: dict[str, Any] = {name: _LazyAttribute(cls, how) for name in methods} | {
        "__init__": _LazyInit(cls, how, fields)
    }
    if eq:
        later["__hash__"] = _LazyAttribute(cls, how) if frozen else None
    later |= {"__slots__": tuple(slots), "__qualname__": cls.__qualname__}
    made = type(cls)(cls.__name__, cls.__bases__, later | body)
    for value in body.values():
        function = getattr(value, "fget", None) or getattr(value, "__func__", value)
        for cell in getattr(function, "__closure__", None) or ():
            if cell.cell_contents is cls:  # the `__class__` cell that `super()` uses
                cell.cell_contents = made
    return made


if not TYPE_CHECKING:
    define, frozen, field = _define, partial(_define, frozen=True), Field
