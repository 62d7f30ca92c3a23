"""Events for a volume that goes down or comes back, and for quarantined replicas."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State, Translator, children_first
from volgraph.graph.translator import IN_SPEC

from ..next_command import commands_in
from ..shell_words import SpecWords
from .events import tell

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr

ACCEPTING_SECONDS = 1.0
"""The delay before reporting a quarantine. A new disk is quarantined briefly during `heal --accept`."""


async def tell_states(graph: Graph, spec: SpecWords, changed: Callable[[], object] = lambda: None) -> None:
    """Log state changes for as long as the graph runs. Call `changed` after each one."""
    from volgraph.translators.cluster.afr import Afr

    down, kept_out = dict[Translator, set[str]](), dict[Translator, set[str]]()
    while True:
        mirrors = graph.find(Afr)  # when a cluster changes, its mirrors are replaced
        for afr in mirrors:
            before = kept_out.get(afr, set())
            if set(afr.kept_out) - before:
                await graph.seams.clock.sleep(ACCEPTING_SECONDS)
            kept_out[afr] = set(afr.kept_out)
            for copy in sorted(kept_out[afr] - before):
                _tell_kept_out(afr, copy, spec)
        for node in dict.fromkeys([*mirrors, graph.top]):
            ways = _ways_back(node) if node.state is State.DOWN else []
            if node.state is State.DOWN and not (node in down and down[node].issuperset(ways)):
                down.setdefault(node, set()).update(ways)  # log again for a new remedy, such as a wrong password
                reason = (node.down_reason or "down") + (f" ({'; '.join(ways)})" if ways else "")
                tell(logging.WARNING, f"{node.name} is down: {reason}", "down", volume=node.name, reason=reason)
            elif node.state is State.UP and node in down:
                del down[node]
                tell(logging.WARNING, f"{node.name} is up again", "up", volume=node.name)
        changed()
        await graph.next_change()


def _tell_kept_out(afr: Afr, copy: str, spec: SpecWords) -> None:
    """Log a quarantine with the command that ends it, since only the operator can."""
    reason = afr.kept_out[copy]
    commands = list(commands_in(reason, [copy], spec))
    facts = {"mirror": afr.name, "copy": copy, "reason": reason, "command": commands[0].line if commands else ""}
    where = "" if afr.exported_by is None else f", on {os.uname().nodename}"
    what_to_type = f". To type next{where}: {commands[0].line} ({commands[0].purpose})" if commands else ""
    tell(logging.WARNING, f"{afr.name} keeps {copy} out: {reason}{what_to_type}", "kept-out", **facts)


def _ways_back(top: Translator) -> list[str]:
    """Return the remedies for the offline servers and bricks below a node."""
    ways = dict.fromkeys(node.way_back for node in children_first(top) if node.state is State.DOWN and node.way_back)
    return [f"{way} and start this program again" if way.endswith(IN_SPEC) else way for way in ways]
