"""Option types that select fops by name, optionally with a rate, and the trigger file that activates a node."""

from collections.abc import Callable, Iterable, Mapping
from typing import Any

from volgraph.graph import FOPS, Seams
from volgraph.graph.options import OptionType, nearest, percent, unless

GLUSTERFS_SPELLINGS = {"read": "readv", "write": "writev"}
"""Fops that GlusterFS's option lists name differently. Those lists are case-insensitive."""
FOREIGN_FOPS = frozenset(
    (
        *("chmod", "fchmod", "chown", "fchown", "utimens", "close", "closedir", "getdents", "setdents", "checksum"),
        *("forget", "release", "releasedir", "lease", "getactivelk", "setactivelk", "put", "icreate", "namelink"),
    )
)
"""Operations of some GlusterFS releases that are not fops here. A `fop_list` may name them, to no effect."""


def unknown(kind: str, word: str, nearest_name: str | None) -> ValueError:
    """Return the error for an unknown name, suggesting `nearest_name` if there is one."""
    hint = f": did you mean '{nearest_name}'?" if nearest_name else ""
    return ValueError(f"unknown {kind} '{word[:64]}'{hint}")


def fop_name(word: str) -> str:
    """Return the fop that `word` names. If there is none, raise a `ValueError` that suggests the closest."""
    name = word.strip().lower()
    name = GLUSTERFS_SPELLINGS.get(name, name)
    if name not in FOPS:
        raise unknown("fop", word.strip(), nearest(name, list(FOPS)))
    return name


def _any_fop_name(word: str) -> str:
    name = word.strip().lower()
    return name if name in FOREIGN_FOPS else fop_name(word)


def _fop_with_rate(word: str) -> str:
    """Validate and normalize an entry such as `writev` or `writev:50`."""
    name, colon, rate = word.partition(":")
    return f"{fop_name(name)}:{percent.read(rate.strip()):.12g}" if colon else fop_name(name)


def _list_of(read: Callable[[str], str]) -> Callable[[Iterable[str]], tuple[str, ...]]:
    def read_all(words: Iterable[str]) -> tuple[str, ...]:
        found = tuple(read(word) for word in words if word.strip())
        names = [word.partition(":")[0] for word in found]
        twice = next((name for name in names if names.count(name) > 1), None)
        if twice is not None:
            raise ValueError(f"'{twice}' is listed twice")
        return found

    return read_all


def _words_of(value: Any) -> Iterable[str]:
    return [f"{name}:{rate}" for name, rate in value.items()] if isinstance(value, Mapping) else value


_names = _list_of(_any_fop_name)
_names_with_rates = _list_of(_fop_with_rate)

fop_list = OptionType("comma list of fops", lambda text: _names(text.split(",")), _names)
"""Parsed into a tuple of fop names."""

fop_rates = OptionType(
    "comma list of fops, each as NAME or NAME:PERCENT",
    lambda text: _names_with_rates(text.split(",")),
    lambda value: _names_with_rates(_words_of(value)),
)
"""Parsed into a tuple such as `("lookup", "writev:50")`. Python callers may pass a mapping: `{"writev": 50}`."""


UNLESS_A_FOP_HAS_NO_RATE = unless(
    "a fop in enable has no percentage", lambda node: any(":" not in word for word in node.enable or FOPS)
)


def rates(chosen: Iterable[str], usual: float) -> dict[str, float]:
    """Convert a `fop_rates` value to a percentage per fop. An empty value selects all fops; rates of 0 are omitted."""
    found = {}
    for word in chosen or FOPS:
        name, _, rate = word.partition(":")
        found[name] = float(rate or usual)
    return {name: rate for name, rate in found.items() if rate > 0}


def is_triggered(seams: Seams, trigger_file: str | None) -> bool:
    """Return True if no trigger file is configured, or if it exists."""
    if trigger_file is None:
        return True
    try:
        seams.blocking.disk.stat(trigger_file)
    except OSError:
        return False
    return True
