"""Run the clients and disks of a scene under virtual time."""

import asyncio
import errno
import math
import random
from collections import defaultdict, deque
from collections.abc import AsyncIterator, Callable, Collection, Coroutine, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from typing import Any, cast

import anyio
import anyio.abc
import attrs

from volgraph.graph import Graph, ReplyFuture, Translator
from volgraph.graph.graph import intercept
from volgraph.graph.host import errorcode
from volgraph.graph.runtime.futures import running_loop
from volgraph.translators import Client, Server
from volgraph.translators.storage.memory import Keep
from volgraph.volume import Volume

from .._common import first_error, innermost_error, made_by, validate_stack
from ..payloads import ALPHABET
from ..replicators import is_guarded, reads_strictly
from .cluster import Cluster, Gate, Write, to_brick
from .outcomes import Done
from .plan import AFR, Fault, Go, Tree, brick
from .scene import CLIENTS, DESTROYED, DISKS, IDLES, IN_PLACE, LAST, OPERATIONS, RETRIES, UNLINKED, WRITEBACK, Line
from .stores import Files, MakesStore, Store, Values, start_of
from .triggers import Triggers

CONNECT_SECONDS = 2.0
GIVE_UP_SECONDS = 300.0
SETTLE_SECONDS = 100.0
"""Long enough for every silent connection to time out and reconnect."""
LAST_TRIES = 10
SUMMARY_MAX = 40
"""The maximum length of the summary of a disk's contents."""
RESTART_SECONDS = 1.0
"""The delay before a killed client restarts."""
WAIT_SECONDS = 60.0
"""A hang or pause that a scene leaves open ends this long after its last fault, because calls are waiting for it."""
OF_WORKERS = (*OPERATIONS, RETRIES, IDLES)
DISK_FAULTS = {
    "power": Go.KILL,
    "dies": Go.KILL,
    DESTROYED: Go.KILL,
    "back": Go.RESTART,
    "full": Go.FULL,
    "room": Go.ROOM,
    "sick": Go.SICK,
    "well": Go.CURED,
    "fails": Go.FAIL_FOP,
    "evicts": Go.EVICT,
    "hangs": Go.HANG,
    "exhausted": Go.EXHAUST,
    "snapshot": Go.SNAPSHOT,
    "rollback": Go.ROLLBACK,
}


type Factory = Callable[[list[Translator]], Translator]


def validate_factory(factory: Factory | None, disks: str) -> None:
    """Raise unless `factory` returns a stack that opens. In a simulation the error would be harder to read."""
    __tracebackhide__ = True
    below: list[Translator] = [to_brick(name) for name in disks]
    if factory is not None:
        validate_stack(made_by(factory, below))


@attrs.define(eq=False)
class Played:
    """The record of a played scene."""

    done: list[Done]
    disks: dict[str, str]
    """A summary of each disk's final contents."""
    strict: bool
    """Whether every afr has strict reads, so that a failed put cannot be seen by one read and missed by the next."""
    losses: Sequence[float] = ()
    """The times at which disks lost power."""
    writes: Sequence[Write] = attrs.field(default=(), repr=False)
    faults: Sequence[Line] = ()
    """The events besides operations, in order. One that waited for a call is here only if it struck, with that time."""
    methods: Collection[str] = ()
    """The operations that the store has."""
    is_guarded: bool = False
    """Whether a mirror is guarded. After a disk is destroyed, the others may then be unable to decide, and fail."""

    def reached(self, put: Done) -> set[str]:
        """Return the disks that had written a put's value when it returned, whether or not they had synced it.

        If the store encodes its values, any write of the put's client counts.
        """
        later = (done.called for done in self.done if done.client == put.client and done.called > put.called)
        end = min(put.returned, min(later, default=math.inf))
        during = [write for write in self.writes if put.called <= write.seconds <= end]
        if any(ALPHABET in write.data for write in self.writes):
            return {write.disk for write in during if start_of(put.value or "") in write.data}
        return {write.disk for write in during if write.is_from(put.client)}


@attrs.define(eq=False)
class StoreClient:
    graphs: Sequence[Graph]
    store: Store

    @property
    def nodes(self) -> list[Translator]:
        return [node for graph in self.graphs for node in graph.nodes]

    async def connected(self) -> Store:
        """Wait until all reachable disks are connected, and return the store."""
        for graph in self.graphs:
            await graph.heard_from_all(CONNECT_SECONDS)
        return self.store


