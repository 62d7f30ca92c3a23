"""The part of an afr that all others share: its copies, and the objects that say which copies may be used."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from functools import cached_property
from typing import Any, Protocol

import attrs

from volgraph.graph import Gfid, ReplyFuture, State, Translator, children_first
from volgraph.graph.chains import Chaining
from volgraph.graph.graph import own_nodes, reached_only_through
from volgraph.translators.storage.drift import MirrorClients

from .changelog import Counters
from .children.behind import Behind
from .children.laggards import Laggards
from .children.suspects import Suspects
from .clocks import Clocks
from .copies import Copies
from .healing.report import HealReport
from .reads.choice import ReadChoice
from .reads.names_beside import NamesBeside
from .settings import AfrSettings


class Transactions(Protocol):
    """The part of `changes.open_transactions` that reads and heals use."""

    @property
    def any_open(self) -> bool: ...
    async def close(self, gfid: Gfid) -> None: ...
    def close_all_soon(self) -> None: ...
    def is_open(self, gfid: Gfid) -> bool: ...
    def own_marks(self, gfid: Gfid, moment: int) -> Mapping[int, Counters]: ...
    def released(self, gfids: Collection[Gfid]) -> AbstractContextManager[None]: ...


class Healer(Protocol):
    """The part of the healer (`healing.crawl`) that reads and changes use."""

    async def settle(self, directory: Gfid, name: bytes, frees: bool = False) -> bool: ...
    async def settle_place(self, parent: Gfid, directory: Gfid) -> bool: ...
    async def settle_way(self, directory: Gfid) -> None: ...
    async def settle_half_made(self, directories: Collection[Gfid], waits: bool = True) -> None: ...
    async def heal_now(self, gfid: Gfid) -> None: ...
    async def examine(self, gfid: Gfid) -> bool: ...
    async def compare(self, gfid: Gfid) -> None: ...
    def compare_soon(self, gfid: Gfid) -> None: ...
    async def marked(self, indices: Sequence[str] = ..., on: Collection[int] | None = ...) -> set[Gfid] | None: ...
    def wake(self) -> None: ...
    def wake_later(self) -> None: ...


class FilesInUse(Protocol):
    """The part of `locks.open_files` that heals use."""

    def in_conflict(self, gfid: Gfid) -> None: ...
    def is_written(self, gfid: Gfid) -> bool: ...
    def stop_writers(self, gfid: Gfid) -> None: ...
    def decided(self, gfid: Gfid, right: frozenset[int]) -> None: ...


class FillingCopies(Protocol):
    """The part of `children.filling` that healer and advice use."""

    @property
    def advice(self) -> str: ...
    def under_way(self) -> Any: ...
    async def end_behind(self) -> None: ...
    async def end_if_filled(self, under_way: Any, report: HealReport, compared: bool) -> None: ...


@attrs.define(eq=False, repr=False, slots=False)  # see `AfrSettings`
class ReplicaSet(AfrSettings):
    """See `Afr`. The parts are made in `assembly`."""

    copies: Copies = attrs.field(init=False, repr=False)
    behind: Behind = attrs.field(init=False, repr=False)
    laggards: Laggards = attrs.field(init=False, repr=False)
    suspects: Suspects = attrs.field(init=False, repr=False)
    clocks: Clocks = attrs.field(init=False, repr=False)
    choice: ReadChoice = attrs.field(init=False, repr=False)
    names_beside: NamesBeside = attrs.field(init=False, repr=False)
    transactions: Transactions = attrs.field(init=False, repr=False)
    files: FilesInUse = attrs.field(init=False, repr=False)
    healer: Healer = attrs.field(init=False, repr=False)
    filling: FillingCopies = attrs.field(init=False, repr=False)
    changed: Callable[[], None] = attrs.field(init=False, repr=False)
    """Must be called after each change, as a milestone is due then."""
    mirrors_above: MirrorClients = attrs.field(init=False, factory=MirrorClients, repr=False)
    """The callers that are mirrors."""
    is_inner: bool = attrs.field(init=False, default=False, repr=False)
    """A mirror has called this one, or the roots have its id. It may be behind a server, and offline."""
    finishing: set[ReplyFuture[None]] = attrs.field(init=False, factory=set, repr=False)
    """Work that goes on without a caller, such as changes whose callers were cancelled. Each future is settled at the
    end of its work."""

    async def heal(self, gfid: Gfid | None = None, full: bool = False) -> HealReport:
        """Heal one object, or all that have marks. `full`: heal all objects, marked or not."""
        raise NotImplementedError

    @property
    def may_heal(self) -> bool:
        """True if enough children are up for a heal. There are three cases:

        - All children are up: yes.
        - A quorum is up, and any two quorums share a child: yes, unless a child is suspect. Each change was seen by a
          quorum, so a child that is up knows of it. But what a suspect has lost, only all other children together know.
        - Otherwise: no. A child that is down may know of a change that no other child has seen.
        """
        if len(self.copies.up) == len(self.children):
            return True
        quorum = self.copies.quorum
        return quorum.overlaps and quorum.met(self.copies.up) and not self.suspects.children

    @cached_property
    def is_alone(self) -> bool:
        """True if all changes of the copies go through this afr."""
        return reached_only_through(self)

    @cached_property
    def servers(self) -> Sequence[Translator]:
        """The nodes below that reach a server, or that stand for one in a simulation."""
        return [node for node in children_first(self) if node.remote or isinstance(node, Chaining)]

    @property
    def children_refuse_others(self) -> bool:
        """Is each child a brick that refuses to replace another object than the caller expects?"""
        return all(child.refuses_others for child in self.children)

    @property
    def has_only_our_bricks(self) -> bool:
        """All bricks are in this process, or behind servers of volgraph that are up."""
        servers = self.servers
        return not servers or all(getattr(node, "chains", False) for node in servers)

    @property
    def reaches_only_our_servers(self) -> bool:
        """Some servers are up, and all of these are servers of volgraph."""
        up = [node for node in self.servers if node.state is State.UP]
        return bool(up) and all(getattr(node, "chains", False) for node in up)

    @property
    def healing_domain(self) -> str:
        """The lock domain in which healers exclude each other. Changes lock in the domain with this afr's name."""
        return f"{self.name}:self-heal"

    @property
    def afrs_below(self) -> list[ReplicaSet]:
        """The afrs below this one in the same graph, the lowest first. Those of a GlusterFS cluster are not among
        them: there the marks of this one have other names."""
        return [node for node in own_nodes(self) if isinstance(node, ReplicaSet) and node is not self]

    @property
    def below_another(self) -> bool:
        """True if there is an afr above this one."""
        return any(isinstance(node, ReplicaSet) for node in self._nodes_above())

    @property
    def below_a_unify(self) -> bool:
        """Then the namespace of the unify says what stands at a name."""
        return any(hasattr(node, "namespace") for node in self._nodes_above())

    def _nodes_above(self) -> Iterator[Translator]:
        above = list(self.parents)
        while above:
            yield (node := above.pop())
            above += node.parents
