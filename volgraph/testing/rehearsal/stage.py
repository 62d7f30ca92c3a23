"""Play one case on a deployment, and judge it by each column of the table."""

import math
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager
from enum import StrEnum
from functools import partial
from typing import Any, NamedTuple

import anyio
import anyio.abc
import attrs

from volgraph.graph import Event, Graph, ParentUp, State, Translator, link
from volgraph.graph.admin import Handover, SelfHealing, find_all, mirrors_in
from volgraph.graph.graph import intercept
from volgraph.graph.healing import HealRequest
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.net.sockopts import USER_TIMEOUT_SECONDS
from volgraph.graph.translator import FopTable
from volgraph.translators.storage.memory import Memory
from volgraph.vfs.file import File
from volgraph.volume import Volume

from .._common import innermost_error, quiet
from ..runtime.loop import run
from ..runtime.network import without_groups
from ..simulation.consistency import Story
from ..simulation.outcomes import Done, Violation, wrong
from ..simulation.scene import DESTROYED, LAST, Line
from ..simulation.stage import CONNECT_SECONDS, GIVE_UP_SECONDS, Played, Stage, StoreClient, seeded
from ..simulation.stores import Files
from .deployment import MEMORY, Deployment
from .situations import Case

log = get_logger()

STALL_SECONDS = 5.0
"""A longer stall is a finding."""
SYNC_SECONDS = 0.002
"""The duration of a local fsync, without which no fault could strike during a put."""
READ_BYTES = 4096
REFUSED = "refused"


class Column(StrEnum):
    WRITABLE = "writable"
    STALL = "stall"
    STALE_READS = "stale_reads"
    LOST_WRITES = "lost_writes"
    CONFLICTS = "conflicts"


SAFETY = Column.STALE_READS, Column.LOST_WRITES, Column.CONFLICTS


class OpenFiles(Files):
    """A store that keeps files open for reading, as a database does. A new open would notice most stale replicas."""

    def __init__(self, volumes: Sequence[Volume]) -> None:
        super().__init__(volumes)
        self._files: dict[str, File] = {}

    async def get(self, key: str) -> bytes | None:
        try:
            if key not in self._files:
                self._files[key] = await self.volume.open(key, "rb")
            return await self._files[key].pread(READ_BYTES, 0) or None
        except FileNotFoundError:
            return None


@attrs.define(eq=False)
class LocalBrick(Memory):
    """A brick in the client's process, whose disk may be missing at the start."""

    is_missing: bool = attrs.field(init=False, default=False)

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp) and self.is_missing:
            self.crash()
        super().notify(event)


