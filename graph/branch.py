"""A part of a graph that can be taken out while the rest goes on."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from .futures import ReplyFuture
from .lazy_attrs import define
from .seams import Seams
from .tasks import Tasks, discard
from .translator import GraphServices, Translator

R = TypeVar("R")


@define(eq=False)
class Branch:
    """What the graph is for the nodes of this part. Only their daemons are apart."""

    whole: GraphServices
    nodes: list[Translator]
    """Children first."""
    tasks: TasksOfBranch

    @property
    def seams(self) -> Seams:
        return self.whole.seams

    @property
    def has_door(self) -> bool:
        return self.whole.has_door

    @property
    def brief(self) -> bool:
        return self.whole.brief

    @property
    def patient(self) -> bool:
        return self.whole.patient

    @property
    def serves(self) -> bool:
        return self.whole.serves

    def node_changed(self) -> None:
        self.whole.node_changed()

    async def next_change(self) -> None:
        await self.whole.next_change()


class TasksOfBranch(Tasks):
    """Work runs with that of the whole graph. Daemons do, too, but can be ended alone."""

    def __init__(self, whole: Tasks) -> None:
        super().__init__()
        self._whole = whole
        self._own: list[Coroutine[Any, Any, None]] = []
        self._stopped = False

    @property
    def closed(self) -> bool:
        return self._stopped or self._whole.closed

    def start(self, work: Coroutine[Any, Any, R]) -> ReplyFuture[R]:
        return self._whole.start(work)

    def start_guard(self, guard: Coroutine[Any, Any, None]) -> None:
        self._whole.start_guard(guard)

    def start_daemon(self, work: Coroutine[Any, Any, None]) -> None:
        if self._stopped:
            discard(work)
            return
        self._own = [each for each in self._own if self._whole.runs(each)]
        self._own.append(work)
        self._whole.start_daemon(work)

    def end_daemons(self) -> None:
        self._stopped = True
        for work in self._own:
            self._whole.end_daemon(work)
