"""The replicas as fops see them. All other components of afr build on this.

- `Replicas`: the members, the quorum, and the cache of each object's good copies. A cached result is valid for one
  membership epoch, and until a caller is granted a lock.
- `OfflineLog`: logs replicas that go offline and return.
- `SuspectReplicas`: how to treat replicas that may have lost data in an unclean shutdown.
- `OutdatedReplicas`: tracks which replicas missed changes made by this client.
- `Clocks`: clock skew between replicas.
"""

import errno
import itertools
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import product
from stat import S_IFMT
from typing import NamedTuple, Protocol

import attrs
from attrs import define, field

from volgraph.graph import Call, Gfid, Iatt, Inodes, Outcome, Translator, Xdata, copies_below, fail
from volgraph.graph.healing import HealReport
from volgraph.graph.helpers import clocks_below
from volgraph.graph.logs import get_logger
from volgraph.graph.runtime.seams import Clock
from volgraph.graph.xdata import SUSPECT_KEY, VERIFIER_KEY, HostOwned
from volgraph.translators.common.missed_changes import PreImage

from . import superblock
from .changelog import NO_REPLICAS, NONE, Counters, Keys, Kind, added, one_miss
from .members import Members
from .quorum import Copy, Quorum, combined_error, contents_of, file_arbiters, is_unsettled, readable, unblamed
from .resizing import Standing, standing
from .unsynced import UnsyncedWrites

HEALER_PID = -6
"""The pid by which a brick recognizes a healer."""
NO_EPOCH = -1
"""An invalid membership epoch, which forces an inspection before the next read."""
SAME_TIME_NS = 2_000_000_000
"""Timestamps closer than this are treated as equal, because FAT has a resolution of two seconds."""


class Bricks(Protocol):
    """Where a step obtains the replicas that it changes: `HeldLocks`, or `Replicas` if the caller guards the step."""

    def node(self, child: int) -> Translator: ...
    def root(self, child: int, call: Call | None = None) -> superblock.Root: ...


QUICK_BYTES_MAX = 64 << 20
"""Larger files are not compared or copied while a caller waits."""


class Version(NamedTuple):
    """The state of one replica's copy of a file."""

    child: int
    mtime_ns: int
    size: int


def version_of(child: int, iatt: Iatt) -> Version:
    return Version(child, iatt.mtime_ns, iatt.size)


def alike(one: Iatt, other: Iatt) -> bool:
    """Return whether two copies are of one object, and agree in its type, its link count and a file's size."""
    if one.gfid != other.gfid or S_IFMT(one.st.st_mode) != S_IFMT(other.st.st_mode):
        return False
    return one.is_dir or (one.nlink == other.nlink and (one.size == other.size or not one.is_file))


@define
class InodeState:
    """This client's cached knowledge of the copies of one object."""

    epoch: int = NO_EPOCH
    """The membership epoch for which `readable` is valid."""
    readable: frozenset[int] = frozenset()
    """The replicas with a good copy."""
    file_arbiters: frozenset[int] = NO_REPLICAS
    """The arbiters, which hold no data and are never read."""
    witnesses: frozenset[int] = NO_REPLICAS
    """The arbiters that have missed nothing."""
    incomplete: frozenset[int] = frozenset()
    """The replicas with a partial copy."""
    attributes: Iatt | None = None
    """In a strict mirror, those that were last seen. An open fd reports them once the copies are gone."""
    missed_removal: frozenset[int] = NO_REPLICAS
    """The replicas that are known to have missed the removal or replacement of a name of the object."""
    named_in: int = NO_EPOCH
    """The membership epoch in which a lookup found the object under a name, although it has a tombstone."""
    missed_link: frozenset[int] = NO_REPLICAS
    """The replicas that missed a new hard link made by this client."""
    stale_links: frozenset[int] = NO_REPLICAS
    """The replicas that report an outdated link count, although their copies may be good."""
    resized: frozenset[int] = NO_REPLICAS
    """In a strict mirror: the current copies that were probably cut or extended out of band."""
    split: bool = False
    """For a directory: whether each replica has missed entries that another one has."""
    in_doubt: frozenset[int] = NO_REPLICAS
    """For a directory with another client's dirty flag: the replicas that are not blamed for entries."""
    changed_at: int = 0
    """The value of `Replicas.moment` when this client last learned that a replica missed, or may have missed, a change.
    """
    inspected_at: int = 0
    """The value of `Replicas.moment` when the replicas were asked. See `Replicas.expired_at`."""
    settled_at: int = 0
    """The value of `Replicas.moment` when unknown outcomes were last looked for. See `Replicas.locked_at`."""
    versions: Collection[Version] = ()
    """For a file: states in which its copies were known to be good."""

    def learn(self, inspection: Inspection) -> bool:
        """Cache the result of an inspection. Return False, caching nothing, if a change has outdated it."""
        if self.changed_at > inspection.moment:
            return False
        self.readable, self.incomplete = inspection.readable, inspection.incomplete
        self.file_arbiters, self.witnesses = inspection.file_arbiters, inspection.witnesses
        self.split, self.in_doubt = inspection.split, inspection.in_doubt
        self.stale_links = inspection.stale_links
        # A change in flight, perhaps by another client, may blame a replica as soon as it ends.
        self.epoch = NO_EPOCH if inspection.changing else inspection.epoch
        self.inspected_at = inspection.moment
        self.versions = [version_of(child, copy.iatt) for child, copy in inspection.good.items()]
        return True

    def cache_all_good(self, epoch: int, moment: int, copies: frozenset[int], *versions: Version) -> None:
        """Like `learn`, for an inspection that found all of `copies` alike and no counters set."""
        if self.changed_at <= moment:
            self.epoch, self.readable, self.split = epoch, copies, False
            self.inspected_at, self.versions = moment, versions
            self.file_arbiters = self.witnesses = self.incomplete = self.in_doubt = self.stale_links = NO_REPLICAS


