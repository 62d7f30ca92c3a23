"""The status page of a volume, and its machine-readable forms.

`/` serves `browser/index.html`, whose script polls `/health.json` and renders it. `/metrics` is for Prometheus.
"""

from __future__ import annotations

import json
import logging
from collections import deque
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

import attrs

from volgraph.graph import Graph, State

from ..healing import waiting
from ..health import Health, judged
from ..next_command import NextCommand
from ..probing import probe
from ..shell_words import SpecWords
from ..status import Probe, status_of
from .events import facts_of, visible
from .heals import Heals, OpenConflict
from .http import Page, Pages
from .latest import Latest
from .metrics import metrics

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr.healing.waiting import Waiting

Answers: TypeAlias = "tuple[dict[str, Waiting], dict[str, Probe]]"
"""The heal backlog and the probe results, by node name."""

FOLDER = Path(__file__).parent / "browser"
FILES = {
    "/": ("index.html", "text/html; charset=utf-8"),
    "/page.css": ("page.css", "text/css; charset=utf-8"),
    "/page.js": ("page.js", "text/javascript; charset=utf-8"),
}
EVENTS_SHOWN = 20
CONFLICTS_SHOWN = 100


class HealthPage(logging.Handler):
    """The status pages, and a log handler that collects recent events for them."""

    def __init__(self, graph: Graph, spec: SpecWords, heals: Heals) -> None:
        super().__init__()
        self._graph, self._spec, self._heals = graph, spec, heals
        self._events: deque[dict[str, Any]] = deque(maxlen=EVENTS_SHOWN)
        self._answers: Latest[Answers] = Latest(graph, self._ask, ({}, {}))

    @property
    def pages(self) -> Pages:
        files = {path: partial(_file, *file) for path, file in FILES.items()}
        return {**files, "/health.json": self._as_json, "/metrics": self._metrics}

    def emit(self, record: logging.LogRecord) -> None:
        facts = facts_of(record)
        if facts is not None:
            told = {"time": record.created, "event": facts["event"], "text": visible(record.getMessage())}
            self._events.appendleft(told)
            self._answers.expire()

    async def _health(self) -> Health:
        """Return the volume's health.

        Node states are always current; only probe results may be cached. Those of offline bricks are dropped, so that
        no size is shown for them.
        """
        to_heal, probes = await self._answers()
        away = {node.name for node in self._graph.nodes if not node.below and node.state is not State.UP}
        known = {name: probe for name, probe in probes.items() if name not in away}
        return judged(status_of(self._graph.top, to_heal, known), self._spec)

    async def _ask(self) -> Answers:
        """Collect everything that needs I/O to bricks and servers."""
        nodes = self._graph.nodes
        try:
            return await waiting(nodes), await probe(nodes)
        except OSError:  # a replica went offline during the query
            return {}, {}

    async def _as_json(self) -> Page:
        health, conflicts = await self._health(), list(self._heals.conflicts.values())
        told = {
            **attrs.evolve(health, commands=tuple(filter(self._is_needed, health.commands))).as_json(),
            "decisions": [self._decision(each) for each in conflicts[:CONFLICTS_SHOWN]],
            "events": list(self._events),
        }
        return Page("application/json", json.dumps(told).encode())

    def _is_needed(self, command: NextCommand) -> bool:
        """Return False for a plain `heal` command if every mirror has self-heal-daemon on, as it then heals itself."""
        from volgraph.translators.cluster.afr import Afr

        by_itself = all(afr.self_heal_daemon for afr in self._graph.find(Afr))
        return not by_itself or command.line != self._spec.command("heal")

    def _decision(self, open: OpenConflict) -> dict[str, Any]:
        """Return a conflict as JSON, with the command that selects each version."""

        def command(copy: str) -> str:
            return self._spec.command("heal", "--resolve", f"source={copy}", path=open.path)

        return {
            "path": visible(open.path),
            "reason": open.conflict.reason,
            "look": self._spec.command("heal", "--info", path=open.path),
            "versions": [
                {
                    "copy": version.copy,
                    "kind": version.kind,
                    "size": version.size,
                    "time": version.mtime_ns / 1e9,
                    "command": command(version.copy),
                }
                for version in open.conflict.versions
            ],
        }

    async def _metrics(self) -> Page:
        return Page("text/plain; version=0.0.4; charset=utf-8", metrics(await self._health()).encode())


async def _file(name: str, kind: str) -> Page:
    return Page(kind, (FOLDER / name).read_bytes())
