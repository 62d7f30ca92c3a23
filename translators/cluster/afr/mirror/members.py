"""The state of each replica: one `Member` record, and one table of transitions. Nothing here sends a fop.

A replica passes three checks before it serves, and each has its own events:

1. Is it connected? The child reports `LINK_UP` and `LINK_DOWN`.
2. Does it have the right disk? `admission.admit` judges all superblocks together; `Members.apply` fires the result.
3. Is it current and responsive? `Members.select_serving` decides from the changes it has missed and from its fence.
"""

import logging
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from enum import Enum, StrEnum, auto
from typing import NamedTuple

from attrs import define, field, frozen

from volgraph.graph.logs import get_logger

from .superblock import Identity, ResyncMarker, Superblock

log = get_logger("afr")


class State(Enum):
    """The state of a replica, as this client sees it. Only an `ONLINE` one is read, written or counted for quorum."""

    UNKNOWN = auto()
    """The child has not reported yet."""
    DOWN = auto()
    """The child is disconnected."""
    PROBING = auto()
    """It is connected. Its superblock, or that of a peer, is needed before admission can decide."""
    REJECTED = auto()
    """Its disk is wrong, incomplete or failing. `Member.rejection` has the reason."""
    STANDBY = auto()
    """It has the right disk, but may have missed changes that no admitted replica has."""
    ONLINE = auto()
    """It serves. It may still have stale copies of some objects, which the changelog records."""
    FENCED = auto()
    """It would serve, but has requests outstanding past `laggard-timeout`. It keeps its locks and open fds."""


class Event(Enum):
    """The cause of a transition. The value is its text in the log."""

    LINK_UP = "it has connected"
    LINK_DOWN = "it is unreachable"
    ADMIT = "its disk belongs to this mirror"
    REJECT = "its disk cannot be used"
    RECHECK = "its disk must be checked again"
    CURRENT = "any change that it is known to have missed can be healed"
    OUTDATED = "it may have missed a change that no admitted replica has"
    LATE = "it did not reply within laggard-timeout after a quorum had"
    CAUGHT_UP = "it has replied to all outstanding requests"


_STARTUP = (Event.LINK_UP, Event.ADMIT, Event.CURRENT)
"""The events of a start without incident."""

_DEMOTIONS = {Event.LINK_DOWN: State.DOWN, Event.REJECT: State.REJECTED, Event.RECHECK: State.PROBING}

TRANSITIONS: Mapping[State, Mapping[Event, State]] = {
    State.UNKNOWN: {Event.LINK_UP: State.PROBING, Event.LINK_DOWN: State.DOWN},
    State.DOWN: {Event.LINK_UP: State.PROBING},
    State.PROBING: {Event.ADMIT: State.STANDBY, Event.REJECT: State.REJECTED, Event.LINK_DOWN: State.DOWN},
    State.REJECTED: {Event.ADMIT: State.STANDBY, Event.RECHECK: State.PROBING, Event.LINK_DOWN: State.DOWN},
    State.STANDBY: {Event.CURRENT: State.ONLINE, **_DEMOTIONS},
    State.ONLINE: {Event.LATE: State.FENCED, Event.OUTDATED: State.STANDBY, **_DEMOTIONS},
    State.FENCED: {Event.CAUGHT_UP: State.ONLINE, Event.OUTDATED: State.STANDBY, **_DEMOTIONS},
}
"""The next state, by state and event. `Assembly.update_members` carries out the effects of entering and leaving."""

ADMITTED = frozenset((State.STANDBY, State.ONLINE, State.FENCED))


class TransitionError(RuntimeError):
    """An event occurred in a state that has no transition for it. That is a bug in afr."""