@define
class Inspection:
    """The replies of all replicas to one concurrent probe of an object."""

    epoch: int
    moment: int
    copies: Mapping[int, Copy]
    readable: frozenset[int]
    """The replicas with a good copy."""
    own_dirty_counts: Mapping[int, Counters]
    """The dirty counters set by this client's own transaction, by replica. They are not evidence of other changes."""
    changing: bool = field(init=False)
    """Whether another client is changing the object or has left dirty flags."""
    file_arbiters: frozenset[int] = field(init=False)
    """The arbiters."""
    stale_links: frozenset[int] = field(init=False, default=NO_REPLICAS)
    """See `InodeState.stale_links`."""

    def __attrs_post_init__(self) -> None:
        self.file_arbiters = file_arbiters(self.copies)
        self.changing = self._has_foreign_dirty(self.copies)

    def _has_foreign_dirty(self, copies: Mapping[int, Copy]) -> bool:
        return any(copy.record.dirty != self.own_dirty_counts.get(child, NONE) for child, copy in copies.items())

    @property
    def may_change(self) -> bool:
        """Like `changing`, but ignoring the dirty flags of stale copies, which remain until a heal."""
        return self._has_foreign_dirty(self.good or self.copies)

    def unsettled(self, quorum: Quorum) -> list[Kind]:
        """Return the kinds of change, other than of entries, in which the good copies may differ from a later heal."""
        kinds = []
        for kind in (Kind.DATA, Kind.METADATA):
            current, own = unblamed(self.copies, (kind,)), self.own_dirty_counts
            dirty = {child for child in current if self.copies[child].record.dirty[kind] > own.get(child, NONE)[kind]}
            if is_unsettled(current, dirty, quorum):
                kinds.append(kind)
        return kinds

    @property
    def good(self) -> dict[int, Copy]:
        return {child: self.copies[child] for child in self.readable}

    @property
    def witnesses(self) -> frozenset[int]:
        """The arbiters that have missed nothing."""
        return self.file_arbiters & unblamed(self.copies) if self.file_arbiters else NO_REPLICAS

    @property
    def incomplete(self) -> frozenset[int]:
        return (
            frozenset(child for child, copy in self.copies.items() if any(copy.record.incomplete)) - self.file_arbiters
        )

    def looks_edited(self, shared: frozenset[int]) -> bool:
        """Return whether the good copies of an idle file show signs of an out-of-band edit or a restore.

        A difference in size indicates an edit. An older mtime on a replica that has other users (`shared`) is the only
        sign that its disk was restored. The mtime check leaves large files to the healer, since a wrong clock would
        cause them to be read on every lookup.
        """
        if len(self.readable) < 2 or self.changing or self.own_dirty_counts:
            return False
        iatts = [self.copies[child].iatt for child in self.readable]
        if not iatts[0].is_file:
            return False
        if any(iatt.size != iatts[0].size for iatt in iatts):
            return True
        if not shared or iatts[0].size > QUICK_BYTES_MAX:
            return False
        times = [self.copies[child].iatt.mtime_ns for child in self.readable if child in shared]
        return bool(times) and max(iatt.mtime_ns for iatt in iatts) - min(times) > SAME_TIME_NS

    @property
    def in_doubt(self) -> frozenset[int]:
        """See `InodeState.in_doubt`."""
        if not self.changing or not self.may_change:
            return NO_REPLICAS
        of_each = zip(*(copy.record.pending for copy in self.copies.values()), strict=True)
        return frozenset(child for child, blame in enumerate(of_each) if not any(each[Kind.ENTRY] for each in blame))

    @property
    def split(self) -> bool:
        """Whether even a readable copy is blamed for entries, as when each replica lacks entries that another has."""
        return any(copy.record.pending[child][Kind.ENTRY] for copy in self.copies.values() for child in self.readable)


