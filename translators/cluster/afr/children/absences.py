"""Logging of replicas that go offline and return, one line per transition.

A process that keeps a mirror open continues on the remaining replicas and would otherwise not notice. Replicas that are
already offline when the mirror is opened are reported by the code that opens it. Each log record carries structured
facts (see `volgraph.keeping.events`).
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Collection

from ..copies import Copies

log = logging.getLogger("volgraph")


class Absences:
    def __init__(self, copies: Copies) -> None:
        self._copies = copies
        self._away: set[int] = set()
        self._told: set[int] = set()
        """The offline replicas that have been logged."""
        self._closed = False

    def went(self, child: int, reason: str) -> None:
        """Record that a child went down, and log it if it was admitted."""
        if self._closed:
            return
        if child in self._copies.admitted:
            self._tell("has lost", child, reason or "down")
        self._away.add(child)

    def tell_missing(self, kept_out: Collection[str], why: Callable[[str], str]) -> None:
        """Log the replicas that are offline when the mirror is opened. `why` maps a child's name to the reason.

        Rejected replicas (`kept_out`) are reported elsewhere, with the command that accepts them.
        """
        for child in sorted(set(range(len(self._copies.children))) - self._copies.admitted - self._told):
            if (name := self._copies.name_of(child)) not in kept_out:
                self._tell("works without", child, why(name))
            self._away.add(child)

    def take_part(self, children: Collection[int]) -> None:
        """Log the return of those among the admitted `children` that were offline."""
        for child in sorted(self._away.intersection(children)):
            self._away.discard(child)
            self._told.discard(child)
            mirror, copy = self._copies.name, self._copies.name_of(child)
            facts = {"event": "back", "mirror": mirror, "copy": copy}
            log.warning("%s has %s back", mirror, copy, extra={"facts": facts})

    def close(self) -> None:
        """Stop logging departures, because the graph is shutting down."""
        self._closed = True

    def _tell(self, what: str, child: int, reason: str) -> None:
        mirror, copy = self._copies.name, self._copies.name_of(child)
        facts = {"event": "lost", "mirror": mirror, "copy": copy, "reason": reason}
        log.warning("%s %s %s: %s", mirror, what, copy, reason, extra={"facts": facts})
        self._told.add(child)
