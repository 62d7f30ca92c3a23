"""`LocalAdmin`: the `Admin` of a graph whose nodes run in this process."""

import math
from collections.abc import Sequence
from functools import cached_property
from typing import Any

from volgraph.graph import Graph
from volgraph.graph.admin import Checkable, Finding, MigrationProgress, MigrationReport, Remaining, find_all
from volgraph.graph.following import RestorePoint, RestoreProgress, RestoreReport
from volgraph.graph.healing import Backlog, HealReport, Progress
from volgraph.graph.helpers import report_repair
from volgraph.graph.status import Problem
from volgraph.graph.status.diagnosis import needs_decision
from volgraph.graph.status.disks import mark_taken_in
from volgraph.graph.status.probe import Probe, backlogs, probe, query, status_of
from volgraph.graph.status.tree import NodeStatus

from ..errors import at_path
from ..vfs.attr_ops import VolumeAttributes
from ..vfs.expiry import remove_abandoned
from ..vfs.front import without_waiting
from . import membership, offsite, pools, report
from .heal import OldDiskEntries, add_restored_entries, entries_only_on, heal, parse_resolution
from .interface import Admin


def admin_of(graph: Graph, client: VolumeAttributes | None = None) -> Admin:
    """Return the `Admin` of a running graph. A top node that stands for another process's graph provides its own."""
    return find_all([graph.top], Admin).get(graph.top) or LocalAdmin(graph, client)


class LocalAdmin(Admin):
    """The `Admin` of a graph that runs in this process."""

    def __init__(self, graph: Graph, client: VolumeAttributes | None = None) -> None:
        """`client` resolves paths, and names them in errors. By default one is created when it is needed."""
        self.graph = graph
        self._given_client = client
        self._backlogs: dict[str, Backlog] = {}
        self._probes: dict[str, Probe] = {}

    @cached_property
    def _client(self) -> VolumeAttributes:
        return self._given_client or VolumeAttributes(self.graph)

    def snapshot(self) -> NodeStatus:
        return status_of(self.graph.top, self._backlogs, self._probes)

    async def current(self) -> NodeStatus:
        return self.snapshot()

    async def probe(self) -> NodeStatus:
        self._probes = await probe(self.graph.nodes)
        return self.snapshot()

    async def status(self) -> NodeStatus:
        return await query(self.graph.top)

    async def needs_decision(self) -> list[Problem]:
        return await needs_decision(self.graph.nodes)

    async def pending(self, path: str = "/") -> HealReport:
        try:
            gfid = await report.gfid_on_any_replica(self.graph, path)
        except OSError as error:
            raise at_path(self._client._caller.explained(error), self._client._caller.named(path)) from None
        found = await report.pending(self.graph, path, gfid)
        self._backlogs = await backlogs(self.graph.nodes)
        return found

    async def heal(
        self,
        path: str = "/",
        *,
        verify: bool = False,
        resolve: str | None = None,
        accept: str | None = None,
        discard: bool = False,
        join: bool = False,
        rate: float | None = None,
        progress: Progress | None = None,
    ) -> HealReport:
        resolution = parse_resolution(self.graph, resolve, discard)
        old = () if accept is None else await self.entries_only_on(accept)
        if accept is not None:
            await self.accept(accept, join)
        is_full = verify or accept is not None
        with without_waiting():
            healed = await heal(self._client, path, is_full, resolution, progress, rate or math.inf)
            if verify:
                healed.leftovers = await remove_abandoned(self._client, path)
            else:  # an accept fills one replica, and makes no claim about the others
                healed.uncompared.clear()
        if accept is not None:
            await mark_taken_in(self.graph.top)
        if old:
            await self.add_restored_entries(old, healed)
        self._backlogs = await backlogs(self.graph.nodes)
        return healed

    async def check(
        self,
        path: str = "/",
        adopt: bool = False,
        keep: str = "",
        change: bool = True,
        discard: bool = False,
        anyway: bool = False,
    ) -> list[Finding]:
        try:
            found = await pools.check(self.graph, path, adopt, keep, change, discard, anyway)
            if adopt and change:
                await mark_taken_in(self.graph.top)
            return found
        finally:
            if change and (adopt or keep or discard):
                for pool in find_all(self.graph.nodes, Checkable):
                    report_repair(pool)

    async def accept(self, name: str, join: bool = False, anyway: bool = True) -> HealReport:
        accepted = await membership.accept(self.graph, name, join, anyway)
        await mark_taken_in(self.graph.top)
        return accepted

    async def forget(self, name: str, anyway: bool = True) -> Remaining:
        return await membership.forget(self.graph, name, anyway)

    async def latest_change(self) -> int | None:
        return await report.latest_change(self.graph.top)

    async def entries_only_on(self, name: str) -> Sequence[OldDiskEntries]:
        return await entries_only_on(self.graph, name)

    async def add_restored_entries(self, old: Sequence[OldDiskEntries], report: HealReport) -> None:
        await add_restored_entries(self.graph, old, report)

    async def eject(self, name: str, undo: bool = False) -> list[str]:
        return await membership.eject(self.graph, name, undo)

    async def restore(
        self, path: str = "/", *, source: str = "", progress: RestoreProgress | None = None, **options: Any
    ) -> RestoreReport:
        return await offsite.restore(self.graph, path, source, progress, **options)

    async def restore_points(self, path: str = "/", source: str = "") -> list[RestorePoint]:
        return await offsite.restore_points(self.graph, path, source)

    async def drain(self, name: str, progress: MigrationProgress | None = None) -> MigrationReport:
        return await pools.pool_of(self.graph, name).drain(name, progress or _ignore)

    async def undo_drain(self, name: str) -> None:
        await pools.pool_of(self.graph, name).undo_drain(name)

    async def balance(self, progress: MigrationProgress | None = None, fewer_copies: bool = False) -> MigrationReport:
        return await pools.balance(self.graph, progress or _ignore, fewer_copies)


def _ignore(report: MigrationReport) -> None:
    pass