@define(eq=False)
class Replicas:
    """The replicas of an afr, identified by child index, and the cached state of their objects."""

    name: str
    """The afr's name."""
    children: Sequence[Translator]
    quorum: Quorum
    keys: Keys
    """The xattr keys. `keys.pending` lists the children first, then the replicas missing from the spec."""
    owner_salt: bytes
    """The prefix of all this client's lock owners, which distinguishes them from other clients'."""

    index: dict[Translator, int] = field(init=False)
    order: Sequence[int] = field(init=False)
    """The children as all clients must rank them: to wait for locks, to break a tie, and to choose arbiters."""
    members: Members = field(init=False)
    up: set[int] = field(init=False)
    """`members.online`, which only `Members.refresh` changes."""
    resyncing: set[int] = field(init=False)
    """`members.resyncing`, likewise."""
    epoch: int = field(init=False, default=0)
    """The membership epoch, incremented when a child comes or goes. Cached object state is valid for one epoch."""
    _permit_epoch: int = field(init=False, default=0)
    moment: int = field(init=False, default=0)
    """A sequence number of the changes that a replica missed or may have missed.

    An inspection that started at a lower number does not reflect the change.
    """
    expired_at: int = field(init=False, default=0)
    """The `moment` of the last `expire_all`. Reads do not rely on an inspection that started earlier."""
    locked_at: int = field(init=False, default=0)
    """The `moment` when an application last got a lock. Its next read of each file first settles unknown outcomes."""
    inodes: Inodes[InodeState] = field(init=False, factory=lambda: Inodes(InodeState))
    forgotten: frozenset[int] = field(init=False, default=NO_REPLICAS)
    """Replicas missing from the spec that the operator has permanently removed since this process started."""
    outsiders: frozenset[int] = field(init=False, default=NO_REPLICAS)
    """The children of a strict mirror that are not its members. They count as offline, but miss no change."""
    uncompared: set[Gfid] = field(init=False, factory=set)
    """Files that were replaced out of band on one replica, or placed on several.

    A heal or lookup has given their copies one gfid but has not yet compared them.
    """
    unverified: dict[Gfid, int] = field(init=False, factory=dict)
    """The sizes of the files that were seen with `Changelog.unverified`. Each is compared before it is changed."""
    host_owned: dict[int, HostOwned] = field(init=False, factory=dict)
    """What the last probe of each child reported about its root."""
    unsynced: UnsyncedWrites = field(init=False)
    _owners: Iterator[int] = field(init=False, factory=lambda: itertools.count(1))

    def __attrs_post_init__(self) -> None:
        self.index = {child: number for number, child in enumerate(self.children)}
        self.order = tuple(range(len(self.children)))
        self.members = Members([child.name for child in self.children], self.name)
        self.up, self.resyncing = self.members.online, self.members.resyncing
        self.unsynced = UnsyncedWrites(self.inodes.is_pinned)

    # --- replicas ----------------------------------------------------------------------------------------------------

    @property
    def all_online(self) -> bool:
        """Whether every child is online. Replicas that are missing from the spec do not count."""
        return len(self.up) == len(self.children)

    def set_survivor(self, survivor: int | None) -> None:
        self.quorum = attrs.evolve(self.quorum, survivor=survivor)
        self.epoch += 1
        self._permit_epoch = 0 if survivor is None else self.epoch

    def predates_permit(self, epoch: int) -> bool:
        """Rule P4: return whether the survivor may have been stale when it replied to a request of this epoch."""
        return epoch < self._permit_epoch

    def in_order(self, children: Iterable[int]) -> list[int]:
        return sorted(children, key=self.order.index)

    def before(self, child: int, among: Collection[int]) -> list[int]:
        return [each for each in self.order[: self.order.index(child)] if each in among]

    def after(self, child: int, among: Collection[int]) -> list[int]:
        return [each for each in self.order[self.order.index(child) + 1 :] if each in among]

    @property
    def ordered_keys(self) -> tuple[str, ...]:
        """The pending keys in `order`, followed by those of the replicas that are missing from the spec."""
        pending = self.keys.pending
        return *(pending[child] for child in self.order), *pending[len(self.children) :]

    def children_up(self) -> list[Translator]:
        if self.all_online:
            return [*self.children]
        return [self.children[child] for child in sorted(self.up)]

    def first_up(self) -> Translator:
        """Return the first online child. Raise ENOTCONN if there is none."""
        if not self.up:
            raise fail(errno.ENOTCONN, f"{self.name}: no replica is online")
        return self.children[min(self.up)]

    def node(self, child: int) -> Translator:
        return self.children[child]

    def root(self, child: int, call: Call | None = None) -> superblock.Root:
        """Return access to a replica's superblock."""
        return superblock.Root(self.children[child], call or self.own_call(), self.keys.afr)

    def online_roots(self) -> list[superblock.Root]:
        return [self.root(child) for child in sorted(self.up)]

    def standings(self, replica: int, on: Iterable[int]) -> set[Standing]:
        """Return what the roots of these children recorded about a replica at their last probe."""
        roots = filter(None, (self.members[child].superblock for child in on))
        return {standing(root, replica, self.keys.pending[replica]) for root in roots}

    @property
    def departures(self) -> list[int]:
        """A snapshot of `Member.departures`. A replica whose number has changed since has lost its locks and fds."""
        return [member.departures for member in self.members]

    @property
    def left_out(self) -> frozenset[int]:
        """Members of this afr that are missing from the spec. They miss every change."""
        return frozenset(range(len(self.children), len(self.keys.pending))) - self.forgotten

    def name_of(self, copy: int) -> str:
        if copy < len(self.children):
            return self.children[copy].name
        return self.keys.pending[copy].removeprefix("trusted.afr.")

    @property
    def names(self) -> list[str]:
        """The names of all replicas, with those missing from the spec last."""
        return [self.name_of(copy) for copy in range(len(self.keys.pending))]

    def quorum_reply[R](self, outcomes: Sequence[Outcome[R]]) -> R:
        """Return the first successful reply if a quorum succeeded; otherwise raise the combined error."""
        replies = {self.index[o.child]: o.value for o in outcomes if o.value is not None}
        if not self.quorum.met(replies):
            raise combined_error(outcomes)
        return replies[min(replies)]

    # --- cached object state -----------------------------------------------------------------------------------------

    def cached(self, gfid: Gfid) -> InodeState | None:
        """Return the state of an object if a read may rely on it, and None if the object must be inspected first."""
        state = self.inodes.known(gfid)
        if state is None or state.epoch != self.epoch or state.inspected_at < self.expired_at:
            return None
        return state

    def known_readable(self, gfid: Gfid) -> frozenset[int]:
        """Return the replicas known to have a good copy. Empty if the object must be inspected first."""
        state = self.cached(gfid)
        return NO_REPLICAS if state is None else state.readable

    def last_readable(self, gfid: Gfid) -> frozenset[int]:
        """Return the replicas that were good at the last inspection, even if the object was dirty then.

        A stale copy may have been healed since, so this is not sufficient for the next read.
        """
        state = self.inodes.known(gfid)
        valid = state is not None and state.epoch in (self.epoch, NO_EPOCH)
        return state.readable if state is not None and valid else frozenset()

    def last_stale(self, gfid: Gfid) -> set[int]:
        """Return the online replicas that were stale, or lacked the object, at the last inspection."""
        return self.up - (self.last_readable(gfid) or self.up)

    def may_hold_removed(self, directory: Gfid) -> bool:
        """Return whether even a good replica of a directory may have entries that the volume has removed.

        That is so if all replicas are blamed, or if the others had removed the directory itself.
        """
        state = self.inodes.known(directory)
        return state is not None and (state.split or bool(state.readable and self.up - state.readable))

    def file_arbiters(self, gfid: Gfid) -> frozenset[int]:
        """Return the object's arbiters, as far as this client knows."""
        state = self.inodes.known(gfid)
        return NO_REPLICAS if state is None else state.file_arbiters

    def all_good(self, gfid: Gfid) -> bool:
        """Return whether all online replicas are known to be current and no comparison is pending."""
        state = None if gfid in self.unverified else self.inodes.known(gfid)
        return state is not None and state.epoch == self.epoch and self._are_all(state)

    def last_all_good(self, gfid: Gfid) -> bool:
        """Return whether all online replicas were current at the last inspection (see `last_readable`)."""
        state = self.inodes.known(gfid)
        return state is not None and state.epoch in (self.epoch, NO_EPOCH) and self._are_all(state)

    def _are_all(self, state: InodeState) -> bool:
        return (state.readable | state.witnesses if state.witnesses else state.readable) == self.up

    def missed(self, gfid: Gfid, children: Collection[int]) -> None:
        """Stop reading from replicas that just missed a change. If none is left, the next read inspects all."""
        if children:
            state = self._changed(gfid)
            state.readable -= frozenset(children)
            state.witnesses -= frozenset(children)
            if not state.readable:
                state.epoch = NO_EPOCH

    def missed_removal(self, gfid: Gfid, children: frozenset[int]) -> None:
        """Note that replicas missed the removal of a name. The next read checks whether it was the object's last."""
        state = self.inodes[gfid]
        state.missed_removal |= children
        state.named_in = NO_EPOCH
        if children & self.up:
            self.expire(gfid)

    def invalidate(self, gfid: Gfid) -> None:
        """Force an inspection before the next read, as after a change with an unknown outcome."""
        self._changed(gfid).epoch = NO_EPOCH

    def expire(self, gfid: Gfid) -> None:
        """Force an inspection before the next read, because a replica may have missed another client's change.

        Unlike `invalidate`, this does not slow down changes, whose pre-op reads the blame anyway.
        """
        self._changed(gfid).inspected_at = -1

    def expire_all(self) -> None:
        """Like `expire`, for every object."""
        self.moment += 1
        self.expired_at = self.moment

    def lock_granted(self) -> None:
        self.moment += 1
        self.locked_at = self.moment

    def _changed(self, gfid: Gfid) -> InodeState:
        state = self.inodes[gfid]
        self.moment += 1
        state.changed_at = self.moment
        return state

    # --- internal calls ----------------------------------------------------------------------------------------------

    def new_lock_owner(self) -> bytes:
        """Return a lock owner that is unique across this and other processes."""
        return self.owner_salt + next(self._owners).to_bytes(8, "big")

    def own_call(self) -> Call:
        """Return a new internal call, as opposed to one made for an application."""
        return Call(pid=HEALER_PID, lk_owner=self.new_lock_owner())


