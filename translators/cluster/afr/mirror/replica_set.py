"""The replica set: the state and component interfaces that all parts of afr share, and read replica selection.

`ReplicaSet` refers to the higher components through protocols, so that it does not have to import them.
"""

from collections.abc import Callable, Collection, Iterator, Sequence, Set
from enum import IntEnum
from functools import cached_property
from typing import Any, Protocol

import attrs
from attrs import define, field

from volgraph.graph import (
    NOW_NS,
    NULL_GFID,
    Call,
    Fd,
    Gfid,
    Loc,
    NewAttributes,
    ReplyFuture,
    State,
    Translator,
    children_first,
)
from volgraph.graph.admin import Checkable, HealListener, find_all
from volgraph.graph.features import features_of
from volgraph.graph.graph import own_nodes, reached_only_through
from volgraph.graph.healing import HealReport
from volgraph.translators.storage.changelog import AFR_PREFIX
from volgraph.translators.storage.drift import MirrorClients

from .fencing import Fencing
from .replicas import Clocks, OutdatedReplicas, Replicas, SuspectReplicas
from .settings import AfrSettings
from .tiebreaker import Tiebreaker

# --- read replica selection -------------------------------------------------------------------------------------------


class HashMode(IntEnum):
    """The values of GlusterFS's option `read-hash-mode`."""

    FIRST = 0
    BY_GFID = 1
    """All clients read the same replica, so a file is cached on only one brick."""
    BY_GFID_AND_CLIENT = 2
    FEWEST_READS = 3


def used_by_others(children: Sequence[Translator]) -> frozenset[int]:
    """Return the shared children: those whose files other clients change without going through this afr."""
    return frozenset(n for n, top in enumerate(children) if any(node.has_other_users for node in children_first(top)))


@define(eq=False)
class ReadChoice:
    """Chooses among good copies.

    The child `preferred` is read if its copy is good. It is the one named by the option `read-subvolume`, or else a
    shared child. Otherwise the candidates are the local children in `near`, or all if none of those has a good copy.
    An arbiter is never in `near`, since its listings would lack the file sizes.

    Each replica dates changes by its own clock, so the first candidate supplies every reply that carries times.
    Otherwise a later write could look older. `mode` spreads only the reads of data whose caller needs no attributes.
    """

    preferred: int | None
    near: frozenset[int]
    mode: HashMode
    children: int
    shared: frozenset[int] = frozenset()
    """The children that are shared with other clients (see `used_by_others`)."""
    in_flight: list[int] = field(init=False)
    """The number of outstanding reads on each child."""
    _hashed: bool = field(init=False)
    _salt: int = field(init=False, default=0)

    def __attrs_post_init__(self) -> None:
        self.in_flight = [0] * self.children
        self._hashed = self.mode in (HashMode.BY_GFID, HashMode.BY_GFID_AND_CLIENT)

    def set_client_salt(self, number: int) -> None:
        """Set the number that distinguishes this client from others, for `BY_GFID_AND_CLIENT`."""
        if self.mode is HashMode.BY_GFID_AND_CLIENT:
            self._salt = number

    @classmethod
    def from_options(cls, afr: AfrSettings) -> ReadChoice:
        """Build the choice from an afr's options. A child is near if nothing below it is in another process."""
        names = [child.name for child in afr.children]
        shared = used_by_others(afr.children)  # the other replicas may lack what was written there
        preferred = names.index(afr.preferred_name) if afr.preferred_name in names else min(shared, default=None)
        far = {n for n, child in enumerate(afr.children) if any(node.remote for node in children_first(child))}
        near = frozenset(range(len(names))) - far if afr.choose_local and far else frozenset[int]()
        if afr.arbiter_count:
            holding = frozenset(range(len(names) - 1))
            near = near & holding or holding
        return cls(preferred, near, HashMode(min(afr.read_hash_mode, HashMode.FEWEST_READS)), len(names), shared)

    def of(self, copies: Collection[int], gfid: Gfid = NULL_GFID, spread: bool = False) -> int:
        """Return the child to read from. Set `spread` only if no caller uses the times in the reply."""
        if len(copies) == 1:
            return next(iter(copies))
        if self.preferred in copies:
            return self.preferred  # type: ignore[return-value]
        candidates = (self.near.intersection(copies) or copies) if self.near else copies
        if spread and self._hashed:
            hashed = (gfid[15] ^ gfid[14] ^ self._salt) % self.children
            if hashed in candidates:
                return hashed
        if spread and self.mode is HashMode.FEWEST_READS:
            return min(sorted(candidates), key=self.in_flight.__getitem__)
        return min(candidates)