class Reject(StrEnum):
    """Why a replica is rejected. The value is the code of its `Problem`."""

    BLANK = "blank"
    """It has no UUID: a new disk, or the mount point of a missing one."""
    FOREIGN = "foreign"
    """Its UUIDs do not match those of the other replicas."""
    OTHER_MIRROR = "other-mirror"
    """It shares no UUID with the replicas that this client has used."""
    MISPLACED = "misplaced"
    """It has the disk of `peer`."""
    CLONE = "clone"
    """It has the same UUID as `peer`."""
    SAME_BRICK = "same-brick"
    """It reaches the same brick as `peer`."""
    REMOVED = "removed"
    """The operator has removed this disk from the mirror."""
    SUPERSEDED = "superseded"
    """Another disk has been accepted in its place."""
    AMBIGUOUS = "ambiguous"
    """Two disks were this replica in turn, and nothing shows which came later."""
    OVERRULED = "overruled"
    """Both replicas of a strict pair have served alone, and the other prevails."""
    UNKNOWN_NAME = "unknown-name"
    """No root has the spec's mirror name, and the roots do not show which stored mirror it means."""
    ROLLED_BACK = "rolled-back"
    """It is in an earlier state than another replica has seen, as after a restore."""
    INCOMPLETE = "incomplete"
    """It has a resync marker, and no complete replica is present."""
    UNREADABLE = "unreadable"
    """The probe failed."""
    UNWRITABLE = "unwritable"
    """Its UUID could not be stored."""
    BUG = "bug"
    """A translator raised an exception that is not an `OSError`."""
    UNCONVERTED = "unconverted"
    """The mirror is strict, and the brick has no mode marker."""
    STRICT = "strict-writes"
    """The brick has that mode, and the spec does not."""
    CONVERTING = "converting"
    """A conversion between the modes is running, or was interrupted."""
    RENAMED = "renamed"
    """Its mode marker names another mirror."""
    RESIZED = "resized"
    """It has a mode marker, and lists a replica that the spec omits."""
    UNKNOWN_MODE = "unknown-mode"
    """Its mode marker cannot be decoded."""
    NOT_A_BRICK = "not-a-brick"
    """The mirror is strict, and the volume behind this child's server does not support that."""


MODE_CONFLICTS = frozenset(
    (Reject.STRICT, Reject.CONVERTING, Reject.RENAMED, Reject.RESIZED, Reject.UNKNOWN_MODE, Reject.NOT_A_BRICK)
)
FAULTS = frozenset((Reject.UNREADABLE, Reject.UNWRITABLE, Reject.BUG, *MODE_CONFLICTS))
"""The reasons that come from a probe or a write and not from admission. They last until a probe succeeds."""


@frozen
class Rejection:
    reason: Reject
    peer: int | None = None
    """The other replica involved, if any."""
    error: str = ""
    """For one of the `FAULTS`, the text of the error. For `RENAMED`, `RESIZED` and `UNKNOWN_NAME`, stored names."""


class IdentityWrite(NamedTuple):
    child: int
    identity: Identity
    xattr_flags: int


@frozen
class Admission:
    """The decision of `admission.admit`. A replica that is neither admitted nor rejected is undecided."""

    admitted: frozenset[int]
    rejections: Mapping[int, Rejection] = field(factory=dict)
    first_use: bool = False
    """Whether the mirror is being initialized."""
    write: IdentityWrite | None = None
    """At first use, the next identity to write."""


@frozen
class Sighting:
    """A reply from a disk that has an identity. What it recorded about other replicas stays true after it has gone."""

    identity: Identity
    generations: tuple[int, ...]
    """The disk's own generation, and those it has recorded for the others. Like `identity`, this is in spec order."""
    superblock: Superblock
    sequence: int
    """The number of replies that this client had received, including this one."""