# --- logging of offline replicas --------------------------------------------------------------------------------------
# One line is logged each time a replica goes offline or returns.
#
# A process that keeps a mirror open continues on the remaining replicas and would otherwise not notice. Replicas that
# are already offline when the mirror is opened are reported by the code that opens it. Each log record carries
# structured facts (see `volgraph.daemon.events`).

log = get_logger("afr")


class OfflineLog:
    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self._logged: dict[int, bool] = {}
        """The replicas whose return is to be logged, each with whether its absence was."""
        self._closed = False

    def child_down(self, child: int, reason: str) -> None:
        """Record that a child went down, and log it if it was active."""
        if not self._closed:
            self._logged.setdefault(child, False)
            if child in self._replicas.members.active:
                self._log_offline("went offline", child, reason or "down")

    def log_missing(self, kept_out: Collection[str], why: Callable[[str], str]) -> None:
        """Log the replicas that are offline when the mirror is opened. `why` maps a child's name to the reason.

        Rejected replicas (`kept_out`) are reported elsewhere, with the command that accepts them.
        """
        members = self._replicas.members
        for member in members:
            is_unlogged = member.index not in members.active and not self._logged.setdefault(member.index, False)
            if is_unlogged and member.name not in kept_out:
                self._log_offline("is offline", member.index, why(member.name))

    def log_returns(self, active: Collection[int]) -> None:
        """Log the return of those among the `active` replicas that were offline."""
        for child in sorted(self._logged.keys() & active):
            what = "is back online" if self._logged.pop(child) else "is online"
            mirror, replica = self._replicas.name, self._replicas.name_of(child)
            facts = {"event": "back", "mirror": mirror, "copy": replica}
            log.warning("%s: replica %s %s", mirror, replica, what, extra={"facts": facts})

    def close(self) -> None:
        """Stop logging departures, because the graph is shutting down."""
        self._closed = True

    def _log_offline(self, what: str, child: int, reason: str) -> None:
        mirror, replica = self._replicas.name, self._replicas.name_of(child)
        facts = {"event": "lost", "mirror": mirror, "copy": replica, "reason": reason}
        log.warning("%s: replica %s %s: %s", mirror, replica, what, reason, extra={"facts": facts})
        self._logged[child] = True


