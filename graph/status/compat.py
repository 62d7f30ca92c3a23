"""Adapters for plugins and peers that report their state as text only.

Their text becomes problems of the code `UNKNOWN`. It is shown as it is, and never parsed for commands.
"""

from __future__ import annotations

from collections.abc import Iterator

from ..translator import State, Translator
from .problems import Code, Impact, Problem, Remedy

FLAGS = (Code.SUSPECT, Code.FULL, Code.READ_ONLY)
"""The problems that appear in `health` as their code. Every release spells them alike."""


def problems_from_hooks(node: Translator) -> Iterator[Problem]:
    """Yield the problems that a node reports through `way_back`, `kept_out` and `health`."""
    remedies = (Remedy(node.way_back),) if node.way_back else ()
    if node.state is not State.UP:
        if remedies:
            yield Problem(Code.UNKNOWN, node.name, node.down_reason, remedies, Impact.OFFLINE)
    elif isinstance(health := getattr(node, "health", ""), str):
        for warning in filter(None, map(str.strip, health.split(",")[1:])):  # the first item is the state
            yield _from_warning(node.name, warning, remedies)
    for child, reason in node.kept_out.items():
        yield Problem(Code.UNKNOWN, child, reason, impact=Impact.QUARANTINED)


def _from_warning(node: str, warning: str, remedies: tuple[Remedy, ...]) -> Problem:
    code = Code(warning) if warning in FLAGS else Code.UNKNOWN
    return Problem(code, node, warning, remedies if code is Code.READ_ONLY else ())
