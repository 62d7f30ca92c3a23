"""The test harness for a sweep: in-memory bricks, and replicators that are opened and closed over them as clients."""

import asyncio
import copy
import math
import random
from collections.abc import Awaitable, Callable, Collection, Coroutine, Generator, Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from functools import partial
from types import coroutine
from typing import Any

from volgraph.graph import Graph, ParentUp, ReplyFuture, Seams, Translator, children_first
from volgraph.graph.admin import Healable, SelfHealing, find_all, mirrors_in
from volgraph.graph.graph import written_children
from volgraph.graph.healing import HealReport, HealRequest
from volgraph.graph.runtime.tasks import Tasks, has_event_loop
from volgraph.translators.cluster.afr import Obstacle, Reason, with_modes
from volgraph.translators.storage.memory import Memory, MemoryStore

from .._common import made_by, validate_stack
from ..replicators import is_strict
from ..runtime.loop import SimLoop
from ..runtime.network import SimClock, simulated
from ..runtime.transcript import where
from .injection import OK, Decide, FaultInjector
from .invariants import Image, Marks, Quorum, Trial, Value, with_arbiters_filled
from .operations import Operation
from .snapshot import Rewind

# --- driving a graph without an event loop ----------------------------------------------------------------------------
# If the leaves reply immediately, a fop is a plain function call, so thousands of schedules run in seconds. No other
# module of the kit steps coroutines manually.


REST_SECONDS = 10.0
"""Longer than a replicator's default post-op delay."""


NO_LOOP = (
    "check_faults has no event loop: call several children with volgraph.graph.fan_out, or test code that needs"
    " asyncio or anyio with check_consistency"
)
CHECKPOINTS_MAX = 1000
"""A heal has an event loop, so its tasks yield to others. One that does so more often than this is polling."""


class Suspended(Exception):
    """A manually stepped coroutine tried to suspend."""


class Unsupported(ValueError):
    """A sweep cannot judge this stack."""


def run_inline[R](work: Coroutine[Any, Any, R], checkpoints: int = 0) -> R:
    """Run a coroutine to completion and return its result. Raise `Suspended` if it suspends.

    It is resumed from up to `checkpoints` yields that wait for nothing.
    """
    try:
        while work.send(None) is None and checkpoints:
            checkpoints -= 1
    except StopIteration as stop:
        value: R = stop.value
        return value
    except RuntimeError as error:
        if not has_event_loop():  # asyncio has no exception class for a missing loop
            error.add_note(NO_LOOP)
        raise
    place = where(work)
    work.close()
    raise Suspended(f"suspended without an event loop to resume it: {place}")


class ManualClock(SimClock):
    """A clock for a graph without an event loop. Each reading is one microsecond after the previous one.

    A wait with a timeout returns immediately, whether or not its future has settled. A wait without a timeout first
    calls `deliver_late_replies`.
    """

    def __init__(self) -> None:
        super().__init__()
        self._readings = 0
        self._slept = 0.0
        self._until = 0.0
        self.deliver_late_replies: Callable[[], None] = lambda: None

    def monotonic(self) -> float:
        self._readings += 1
        return self._slept + self._readings / 1e6

    def allow_sleep(self, seconds: float) -> None:
        """Let sleeps that would end within the next `seconds` return immediately. Longer ones never return."""
        self._until = self.monotonic() + seconds

    async def sleep(self, seconds: float) -> None:
        if self.monotonic() + seconds > self._until:
            await _never()
        self._slept += seconds

    async def within(self, seconds: float, news: ReplyFuture[Any]) -> bool:
        if not news.settled and seconds == math.inf:
            self.deliver_late_replies()
            if not news.settled:
                raise Suspended("waits forever for a reply")
        return news.settled


@coroutine
def _never() -> Generator[None]:
    yield