# --- suspect replicas -------------------------------------------------------------------------------------------------
# A replica is suspect if its brick was in use when the host lost power.
#
# Anything not fsynced may be lost there, including changelog counters. A brick reports that it is suspect when its root
# is looked up. There are three cases:
#
# - Another replica is trusted. Reads and heals use only trusted replicas. A full heal copies everything from them to
#   the suspect ones without comparing, and then tells those bricks that they are trusted again.
# - All online replicas are suspect. The changelog alone decides which copies are good. A full heal first compares the
#   copies and records blame for what differs.
# - Suspect replicas may have acknowledged a change without any trusted one. This afr then reports itself as suspect to
#   an afr above (`decisive`). An afr behind a server cannot know when that one will connect, so it trusts its bricks
#   once they are equal, and stays suspect to the afr above through a key on their roots (`Superblock.suspect`).
#
# The same key is set when the operator abandons a replica that may have acknowledged a change without the remaining
# ones.
#
# A suspect replica is not blamed on disk for everything, since it reports its own state. Such blame would be harmful
# if the trusted replicas went offline and it continued alone: it would blame them for its new changes while they blamed
# it for everything, which is split-brain.

SUSPECT, UNRECONCILED = 1, 2
"""The values of `SUSPECT_KEY` in a reply. `UNRECONCILED` means that the afr's replicas may still differ."""


