"""The bench of a sweep: memory bricks, and replicators that come and go over them as clients do."""

from __future__ import annotations

import asyncio
import copy
import random
from collections.abc import Awaitable, Callable, Collection, Iterator, Sequence
from contextlib import closing, contextmanager
from functools import partial

from volgraph.graph import Graph, Translator, children_first
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.afr.healing.report import HealReport
from volgraph.translators.storage.memory import Memory, MemoryStore

from ..made import made_by
from ..time.loop import SimLoop
from .by_hand import HandClock, by_hand, close_by_hand, open_by_hand, opened_by_hand, rest_by_hand
from .fated import OK, Decide, Fated
from .invariants import Image, Marks, Quorum, Trial, Value
from .operations import Operation
from .rewind import Rewind
from .without_bytes import as_if_whole

Replicate = Callable[[Sequence[Translator]], Translator]
"""Makes the replicator under test over the given children."""
HEAL_SECONDS = 60.0
"""A healer may sleep so long in all."""


class Bench:
    """Some bricks, and a client that is prepared for the change. Every trial begins in this same state."""

    def __init__(self, replicate: Replicate, operation: Operation, copies: int, quorum: Quorum) -> None:
        self._replicate = replicate
        self._operation = operation
        self._quorum = quorum
        self.names = [chr(ord("a") + number) for number in range(copies)]
        self._stores = [MemoryStore() for _ in range(copies)]
        self.everyone = tuple(range(copies))
        self._graph = open_by_hand(self._client(self.everyone))
        self._children = self._graph.find(Fated)
        self._below = {node.name: [self._children.index(each) for each in _fated(node)] for node in self._graph.nodes}
        assert isinstance(self._graph.seams.clock, HandClock)
        self._graph.seams.clock.let_answers_come = partial(_catch_up, self._children)
        self._fd = by_hand(operation.prepare(self._graph.top))
        rest_by_hand(self._graph)
        self._prepared = Rewind(self._graph, self._fd, self._stores)
        self._changed: tuple[Rewind, Trial] | None = None
        self._found: dict[object, tuple[Sequence[Value], Sequence[Image], Sequence[Marks]]] = {}
        """By fingerprint of the bricks, what is on them: most trials end like an earlier one."""
        self._read: dict[object, Value | OSError] = {}
        """What a new client reads, by the children that it reaches and the fingerprint of the bricks."""
        self._meant: dict[Value, Value] = {}
        """By what a brick holds, what a client reads. Empty where the two are the same."""
        self._begin()

    def learn_what_is_stored(self) -> bool:
        """A cipher stores other bytes than its callers read. A change without faults tells which of them stand for the
        values before and after. False if it does not: they differ from brick to brick, or from change to change."""
        operation = self._operation
        after = self._held_without_faults()
        others = [(child,) for child, held in enumerate(self.trial.held) if held != operation.after]
        self.read(others if operation.after in after else [self.everyone])
        if all(seen != operation.after for _, seen in self.trial.readings[1:]):
            return True  # a brick that holds something else has missed the change: the invariants tell
        after |= self._held_without_faults()
        self._prepared.back()
        before = set(self._held(self._graph))
        if len(before) > 1 or len(after) > 1 or before == after or operation.between:
            return False
        self._meant = {before.pop(): operation.before, after.pop(): operation.after}
        self._found.clear()
        return True

    def _held_without_faults(self) -> set[Value]:
        self.change(lambda moment: OK)
        return set(self.trial.held)

    def _held(self, graph: Graph) -> list[Value]:
        """What each brick holds of the change."""
        stored = (by_hand(self._operation.look(brick)) for brick in graph.find(Memory))
        return [self._meant.get(each, each) for each in stored]

    def _begin(self) -> None:
        self.trial = self._operation.trial(self.names, self._quorum, self._below)
        self.early: Trial | None = None
        """The same trial while an answer is still owed; None if none is."""

    def change(self, decide: Decide, readers: Collection[Sequence[int]] = ()) -> None:
        """A new trial: the change under faults, and what its client reads after them.

        The replicator may answer before all its work is done. The rest of the work is under faults too, unless the
        client dies. If an answer is still owed then, new clients read before it comes. After an ack these are
        `readers`, which must see the change.
        """
        self._prepared.back()
        self._begin()
        graph = self._graph
        with self._faults(graph, decide):
            try:
                by_hand(self._operation.perform(graph.top, self._fd))
            except OSError as error:
                self.trial.error = error
            if not self._operation.dies:
                rest_by_hand(graph)
            if any(child.owing for child in self._children):
                self._while_owing(graph, readers)
        self._observe(graph)
        self.trial.readings = [("the same client", self._look(graph.top))]
        close_by_hand(graph)

    def changed(self, decide: Decide) -> None:
        """A new trial that begins with the bricks as a change under these faults leaves them. The faults are the same
        in every trial, so the change is made once."""
        if self._changed is None:
            self.change(decide)
            self._healer = open_by_hand(self._client(self.everyone))
            self._changed = Rewind(self._healer, self._stores), self.trial
        then, trial = self._changed
        then.back()
        self.trial = copy.copy(trial)

    def _while_owing(self, graph: Graph, readers: Collection[Sequence[int]]) -> None:
        """Record what all clients see before the late answers come. Then let them come."""
        children = graph.find(Fated)
        for child in children:
            child.decide = lambda moment: OK
        self._observe(graph)
        self.trial.readings = [("the same client", self._look(graph.top))]
        self._remember(children)
        self.read(readers if self.trial.acked and readers else [self.everyone])
        self.early = copy.copy(self.trial)
        self.early.owing = frozenset(number for number, child in enumerate(children) if child.owing)
        for child in children:
            child.decide = None
            child.catch_up(heard=False)

    def read(self, readers: Collection[Sequence[int]]) -> None:
        """What new clients read, each of which reaches only some of the children."""
        for reached in readers:
            asked = (tuple(reached), self.trial.left_behind)
            if asked not in self._read:
                with opened_by_hand(self._client(reached)) as graph:
                    self._read[asked] = self._look(graph.top)
            who = "a new client of " + ", ".join(self.names[child] for child in reached)
            self.trial.readings = [*self.trial.readings, (who, self._read[asked])]

    def disturbed_heal(self, decide: Decide) -> None:
        """After `changed`: a new client heals under faults, and then reads."""
        with self._faults(self._healer, decide):
            error = _healed(self._healer)
        self._observe(self._healer)
        if not error and any(self.trial.marks):
            self.trial.false_report = "it ended clean, and left marks"
        self.trial.readings = [("the healer", self._look(self._healer.top))]
        close_by_hand(self._healer)

    def heal(self) -> None:
        """A new client heals without faults."""
        trial = self.trial
        with opened_by_hand(self._client(self.everyone)) as graph:
            trial.heal_error = _healed(graph)
            trial.healed_value = self._look(graph.top)
            trial.healed_images, trial.healed_marks = self._on_disks()

    def _client(self, reached: Collection[int]) -> Translator:
        """A new replicator that reaches only these children."""
        children = []
        for number, name in enumerate(self.names):
            disk = Memory(f"{name}-disk", store=self._stores[number])
            children.append(Fated(name, [disk], reachable=number in reached))
        top = made_by(self._replicate, children)
        for node in children_first(top):
            if isinstance(node, Afr):
                node.self_heal_daemon = False  # it would need a loop; the sweep heals when it has seen what is left
        return top

    @contextmanager
    def _faults(self, graph: Graph, decide: Decide) -> Iterator[None]:
        """Faults within the block. After it the children have released the locks of broken connections."""
        children = graph.find(Fated)
        for child in children:
            child.watch(decide)
        yield
        self._remember(children)
        for child in children:
            child.watch()
            child.lose_locks()

    def _remember(self, children: Sequence[Fated]) -> None:
        passed = (each for child in children for each in child.moments)
        self.trial.moments = sorted(passed, key=lambda each: each.serial)

    def _observe(self, graph: Graph) -> None:
        left = self.trial.left_behind = tuple(_fingerprint(store) for store in self._stores)
        if left not in self._found:
            self._found[left] = self._held(graph), *self._on_disks()
        self.trial.held, self.trial.images, self.trial.marks = self._found[left]

    def _on_disks(self) -> tuple[Sequence[Image], Sequence[Marks]]:
        images, marks = [store.image() for store in self._stores], [store.marks() for store in self._stores]
        return as_if_whole(self.names, images, marks)

    def _look(self, top: Translator) -> Value | OSError:
        try:
            return by_hand(self._operation.look(top))
        except OSError as error:
            return error