@attrs.define(eq=False)
class Script:
    """The operations that one client has yet to run, each with the name of the value that it writes."""

    lines: deque[tuple[Line, str | None]] = attrs.field(factory=deque)
    is_open: bool = False
    """Whether more may be added. The client then keeps running."""
    last: Done | None = None
    """The client's latest operation."""
    is_running: bool = False
    _changed: ReplyFuture[None] = attrs.field(factory=ReplyFuture)

    @property
    def is_busy(self) -> bool:
        return self.is_running or bool(self.lines)

    def add(self, line: Line, value: str | None) -> None:
        self.lines.append((line, value))
        self._changed.resolve(None)

    def close(self) -> None:
        self.is_open = False
        self._changed.resolve(None)

    async def next_due(self) -> bool:
        """Wait until the first line is due. Return False if there are no more."""
        if self.is_open and not self.lines:
            self._changed = ReplyFuture()
            await self._changed
        elif self.lines:
            await anyio.sleep(max(0.0, self.lines[0][0].seconds - anyio.current_time()))
        return bool(self.lines)


class Stage(Cluster):
    """A cluster that plays a scene. Each client has its own store."""

    last_tries = LAST_TRIES
    client_type = Client
    server_type = Server

    def __init__(
        self,
        disks: int | Sequence[str],
        seed: int,
        tasks: anyio.abc.TaskGroup,
        factory: Factory | None,
        store: MakesStore,
    ) -> None:
        """`disks` is their number or their names."""
        names = DISKS[:disks] if isinstance(disks, int) else disks
        super().__init__(Tree("disks", AFR, tuple(map(brick, names))), seed, tasks)
        self.factory = factory
        self.store = store
        self.destroyed: set[str] = set()
        self.writes: list[Write] = []
        self.triggers = Triggers(lambda line: self.hosts[line.who].inject(_disk_fault(line)))
        self.values = Values(())
        self.done: list[Done] = []
        for name, host in self.hosts.items():
            host.server_type = self.server_type
            host.writes, host.interceptor = self.writes, partial(self.triggers.wrap, name)
        self._syncs: defaultdict[str, Gate] = defaultdict(Gate)
        """For each client, the gate at which its store's fsyncs wait while it pauses."""

    def client(self, host: str, **options: Any) -> Any:
        return self._store(host)

    def graph(self, host: str, top: Translator) -> Graph:
        """Clients act as root. A heal makes one more call for any other owner, so a replay would depend on the user."""
        graph = super().graph(host, top)
        graph.options.user = 0, 0
        return graph

    @asynccontextmanager
    async def _store(self, host: str) -> AsyncIterator[StoreClient]:
        disks: list[Translator] = [to_brick(name, kind=self.client_type) for name in self.hosts]
        async with AsyncExitStack() as running:
            graphs = []
            for top in disks if self.factory is None else [self.factory(disks)]:
                intercept(top, lambda fops: {"fsync": partial(self._syncs[host].call, fops["fsync"])})
                graphs.append(await running.enter_async_context(self.graph(host, top)))
            store = self.store([Volume(graph, umask=0o022) for graph in graphs])
            if isinstance(store, Files):
                running.callback(store.drop_unlinked)
            yield StoreClient(graphs, store)

    async def play(self, scene: Sequence[Line]) -> Played:
        self.values = Values(scene)
        work = [(line, self.values.names.get(at)) for at, line in enumerate(scene) if line.does in OF_WORKERS]
        events = [line for line in scene if line.does not in OF_WORKERS]
        async with anyio.create_task_group() as tasks:
            for client in CLIENTS:
                if own := deque((line, value) for line, value in work if line.who == client):
                    tasks.start_soon(self.work, client, Script(own))
            tasks.start_soon(self._inject_lines, events, scene[-1].seconds if scene else 0.0)
        return await self.finish(scene)

    async def finish(self, scene: Sequence[Line]) -> Played:
        """End the faults of a scene that has been played, and let the last client read every key."""
        done = self.done
        self.triggers.clear()
        await self.recover()
        await anyio.sleep(SETTLE_SECONDS)
        opened: Any
        async with self.process(LAST) as opened:
            store = await opened.connected()
            for key in sorted({each.key for each in done if not each.key.startswith(UNLINKED)}):
                done.append(await self._final_read(store, key))
            nodes = opened.nodes  # the bricks have decided the modes
        disks = {name: await self._summarize_disk(name, [*self.values.names.values()]) for name in self.hosts}
        faults = [*(line for line in scene if line.does not in OF_WORKERS and not line.trigger), *self.triggers.struck]
        faults.sort(key=lambda line: line.seconds)
        if isinstance(store, Files):  # any other store must make its changes atomic
            _allow_tearing(done, [line for line in scene if line.does in OF_WORKERS], faults)
        methods = [does for does in OPERATIONS if hasattr(store, does)]
        strict, guarded = reads_strictly(nodes), any(map(is_guarded, nodes))
        return Played(done, disks, strict, self.power_losses, self.writes, faults, methods, guarded)

    async def work(self, client: str, script: Script) -> None:
        """Run one client's lines. If its process is killed, a new process continues with the next line."""
        opened: Any
        while script.lines or script.is_open:
            async with self.process(client) as opened:
                store = await opened.connected()
                while await script.next_due():
                    (line, value), last = script.lines.popleft(), script.last
                    if line.does in OPERATIONS:
                        operation = Done(client, line.does, line.what, anyio.current_time(), value)
                    elif line.does == RETRIES and last and not last.acked and last.does != "append":
                        operation = Done(client, last.does, last.key, anyio.current_time(), last.value)
                    else:
                        continue
                    self.done.append(operation)
                    script.last, script.is_running = operation, True
                    try:
                        await _operate(self.values.call(store, operation), operation)
                    finally:
                        script.is_running = False

    async def _final_read(self, store: Any, key: str) -> Done:
        for _ in range(self.last_tries):
            operation = Done(LAST, "get", key, anyio.current_time())
            await _operate(self.values.call(store, operation), operation)
            if not operation.error or operation.fault:
                break
            await anyio.sleep(30.0)
        return operation

    async def restart(self, name: str) -> None:
        if name in self.hosts:
            await self.hosts[name].stopped()  # a fault that waited for a call may have struck just now
        if name not in self.destroyed:
            await super().restart(name)

    async def _inject_lines(self, lines: Sequence[Line], end: float) -> None:
        """Inject the events at their times. `end` is the time of the scene's last line."""
        for line in lines:
            await anyio.sleep(max(0.0, line.seconds - anyio.current_time()))
            if line.trigger:
                self.arm(line)
            else:
                await self.inject(line)
        gates = [*self._syncs.values(), *(host.gate for host in self.hosts.values())]
        if any(gate.is_closed for gate in gates):
            await anyio.sleep(WAIT_SECONDS)
            for gate in gates:
                gate.open()
        if self.triggers.may_block:
            await anyio.sleep(max(0.0, end + WAIT_SECONDS - anyio.current_time()))
            self.triggers.end_hangs()

    async def inject(self, line: Line) -> None:
        """Apply an event that waits for no call."""
        self.triggers.notice(line)
        await self._inject_line(line)

    def arm(self, line: Line) -> None:
        """Let a fault wait for its call."""
        self._tasks.start_soon(self._strike, line, self.triggers.arm(line))

    async def _strike(self, line: Line, strikes: ReplyFuture[bool]) -> None:
        if await strikes:
            await self._inject_line(line)

    async def _inject_line(self, line: Line) -> None:
        host = self.hosts.get(line.who)
        if line.does == DESTROYED:
            self.destroyed.add(line.who)
        match line.does:
            case "loses":
                self.network.partition(line.who, line.what)
                self.network.cut(line.who, line.what)
            case "silent":
                self.network.partition(line.who, line.what)
            case "finds":
                self.network.mend(line.who, line.what)
            case "dies" if host is None:
                self.kill_client(line.who, RESTART_SECONDS)
            case "pauses":
                self._syncs[line.who].close()
            case "resumes":
                self._syncs[line.who].open()
            case "clock":
                self.skew(line.who, float(line.what))
            case "short":
                pass  # `Triggers` shortens the calls
            case _:
                fault = _disk_fault(line)
                if fault.drops_cache:
                    self.power_losses.append(anyio.current_time())
                if line.does == "power" and host is not None and not host.running:  # its cache has outlived its server
                    host.store.lose(fault.keep, host.rng)
                await self._inject(fault)

    def _disk_reader(self, name: str) -> Translator:
        return to_brick(name)

    async def _summarize_disk(self, name: str, values: Sequence[str]) -> str:
        """Return a summary of the files on one disk."""
        if name in self.destroyed:
            return "nothing"
        async with self.graph("looks", self._disk_reader(name)) as graph:
            await graph.up(CONNECT_SECONDS)
            volume = Volume(graph, umask=0o022)
            shown = [await _summary(volume, each, values) for each in sorted(await volume.listdir("/"))]
        text = ", ".join(shown) or "nothing"
        return text if len(text) <= SUMMARY_MAX else f"{text[: SUMMARY_MAX - 3]}..."