class SuspectReplicas:
    """The suspect replicas of an afr, according to their last replies."""

    def __init__(self, replicas: Replicas) -> None:
        self._replicas = replicas
        self.children = replicas.members.suspects
        self.rebuilding: set[int] = set()
        """The suspect replicas to which the current full heal is copying everything."""
        self.rebuilt: set[int] = set()
        """The suspect replicas that a full heal has completely repaired since they last came up."""
        self.alerts = 0
        """The number of times that this afr has become suspect to an afr above."""

    @property
    def key(self) -> str:
        """The key that a lookup of the root must request for `shown`."""
        return self._replicas.keys.suspect

    def learn(self, child: int, suspect: bool, awaited: frozenset[bytes] = frozenset()) -> bool:
        """Record whether a child reports itself as suspect, and whose marks it awaits. Return whether that changed."""
        member = self._replicas.members[child]
        if (suspect, awaited) == (member.suspect, member.awaited):
            return False
        self._replicas.epoch += 1
        member.suspect, member.awaited = suspect, awaited
        self._replicas.members.refresh()
        self.rebuilt.discard(child)
        return True

    def child_down(self, child: int) -> None:
        """Handle a child going down. It may lose power again, and with it whatever a heal copied to it."""
        self.rebuilding.discard(child)
        self.rebuilt.discard(child)

    @property
    def decisive(self) -> bool:
        """Whether the suspect and the offline replicas together form a quorum.

        They may then have acknowledged, and lost, a change that no trusted replica saw. No replica can tell, so this
        afr counts as suspect to an afr above.
        """
        replicas = self._replicas
        trusted = replicas.up - self.children
        return bool(self.children) and replicas.quorum.met(set(range(len(replicas.children))) - trusted)

    async def report_to_mirror_above(self, bricks: Bricks, children: Collection[int]) -> None:
        """Set `Superblock.suspect` on the roots of these children. Raises the error of a child that cannot store it."""
        for child in sorted(children):
            await bricks.root(child).store(suspect=True, sync=True)
        self.alerts += 1

    def shown(self, xdata: Xdata | None) -> Xdata | None:
        """Adjust the xdata of a root lookup to report the state of this whole afr, not of the replying child."""
        if xdata and VERIFIER_KEY in xdata:
            xdata = {**xdata, VERIFIER_KEY: self._replicas.unsynced.verifiers(range(len(self._replicas.children)))}
        if self.decisive or self.key in (xdata or {}):
            return {**(xdata or {}), SUSPECT_KEY: SUSPECT if self.children <= self.rebuilt else UNRECONCILED}
        if xdata is None or SUSPECT_KEY not in xdata:
            return xdata
        return {name: value for name, value in xdata.items() if name != SUSPECT_KEY}

    def prefer_trusted(self, copies: Collection[int]) -> frozenset[int]:
        """Return the trusted replicas among some good ones, or all of them if none is trusted."""
        return frozenset(copies) - self.children or frozenset(copies)

    def readable(self, copies: Mapping[int, Copy]) -> frozenset[int]:
        """Return the copies of an object that may be read.

        A suspect copy qualifies only if there is no trusted copy, or if it blames all trusted copies and so has
        something they lack.
        """
        good = readable(copies)
        if good.isdisjoint(self.children):
            return good
        trusted = copies.keys() - self.children - file_arbiters(copies)
        return good - self.children or frozenset(
            child for child in good if _blames_all(copies[child], trusted, contents_of(copies[child].iatt))
        )

    def silent(self, directory: Mapping[int, Copy]) -> frozenset[int]:
        """Return the suspect replicas that have no vote on a directory's entries, given the directory's copies.

        On such a replica, removed entries may have reappeared and new ones may be lost. It keeps its vote if:

        - there is no complete trusted copy, or
        - it blames all trusted copies for entries, and so has some that they lack.
        """
        trusted = directory.keys() - self.children - self._replicas.resyncing
        if not self.children or not trusted:
            return frozenset()
        names = (Kind.ENTRY,)
        return frozenset(
            child
            for child in self.children
            if child not in directory or not _blames_all(directory[child], trusted, names)
        )

    def holds(self, child: int, iatt: Iatt, pre_image: PreImage, ahead_ns: int = 0) -> bool:
        """Return whether a replica's copy matches the pre-image, or an earlier state if the replica is suspect.

        See `PreImage.is_still` for `ahead_ns`.
        """
        return (pre_image.is_no_newer if child in self.children else pre_image.is_still)(iatt, ahead_ns)

    def as_if_blamed(self, copies: Mapping[int, Copy], kind: Kind) -> Mapping[int, Copy]:
        """Return the copies with in-memory blame of each suspect replica by each trusted one.

        A trusted copy that the suspect one blames gets no such blame, because it may have missed changes that the
        suspect one holds.
        """
        suspects, trusted = copies.keys() & self.children, copies.keys() - self.children
        if kind is Kind.DATA:
            trusted -= file_arbiters(copies)
        as_if = dict(copies)
        if not suspects:
            return as_if
        for witness in trusted:
            pending = list(copies[witness].record.pending)
            for suspect in suspects:
                if not copies[suspect].record.pending[witness][kind]:
                    pending[suspect] = added(pending[suspect], one_miss(kind))
            record = attrs.evolve(copies[witness].record, pending=pending)
            as_if[witness] = Copy(copies[witness].iatt, record)
        return as_if