class InlineTasks(Tasks):
    """Runs each task to completion as soon as it is started. Daemons run only in `run_delayed_work`."""

    def __init__(self) -> None:
        super().__init__()
        self._waiting: list[Coroutine[Any, Any, None]] = []

    def start[R](self, work: Coroutine[Any, Any, R], eager: bool = False) -> ReplyFuture[R]:
        future: ReplyFuture[R] = ReplyFuture()
        try:
            future.resolve(run_inline(work, CHECKPOINTS_MAX if has_event_loop() else 0))
        except Suspended:
            raise
        except Exception as error:
            future.reject(error)
        return future

    def surface(self, bug: Exception) -> None:
        raise bug

    def start_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        self._waiting.append(work)

    def run_daemons(self) -> None:
        """Run each daemon until it finishes or sleeps for too long, in which case it is closed."""
        while self._waiting:
            with suppress(Suspended):
                run_inline(self._waiting.pop(0))

    def end_daemons(self) -> None:
        for work in self._waiting:
            work.close()
        self._waiting.clear()


def open_inline(top: Translator, seams: Seams | None = None) -> Graph:
    """Start a graph without an event loop, and return it."""
    seams = seams or simulated(0)
    seams.clock = ManualClock()
    graph = Graph(top, seams)
    graph.tasks = InlineTasks()
    graph.enter()
    for node in graph.nodes:
        run_inline(node.start())
    top.notify(ParentUp(top))
    return graph


def run_delayed_work(graph: Graph, seconds: float = REST_SECONDS) -> None:
    """Advance the clock while the graph is idle, so that delayed work runs."""
    assert isinstance(graph.seams.clock, ManualClock)
    assert isinstance(graph.tasks, InlineTasks)
    graph.seams.clock.allow_sleep(seconds)
    graph.tasks.run_daemons()


def close_inline(graph: Graph) -> None:
    """Stop the graph's nodes as if their process had been killed: delayed work is dropped."""
    assert isinstance(graph.tasks, InlineTasks)
    graph.tasks.end_daemons()
    for node in reversed(graph.nodes):
        run_inline(node.stop())


# --- bricks and clients -----------------------------------------------------------------------------------------------

type Replicate = Callable[[Sequence[Translator]], Translator]
"""A factory that creates the replicator under test over the given children."""
HEAL_SECONDS = 60.0
"""The total time for which a healer may sleep."""
HEAL_ROUNDS_MAX = 10


def validated_stack(replicate: Replicate, copies: int) -> Translator:
    """Return the stack that a factory builds over new bricks. Raise if it is invalid."""
    __tracebackhide__ = True
    top = made_by(replicate, _links([MemoryStore() for _ in range(copies)], range(copies)))
    validate_stack(top)
    return top


def opt_out(top: Translator) -> list[str]:
    """Set `strict-writes off` on each mirror that would be strict or guarded without asking. Return their names.

    Both modes need an event loop: the guarded rules heal in the middle of a call. A pair without `quorum-type`
    gets `none`, so that either replica serves alone, as in a strict one. The stack must not have started.
    """
    names, todo = list[str](), [top]
    while todo:
        node = todo.pop()
        mirror = with_modes([node]).get(node)
        if mirror is not None and (mirror.mode.may_fall_back or mirror.mode.is_guarded):
            mirror.strict_writes = False
            if len(written_children(mirror)) == 2 and not mirror.quorum_type:
                mirror.quorum_type = "none"
            mirror._use_blame_rules(Obstacle(Reason.STORED))
            names.append(node.name)
        todo += node.below
    return names


def _links(stores: Sequence[MemoryStore], reached: Collection[int]) -> list[FaultInjector]:
    names = (chr(ord("a") + number) for number in range(len(stores)))
    return [
        FaultInjector(name, [Memory(f"{name}-disk", store=stores[number])], reachable=number in reached)
        for number, name in enumerate(names)
    ]


