"""Translator options: attrs fields that are typed for Python callers, parsed from specs and listed by `explain`.

    delay_ms: int = option(integer(low=0), default=0, help="milliseconds added to each read")

A spec writes `option delay-ms 5`. A Python caller passes `delay_ms=5`, or the spec's text (`delay_ms="5"`). The value
types and their text forms are those of GlusterFS.
"""

import fnmatch
import os
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType, GenericAlias
from typing import Any, Literal, get_args, get_origin
lazy import difflib

import attrs
from attrs import frozen

from volgraph.volspec.problem import REDACTED
from volgraph.volspec.redaction import without_credentials

from . import host
from .plugins.class_checks import reject_undecorated
from .translator import Translator, as_node

METADATA_KEY = "volgraph.option"

type Converted[T] = T | Any
"""The annotation for an option that stores a `T`, but also accepts other forms, such as a `Path` or "1KB".

Type checkers use one annotation for both the attribute and the keyword, and cannot see the converter of `option`. With
this one they check uses of the attribute as `T`, and leave the argument to the check at run time.
"""

type EffectCheck = Callable[[Any, str], Iterable[str]]
"""Takes a node and the key of an option that is set. Returns a warning for each part of it that has no effect."""


@frozen
class OptionType:
    """The type of an option's value. `read` parses spec text, and `check` validates a Python value.

    Both return the value to store, or raise ValueError with a message that says what to write instead. `accepts`
    annotates the keyword in the constructor's signature, which `help` and notebooks show.
    """

    name: str
    read: Callable[[str], Any]
    check: Callable[[Any], Any] = lambda value: value
    accepts: Any = Any


@frozen
class Option:
    """A declared option. `key` is its name in a spec, where `*` matches any text. `aliases` are alternative keys."""

    field: str
    key: str
    type: OptionType
    aliases: tuple[str, ...]
    default: Any
    help: str
    secret: bool = False
    no_effect: EffectCheck | None = None

    @property
    def required(self) -> bool:
        """Whether the option has no default."""
        return self.default is attrs.NOTHING

    def matches(self, key: str) -> bool:
        """Return whether a key in a spec names this option."""
        return any(key == known or ("*" in known and fnmatch.fnmatchcase(key, known)) for known in self.keys)

    @property
    def keys(self) -> tuple[str, ...]:
        """The key and its aliases."""
        return (self.key, *self.aliases)

    @property
    def is_family(self) -> bool:
        """True for a wildcard key such as `auth.addr.*.allow`. The field is then a dict keyed by the matched text."""
        return "*" in self.key

    def member(self, key: str) -> str:
        """Return the part of `key` that the wildcard matches, or "" if there is no match."""
        for known in self.keys:
            if "*" in known and fnmatch.fnmatchcase(key, known):
                before, after = known.split("*", 1)
                return key[len(before) : len(key) - len(after)]
        return ""


def option(
    type: OptionType,
    *,
    default: Any = attrs.NOTHING,
    key: str = "",
    aliases: Sequence[str] = (),
    help: str = "",
    secret: bool = False,
    no_effect: EffectCheck | None = None,
) -> Any:
    """Declare an option of a translator. It is required unless it has a default; `None` means "not set".

    `key` defaults to the field name with hyphens for underscores. A key with `*` declares a family of options, which
    defaults to an empty dict.

    The value of a `secret` option is redacted in all output, except where a spec is converted to another format. An
    option with `password` in its key is always secret.

    `no_effect` declares when the translator ignores the option, usually with `unless`. If it is set nevertheless,
    `volgraph check` and every open warn.
    """
    family = "*" in key

    def converted(value: Any, node: Any, field: Any) -> Any:
        if family:
            return dict(value)
        if type is path:
            value = _resolve_keyword(node, field.alias, value)
        return type.read(value) if isinstance(value, str) and type is not volume else type.check(value)

    def convert(value: Any, node: Any, field: Any) -> Any:
        if not family and (value is None or value is default):
            return value
        try:
            if secret or "password" in (key or field.name):
                return _discreetly(lambda: converted(value, node, field), f"the secret is not a valid {type.name}")
            return converted(value, node, field)
        except (ValueError, TypeError) as error:
            where = f"option '{field.alias}' of {node.__class__.__name__}"
            if error.__class__ in (ValueError, TypeError):
                error.args = (f"{where}: {_abridged(error)}",)
            else:  # a plugin's own exception keeps its arguments
                error.add_note(f"in {where}")
            raise

    # attrs copies this annotation to the keyword of `__init__`.
    accepts: Any = GenericAlias(Mapping, (str, type.accepts)) if family else type.accepts
    convert.__annotations__["value"] = accepts | None if default is None else accepts
    return attrs.field(
        default=attrs.Factory(dict) if family and default is attrs.NOTHING else default,
        converter=attrs.Converter(convert, takes_self=True, takes_field=True),
        kw_only=True,
        repr=not secret and "password" not in key,
        metadata={METADATA_KEY: (type, key, tuple(aliases), default, help, secret, no_effect)},
    )