def _blames_all(copy: Copy, others: Collection[int], kinds: Sequence[Kind]) -> bool:
    return all(copy.record.blames(other, kinds) for other in others)


# --- outdated replicas ------------------------------------------------------------------------------------------------
# What a replica missed while offline is recorded only on the others. If they go offline and the outdated replica
# returns, it cannot know that it is stale. The client would read old contents of a file it has just written, and its
# next write would cause split-brain.
#
# The client therefore remembers which replicas have the missed changes until the outdated one is healed, and uses it
# only alongside one of them. This is unnecessary if any two quorums overlap. Another client may do the heal; until this
# client detects that, `status` reports the replica as not in use by all clients.
#
# A client that starts with one of two local disks also adopts the blame it finds there (`remember_blamed_copy`).

type Need = tuple[int, frozenset[int]]
"""An outdated replica, and the replicas that have all the changes it missed."""


class OutdatedReplicas:
    """Maintains `Member.needs`."""

    def __init__(self, replicas: Replicas, ends_with_heal: bool, changed: Callable[[], None]) -> None:
        self._members = replicas.members
        self._changed = changed
        """Called when `children` may have changed."""
        self._remembers = ends_with_heal and not replicas.quorum.overlaps
        """False without a self-heal daemon, since this client would not learn that a replica is current again."""
        self._sequence = 0
        self.is_watched = False
        """Whether the replicas are being polled to detect a heal by another client."""

    def missed(self, children: Collection[int], newer: frozenset[int]) -> None:
        """Record a change that `children` missed and the replicas `newer` applied."""
        if self._remembers:
            self._sequence += 1
            outdated = [member for member in self._members if member.index in children]
            is_news = any(newer not in member.needs for member in outdated)
            for member in outdated:
                member.needs[newer] = self._sequence
            if is_news:
                self._changed()

    @property
    def children(self) -> frozenset[int]:
        """The outdated replicas."""
        return self._members.where(lambda member: member.needs)

    def newer_than(self, child: int) -> frozenset[int]:
        """Return the replicas that have the changes that this one missed."""
        return NO_REPLICAS.union(*self._members[child].needs)

    def being_healed(self) -> Mapping[Need, tuple[int, ...]]:
        """Return a snapshot of what a full heal could repair now, to be passed to `healed` afterwards."""
        up = self._members.online
        needs = [(child, newer) for child in sorted(up) for newer in self._members[child].needs if newer & up]
        return {need: self._token(*need) for need in needs}

    def healed(self, before: Mapping[Need, tuple[int, ...]], report: HealReport) -> None:
        """Drop what a full heal repaired. A replica that disconnected or missed more meanwhile stays outdated."""
        left = [item.blamed for item in (*report.pending, *report.failed) if not item.damaged]
        for (child, newer), token in before.items():
            member = self._members[child]
            is_unchanged = newer in member.needs and self._token(child, newer) == token
            if is_unchanged and all(blamed and member.name not in blamed for blamed in left):
                del member.needs[newer]
                self._changed()

    def abandon(self, child: int) -> None:
        """Stop waiting for changes held by a replica that the operator has replaced or removed."""
        for member in self._members:
            member.needs = {newer: sequence for newer, sequence in member.needs.items() if child not in newer}
        self._changed()

    def _token(self, child: int, newer: frozenset[int]) -> tuple[int, ...]:
        """Return a value that changes when a replica involved disconnects or another change is missed."""
        members = self._members
        return members[child].needs[newer], *(members[each].departures for each in (child, *sorted(newer)))