class Bench:
    """A set of bricks and a client that is ready to make the change. Every trial starts from this same state."""

    def __init__(self, replicate: Replicate, operation: Operation, copies: int, quorum: Quorum) -> None:
        self._replicate = replicate
        self._operation = operation
        self._quorum = quorum
        self._stores = [MemoryStore() for _ in range(copies)]
        self.everyone = tuple(range(copies))
        self.names = [link.name for link in _links(self._stores, self.everyone)]
        top = self._client(self.everyone)
        if any(map(is_strict, children_first(top))):
            raise Unsupported("strict-writes needs an event loop, which this check lacks: use check_consistency")
        self._graph = open_inline(top)
        self._children = self._graph.find(FaultInjector)
        self._below = {
            node.name: [self._children.index(each) for each in _injectors(node)] for node in self._graph.nodes
        }
        assert isinstance(self._graph.seams.clock, ManualClock)
        self._graph.seams.clock.deliver_late_replies = partial(_catch_up, self._children)
        self._fd = run_inline(operation.prepare(self._graph.top))
        run_delayed_work(self._graph)
        self._prepared = Rewind(self._graph, self._fd, self._stores)
        self._changed: tuple[Rewind, Trial] | None = None
        self._found: dict[object, tuple[Sequence[Value], Sequence[Image], Sequence[Marks]]] = {}
        """A cache of brick contents by fingerprint, since most trials end in the same state as an earlier one."""
        self._read: dict[object, Value | OSError] = {}
        """A cache of what a new client reads, keyed by the children it can reach and the bricks' fingerprint."""
        self._decoded: dict[Value, Value] = {}
        """Maps what a brick stores to what a client reads. Empty if the two are the same."""
        self._begin()

    def learn_stored_encoding(self) -> bool:
        """Learn how the values before and after the change are represented on the bricks.

        A translator such as a cipher stores different bytes than its callers read. Running the change without faults
        reveals the mapping. Return False if it cannot be determined, for example because the stored bytes differ
        between bricks or between runs.
        """
        operation = self._operation
        after = self._held_without_faults()
        others = [(child,) for child, held in enumerate(self.trial.held) if held != operation.after]
        self.read(others if operation.after in after else [self.everyone])
        if all(seen != operation.after for _, seen in self.trial.readings[1:]):
            return True  # a brick that holds anything else missed the change, which the invariants will report
        after |= self._held_without_faults()
        self._prepared.back()
        before = set(self._held(self._graph))
        if len(before) > 1 or len(after) > 1 or before == after or operation.between:
            return False
        self._decoded = {before.pop(): operation.before, after.pop(): operation.after}
        self._found.clear()
        return True

    def _held_without_faults(self) -> set[Value]:
        self.change(lambda moment: OK)
        return set(self.trial.held)

    def _held(self, graph: Graph) -> list[Value]:
        """Return the value that each brick holds for the changed object."""
        stored = (run_inline(self._operation.look(brick)) for brick in graph.find(Memory))
        return [self._decoded.get(each, each) for each in stored]

    def _begin(self) -> None:
        self.trial = self._operation.trial(self.names, self._quorum, self._below)
        self.early: Trial | None = None
        """A snapshot of the trial from while a late reply was outstanding, or None if there was none."""

    def change(self, decide: Decide, readers: Collection[Sequence[int]] = ()) -> None:
        """Start a new trial: make the change under faults, and then read through the same client.

        The replicator may reply before it has finished all its work. The remaining work is also subject to faults,
        unless the client dies. If a late reply is still outstanding after that, new clients read before it arrives. For
        an acknowledged change these are `readers`, all of which must see the change.
        """
        self._prepared.back()
        self._begin()
        graph = self._graph
        with self._faults(graph, decide):
            try:
                run_inline(self._operation.perform(graph.top, self._fd))
            except OSError as error:
                self.trial.error = error
            if not self._operation.dies:
                run_delayed_work(graph)
            if any(child.owing for child in self._children):
                self._observe_before_late_replies(graph, readers)
        self._observe(graph)
        self.trial.readings = [("the same client", self._read_value(graph.top))]
        close_inline(graph)

    def changed(self, decide: Decide) -> None:
        """Start a new trial from the state in which a change under these faults leaves the bricks.

        The faults are the same in every trial, so the change is made only once.
        """
        if self._changed is None:
            self.change(decide)
            self._healer = self._open_later(self.everyone)
            self._changed = Rewind(self._healer, self._stores), self.trial
        then, trial = self._changed
        then.back()
        self.trial = copy.copy(trial)

    def _observe_before_late_replies(self, graph: Graph, readers: Collection[Sequence[int]]) -> None:
        """Record what all clients see before the late replies arrive, and then deliver the replies."""
        children = graph.find(FaultInjector)
        for child in children:
            child.decide = lambda moment: OK
        changing = {moment.owner for child in children for moment in child.moments}
        self._observe(graph)
        self.trial.readings = [("the same client", self._read_value(graph.top))]
        self._remember(children)
        self.trial.read_owners = frozenset(moment.owner for moment in self.trial.moments) - changing
        self.read(readers if self.trial.acked and readers else [self.everyone])
        self.early = copy.copy(self.trial)
        self.early.owing = frozenset(number for number, child in enumerate(children) if child.owing)
        for child in children:
            child.decide = None
            child.catch_up(heard=False)

    def read(self, readers: Collection[Sequence[int]]) -> None:
        """Record what new clients read. Each item of `readers` lists the children that one client can reach."""
        for reached in readers:
            asked = (tuple(reached), self.trial.left_behind)
            if asked not in self._read:
                self._read[asked] = self._read_as_new_client(reached)
            self.trial.readings = [*self.trial.readings, (self._reader_name(reached), self._read[asked])]

    def _read_as_new_client(self, reached: Sequence[int]) -> Value | OSError:
        with self._opened_later(reached) as graph:
            return self._read_value(graph.top)

    def _reader_name(self, reached: Sequence[int], kind: str = "a new client") -> str:
        return f"{kind} of {', '.join(self.names[child] for child in reached)}"

    def _open_later(self, reached: Sequence[int]) -> Graph:
        """Start a client after the change."""
        return open_inline(self._client(reached))

    @contextmanager
    def _opened_later(self, reached: Sequence[int]) -> Iterator[Graph]:
        graph = self._open_later(reached)
        try:
            yield graph
        finally:
            close_inline(graph)

    def _run_heal(self, graph: Graph) -> str:
        return _healed(graph, _heal)

    def disturbed_heal(self, decide: Decide) -> None:
        """Heal under faults with a new client, and then read through it. Call `changed` first."""
        with self._faults(self._healer, decide):
            error = self._run_heal(self._healer)
        self._observe(self._healer)
        if not error and any(self.trial.marks):
            self.trial.false_report = "it reported success and left pending counters"
        self.trial.readings = [("the healer", self._read_value(self._healer.top))]
        close_inline(self._healer)

    def heal(self) -> None:
        """Heal without faults, with a new client."""
        trial = self.trial
        with self._opened_later(self.everyone) as graph:
            trial.heal_error = self._run_heal(graph)
            trial.healed_value = self._read_value(graph.top)
            trial.healed_images, trial.healed_marks = self._on_disks()

    def _client(self, reached: Collection[int]) -> Translator:
        """Return a new replicator that can reach only the given children."""
        top = made_by(self._replicate, _links(self._stores, reached))
        opt_out(top)
        for mirror in find_all(children_first(top), SelfHealing).values():
            mirror.disable_auto_heal()  # it needs a loop; the sweep heals after inspecting the bricks
        return top

    @contextmanager
    def _faults(self, graph: Graph, decide: Decide) -> Iterator[None]:
        """Inject faults within the block. On exit, the children release the locks of broken connections."""
        children = graph.find(FaultInjector)
        for child in children:
            child.watch(decide)
        yield
        self._remember(children)
        for child in children:
            child.watch()
            child.lose_locks()

    def _remember(self, children: Sequence[FaultInjector]) -> None:
        passed = (each for child in children for each in child.moments)
        self.trial.moments = sorted(passed, key=lambda each: each.serial)

    def _observe(self, graph: Graph) -> None:
        left = self.trial.left_behind = tuple(_fingerprint(store) for store in self._stores)
        if left not in self._found:
            self._found[left] = self._held(graph), *self._on_disks()
        self.trial.held, self.trial.images, self.trial.marks = self._found[left]

    def _on_disks(self) -> tuple[Sequence[Image], Sequence[Marks]]:
        images, marks = [store.image() for store in self._stores], [store.marks() for store in self._stores]
        return with_arbiters_filled(self.names, images, marks)

    def _read_value(self, top: Translator) -> Value | OSError:
        try:
            return run_inline(self._operation.look(top))
        except OSError as error:
            return error