@define(eq=False)
class Member:
    """Everything that this client knows about one replica."""

    index: int
    """The position among the afr's children. Sets of replicas are sets of these."""
    name: str
    state: State = State.UNKNOWN
    """Only `fire` changes it."""
    rejection: Rejection | None = None
    """Set if and only if the state is `REJECTED`."""
    mirror: str = ""
    """The name of the afr, for the log."""
    log_level: int = logging.DEBUG
    """The level at which transitions are logged: INFO, except for an ordinary start and shutdown."""

    # Connection history.
    heard: bool = False
    """Whether it has ever replied or gone down."""
    absent: bool = False
    """Whether it went down and has not been online since."""
    departures: int = 0
    """How often it has stopped being `ONLINE` or `FENCED`. Each time, its locks and fds count as lost."""
    online_changes: int = 0
    """How often it has become `ONLINE`, or stopped being so. Unlike `departures`, this also counts a fence."""
    disconnections: int = 0
    """How often it has gone down. Unlike `departures`, this also counts while it does not serve."""
    departed_ns: int | None = None
    """The time of the last departure, since the Unix epoch."""

    # Inputs of admission.
    superblock: Superblock | None = None
    """From the last probe, with the identity in spec order. None until a probe on this connection has succeeded."""
    marked_strict: bool = False
    """Whether the root of that superblock has the marker of a strict mirror."""
    unconfirmed_by: set[int] = field(factory=set)
    """After it has returned, the peers that must be probed again first. They may know that it was replaced."""
    seen: Sighting | None = None
    """The last reply of its disk. It outlasts the connection."""
    former: Sighting | None = None
    """The last reply of its previous disk. It still counts: a server may have started without its disk."""
    rolled_back: bool = False
    """Whether a peer has recorded a generation that `seen` has lost."""
    resync: ResyncMarker | None = None
    """The marker on its root, as last read or written. It outlasts the connection."""

    # What it may lack.
    needs: dict[frozenset[int], int] = field(factory=dict)
    """It may serve only beside one replica of each set, which has changes of this client that it missed.

    The value is the sequence number of the last such change.
    """
    reported_newer: tuple[str, ...] = ()
    """Like a set in `needs` that is not met, but by name and from the stale marker of another client."""
    suspect: bool = False
    """Whether its host lost power while it was in use."""
    awaited: frozenset[bytes] = frozenset()
    """The UUIDs of the peers whose marks its brick still needs (see `membership.handover`)."""
    blames_peers: bool = False
    """Whether its heal index was not empty at the last probe."""
    generation_due: bool = False
    """Whether it went down and no new generation has been scheduled since (see `Generations.came_up`)."""

    def fire(self, event: Event, detail: str = "", *, closing: bool = False) -> None:
        """Make a transition and log it. Raise `TransitionError` if it is not in `TRANSITIONS`."""
        if event not in TRANSITIONS[self.state]:
            raise TransitionError(f"replica {self.name}: no transition for {event.name} in state {self.state.name}")
        before = self.state
        self.state, self.rejection = TRANSITIONS[before][event], None
        if event not in _STARTUP:
            self.log_level = logging.DEBUG if closing else logging.INFO
        self._log(before, event, detail)
        if self.state is State.DOWN:
            self.disconnections += 1
            self.heard = self.absent = self.generation_due = True
            self.superblock, self.unconfirmed_by = None, set()
        elif self.state is State.ONLINE:
            self.absent = False

    def reject(self, rejection: Rejection) -> None:
        """Reject a connected replica, or change the reason."""
        detail = f"{rejection.reason}: {rejection.error}" if rejection.error else rejection.reason
        if self.state is not State.REJECTED:
            self.fire(Event.REJECT, detail)
        elif rejection != self.rejection:
            self._log(self.state, Event.REJECT, detail)
        self.rejection = rejection

    def _log(self, before: State, event: Event, detail: str) -> None:
        change = f"{before.name.lower()} -> {self.state.name.lower()}"
        cause = f"{event.value} ({detail})" if detail else event.value
        log.log(self.log_level, "%s: replica %s: %s: %s", self.mirror, self.name, change, cause)

    def is_rejected(self, *reasons: Reject) -> bool:
        """Return whether it is rejected for one of these reasons."""
        return self.rejection is not None and self.rejection.reason in reasons

    @property
    def connected(self) -> bool:
        return self.state not in (State.UNKNOWN, State.DOWN)

    @property
    def identity(self) -> Identity | None:
        return None if self.superblock is None else self.superblock.identity

    @property
    def predecessors(self) -> tuple[bytes, ...]:
        return () if self.superblock is None else self.superblock.predecessors

    @property
    def marked_outdated(self) -> bool:
        return self.resync is not None and self.resync.is_outdated


