"""Healing and event reporting for an open graph."""

from __future__ import annotations

import logging
import math
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING

from volgraph.graph import Graph
from volgraph.graph.lazy_attrs import frozen

from ..shell_words import SpecWords
from .events import heard_by
from .heals import Heals
from .on_event import OnEvent
from .scrubs import Scrubs
from .staleness import look_for_stale_copies
from .states import tell_states
from .systemd import ServiceManager

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr

log = logging.getLogger("volgraph")


@frozen
class Plan:
    """The daemon's settings."""

    spec: SpecWords
    wait: float
    """How long to wait for bricks and servers to come up."""
    on_event: Sequence[str] = ()
    """The argv of the command to run for each event."""
    verify_every: float | None = None
    """Seconds from the end of one scrub to the start of the next."""
    rate: float = math.inf
    """The maximum read rate of a scrub, in bytes per second."""
    http: tuple[str, int] | None = None
    """The host and port of the status page."""


@asynccontextmanager
async def kept(graph: Graph, plan: Plan) -> AsyncIterator[str]:
    """Run the daemon tasks for a graph, and yield the URL of the status page, or "".

    Enter this right after the graph, with no `await` in between, or the first heals go unreported.
    """
    manager, heals, on_event = ServiceManager(), Heals(graph, plan.spec), OnEvent(plan.on_event, plan.spec.name)
    with heard_by(on_event):
        async with _shown(graph, plan, heals) as url:
            for daemon in (heals.run(), on_event.run(), _keep(graph, plan, manager, heals)):
                graph.tasks.start_daemon(daemon)
            try:
                yield url
            finally:
                manager.stopping()
                heals.tell_rest()
                await on_event.rest()


@asynccontextmanager
async def _shown(graph: Graph, plan: Plan, heals: Heals) -> AsyncIterator[str]:
    """Serve the status page if the plan asks for it."""
    if plan.http is None:
        yield ""
        return
    from .http import HttpServer
    from .page import HealthPage

    page = HealthPage(graph, plan.spec, heals)
    server = HttpServer(graph, *plan.http, page.pages)
    with heard_by(page):
        await server.start()
        try:
            yield server.url
        finally:
            server.stop()


async def _keep(graph: Graph, plan: Plan, manager: ServiceManager, heals: Heals) -> None:
    from volgraph.translators.cluster.afr import Afr

    mirrors = graph.find(Afr)
    look_for_stale_copies(graph)
    await graph.heard_from_all(plan.wait)
    manager.ready()
    for afr in mirrors:
        afr.absences.tell_missing(afr.kept_out, partial(_why_missing, afr))
        if not afr.self_heal_daemon:
            log.warning("%s does not heal by itself: its option self-heal-daemon is off", afr.name)
        if plan.verify_every is not None:
            graph.tasks.start_daemon(Scrubs(afr, plan.verify_every, plan.rate).run())
    await heals.tell_versions()
    await tell_states(graph, plan.spec, lambda: manager.status(_status(graph, mirrors)))


def _why_missing(afr: Afr, name: str) -> str:
    child = next(child for child in afr.children if child.name == name)
    return child.down_reason or "no answer yet"


def _status(graph: Graph, mirrors: Sequence[Afr]) -> str:
    """Return a one-line status, such as `photos is up, without b`."""
    missing = [child.name for afr in mirrors for child in afr.children if afr.copies.index[child] not in afr.copies.up]
    return f"{graph.top.name} is {graph.top.state.value}" + (f", without {', '.join(missing)}" if missing else "")