class BlackBoxBench(Bench):
    """A bench for a stack whose stored format is unknown. It records only what clients read.

    A read may repair the bricks, and so hide a stale replica from later readers. Each new client therefore reads twice:
    from the bricks as the faults have left them, and after the clients before it.
    """

    _unread: Rewind
    """The bricks before the first read."""
    _missed: Rewind | None = None
    """The same for the change of `changed`."""
    _later_clients = 0

    def change(self, decide: Decide, readers: Collection[Sequence[int]] = ()) -> None:
        self._later_clients = 0
        super().change(decide, readers)

    def changed(self, decide: Decide) -> None:
        super().changed(decide)
        self._later_clients = 1
        if self._missed is None:
            self._missed = self._unread
        self._missed.back()

    def read(self, readers: Collection[Sequence[int]]) -> None:
        trial, current = self.trial, Rewind(self._stores)
        first = []
        for reached in readers:
            self._unread.back()
            first.append((self._reader_name(reached), self._read_as_new_client(reached)))
        current.back()
        later = [(self._reader_name(each, "a later client"), self._read_as_new_client(each)) for each in readers]
        trial.first_readings, trial.readings = first, [*trial.readings, *later]

    def _open_later(self, reached: Sequence[int]) -> Graph:
        """A repair may draw gfids and timestamps, so each client gets its own seed and a later time."""
        self._later_clients += 1
        graph = open_inline(self._client(reached), simulated(self._later_clients))
        assert isinstance(graph.seams.clock, ManualClock)
        graph.seams.clock.skew_seconds = self._later_clients * HEAL_SECONDS
        return graph

    def _run_heal(self, graph: Graph) -> str:
        return _healed(graph, _heal_mirrors) if mirrors_in(graph.nodes) else ""

    def disturbed_heal(self, decide: Decide) -> None:
        """Inject the faults into a read as well, which is the only repair of a replicator without a healer."""
        with self._faults(self._healer, decide):
            self._run_heal(self._healer)
            self.trial.readings = [("the repairing client", self._read_value(self._healer.top))]
        self._observe(self._healer)
        close_inline(self._healer)

    def _observe(self, graph: Graph) -> None:
        super()._observe(graph)
        self._unread = Rewind(self._stores)

    def _held(self, graph: Graph) -> list[Value]:
        return []

    def _on_disks(self) -> tuple[Sequence[Image], Sequence[Marks]]:
        return [store.image() for store in self._stores], []