def _disk_fault(line: Line) -> Fault:
    what = Go.FAIL_WRITEBACK if line.what == WRITEBACK else DISK_FAULTS[line.does]
    keep = cast(Keep, line.what or "synced") if line.does == "power" else "all"
    return Fault(line.seconds, what, line.who, keep=keep, code=errno.EIO, fop=line.what)


async def _summary(volume: Volume, name: str, values: Sequence[str]) -> str:
    """Return `name=contents` for a file and `name/` for a directory. Of a long file, show only its `values`."""
    if await volume.isdir(name):
        return f"{name}/"
    data = await Files([volume]).get(name) or b""
    text = "".join(filter(str.isprintable, data.replace(ALPHABET, b"").decode(errors="replace")))
    if len(name + text) >= SUMMARY_MAX and (found := [value for value in values if start_of(value) in data]):
        text = "..".join(["", *found, ""])
    return f"{name}={text or 'empty'}"


def _allow_tearing(done: Sequence[Done], operations: Sequence[Line], faults: Sequence[Line]) -> None:
    """Flag the changes in place that a correct stack may split: large ones, and those that a disk may tear.

    An append that races with another change may use an outdated offset, as in a register without locks.
    """
    large = {line.what for line in operations if line.kib}
    changes = [each for each in done if each.does != "get"]
    for change in (each for each in changes if each.does in IN_PLACE):
        rivals = (each for each in changes if each.key == change.key and each is not change)
        is_raced_append = change.does == "append" and any(map(change.overlaps, rivals))
        # A power loss can tear a change until it is synced, but other faults only while it runs.
        ends = ((line, change.settled if line.does == "power" else change.ended) for line in faults if line.tears)
        change.met_tearing_fault = any(line.seconds <= end for line, end in ends)
        change.may_tear = change.met_tearing_fault or change.key in large or is_raced_append