class Members:
    """The members of an afr, by child index.

    The attributes are the sets that fops read. `refresh` derives them from the members and updates them in place.
    """

    def __init__(self, names: Iterable[str], mirror: str = "") -> None:
        self._members = [Member(index, name, mirror=mirror) for index, name in enumerate(names)]
        self.online: set[int] = set()
        self.active: set[int] = set()
        """Online or fenced."""
        self.resyncing: set[int] = set()
        """Accepted and not yet complete. They serve only alongside a complete replica."""
        self.suspects: set[int] = set()

    def __getitem__(self, index: int) -> Member:
        return self._members[index]

    def __iter__(self) -> Iterator[Member]:
        return iter(self._members)

    def __len__(self) -> int:
        return len(self._members)

    def refresh(self) -> None:
        for derived, current in (
            (self.online, self.in_state(State.ONLINE)),
            (self.active, self.in_state(State.ONLINE, State.FENCED)),
            (self.resyncing, self.where(lambda member: member.resync and not member.resync.is_outdated)),
            (self.suspects, self.where(lambda member: member.suspect)),
        ):
            if derived != current:
                derived.clear()
                derived.update(sorted(current))

    # --- transitions -------------------------------------------------------------------------------------------------

    def apply(self, admission: Admission) -> None:
        """Fire the events that follow from an admission. A failing replica stays rejected until a probe succeeds."""
        for member in self:
            if member.index in admission.admitted:
                if member.state not in ADMITTED:
                    member.fire(Event.ADMIT)
            elif member.index in admission.rejections:
                member.reject(admission.rejections[member.index])
            elif member.state in (*ADMITTED, State.REJECTED) and not member.is_rejected(*FAULTS):
                member.fire(Event.RECHECK)

    def select_serving(self, fenced: Collection[int]) -> None:
        """Move each admitted replica to `STANDBY`, `ONLINE` or `FENCED`."""
        admitted = self.admitted
        current = self.may_serve(admitted) - self.where(lambda member: member.reported_newer)
        for member in map(self.__getitem__, admitted):
            if (member.index in current) == (member.state is State.STANDBY):
                member.fire(Event.CURRENT if member.index in current else Event.OUTDATED)
            if member.state is State.ONLINE and member.index in fenced:
                member.fire(Event.LATE)
            elif member.state is State.FENCED and member.index not in fenced:
                member.fire(Event.CAUGHT_UP)

    # --- queries -----------------------------------------------------------------------------------------------------

    def where(self, predicate: Callable[[Member], object]) -> frozenset[int]:
        return frozenset(member.index for member in self if predicate(member))

    def in_state(self, *states: State) -> frozenset[int]:
        return self.where(lambda member: member.state in states)

    def rejected_as(self, *reasons: Reject) -> frozenset[int]:
        return self.where(lambda member: member.is_rejected(*reasons))

    @property
    def admitted(self) -> frozenset[int]:
        return self.in_state(*ADMITTED)

    @property
    def quarantined(self) -> frozenset[int]:
        """The replicas that admission has rejected, as opposed to those whose probe failed."""
        return self.in_state(State.REJECTED) - self.rejected_as(*FAULTS)

    @property
    def rolled_back(self) -> frozenset[int]:
        return self.where(lambda member: member.rolled_back)

    @property
    def identities(self) -> dict[int, Identity | None]:
        """The identity of each replica that has been probed, or None if its root has none."""
        return {member.index: member.identity for member in self if member.superblock is not None}

    def may_serve(self, children: Collection[int]) -> frozenset[int]:
        """Return those of `children` whose `needs` are met by the others."""
        return frozenset(
            child for child in children if not any(each.isdisjoint(children) for each in self[child].needs)
        )