# --- clock skew -------------------------------------------------------------------------------------------------------
# Each replica timestamps writes with its own clock. Without a correction, a wrong clock would make every file look
# edited out of band.


@define(eq=False)
class Clocks:
    _replicas: Replicas
    _suspects: SuspectReplicas
    _clock: Clock
    _ahead: dict[int, tuple[object, frozenset[int]]] = field(factory=dict)
    """By child: the state in which its clocks were read, and their offsets from ours in ns.

    A child that is a cluster has several bricks, any of which may hold the file.
    """

    async def is_still(self, child: int, iatt: Iatt, pre_image: PreImage) -> bool:
        """Return whether a copy still matches the pre-image, or an earlier state if the replica is suspect.

        The journaled mtime may come from another replica's clock.
        """
        for each in pre_image.each:
            if await self._is_still(child, iatt, each):
                return True
        return False

    async def _is_still(self, child: int, iatt: Iatt, pre_image: PreImage) -> bool:
        if self._suspects.holds(child, iatt, pre_image):
            return True
        sized = iatt.size in [size for size, _ in pre_image.states] or child in self._suspects.children
        if pre_image.gfid != iatt.gfid or not sized:
            return False
        own = await self.clock_offsets(child)
        for other in sorted(self._replicas.up - {child}):
            differences = {mine - its for mine, its in product(own, await self.clock_offsets(other))}
            if any(self._suspects.holds(child, iatt, pre_image, ahead_ns) for ahead_ns in differences):
                return True
        return False

    async def time_on(self, child: int) -> int:
        """Return the current time on the child's bricks in ns; the earliest if they differ."""
        return self._clock.time_ns() + min(await self.clock_offsets(child), default=0)

    async def clock_offsets(self, child: int) -> frozenset[int]:
        """Return how many ns each of the child's brick clocks is ahead of ours. Empty if no brick is reachable."""
        node = self._replicas.children[child]
        now = self._replicas.epoch, [disk.state for disk in copies_below(node)]
        when, ahead = self._ahead.get(child, (None, frozenset[int]()))
        if when != now or not ahead:  # a failed query is repeated
            ahead = await clocks_below(node)
            self._ahead[child] = now, ahead
        return ahead
