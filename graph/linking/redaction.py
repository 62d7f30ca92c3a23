"""Redaction of secrets: the values of secret options, and of the parameters that fill them.

Status, logs, events and HTTP pages can contain a parameter only as part of a command line. `link` records which
parameters are secret, and whatever formats a command line passes it through `redacted`. The record is process-wide,
like the command line itself, and holds names only.
"""

import re
from collections.abc import Iterable, Iterator
from enum import IntEnum

from volgraph.volspec import Option, Spec, Volume

from ..options import is_secret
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
        cls = _class_of(volume, types)
        yield from (option for option in volume.options if is_secret(cls, option.key.text))


def _class_of(volume: Volume, types: Types) -> type[Translator]:
    try:
        return types[volume.type.text]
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
    """Return the words of a command line with `NAME=VALUE` in place of each secret parameter."""
    return [_redacted(word) for word in words]


def _redacted(word: str) -> str:
    found = re.match(r"(?:--\w+=)?([^=]+)=", word)  # `pw=x`, or `--set=pw=x`
    if found is None or _parameters.get(found[1], _Use.PUBLIC) is _Use.PUBLIC:
        return word
    return f"{found[0]}VALUE"
