"""Fingerprints of a plugin's settings: its options and the other arguments of its `__init__`.

A second process that opens a volume uses the translators of the first, so both must have the same settings. Any setting
may be a secret, so they are compared by hash and never appear in messages.
"""

from __future__ import annotations

import hashlib
import inspect
import logging
import os
from collections.abc import Iterable, Iterator, Mapping
from types import CodeType, FunctionType, ModuleType
from typing import Any

import attrs

from volgraph.graph import Option, Translator, options_of
from volgraph.graph.lazy_attrs import define
from volgraph.graph.origins import is_plugin, plugin_classes

log = logging.getLogger("volgraph")

FOLDER_KEY = "directory"
"""This option is compared as a location on disk, however the path is spelled."""
KEPT_AS = "_settings_at_start"
TOOLS = frozenset(("_io", "_thread", "_queue", "socket"))
"""The modules of open files, locks and the like. Such objects are per-process resources, not settings."""


@define(eq=False, repr=False)
class Setting:
    value: object
    digest: str
    complete: bool
    """False if part of the value is opaque, so that the digest does not cover it."""

    def __eq__(self, other: object) -> bool:
        """Compare by identity or digest. A list given to two nodes matches even after the first has mutated it."""
        return isinstance(other, Setting) and (self.value is other.value or self.digest == other.digest)

    def __hash__(self) -> int:
        return 0


def settings_of(node: Translator) -> Mapping[str, Setting]:
    """Return a node's settings by name.

    The first call caches them. It must precede the node's start, because a running node may mutate its arguments.
    """
    if not plugin_classes(type(node)):
        return {}
    if KEPT_AS not in vars(node):
        given = {**_arguments(node), **{each.key: getattr(node, each.field) for each in plugin_options(type(node))}}
        vars(node)[KEPT_AS] = {name: _setting(value) for name, value in given.items()}
    kept: Mapping[str, Setting] = vars(node)[KEPT_AS]
    return kept


def plugin_options(cls: type[Translator]) -> list[Option]:
    """Return the options that a class does not inherit from one of volgraph's classes."""
    base = next(each for each in cls.__mro__ if issubclass(each, Translator) and not is_plugin(each.__module__))
    inherited = {FOLDER_KEY, *(each.key for each in options_of(base))}
    return [each for each in options_of(cls) if each.key not in inherited]


def warn_of_uncompared(nodes: Iterable[Translator]) -> None:
    """Warn of opaque settings on nodes that are about to be replaced by those of an already open volume."""
    for node in nodes:
        for name in (name for name, setting in settings_of(node).items() if not setting.complete):
            log.warning(
                "%s: the volume is open already, and works with the %s that it was opened with. This one cannot be"
                " compared with that: give %s plain values, such as the key itself",
                *(node.name, name, type(node).__name__),
            )


def _arguments(node: Translator) -> dict[str, object]:
    """Return the arguments of `__init__`, with defaults, except for name, children and options."""
    args, kwargs = vars(node)["_made_with"]
    try:
        bound = inspect.signature(type(node).__init__).bind(node, *args, **kwargs)
    except TypeError:  # a copied node, created without `__init__`
        return {}
    bound.apply_defaults()
    given = dict(list(bound.arguments.items())[1:])
    for name, parameter in bound.signature.parameters.items():
        if parameter.kind is parameter.VAR_KEYWORD:
            given |= given.pop(name)
        elif parameter.kind is parameter.VAR_POSITIONAL and name in given:
            given |= {f"{name}[{place}]": value for place, value in enumerate(given.pop(name))}
    options = {each.field for each in options_of(type(node))}
    known = {"name", "children", *(field.alias for field in attrs.fields(type(node)) if field.name in options)}
    return {
        name: value
        for name, value in given.items()
        if name not in known and value is not node.name and not _are_children(value, node)
    }


def _are_children(value: object, node: Translator) -> bool:
    return isinstance(value, list | tuple) and bool(value) and list(map(id, value)) == list(map(id, node.children))


def _setting(value: object) -> Setting:
    closed: list[object] = []
    try:
        text = _written(value, closed)
    except RecursionError:  # the value contains itself
        text, closed = type(value).__qualname__, [value]
    return Setting(value, hashlib.sha256(text.encode(errors="replace")).hexdigest(), not closed)


def _written(value: Any, closed: list[object]) -> str:
    """Serialize a value to text that is the same in every process. Append its opaque parts to `closed`."""
    if isinstance(value, float) and value.is_integer():
        value = int(value)
    if value is None or isinstance(value, str | int | float):
        return repr(value)
    if isinstance(value, bytes | bytearray | memoryview):
        return repr(bytes(value))
    if isinstance(value, os.PathLike):
        return repr(os.fspath(value))
    if isinstance(value, Translator):
        return f"<{value.name}>"
    if isinstance(value, type | ModuleType):
        return f"<{value.__name__}>"
    if isinstance(value, Mapping | set | frozenset):
        members = value.items() if isinstance(value, Mapping) else value
        return "{" + ",".join(sorted(_written(each, closed) for each in members)) + "}"
    if isinstance(value, list | tuple):
        return "[" + ",".join(_written(each, closed) for each in value) + "]"
    return f"{type(value).__qualname__}{_written(_parts(value, closed), closed)}"


def _parts(value: Any, closed: list[object]) -> list[object]:
    """Return the components of a function or other object. For objects, these are what pickle would store."""
    if isinstance(value, CodeType):
        return [value.co_code, value.co_consts, value.co_names]
    try:
        if not isinstance(value, FunctionType):
            parts = value.__reduce_ex__(4)
            return [list(each) if isinstance(each, Iterator) else each for each in parts]
        cells = [cell.cell_contents for cell in value.__closure__ or ()]
        return [value.__code__ if value.__name__ == "<lambda>" else value.__qualname__, value.__defaults__, cells]
    except RecursionError:
        raise
    except Exception:  # a class may raise anything to refuse pickling
        if type(value).__module__ not in TOOLS:
            closed.append(value)
        return []