def _discreetly(read: Callable[[], Any], message: str) -> Any:
    """Return `read()`, which handles a secret. Any error may quote that, so it is replaced and not chained."""
    try:
        return read()
    except Exception as error:  # a plugin's type may raise anything, such as a KeyError with the value
        kind = TypeError if isinstance(error, TypeError) else ValueError
    raise kind(message)


def _abridged(error: Exception) -> str:
    """Return the message of an invalid value. It may quote all of that, so the middle of a long one is cut."""
    text = without_credentials(str(error))
    return text if len(text) <= 500 else f"{text[:60]}...{text[-140:]}"


def _keywords_of(node: object) -> dict[str, Any]:
    """Return the keywords with which a node was constructed, and with which it is rebuilt."""
    keywords: dict[str, Any] = getattr(node, "_made_with", ((), {}))[1]
    return keywords


def copy_option(node: Translator, donor: Translator, declared: Option) -> None:
    """Give a node the value that another of its class has, also for when it is rebuilt."""
    value = _keywords_of(node)[declared.field] = getattr(donor, declared.field)
    setattr(node, declared.field, value)


def _resolve_keyword(node: object, keyword: str, value: object) -> object:
    """Resolve a Python caller's relative path against the working directory."""
    given = _path_text(value)
    if not isinstance(given, str) or _is_absolute(given):
        return value
    resolved, keywords = _resolve_relative(given, os.getcwd()), _keywords_of(node)
    if keywords.get(keyword) is value:  # the node may be rebuilt after a `chdir`
        keywords[keyword] = resolved
    return resolved


_OPTIONS: dict[type[Translator], tuple[Option, ...]] = {}


def options_of(cls: type[Translator]) -> tuple[Option, ...]:
    """Return the options of a translator class, in declaration order."""
    known = _OPTIONS.get(cls)
    if known is None:
        known = _OPTIONS[cls] = tuple(_declared(cls))
    return known


def _declared(cls: type[Translator]) -> Iterator[Option]:
    reject_undecorated(cls)
    for field in attrs.fields(cls):
        declared = field.metadata.get(METADATA_KEY)
        if declared is not None:
            kind, key, aliases, default, help, secret, no_effect = declared
            if "*" in key and default is attrs.NOTHING:
                default = {}
            key = key or field.name.replace("_", "-")
            yield Option(field.name, key, kind, aliases, default, help, secret or "password" in key, no_effect)


def is_secret(cls: type[Translator], key: str) -> bool:
    """Return whether a spec key holds a secret. An undeclared key does if it contains `password`."""
    return next((each.secret for each in options_of(cls) if each.matches(key)), "password" in key.lower())


def nearest(word: str, known: Sequence[str]) -> str | None:
    """Return the known word most similar to `word`, for hints, or None if none is close."""
    found = difflib.get_close_matches(word[:64], known, n=1, cutoff=0.6)
    return found[0] if found else None


# --- options without effect --------------------------------------------------------------------------------------


def unless(condition: str, holds: Callable[[Any], object]) -> EffectCheck:
    """Return the `no_effect` of an option that is used only if `holds(node)` is true.

    `condition` completes the warning "option 'KEY' has no effect unless ...".
    """
    return lambda node, key: () if holds(node) else (f"option '{key}' has no effect unless {condition}",)


def option_warnings(nodes: Iterable[Translator]) -> list[str]:
    """Return a warning for each declared option that is set on one of these nodes, but does not take effect."""
    return [f"volume {node.name}: {warning}" for node in nodes for warning in _warnings_of(node)]


def _warnings_of(node: Translator) -> Iterator[str]:
    for declared in options_of(type(node)):
        value, accepts = getattr(node, declared.field), declared.type.accepts
        is_choice = get_origin(accepts) is Literal and not declared.is_family
        if is_choice and isinstance(value, int) and value is not declared.default:  # `one_of` validates only text
            yield f"option '{declared.key}': {value} is not one of {', '.join(map(repr, get_args(accepts)))}"
        if declared.no_effect is not None and _is_set(node, declared):
            yield from declared.no_effect(node, declared.key)