# --- component interfaces and shared state ----------------------------------------------------------------------------


class EagerLocks(Protocol):
    """The locks that this client keeps between changes: open transactions, or the holds of a strict mirror."""

    @property
    def domain(self) -> str: ...
    @property
    def any_open(self) -> bool: ...
    @property
    def any_held(self) -> bool:
        """Like `any_open`, but the lock that a heal has left behind counts too."""

    async def close_all(self) -> None: ...
    def close_all_soon(self) -> None: ...
    def child_state_changed(self, child: int) -> None: ...
    def disable_eager_locks(self) -> None: ...
    def contended(self, gfid: Gfid, is_dir: bool) -> None: ...

    async def close_granted(self, gfid: Gfid) -> None:
        """End an object's eager lock, and wait for its post-op. Ignore a heal's lock, and one that is not granted."""

    def lock_on_all(self, gfid: Gfid) -> object | None:
        """Return a token if the object is eagerly locked and current on every replica.

        Two tokens are equal only if that was so all the time between them.
        """

    def may_outlast_flush(self, fd: Fd) -> bool:
        """Return whether the file has an eager lock whose end has nothing to sync, and no error to report."""


class Healer(Protocol):
    """The interface of the self-heal daemon that reads and writes use."""

    trouble: str

    async def heal(self, gfid: Gfid | None, full: bool) -> HealReport: ...
    async def marked(self, indices: Sequence[str] = ..., on: Collection[int] | None = ...) -> Set[Gfid] | None: ...
    def wake(self) -> None: ...
    def wake_later(self) -> None: ...


class DecisionRecorder(Protocol):
    """The log of heal decisions. `heal.decisions` implements it, and defines the steps."""

    def record(
        self,
        step: Any,
        loc: Loc,
        sinks: Collection[int],
        sources: Collection[int],
        rule: str,
        origin: Loc | None = None,
    ) -> None: ...

    async def flush(self) -> None: ...

    def close(self) -> None: ...


