"""What all requests of one mount share."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Protocol

from volgraph.graph import Gfid, Graph, Iatt, Translator
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.translator import NO_OBJECT

from ..shell_words import SpecWords
from . import kernel
from .callers import Caller, Callers
from .nodes import Node, Nodes, OpenFile, Place

NOT_CACHED = kernel.Answers(0)


class Telling(Protocol):
    """What requests use of `Outdated`."""

    async def all_told(self) -> None: ...
    async def drop_name(self, place: Place) -> None: ...


@define(eq=False)
class Session:
    """`cache` is for how many seconds the kernel may use names and attributes without asking again. `spec`: how
    commands name the volume."""

    graph: Graph
    cache: float
    spec: SpecWords = SpecWords("SPEC")
    top: Translator = field(init=False)
    now: Callable[[], float] = field(init=False)
    nodes: Nodes = field(init=False)
    callers: Callers = field(init=False)
    outdated: Telling | None = field(init=False, default=None)
    describing: set[int] = field(init=False, factory=set)
    """The requests under way whose answers have attributes, by their numbers."""
    overtaken: set[int] = field(init=False, factory=set)
    """Those of them that began before the last news of a change. Their answers may be older than the news, and the
    kernel cannot forget what it does not have yet. So while there are any, it may cache no answer."""
    _answers: kernel.Answers = field(init=False)

    def __attrs_post_init__(self) -> None:
        random = self.graph.seams.random
        self.top, self.now = self.graph.top, self.graph.seams.clock.monotonic
        client = f"mount-{os.getpid()}-{random.getrandbits(64):016x}"
        self.nodes = Nodes(self.top.forget)
        self.callers = Callers(client, random.getrandbits(64).to_bytes(8, "big"), self.now)
        self._answers = kernel.Answers(self.cache)

    @property
    def answers(self) -> kernel.Answers:
        return NOT_CACHED if self.overtaken else self._answers

    def glance(self, caller: Caller, parent: Node, name: bytes) -> Iatt | None:
        """What stands at a name, if the volume can tell it at once: attributes, or `NO_OBJECT`."""
        path = self.nodes.path(parent, name)
        return None if path is None else self.top.glance(caller.brief, self.nodes.loc(parent, name), path)

    def glance_at(self, caller: Caller, node: Node) -> Iatt | None:
        """The attributes of an object, if the volume can tell them at once."""
        if node is self.nodes.root:
            return self.top.glance(caller.brief, node.loc, b"")
        place = self.nodes.place(node)
        found = None if place is None else self.glance(caller, *place)
        return found if found is not None and found is not NO_OBJECT and found.gfid == node.gfid else None

    def found(self, iatt: Iatt, parent: Node, name: bytes) -> bytes:
        """The answer for an object that was found or made at a name."""
        return self.entry(iatt, self.nodes.found(iatt, parent, name))

    def entry(self, iatt: Iatt, node: Node) -> bytes:
        return self.answers.entry(node.number, iatt, node.ctime_ns(iatt))

    def attributes(self, node: Node, iatt: Iatt) -> bytes:
        return self.answers.attributes(node.number, iatt, node.ctime_ns(iatt))

    def has_no_acl(self, gfid: Gfid) -> None:
        """A listing has told it. `ls -l` asks about each name right afterwards."""
        node = self.nodes.known(gfid)
        if node is not None:
            node.no_acl_until = self.cached_until

    @property
    def cached_until(self) -> float:
        """How long an answer of now may be used."""
        return self.now() + (0 if self.overtaken else self.cache)

    def opened(self, file: OpenFile, *, direct: bool = False) -> bytes:
        """The answer for an opened file. Without `cache` the kernel reads anew whatever it has kept of the contents.
        `direct`: it keeps none, and refuses shared mappings."""
        how = kernel.DIRECT_IO if direct else kernel.KEEP_CACHE if self.cache else 0
        return kernel.OPENED.pack(file.number, how, 0)

    def end(self) -> None:
        """Give back all locks and open files."""
        for fd in self.nodes.fds:
            self.top.release(fd)
        self.top.disconnect(self.callers.client)