def _is_chosen(node: Translator, field: str) -> bool:
    """Return whether the user chose a value for the option with this field name."""
    return any(_is_set(node, declared) for declared in options_of(type(node)) if declared.field == field)


def _is_set(node: Translator, declared: Option) -> bool:
    """Return whether the user chose a value. That may equal the default, as in `quorum_count=1`."""
    value, keywords = getattr(node, declared.field), _keywords_of(node)
    if value is None:
        return False
    if isinstance(declared.default, attrs.Factory):  # type: ignore[arg-type]
        return declared.field in keywords
    if value != declared.default:
        return True
    is_copy = all(each.field in keywords for each in options_of(type(node))) and "name" in keywords  # `attrs.evolve`
    return bool(value) and declared.field in keywords and not is_copy


# --- value types -------------------------------------------------------------------------------------------------


def _text(value: str) -> str:
    return value


text = OptionType("text", _text, accepts=str)


def one_of(*choices: str) -> OptionType:
    def read(value: str) -> str:
        if value not in choices:
            raise ValueError(f"'{value}' is not one of {', '.join(choices)}")
        return value

    return OptionType(" | ".join(choices), read, accepts=Literal[choices])


def _in_range(value: Any, low: float | None, high: float | None) -> Any:
    if (low is not None and value < low) or (high is not None and value > high):
        wanted = f"at least {low}" if high is None else f"at most {high}" if low is None else f"{low} to {high}"
        raise ValueError(f"{value} is out of range: write {wanted}")
    return value


def integer(low: int | None = None, high: int | None = None) -> OptionType:
    def read(value: str) -> int:
        if not re.fullmatch(r"[+-]?[0-9]{1,18}", value):
            raise ValueError(f"'{value}' is not a whole number")
        return int(_in_range(int(value), low, high))

    return OptionType("integer", read, lambda value: _in_range(value, low, high), int)


_TRUE = frozenset(("1", "on", "yes", "true", "enable"))
_FALSE = frozenset(("0", "off", "no", "false", "disable"))


def _boolean(value: str) -> bool:
    lower = value.lower()
    if lower in _TRUE:
        return True
    if lower in _FALSE:
        return False
    raise ValueError(f"'{value}' is not a boolean: write on or off")


boolean = OptionType("boolean", _boolean, bool, bool)

_SIZE_UNITS = {"": 0, "b": 0, "kb": 1, "mb": 2, "gb": 3, "tb": 4, "pb": 5}
_SIZE = re.compile(r"([0-9]{1,18})([kmgtp]?b)?", re.IGNORECASE)


def _size(value: str) -> int:
    match = _SIZE.fullmatch(value)
    if match is None:
        raise ValueError(f"'{value}' is not a size: write a number with B, KB, MB, GB, TB or PB")
    return int(match[1]) * int(1024 ** _SIZE_UNITS[(match[2] or "").lower()])


def size(low: int | None = None, high: int | None = None) -> OptionType:
    """Return the type of a size in bytes. Spec text may use the units B to PB, in powers of 1024."""
    return OptionType(
        "size", lambda value: _in_range(_size(value), low, high), lambda value: _in_range(value, low, high), int | str
    )


_NUMBER = r"[0-9]{1,18}(?:\.[0-9]{1,40})?"


def _percent(value: str) -> float:
    match = re.fullmatch(rf"({_NUMBER})%?", value)
    if match is None or float(match[1]) > 100:
        raise ValueError(f"'{value}' is not a percentage: write a number from 0 to 100")
    return float(match[1])


percent = OptionType("percent", _percent, lambda value: float(_in_range(value, 0, 100)), float | str)


@frozen
class Share:
    """A part of a total, given as a percentage or as a number of bytes."""

    percent: float | None = None
    bytes: int | None = None

    def of(self, whole: int) -> int:
        """Return the number of bytes that this share is of `whole`."""
        return self.bytes if self.bytes is not None else int(whole * (self.percent or 0) / 100)

    def __str__(self) -> str:
        """Return the value as spec text."""
        return f"{self.percent or 0:g}%" if self.bytes is None else str(self.bytes)


def _share(value: str) -> Share:
    return Share(percent=_percent(value)) if value.endswith("%") else Share(bytes=_size(value))


share = OptionType("percent or size", _share, accepts=Share | str)

