"""Adapters for plugins and peers that report their state as text only, and for servers with older commands.

Such text becomes problems with the code `UNKNOWN`. It is shown as it is, and never searched for commands.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from ..translator import State, Translator
from .problems import FLAGS, SPEC, Code, Impact, Problem, Remedy

POOL_TYPES = ("cluster/unify", "Unify")
"""The type names of the only pool that a peer without `is_pool` can have. Its last child is the namespace."""

CLI_VERSION = 1
"""The version of this release's set of commands. In version 0, those of `HEAL_FLAGS` are flags of `heal`."""
HEAL_FLAGS = {"scrub": "--verify"} | {name: f"--{name}" for name in ("accept", "forget", "adopt", "versions", "lost")}


def with_heal_flags(argv: tuple[str, ...]) -> tuple[str, ...]:
    """Spell a command on `SPEC` for a server of CLI version 0. Any other command is returned as it is."""
    if SPEC not in argv[2:] or argv[1] not in HEAL_FLAGS:
        return argv
    at = argv.index(SPEC, 2)
    return (argv[0], "heal", HEAL_FLAGS[argv[1]], *argv[at + 1 :], *argv[2:at], SPEC)


def problems_from_hooks(node: Translator) -> Iterator[Problem]:
    """Yield the problems that a plugin reports through `way_back`, `kept_out` and `health`."""
    way_back, health = _hook(node, "way_back") or "", _hook(node, "health")
    if node.state is State.UP and isinstance(health, str):
        warnings = [warning.strip() for warning in health.split(",")[1:]]  # the first item is the state
        yield from problems_from_text(node.name, None, way_back, warnings)
    elif node.state is not State.UP and way_back:
        yield from problems_from_text(node.name, node.down_reason, way_back)
    for child, reason in (_hook(node, "kept_out") or {}).items():
        yield from problems_from_text(child, kept_out=reason)


def _hook(node: Translator, name: str) -> Any:
    """Return a retired attribute if a plugin defines it. Those of the built-in types only repeat their problems."""
    owner = next((cls for cls in type(node).__mro__ if name in vars(cls)), None)
    is_plugins = name in vars(node) or (owner is not None and not owner.__module__.startswith("volgraph."))
    return getattr(node, name, None) if is_plugins else None


def problems_from_text(
    node: str, down_reason: str | None = None, way_back: str = "", warnings: Iterable[str] = (), kept_out: str = ""
) -> Iterator[Problem]:
    """Yield the problems for the text fields of a `NodeStatus`. `down_reason` is None for a node that is up."""
    remedies = (Remedy(way_back),) if way_back else ()
    if down_reason is not None:
        yield Problem(Code.UNKNOWN, node, down_reason, remedies, Impact.OFFLINE)
    if kept_out:
        yield Problem(Code.UNKNOWN, node, kept_out, impact=Impact.QUARANTINED)
    for warning in filter(None, warnings):
        if warning in FLAGS:
            yield Problem(Code(warning), node, f"{node} is {warning}", remedies if warning == Code.READ_ONLY else ())
        else:
            yield Problem(Code.UNKNOWN, node, warning)