def _fingerprint(store: MemoryStore) -> object:
    """Return a store's state, except for timestamps and open fds. Stores with equal fingerprints reply alike."""
    objects = [
        (
            *(gfid, inode.st.st_mode, inode.st.st_nlink, inode.st.st_uid, inode.st.st_gid, inode.target),
            *(inode.contents.size, *inode.contents.pages.items(), None),
            *(*inode.xattrs.items(), None),
            *((name, other.gfid) for name, other in inode.names.items()),
        )
        for gfid, inode in store.inodes.items()
    ]
    return (*objects, *map(tuple, store.index.values()))


def _injectors(top: Translator) -> list[FaultInjector]:
    return [node for node in children_first(top) if isinstance(node, FaultInjector)]


def _catch_up(children: Sequence[FaultInjector]) -> None:
    for child in children:
        child.catch_up()


def _healed(graph: Graph, heal: Callable[[Graph], Awaitable[str]]) -> str:
    """Run a heal, and return why it did not finish cleanly, or "" if it did.

    A healer yields to other tasks, so it needs an event loop. Each heal gets a new one, so that the task order is
    deterministic.
    """
    assert isinstance(graph.seams.clock, ManualClock)
    graph.seams.clock.allow_sleep(HEAL_SECONDS)
    with closing(SimLoop(random.Random(0))) as loop:  # `asyncio.Runner` would cost as much as a typical heal
        healed: str = loop.run_until_complete(heal(graph))
        assert not asyncio.all_tasks(loop), "a heal has left tasks behind"
        return healed


async def _heal_mirrors(graph: Graph) -> str:
    """Like `_heal`, through `Healable`, which may need several calls."""
    for mirror in mirrors_in(graph.nodes).values():
        for _ in range(HEAL_ROUNDS_MAX):
            try:
                report = await mirror.heal(HealRequest())
            except OSError as error:
                return str(error)
            if not report.healed:
                break
        if not report.clean:
            return str(report)
    return ""


async def _heal(graph: Graph) -> str:
    """Heal bottom-up, because a replicator's replicas must be equal before the one above it compares them."""
    for node in graph.nodes:
        heal: Callable[[], Awaitable[HealReport]] | None = getattr(node, "heal", None)
        if heal is None or isinstance(node, Healable):  # the latter is no afr, and its `heal` takes a request
            continue
        try:
            report = await heal()
        except OSError as error:
            return str(error)
        if not report.clean:
            return str(report)
    return ""
