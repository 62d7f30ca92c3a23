"""Redaction of secrets: the values of secret options, and of the parameters that fill them.

`volspec.redaction` decides what the errors of a spec quote. `public_part` tells it what the types declare.

Status, logs, events and HTTP pages can contain a parameter only as part of a command line. `link` records which
parameters are secret, and whatever formats a command line passes it through `redacted`. The record is process-wide,
like the command line itself, and holds names only.
"""

import re
from collections.abc import Iterable, Iterator
from enum import IntEnum
from itertools import pairwise

from volgraph.volspec import Option, Spec, Volume
from volgraph.volspec.problem import REDACTED
from volgraph.volspec.redaction import Public, without_credentials

from ..options import OptionError, is_secret, options_of
from ..translator import Translator
from .registry import Types


class _Use(IntEnum):
    """What a parameter fills. If several specs use it, the highest value applies."""

    NOTHING = 0  # redacted: it may be a misspelled password, or one for another spec
    PUBLIC = 1
    SECRET = 2


_parameters: dict[str, _Use] = {}


def secret_options(spec: Spec, types: Types) -> Iterator[Option]:
    """Yield the options of a spec that hold secrets."""
    for volume in spec.volumes.values():
        cls = _class_of(volume.type.text, types)
        yield from (option for option in volume.options if is_secret(cls, option.key.text))


def public_part(types: Types, kind: str, key: str) -> Public:
    """Return how much of an option an error may quote. A value is public only if its type declares so."""
    cls = _class_of(kind, types)
    declared = options_of(cls)
    option = next((each for each in declared if each.matches(key)), None)
    if option is None and key not in cls.ignored_options | cls._unsupported_switches:
        return Public.NOTHING
    if is_secret(cls, key):
        return Public.KEY
    return Public.FIRST_WORD if any(each.secret for each in declared) else Public.VALUE


def swallowed_secrets(volume: Volume, cls: type[Translator]) -> dict[str, OptionError]:
    """Return an error for each YAML value that continues into the line of a secret, which it would then show."""
    secrets = [each for each in options_of(cls) if each.secret]
    hint = "indent all options alike, write each as `KEY: VALUE`, and close all quotes"
    return {
        option.key.text: OptionError("this value continues into the line of a secret option", hint, in_value=True)
        for option in volume.options
        if option.value.spans_lines
        and any(each.matches(word) for word in re.split(r"[\s=:]", option.value.text)[1:] for each in secrets)
    }


def without_secrets(message: str, volume: Volume, cls: type[Translator]) -> str:
    """Redact a message that a translator has worded about its own options.

    A value that spans lines counts as a secret, because an unclosed quote may have swallowed one.
    """
    for option in volume.options:
        value = option.value
        if value.text and (value.spans_lines or is_secret(cls, option.key.text)):
            forms = "|".join(map(re.escape, (value.text, repr(value.text)[1:-1])))
            message = re.sub(rf"(?<!\w)(?:{forms})(?!\w)", REDACTED, message)
    return without_credentials(message)


def _class_of(kind: str, types: Types) -> type[Translator]:
    try:
        return types[kind]
    except KeyError, ValueError:
        return Translator


def record_parameters(spec: Spec, types: Types) -> None:
    """Record which parameters of a spec `redacted` must hide."""
    uses = dict.fromkeys(spec.unused_params, _Use.NOTHING)
    uses |= {name: _Use.PUBLIC for names in spec.params_at.values() for name in names}
    if spec.params_at:
        for option in secret_options(spec, types):
            if option.value.position is not None:
                uses |= dict.fromkeys(spec.params_at.get(option.value.position, ()), _Use.SECRET)
    for name, use in uses.items():
        _parameters[name] = max(use, _parameters.get(name, use))


def redacted(words: Iterable[str]) -> list[str]:
    """Return the words of a command line with `NAME=VALUE` in place of each parameter that is not known as public."""
    return [_redacted(word, before) for before, word in pairwise(("", *words))]


def _redacted(word: str, before: str) -> str:
    found = re.match(r"(?:--\w+=)?([^=]+)=", word)  # `pw=x`, or `--set=pw=x`
    is_parameter = before == "--set" or word.startswith("--set=")  # its spec may not have been linked yet
    if found is None or _parameters.get(found[1], _Use.NOTHING if is_parameter else _Use.PUBLIC) is _Use.PUBLIC:
        return without_credentials(word)
    return f"{found[0]}VALUE"
