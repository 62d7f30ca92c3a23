"""`to_spec`: the inverse of `link`, which describes a stack of translator objects as a spec.

An option type only parses text. So a value is formatted by trying the usual spellings, and taking the first that parses
back to it. No error message contains a value, since it may be a secret.
"""

import os
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from itertools import chain
from typing import Any

import attrs

from volgraph.graph import Option, Translator, Types, link, options, options_of
from volgraph.graph.graph import written_children, written_nodes
from volgraph.graph.linking.registry import installed_name, type_name
from volgraph.graph.translator import as_node
from volgraph.volspec import Problem, Spec, SpecError, build
from volgraph.volspec.source import forbidden

from .plugins import extra_arguments

SEPARATORS = ", :;|"


def to_spec(stack: Translator) -> Spec:
    """Return the spec of a stack of translator objects, given its top: `volgraph.to_spec(stack).save("mirror.vol")`.

    The stack may be open, and is not changed. The spec has the options that differ from their defaults, including
    secrets. A plugin that is not installed gets the type name that `--plugin` gives it.

    Raise `SpecError` if the stack is invalid or no spec can describe it, as with an argument that is not an option.
    """
    nodes = all_nodes(as_node(stack))
    plugins: dict[str, type[Translator]] = {}
    volumes = [
        (node.name, _type(node, plugins), _options(node), [child.name for child in written_children(node)])
        for node in nodes
    ]
    spec = build(volumes)
    hint = "a plugin's __init__ must take a name, children and its options as keywords, and store them unchanged"
    try:
        rebuilt = all_nodes(link(spec, plugins).top)
    except SpecError:
        raise
    except Exception as error:  # a plugin may raise anything
        raise _error(stack, "a plugin in this stack cannot be constructed from a spec", hint) from error
    for node, other in zip(nodes, rebuilt, strict=False):
        if _configuration(node) != _configuration(other):
            raise _error(node, "a spec would construct a different node", hint)
    return spec


def all_nodes(top: Translator) -> list[Translator]:
    """Like `written_nodes`, but include the volumes that a node runs separately, such as a follower's target."""
    found: dict[Translator, None] = {}
    for node in written_nodes(top):
        for declared in options_of(type(node)):
            named = getattr(node, declared.field)
            if isinstance(named, Translator) and named not in found:
                found |= dict.fromkeys(all_nodes(named))
        found[node] = None
    return list(found)


def _error(node: Translator, message: str, hint: str) -> SpecError:
    return SpecError([Problem(message, "<python>", None, node.name, hint)])


def _type(node: Translator, plugins: dict[str, type[Translator]]) -> str:
    """Return a node's type name. Add its class to `plugins` if it is not installed."""
    cls = type(node)
    if name := installed_name(cls, node.type_name):
        return name
    name = type_name(cls) if node.type_name == cls.__name__ else node.type_name
    if name in Types() or plugins.setdefault(name, cls) is not cls:
        message = f"the type name '{name}' of {cls.__name__} belongs to another class"
        raise _error(node, message, 'give the class its own: type_name = "my/type"')
    return name


def _options(node: Translator) -> dict[str, str]:
    """Return a node's non-default options as spec text."""
    for name in extra_arguments(node):
        hint = "leave it out, or declare it with volgraph.option"
        raise _error(node, f"the argument '{name}' is not an option", hint)
    texts = {}
    for declared, key, value in _values(node):
        text = _text(node, declared, value)
        if text is None:
            hint = f"pass it as text, as in a spec; it takes: {declared.type.name}"
            raise _error(node, f"the value of option '{key}' cannot be written in a spec", hint)
        texts[key] = text
    return texts


def _configuration(node: Translator) -> object:
    return _comparable([node, written_children(node), [(key, value) for _, key, value in _values(node)]])


def _values(node: Translator) -> Iterator[tuple[Option, str, object]]:
    """Yield each option that differs from leaving it out, with its key and value. A family yields each member."""
    for declared in options_of(type(node)):
        value = getattr(node, declared.field)
        is_default = _comparable(value) == _comparable(_default(node, declared))
        if is_default and not (declared.field in node._explicit_defaults and options._is_chosen(node, declared.field)):
            continue
        if not declared.is_family:
            yield declared, declared.key, value
            continue
        for member, each in value.items():
            with suppress(ValueError):  # a family keeps the caller's text unparsed
                each = declared.type.read(each) if isinstance(each, str) else each
            yield declared, declared.key.replace("*", str(member), 1), each


def _default(node: Translator, declared: Option) -> object:
    default: Any = declared.default
    if isinstance(default, attrs.Factory):  # type: ignore[arg-type]
        return default.factory(node) if default.takes_self else default.factory()
    return default


def _text(node: Translator, declared: Option, value: object) -> str | None:
    """Return text that the option's type parses into `value`, or None."""
    given = vars(node)["_made_with"][1].get(declared.field)
    for text in chain([given] if isinstance(given, str) else [], _spellings(value)):
        try:
            if not forbidden(text) and _comparable(declared.type.read(text)) == _comparable(value):
                return text
        except Exception:  # a plugin's parser may reject a spelling with any error
            continue
    return None


def _spellings(value: object) -> Iterator[str]:
    match value:
        case bool():
            yield from ("on" if value else "off", str(int(value)))
        case Translator():
            yield value.name
        case Enum():
            yield from (str(value.value), value.name)
        case float():
            number = str(int(value)) if value.is_integer() else f"{Decimal(str(value)):f}"
            yield from (number, f"{number}s")  # a time may require its unit
        case bytes():
            yield from (value.hex(), os.fsdecode(value))
        case options.Share(bytes=None):
            yield from (f"{number}%" for number in _spellings(value.percent))
        case options.Share():
            yield f"{value.bytes}B"  # a small number without a unit may mean a percentage
        case list() | tuple():
            yield from (separator.join(map(str, value)) for separator in SEPARATORS)
        case set() | frozenset():
            yield from _spellings(sorted(map(str, value)))
        case _:
            yield str(value)


def _comparable(value: object) -> object:
    """Remove the differences between a list and a tuple, a path and its text, and a node and its name."""
    if isinstance(value, Translator):
        return value.name
    if isinstance(value, list | tuple):
        return [_comparable(each) for each in value]
    return os.fspath(value) if isinstance(value, os.PathLike) else value
