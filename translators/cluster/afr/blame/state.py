"""The state that only the blame rules have, and the interfaces through which their parts call each other."""

from collections import defaultdict
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from typing import Protocol, TypeGuard

from attrs import define, field

from volgraph.graph import Gfid, Iatt, Translator
from volgraph.graph.runtime.seams import Clock

from ..mirror.assembly import Assembly
from ..mirror.changelog import Counters, Kind
from ..mirror.listing import list_directory
from ..mirror.protocol import ReplicationProtocol
from ..mirror.replicas import Replicas

# --- listing cache ----------------------------------------------------------------------------------------------------
# A cache of the names that a replica has for an object in one directory.
#
# Finding them takes a listing, and after an outage every entry that the replica missed may need one. So recent listings
# are kept while the directory's ctime on that replica is unchanged.

DIRECTORIES_MAX = 8
SECONDS_MAX = 10.0
"""The lifetime of a cached listing. A disk's ctime is coarse and may hide a change."""


@define(eq=False)
class Listed:
    state: tuple[int, int]
    """The membership epoch and the ctime of the directory."""
    until: float
    names: Mapping[Gfid, Sequence[bytes]]


@define(eq=False)
class ListingCache:
    _replicas: Replicas
    _clock: Clock
    _listed: dict[tuple[int, Gfid], Listed] = field(init=False, factory=dict)

    async def of(self, gfid: Gfid, child: int, directory: Iatt) -> Sequence[bytes]:
        """Return the child's names for `gfid` in a directory, given the attributes it has just reported for that."""
        key, state = (child, directory.gfid), (self._replicas.epoch, directory.ctime_ns)
        listed = self._listed.get(key)
        if listed is None or listed.state != state or listed.until < self._clock.monotonic():
            names = defaultdict[Gfid, list[bytes]](list)
            node = self._replicas.children[child]
            for name, iatt in await list_directory(node, self._replicas.own_call(), directory.gfid):
                names[iatt.gfid].append(name)
            self._listed.pop(key, None)
            listed = self._listed[key] = Listed(state, self._clock.monotonic() + SECONDS_MAX, names)
            if len(self._listed) > DIRECTORIES_MAX:
                del self._listed[next(iter(self._listed))]
        return listed.names.get(gfid, ())


# --- interfaces -------------------------------------------------------------------------------------------------------


class Transactions(Protocol):
    """The interface of the eager-lock manager that reads and heals use."""

    @property
    def any_open(self) -> bool: ...
    async def close(self, gfid: Gfid) -> None: ...
    def close_all_soon(self) -> None: ...
    def holds_good_copies(self, gfid: Gfid) -> bool: ...
    def is_open(self, gfid: Gfid) -> bool: ...
    def own_dirty_counts(self, gfid: Gfid, moment: int) -> Mapping[int, Counters]: ...
    def released(self, gfids: Collection[Gfid]) -> AbstractContextManager[None]: ...


class Repairs(Protocol):
    """The heals that a fop waits for."""

    async def settle(self, directory: Gfid, name: bytes, frees: bool = False) -> bool: ...
    async def settle_location(self, parent: Gfid, directory: Gfid) -> bool: ...
    async def settle_ancestors(self, directory: Gfid) -> None: ...
    async def settle_in_doubt(self, directories: Collection[Gfid], waits: bool = True) -> None: ...
    async def heal_now(self, gfid: Gfid, kinds: Collection[Kind] = ...) -> None: ...
    async def examine(self, gfid: Gfid) -> bool: ...
    async def compare(self, gfid: Gfid) -> None: ...
    async def keep_edits(self, gfid: Gfid) -> None: ...
    async def want_copies(self, gfid: Gfid, number: int) -> None: ...
    def compare_soon(self, gfid: Gfid) -> None: ...
    def rewrite_soon(self, gfid: Gfid) -> None: ...


class InFlightChange(Protocol):
    """The part of a running transaction's `Participants` that a membership change updates."""

    live: set[int]
    """The replicas that are still participating."""


# --- the state --------------------------------------------------------------------------------------------------------


class BlameState(ReplicationProtocol):
    """The part of `BlameProtocol` that its components share."""

    transactions: Transactions
    repairs: Repairs
    listing_cache: ListingCache

    def __init__(self) -> None:
        self.in_flight: set[InFlightChange] = set()
        """Changes that have their own transaction, until its last step completes."""
        self.dirtying: dict[Gfid, set[InFlightChange]] = {}
        """This client's transactions that have sent their pre-op but not their post-op, by directory."""
        self.skipped_mounts: set[tuple[Gfid, bytes, int]] = set()
        """The mount points inside bricks that have been logged, as directory, name and child."""
        self.failed_surveys: set[Gfid] = set()
        """The directories whose next heal keeps clients locked out, so that they cannot make it fail again."""
        self.awaiting_split: set[Gfid] = set()
        """Large files that have several names because they were renamed out of band on some replicas.

        They cannot be written until a heal has created a separate file for each name.
        """


class BlameMirror(Assembly):
    """The static type of a mirror that follows the blame rules. It is never instantiated."""

    protocol: BlameState


def follows_blame_rules(node: Translator) -> TypeGuard[BlameMirror]:
    return isinstance(node, Assembly) and isinstance(node.protocol, BlameState)