@attrs.define(eq=False, repr=False, slots=False)  # see `AfrOptions`
class ReplicaSet(AfrSettings):
    """The shared state of `Afr`. `Assembly.start` creates the components."""

    is_started: bool = attrs.field(init=False, default=False, repr=False)
    """Whether the components exist."""
    adopted_name: str = attrs.field(init=False, default="", repr=False)
    """The mirror's name on its bricks, if the spec has another one (see `membership.naming`)."""
    replicas: Replicas = attrs.field(init=False, repr=False)
    outdated: OutdatedReplicas = attrs.field(init=False, repr=False)
    fencing: Fencing = attrs.field(init=False, repr=False)
    tiebreaker: Tiebreaker = attrs.field(init=False, factory=Tiebreaker, repr=False)
    suspects: SuspectReplicas = attrs.field(init=False, repr=False)
    clocks: Clocks = attrs.field(init=False, repr=False)
    choice: ReadChoice = attrs.field(init=False, repr=False)
    eager_locks: EagerLocks = attrs.field(init=False, repr=False)
    healer: Healer = attrs.field(init=False, repr=False)
    heal_listeners: list[HealListener] = attrs.field(init=False, factory=list, repr=False)
    """Called after every heal. They may subscribe before the start, and outlive a fallback to another healer."""
    heal_log: DecisionRecorder = attrs.field(init=False, repr=False)
    changed: Callable[[], None] = attrs.field(init=False, repr=False)
    """Must be called after each change, to schedule a new generation number."""
    mirrors_above: MirrorClients = attrs.field(init=False, factory=MirrorClients, repr=False)
    """The callers that are mirrors."""
    is_inner: bool = attrs.field(init=False, default=False, repr=False)
    """Whether a mirror above has called this one or left its id on the roots. It may be remote and offline."""
    finishing: dict[ReplyFuture[None], None] = attrs.field(init=False, factory=dict, repr=False)
    """Background work, such as changes whose callers were cancelled. Each future settles when its work ends.

    This is a dict for its order, so that a simulation is reproducible.
    """

    async def heal(self, gfid: Gfid | None = None, full: bool = False) -> HealReport:
        """Heal one object, or all with pending counters. With `full`, heal all objects regardless of counters."""
        raise NotImplementedError

    @cached_property
    def is_alone(self) -> bool:
        """Whether all changes to the replicas go through this afr."""
        return reached_only_through(self)

    @cached_property
    def may_have_other_clients(self) -> bool:
        """Whether other clients may change the replicas, in this process or through a server."""
        return bool(self.servers) or not self.is_alone

    @cached_property
    def servers(self) -> Sequence[Translator]:
        """The nodes below that connect to a server, or simulate one."""
        found = [node for node in children_first(self) if node.remote or features_of(node).native_server]
        return [node for node in found if not any(child in found for child in node.below)]  # filters inherit features

    @property
    def children_check_expected(self) -> bool:
        """Whether every child refuses to replace an object other than the one the caller expects."""
        return all(features_of(child).checked_rename for child in self.children)

    @property
    def has_only_our_bricks(self) -> bool:
        """Whether all bricks are in this process or behind connected volgraph servers."""
        servers = self.servers
        return not servers or all(features_of(node).native_server for node in servers)

    @property
    def reaches_only_our_servers(self) -> bool:
        """Whether at least one server is up and all that are up are volgraph servers."""
        up = [node for node in self.servers if node.state is State.UP]
        return bool(up) and all(features_of(node).native_server for node in up)

    @property
    def stored_name(self) -> str:
        """The name in all keys and lock domains. Messages use `name`. It is final once the mirror has been up."""
        return self.adopted_name or self.name

    @property
    def stored_replica_names(self) -> list[str]:
        """Like `Replicas.names`, as the pending keys have them."""
        return [key.removeprefix(AFR_PREFIX) for key in self.replicas.keys.pending]

    @property
    def names_above(self) -> set[str]:
        """The stored names of the afrs above this one in the same graph."""
        return {node.stored_name for node in self._nodes_above() if isinstance(node, ReplicaSet)}

    @property
    def healing_domain(self) -> str:
        """The lock domain in which healers exclude each other. Transactions use `stored_name` as their domain."""
        return f"{self.stored_name}:self-heal"

    @property
    def afrs_below(self) -> list[ReplicaSet]:
        """The afrs below this one in the same graph, lowest first.

        Those of a GlusterFS cluster are excluded, because this afr's keys have different names there.
        """
        return [node for node in own_nodes(self) if isinstance(node, ReplicaSet) and node is not self]

    @property
    def afrs_in_graph(self) -> list[ReplicaSet]:
        """All afrs of the volume in this process, including this one."""
        top = next((node for node in self._nodes_above() if not node.parents), self)
        return [node for node in children_first(top) if isinstance(node, ReplicaSet) and node.is_started]

    @property
    def below_another(self) -> bool:
        """True if there is an afr above this one."""
        return any(isinstance(node, ReplicaSet) for node in self._nodes_above())

    @property
    def below_a_unify(self) -> bool:
        """Whether there is a unify above, whose namespace then decides which object a name refers to."""
        return bool(find_all(self._nodes_above(), Checkable))

    def _nodes_above(self) -> Iterator[Translator]:
        above = list(self.parents)
        while above:
            yield (node := above.pop())
            above += node.parents

    def note_caller(self, call: Call) -> None:
        """Learn from a lookup whether its caller is a mirror."""
        if call.xdata:
            self.mirrors_above.observe(call, call.xdata)
            if not self.is_inner and call.client in self.mirrors_above:
                self.is_inner = True
                self.update_mode()

    def update_mode(self) -> None:
        """Derive the mode again, because the mirror has learned what is above or below it."""
        raise NotImplementedError

    def read_child(self, good: Collection[int], gfid: Gfid, spread: bool = False) -> int:
        """Choose the good copy that supplies a reply, preferably one with the current link count and size."""
        state = self.replicas.inodes.known(gfid)
        if state is not None and (state.stale_links or state.resized):
            good = set(good) - state.stale_links - state.resized or good
        return self.choice.of(good, gfid, spread)


OPEN_MAX = 1024
"""The maximum number of eager locks. Beyond that, the one opened or renewed longest ago is released."""
RENEWALS_MAX = 60
"""How many times a busy transaction is extended by `post-op-delay-secs`.

Some children do not report lock contention, so this limit keeps other clients from starving.
"""


def with_current_time(afr: ReplicaSet, new: NewAttributes) -> NewAttributes:
    """Replace `NOW_NS` with this host's time, except for volgraph servers: they use the clock that dates writes."""
    if afr.reaches_only_our_servers:
        return new
    now = {name: afr.seams.clock.time_ns() for name in ("atime_ns", "mtime_ns") if getattr(new, name) == NOW_NS}
    return attrs.evolve(new, **now) if now else new