def _with_slow_fsync(fops: FopTable) -> FopTable:
    async def slow(fop: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        await anyio.sleep(SYNC_SECONDS)
        return await fop(*args, **kwargs)

    return {"fsync": partial(slow, fops["fsync"])}


class SpecStage(Stage):
    """A stage whose clients link a deployment's spec. The host of a local disk only holds its store."""

    patience = USER_TIMEOUT_SECONDS
    last_tries = 2

    def __init__(self, deployment: Deployment, heals: bool, seed: int, tasks: anyio.abc.TaskGroup) -> None:
        super().__init__([*deployment.disks.values(), *deployment.targets], seed, tasks, None, OpenFiles)
        for name in deployment.targets:
            self.hosts.pop(name).writes = None
        self.deployment, self.heals = deployment, heals
        self.conflicts = 0
        self._local = deployment.local_disks
        self._offline: set[str] = set()
        self._bricks: dict[str, LocalBrick] = {}
        """The local bricks of the running process."""
        self._was_killed = False

    @asynccontextmanager
    async def _store(self, host: str) -> AsyncIterator[StoreClient]:
        graph = self._link_spec(host)
        async with graph:
            volume = Volume(graph, umask=0o022)
            try:
                await self._finish_interrupted(graph)
                yield StoreClient([graph], OpenFiles([volume]))
                if host == LAST:
                    await self._count_conflicts(graph)
            finally:
                self._bricks = {}
                volume.close()

    def _link_spec(self, host: str) -> Graph:
        types: dict[str, type[Translator]] = {**self.deployment.types, MEMORY: LocalBrick}
        graph = without_groups(link(self.deployment.spec, types, seams=self.client_seams(host), serve=False))
        for brick in graph.find(LocalBrick):
            disk = self.hosts[self.deployment.disks[brick.name]]
            brick.store, brick.is_missing = disk.store, disk.name in self._offline
            disk.record_writes(brick)
            intercept(brick, _with_slow_fsync)
            self._bricks[disk.name] = brick
        if not self.heals and host != LAST:
            for mirror in find_all(graph.nodes, SelfHealing).values():
                mirror.disable_auto_heal()
        return graph

    async def _finish_interrupted(self, graph: Graph) -> None:
        """Do what the next owner of local disks does after one was killed."""
        if self._local and self._was_killed:
            self._was_killed = False
            await graph.heard_from_all(CONNECT_SECONDS)
            for mirror in find_all(graph.nodes, Handover).values():
                with best_effort(log):
                    await mirror.recover()

    async def _count_conflicts(self, graph: Graph) -> None:
        for node, mirror in mirrors_in(graph.nodes).items():
            if node.state is State.UP:
                self.conflicts += len((await mirror.heal(HealRequest())).split_brain) + await mirror.conflict_copies()

    async def restart(self, name: str) -> None:
        if name in self.destroyed:
            return
        if name not in self._local:
            await super().restart(name)
        elif name in self._offline:
            self._offline.remove(name)
            if name in self._bricks:
                self._bricks[name].restart()

    def kill_client(self, host: str, seconds: float) -> None:
        super().kill_client(host, seconds)
        self._was_killed = True
        while self._bricks:
            self._bricks.popitem()[1].crash()

    async def stop(self) -> None:
        for server in self.servers.values():
            await server.stop()

    async def _inject_line(self, line: Line) -> None:
        if line.who in self._local and line.does in ("dies", "power", DESTROYED):
            self._offline.add(line.who)
            if line.who in self._bricks:
                self._bricks[line.who].crash()
        await super()._inject_line(line)

    def _disk_reader(self, name: str) -> Translator:
        return Memory(name, store=self.hosts[name].store)


# --- judging a run ----------------------------------------------------------------------------------------------------


class Run(NamedTuple):
    """The outcome of one case."""

    case: Case
    stall: float
    findings: Mapping[Column, Story]
    has_written: bool
    failed_reads: int
    unused: Collection[str]
    """The disks that hold no test file."""
    refused_write: Story | None
    """Set if a write is lost with the only replica that had it, and the others refuse to serve older data."""


def perform(deployment: Deployment, case: Case, seed: int) -> Run:
    """Play a case. An exception of a translator, other than an `OSError` from a call, propagates."""

    async def main() -> tuple[SpecStage, Played]:
        async with anyio.create_task_group() as tasks:
            stage = SpecStage(deployment, case.heals, seed, tasks)
            await stage.start()
            played = await stage.play(case.lines)
            await stage.stop()
        if fault := next((done.fault for done in played.done if done.fault), None):
            raise fault
        return stage, played

    try:
        with seeded(seed), quiet():
            stage, played = run(main, seed).value
    except Exception as raised:
        raised.__notes__ = [f"in the rehearsal of: {case.title}"]  # in place of the list of recent tasks
        raise innermost_error(raised) from None
    slowest = max((done for done in played.done if done.client != LAST), key=_duration)
    findings = {
        column: Story(case.lines, played, *violation)
        for column, violation in _judge(case, stage, played, slowest)
        if violation
    }
    paths = {f"/{done.key}" for done in played.done}
    unused = [name for name, host in stage.hosts.items() if paths.isdisjoint(dict(host.store.walk()))]
    failed_reads = sum(done.does == "get" and done.client != LAST and not done.acked for done in played.done)
    refused = (each for each in _unreadable(stage, played) if each.kind == REFUSED)
    refused_write = next((Story(case.lines, played, *each) for each in refused), None)
    has_written = any(put.acked for put in _puts(played))
    return Run(case, _duration(slowest), findings, has_written, failed_reads, unused, refused_write)


def _puts(played: Played) -> list[Done]:
    return [done for done in played.done if done.does == "put"]


def _duration(done: Done) -> float:
    if done.returned < math.inf:
        return done.returned - done.called
    return 0.0 if done.error else GIVE_UP_SECONDS  # with an error, its client was killed


def _judge(case: Case, stage: SpecStage, played: Played, slowest: Done) -> Iterator[tuple[Column, Violation | None]]:
    yield Column.WRITABLE, _refusal(case, played)
    if _duration(slowest) > STALL_SECONDS:
        yield Column.STALL, Violation("stall", f"'{slowest}' took {_duration(slowest):.1f} s", [slowest])

    # A put without a reply counts as a stall. For the other columns it has an unknown outcome, like a failed one.
    puts = [put if put.acked or put.error else attrs.evolve(put, error="no reply") for put in _puts(played)]
    reads = [done for done in played.done if done.does == "get" and done.client != LAST and done.acked]
    yield Column.STALE_READS, wrong([*puts, *reads], False, played.losses)

    last = [done for done in played.done if done.client == LAST]
    failed = [read for read in last if not read.acked]
    outdated = wrong([*puts, *(read for read in last if read.acked)], False, played.losses)
    unreadable = [*_unreadable(stage, played)]
    yield Column.LOST_WRITES, outdated or _first_silent(unreadable)
    lacks_source = stage.destroyed and unreadable  # the stale copies that remain may blame each other
    if stage.conflicts and not lacks_source:
        yield Column.CONFLICTS, Violation("conflict", "the replicas have conflicting versions of a file", failed)


def _first_silent(losses: list[Violation]) -> Violation | None:
    return next((each for each in losses if each.kind != REFUSED), None)


def _refusal(case: Case, played: Played) -> Violation | None:
    last = {(put.client, put.key): put for put in _puts(played)}
    probes = [last[line.who, line.what] for line in case.lines if line.does == "put" and line.seconds == case.last_step]
    written = {put.key for put in probes if put.acked}
    if refused := [put for put in probes if put.key not in written]:
        key, error = refused[0].key, refused[0].error or "no reply"
        return Violation(REFUSED, f"writing {key}, or syncing it or its directory, fails: {error}", refused)
    return None


def _unreadable(stage: SpecStage, played: Played) -> Iterator[Violation]:
    """Yield a violation for each failed last read that means a lost write.

    A conflict keeps both versions. A volume that is down for lack of a destroyed disk has lost only what no other has.
    If a mirror is down because its remaining replicas lack the write, the kind is `REFUSED`: that loss is not silent.
    """
    acked = {put.key: put for put in _puts(played) if put.acked}
    for read in (done for done in played.done if done.client == LAST and not done.acked):
        if (put := acked.get(read.key)) is None or (stage.conflicts and not stage.destroyed and read.error == "EIO"):
            continue
        is_down = read.error == "ENOTCONN" and stage.destroyed
        if is_down and played.reached(put) - stage.destroyed:
            continue
        kind = REFUSED if is_down and _has_stale_peer(stage, played, put) else "lost"
        yield Violation(kind, f"'put {put.value}' was acknowledged, but the last read is '{read}'", [put, read])


def _has_stale_peer(stage: SpecStage, played: Played, put: Done) -> bool:
    """Return whether an intact replica lacks a put because it had failed, and not because of a placement rule."""
    holders = played.reached(put)
    failed = {line.who for line in played.faults if line.does == "dies" and line.seconds <= put.called}
    stale = failed - stage.destroyed
    mirrors = ({disk for unit in units for disk in unit.disks} for units in stage.deployment.mirrors)
    return bool(holders) and any(holders <= disks and disks & stale for disks in mirrors)