async def _operate(call: Coroutine[Any, Any, None], operation: Done) -> None:
    """Run one operation and record its outcome.

    An `OSError` is a legitimate failure. Any other exception is a bug in the store, which the story reports.
    """
    try:
        with anyio.move_on_after(GIVE_UP_SECONDS):
            try:
                await cancelled_once(call)
            except* OSError as refused:  # also inside a group, as raised by a task group in the store
                error = first_error(refused)
                message = str(error) or type(error).__name__  # `asyncio.timeout` gives "", which would count as success
                operation.error = errorcode.get(getattr(error, "errno", None) or 0, message)
            operation.returned = anyio.current_time()
    except anyio.get_cancelled_exc_class():
        operation.error, operation.killed = "killed", anyio.current_time()
        raise
    except Exception as raised:
        operation.fault = innermost_error(raised)
        operation.error = type(operation.fault).__name__
        operation.returned = anyio.current_time()


async def cancelled_once(work: Coroutine[Any, Any, None]) -> None:
    """Await `work` in a task that is cancelled only once, as in plain asyncio, and then gets `GIVE_UP_SECONDS` to exit.

    anyio cancels a task again on every loop iteration until it exits. An `asyncio.TaskGroup` that is waiting for its
    own tasks would wake each time, and virtual time would never advance.
    """
    if running_loop() is None:  # trio has no `asyncio.TaskGroup`
        await work
        return
    task = asyncio.create_task(work)
    try:
        await asyncio.wait([task])
    except asyncio.CancelledError:
        task.cancel()
        with anyio.move_on_after(GIVE_UP_SECONDS, shield=True):
            await asyncio.gather(task, return_exceptions=True)
        raise
    task.result()


@contextmanager
def seeded(seed: int) -> Iterator[None]:
    """Seed the global `random` module for the block, so that programs that use it are reproducible."""
    state = random.getstate()
    random.seed(seed)
    try:
        yield
    finally:
        random.setstate(state)