def _fingerprint(store: MemoryStore) -> object:
    """All that is in a store except for times and open fds. Stores with equal fingerprints answer alike."""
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


def _fated(top: Translator) -> list[Fated]:
    return [node for node in children_first(top) if isinstance(node, Fated)]


def _catch_up(children: Sequence[Fated]) -> None:
    for child in children:
        child.catch_up()


def _healed(graph: Graph) -> str:
    """Why a heal did not end clean, or "". A healer yields to other tasks, so it needs a loop. Each heal gets a new
    one, so that the order of tasks is always the same."""
    assert isinstance(graph.seams.clock, HandClock)
    graph.seams.clock.pass_by(HEAL_SECONDS)
    with closing(SimLoop(random.Random(0))) as loop:  # `asyncio.Runner` takes as long as many a heal
        healed = loop.run_until_complete(_heal(graph))
        assert not asyncio.all_tasks(loop), "a heal has left tasks behind"
        return healed


async def _heal(graph: Graph) -> str:
    """Heal the lowest replicators first: their copies must be equal before a replicator above compares them."""
    for node in graph.nodes:
        heal: Callable[[], Awaitable[HealReport]] | None = getattr(node, "heal", None)
        if heal is None:
            continue
        try:
            report = await heal()
        except OSError as error:
            return str(error)
        if not report.clean:
            return str(report)
    return ""
