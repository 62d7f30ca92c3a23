"""Digests of the code and the settings of third-party translators, which two processes compare before they share.

A second process that opens a volume uses the translators of the first, so plugins must have the same code and settings
in both. Any plugin setting may be a secret, so they are compared by hash and never appear in messages.
"""

import ast
import hashlib
import os
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from types import CodeType, FunctionType, ModuleType
from typing import Any

import attrs
from attrs import define

from volgraph.graph import Option, Translator, options_of
from volgraph.graph.graph import written_children
from volgraph.graph.logs import get_logger
from volgraph.graph.plugins.class_checks import is_plugin, plugin_classes, signature_of, source_of

# --- plugin code ------------------------------------------------------------------------------------------------------
# The source text is hashed, because bytecode differs between Python versions.

MAIN_MODULES = frozenset(("__main__", "__mp_main__"))
"""The names of the main script: its own, and the one under which multiprocessing imports it again."""


def is_importable(cls: type) -> bool:
    """Return whether another process can load a class as `MODULE:CLASS`."""
    return cls.__module__ not in MAIN_MODULES and "<locals>" not in cls.__qualname__


def code_of(cls: type) -> str:
    """Return a hash of the source of a class and its bases, or "" for volgraph's own classes."""
    texts = [_text_of(each) for each in plugin_classes(cls)]
    if not texts:
        return ""
    # A class typed at a prompt has no source, so it must never match a class in another process.
    text = "\n".join(each or f"process {os.getpid()}" for each in texts)
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


@lru_cache(maxsize=64)
def _text_of(cls: type) -> str:
    """Return the source of a class and of the module-level definitions it uses, or "" if unavailable.

    The rest of the module may differ between processes.
    """
    lines = source_of(cls)
    try:
        module = ast.parse("".join(lines))
    except SyntaxError, ValueError:
        return ""
    used: list[ast.stmt] = [
        each for each in ast.walk(module) if isinstance(each, ast.ClassDef) and each.name == cls.__name__
    ]
    for statement in used:  # the list grows during iteration
        names = _external_names(statement)
        used += [each for each in module.body if each not in used and names & _defined_by(each)]
    return "".join(line for each in used for line in lines[_first_line(each) - 1 : each.end_lineno])


def _external_names(statement: ast.stmt) -> set[str]:
    parts = list(ast.walk(statement))
    read = {part.id for part in parts if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load)}
    return read - _assigned_in(statement) - {part.arg for part in parts if isinstance(part, ast.arg)}


def _defined_by(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    return _assigned_in(statement) if isinstance(statement, ast.Assign | ast.AnnAssign | ast.AugAssign) else set()


def _assigned_in(statement: ast.stmt) -> set[str]:
    return {part.id for part in ast.walk(statement) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)}


def _first_line(statement: ast.stmt) -> int:
    decorators: list[ast.expr] = getattr(statement, "decorator_list", [])
    return decorators[0].lineno if decorators else statement.lineno


# --- plugin settings: options and the other arguments of __init__ -----------------------------------------------------

log = get_logger()

DIRECTORY_OPTION = "directory"
"""This option is compared as a location on disk, however the path is spelled."""
SETTINGS_ATTRIBUTE = "_settings_at_start"
RESOURCE_MODULES = frozenset(("_io", "_thread", "_queue", "socket"))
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
    if SETTINGS_ATTRIBUTE not in vars(node):
        given = {**_arguments(node), **{each.key: getattr(node, each.field) for each in plugin_options(type(node))}}
        vars(node)[SETTINGS_ATTRIBUTE] = {name: _setting(value) for name, value in given.items()}
    kept: Mapping[str, Setting] = vars(node)[SETTINGS_ATTRIBUTE]
    return kept


def plugin_options(cls: type[Translator]) -> list[Option]:
    """Return the options that a class does not inherit from one of volgraph's classes."""
    base = next(each for each in cls.__mro__ if issubclass(each, Translator) and not is_plugin(each.__module__))
    inherited = {DIRECTORY_OPTION, *(each.key for each in options_of(base))}
    return [each for each in options_of(cls) if each.key not in inherited]


def warn_of_uncompared(nodes: Iterable[Translator]) -> None:
    """Warn of opaque settings on nodes that are about to be replaced by those of an already open volume."""
    for node in nodes:
        for name in (name for name, setting in settings_of(node).items() if not setting.complete):
            log.warning(
                "%s: the volume is already open and keeps its own %s, which cannot be compared with this one;"
                " hint: give %s plain values, such as the key itself",
                *(node.name, name, type(node).__name__),
            )


def extra_arguments(node: Translator) -> list[str]:
    """Return the names of the arguments that a spec cannot pass: those that are neither options nor defaults."""
    parameters = signature_of(type(node).__init__).parameters
    return [
        name
        for name, value in _arguments(node).items()
        if name not in parameters or _setting(value) != _setting(parameters[name].default)
    ]


def _arguments(node: Translator) -> dict[str, object]:
    """Return the arguments of `__init__`, with defaults, except for name, children and options."""
    args, kwargs = vars(node)["_made_with"]
    try:
        bound = signature_of(type(node).__init__).bind(node, *args, **kwargs)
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
    children = list(map(id, written_children(node)))
    return isinstance(value, list | tuple) and bool(value) and list(map(id, value)) == children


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
        if type(value).__module__ not in RESOURCE_MODULES:
            closed.append(value)
        return []