_TIME_UNITS: dict[str, float] = {
    "": 1,
    "s": 1,
    "sec": 1,
    "secs": 1,
    "m": 60,
    "min": 60,
    "mins": 60,
    "h": 3600,
    "hr": 3600,
    "d": 86400,
}
_TIME_UNITS |= {"hrs": 3600, "days": 86400, "w": 604800, "wk": 604800, "ms": 0.001}


def duration(low: float | None = None, high: float | None = None) -> OptionType:
    """Return the type of a duration in seconds. Spec text may have a unit such as ms, min, hr or days."""

    def read(value: str) -> float:
        match = re.fullmatch(rf"({_NUMBER})([a-z]*)", value)
        if match is None or match[2] not in _TIME_UNITS:
            raise ValueError(f"'{value}' is not a time: write seconds, or a number with ms, sec, min, hr or days")
        seconds = float(match[1]) * _TIME_UNITS[match[2]]
        return float(_in_range(seconds, low, high))

    return OptionType("time", read, lambda value: float(_in_range(value, low, high)), float | str)


def retention(low: float) -> OptionType:
    """Like `duration`, but spec text needs a unit. A number of days that is taken for seconds would erase data."""
    plain = duration(low)

    def read(value: str) -> float:
        seconds: float = plain.read(value)
        if seconds and not value[-1].isalpha():
            hint = f"write {value}d for days, {value}h for hours or {value}s for seconds"
            raise ValueError(f"'{value}' has no unit: {hint}")
        return seconds

    return attrs.evolve(plain, read=read)


def _path_text(value: object) -> object:
    """Convert a path object to text. `Path("/srv/a")` keeps its slashes on Windows."""
    if not isinstance(value, os.PathLike):
        return value
    return os.fspath(value) if os.path.splitdrive(value)[0] else host.fspath(value)


def _is_absolute(value: str) -> bool:
    """`/srv/a` is absolute on every host, so that the spec of a Linux server can be checked anywhere."""
    return value.startswith("/") or (bool(os.path.splitdrive(value)[0]) and os.path.isabs(value))


def _is_anchored(value: str) -> bool:
    """Return whether a path has a root or a drive. On Windows, it needs both to be absolute."""
    return value.startswith(("/", os.sep)) or bool(os.path.splitdrive(value)[0])


def _components(value: str) -> list[str]:
    return value.replace(os.sep, "/").split("/")


def _path(value: str) -> str:
    if _is_anchored(value) and not _is_absolute(value):  # what remains of "C:\dir" or "\\host\share" in quotes
        raise ValueError(f"'{value}' is not a full path: write C:/dir/file, or double each backslash in quotes")
    if not _is_absolute(value) or ".." in _components(value):
        raise ValueError(f"'{value}' is not an absolute path without '..'")
    return value


path = OptionType("path", _path, lambda value: _path(str(_path_text(value))), str | os.PathLike[str])
"""A path, stored as an absolute one. It may be relative to the spec file, or in Python to the working directory."""


NO_BASE_DIR_HINT = "a spec given as text has no directory for a relative path to start in: use an absolute path"


def _resolve_relative(value: str, directory: str | None) -> str:
    """Resolve a path relative to `directory`, and expand `~`.

    `..` is accepted only at the start, because after a symlink it would not lead where it appears to.
    """
    if value.startswith("~"):
        return os.path.expanduser(value)
    if not value or _is_anchored(value) or directory is None:
        return value
    while value == ".." or value.startswith(("../", f"..{os.sep}")):
        directory, value = os.path.dirname(directory), value[3:]
    return value if ".." in _components(value) else os.path.normpath(os.path.join(directory, value))


def _uuid(value: str) -> str:
    if not re.fullmatch(r"[0-9a-fA-F]{8}(-[0-9a-fA-F]{4}){3}-[0-9a-fA-F]{12}", value):
        raise ValueError(f"'{value}' is not a UUID")
    return value.lower()


uuid = OptionType("uuid", _uuid, accepts=str)


def _address(value: str) -> str:
    if not re.fullmatch(r"[A-Za-z0-9._:*?\[\]/%-]{1,255}", value):
        raise ValueError(f"'{value}' is not a host name or address")
    return value


address = OptionType("address", _address, accepts=str)


def words(separator: str = ",") -> OptionType:
    """Return the type of a list of words, which is stored as a tuple."""
    return OptionType(
        "list",
        lambda value: tuple(word.strip() for word in value.split(separator) if word.strip()),
        tuple,
        str | Iterable[str],
    )


volume = OptionType("volume", _text, as_node, Translator)
"""Another volume. A Python caller passes the translator itself."""
"""A spec names a volume that is defined earlier, and `link` substitutes its node."""


@frozen
class OptionError:
    """An error in one option of a spec. `in_value` is true if the value is at fault rather than the key."""

    message: str
    hint: str
    in_value: bool = False
    redacted: str | None = None
    """The message to use if the word at fault may be a secret. None if `message` does not quote it."""


def read_text(
    cls: type[Translator], given: Mapping[str, str], directory: str | None = None
) -> tuple[dict[str, Any], dict[str, OptionError]]:
    """Parse the options of a volume. Return the translator's fields, and the errors by key as written.

    Relative paths start at `directory`, the spec's directory. If that is None, they are rejected.
    """
    declared = options_of(cls)
    fields: dict[str, Any] = {}
    wrong: dict[str, OptionError] = {}
    seen: dict[tuple[str, str], str] = {}
    for key, value in given.items():
        known = next((each for each in declared if each.matches(key)), None)
        if known is None:
            if not _is_ignored(cls, key, value):
                wrong[key] = _undeclared(cls, key)
            continue
        slot = known.field, known.member(key)
        if value != given[seen.get(slot, key)]:
            wrong[key] = OptionError(f"'{key}' is an alias of '{seen[slot]}', given before", "keep one of them")
            continue
        seen[slot] = key
        written = cls._alias_prefixes.get(key, "") + value
        parse = partial(known.type.read, _resolve_relative(written, directory) if known.type is path else written)
        try:
            read = _discreetly(parse, "the secret is not valid") if known.secret else parse()
        except ValueError as error:
            hint = NO_BASE_DIR_HINT if known.type is path and directory is None else f"it takes: {known.type.name}"
            redacted = None if known.secret else f"option '{key}': {_without_value(error, written, known.type)}"
            wrong[key] = OptionError(f"option '{key}': {_abridged(error)}", hint, True, redacted)
            continue
        if known.is_family:
            fields.setdefault(known.field, {})[known.member(key)] = read
        else:
            fields[known.field] = read
    return fields, wrong


def _without_value(error: ValueError, value: str, kind: OptionType) -> str:
    """Return why a value is invalid, without any part of it: what its type reports for `***`, if that is the same."""
    try:
        kind.read(REDACTED)
    except ValueError as general:
        if str(general) == str(error).replace(value, REDACTED):
            return str(general)
    return f"{REDACTED} is not valid"


def ignored(cls: type[Translator], given: Mapping[str, str]) -> list[str]:
    """Return the given keys that have no effect."""
    declared = options_of(cls)
    undeclared = (key for key in given if not any(each.matches(key) for each in declared))
    return [key for key in undeclared if _is_ignored(cls, key, given[key])]


def missing(cls: type[Translator], given: Mapping[str, str]) -> list[Option]:
    """Return the required options that are not given."""
    return [each for each in options_of(cls) if each.required and not any(each.matches(key) for key in given)]


def _is_ignored(cls: type[Translator], key: str, value: str) -> bool:
    if key in cls._unsupported_switches:
        return value.lower() in _FALSE
    return any(key == each or ("*" in each and fnmatch.fnmatchcase(key, each)) for each in cls.ignored_options)


def _undeclared(cls: type[Translator], key: str) -> OptionError:
    if key in cls._unsupported_switches:
        message = f"option '{key}' is known to GlusterFS, not supported here"
        return OptionError(message, "if the volume does not need it, write off", in_value=True)
    return OptionError(
        f"unknown option '{key}'", _hint(cls, key, options_of(cls)), redacted=f"unknown option {REDACTED}"
    )


def _hint(cls: type[Translator], key: str, declared: Sequence[Option]) -> str:
    known = [name for each in declared for name in each.keys]
    field = key.replace("-", "_")
    own = vars(cls).get("__init__")
    if isinstance(own, FunctionType) and field in own.__code__.co_varnames[1 : own.__code__.co_argcount]:
        return f"{cls.__name__} declares it as a plain field: write `{field}: int = volgraph.option(...)` instead"
    close = nearest(
        key, [*known, *cls._unsupported_switches, *(each for each in cls.ignored_options if "*" not in each)]
    )
    if close is not None:
        return f"did you mean '{close}'?"
    return f"it has: {', '.join(sorted(known))}" if known else "it takes no options"
