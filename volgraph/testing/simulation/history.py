"""The record of a simulated cluster run, and the invariants that it must satisfy.

A `History` holds what the clients observed and the final state of the bricks. `violations` lists every invariant that
it violates.
"""

import math
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any

import attrs

from volgraph.graph import Gfid

from ..sweeps import invariants
from ..sweeps.invariants import Image, Majority, Marks, Trial, explained
from . import linearizability
from .failover import failed_fops
from .filesystem import FopRecord, anomalies
from .linearizability import Operation
from .plan import AFR, BRICK, UNDONE_BY, UNIFY, Do, Fault, Go, Tree, Workload, undone_at

# --- what a power loss may do without violating a guarantee -----------------------------------------------------------
# It may undo an operation that was acknowledged but not fsynced, once fewer than a quorum of the bricks that applied
# the operation have kept their power. It may cause split-brain if it hits the last replica that was known to be good.
#
# The fault plan determines which bricks applied an operation. A brick does not count if it was affected by a fault at
# the time, or might not have been healed yet.

HEALED_SECONDS = 20.0
"""The time after the last fault by which every brick has reconnected and been healed."""
SILENT_SECONDS = 60.0
"""The timeout of a silent connection. Until it expires, the brick misses changes."""


@attrs.frozen
class Outage:
    """An interval from `start` to `end` during which the brick may miss changes."""

    brick: str
    start: float
    end: float


def holds(tree: Tree, bricks: Collection[str]) -> bool:
    """Return whether these bricks are enough to hold everything that the tree guarantees to keep.

    An afr whose quorums do not overlap needs all its children: it stays available with those that lack the change. So
    does a strict pair, because the ticket may be spent on either replica.
    """
    if tree.type == BRICK:
        return tree.name in bricks
    held = [number for number, child in enumerate(tree.children) if holds(child, bricks)]
    if (quorum := tree._fixed_quorum) is not None and quorum.overlaps:
        return quorum.met(held)
    return len(held) == len(tree.children) and (tree.namespace is None or holds(tree.namespace, bricks))


def outages(faults: Iterable[Fault]) -> list[Outage]:
    """Return the intervals in which each brick may miss changes.

    A heal waits for all bricks, so one brick's interval lasts until all of them have recovered.
    """
    found: list[Outage] = []
    ordered = sorted(faults, key=lambda fault: fault.when)
    for fault in ordered:
        if fault.what in UNDONE_BY:
            found.append(Outage(fault.brick, fault.when, undone_at(fault, ordered)))
        elif fault.what in (Go.CUT, Go.BLACK_HOLE):
            silent = SILENT_SECONDS if fault.what is Go.BLACK_HOLE else 0.0
            found.append(Outage(fault.brick, fault.when, fault.when + silent))
        elif fault.what in (Go.FREEZE, Go.LATE_REPLIES):
            found.append(Outage(fault.brick, fault.when, fault.when + 2 * fault.seconds))
        elif fault.what is Go.ROLLBACK:  # the brick may be quarantined until the final heal
            found.append(Outage(fault.brick, fault.when, math.inf))
        elif fault.what is Go.HOLD_HEALER:
            found.append(Outage(fault.brick, fault.when, fault.when + fault.seconds))
    healed = [attrs.evolve(outage, end=outage.end + HEALED_SECONDS) for outage in found]
    return [attrs.evolve(outage, end=_recovery_time(outage, healed)) for outage in healed]


def _recovery_time(outage: Outage, others: Sequence[Outage]) -> float:
    end = outage.end
    while True:
        later = max((each.end for each in others if each.start <= end), default=end)
        if later <= end:
            return end
        end = later


@attrs.define
class Losses:
    """The power losses of one fault plan on one tree."""

    tree: Tree
    faults: Sequence[Fault]
    outages: list[Outage] = attrs.field(init=False)
    _running: Tree = attrs.field(init=False)
    """The tree as its translators see it."""

    def __attrs_post_init__(self) -> None:
        self._running = self.tree._flattened()._without_sites()
        servers = self.tree.servers()
        self.outages = [
            attrs.evolve(outage, brick=brick)
            for outage in outages(self.faults)
            for brick in servers[outage.brick].bricks()  # a fault of a served node affects all bricks below it
        ]

    def undo_from(self, called: float, returned: float, synced: float, is_write: bool = False) -> float:
        """Return the time from which an acknowledged operation may be undone, or infinity if it never may.

        `synced` is when an fsync that covers the operation was acknowledged. A later power loss undoes nothing.
        """
        whole = set(self.tree.bricks())
        whole -= {outage.brick for outage in self.outages if outage.start <= returned and called <= outage.end}
        for fault in sorted(self.faults, key=lambda fault: fault.when):
            if (fault.drops_cache if is_write else fault.loses_power) and called <= fault.when < synced:
                whole.discard(fault.brick)
                if not holds(self._running, whole):
                    return fault.when
        return math.inf

    def may_split(self, mirror: Tree) -> bool:
        """Return whether the replicas of this afr over bricks may end up in split-brain.

        That is allowed only if one replica lost power while all the others may have been missing changes, since it may
        have been the only unblamed one.
        """
        copies = {child.name for child in mirror.children}
        return any(
            copies - {fault.brick} <= {each.brick for each in self.outages if each.start <= fault.when <= each.end}
            for fault in self.faults
            if fault.loses_power and fault.brick in copies
        )


# --- the record of a run ----------------------------------------------------------------------------------------------

SECONDS_MAX = 300.0
"""The time limit for an operation under any faults. The connect, ping and lock timeouts add up to less."""
KILLED = "killed"
"""The error of an operation whose client was killed before the reply arrived."""
HEALER = "healer"
"""The name of the client that heals at the end and then reads everything."""


@attrs.define
class Event:
    """One client operation.

    `gfid` identifies its object, if known. `error` is the name of the errno, or "". `value` is the data written or
    read. `returned` is infinite if the operation never completed.
    """

    client: str
    do: Do
    name: bytes
    called: float
    block: int = 0
    target: bytes = b""
    returned: float = math.inf
    gfid: Gfid | None = None
    value: bytes | None = None
    error: str = ""
    tried: bool = False
    """Whether the modifying fop itself was sent. If not, the change certainly did not happen."""
    hold: float = 0.0
    """For a change that ends with an fsync, the seconds between the two."""
    mtime_ns: int = 0
    """The mtime that the lookup of `name` returned."""

    @property
    def acked(self) -> bool:
        return not self.error and self.returned < math.inf

    def __str__(self) -> str:
        about = {Do.READ: f"[{self.block}]", Do.WRITE: f"[{self.block}]", Do.RENAME: f" to {self.target.decode()}"}
        outcome = self.error or (f"ok {self.value!r}" if self.do in (Do.READ, Do.WRITE) else "ok")
        return (
            f"{self.called:.6f}..{self.returned:.6f} {self.client} {self.do.value} {self.name.decode()}"
            f"{about.get(self.do, '')}: {outcome}"
        )


@attrs.frozen
class BrickState:
    """The state of one brick after all clients have disconnected and before the heal.

    `unlisted` holds the objects that have nonzero changelog counters but are in no heal index.
    """

    locks: int = 0
    open_fds: int = 0
    image: Image = attrs.field(factory=dict)
    marks: Marks = attrs.field(factory=dict)
    unlisted: frozenset[Gfid] = frozenset()
    parked: frozenset[Gfid] = frozenset()
    needs_heal: bool = False
    """Whether the brick is suspect, or lists anything in a heal index."""


@attrs.define
class History:
    """The record of one run. `images` and `marks` are the bricks' final state, after the faults and the heal."""

    seed: int
    backend: str
    tree: Tree
    workload: Workload
    faults: Sequence[Fault]
    events: list[Event] = attrs.field(factory=list)
    happened: Counter[str] = attrs.field(factory=Counter)
    """For each kind of fault, how many times it hit a running process."""
    left: Mapping[str, BrickState] = attrs.field(factory=dict)
    """The state before the heal, by brick name."""
    heal_left: str = ""
    """Why the final heal left something unhealed, other than split-brain, or ""."""
    split: Mapping[str, frozenset[Gfid]] = attrs.field(factory=dict)
    """For each afr, the objects that it left in split-brain, and those whose heal is blocked by them."""
    images: Mapping[str, Image] = attrs.field(factory=dict)
    marks: Mapping[str, Marks] = attrs.field(factory=dict)
    trace: str = ""
    steps: int = 0
    seconds: float = 0.0
    cluster_type: type[Any] | None = attrs.field(default=None, kw_only=True)
    """The class that ran the plan. None means `Cluster`."""
    linearizable: bool = attrs.field(default=False, kw_only=True)
    """Whether the run is checked for linearizability. It then has `fops` instead of `events`."""
    progress: bool = attrs.field(default=False, kw_only=True)
    """Whether the run is also checked for calls that fail although their client reaches a majority."""
    injected: Sequence[Fault] = attrs.field(default=(), kw_only=True)
    """The faults, with the times at which they struck."""
    fops: list[FopRecord] = attrs.field(factory=list, kw_only=True)
    power_losses: Sequence[float] = attrs.field(default=(), kw_only=True)
    """The times at which bricks lost power."""
    parked: Mapping[str, frozenset[Gfid]] = attrs.field(factory=dict, kw_only=True)
    """For each brick, the objects without a name that it still stores after the heal."""
    _losses: Losses | None = None

    @property
    def losses(self) -> Losses:
        if self._losses is None:
            self._losses = Losses(self.tree, self.faults)
        return self._losses

    def undo_from(self, event: Event) -> float:
        """Return the time from which a power loss may have undone an acknowledged change, or infinity."""
        if event.hold and event.acked:
            return math.inf
        return self.losses.undo_from(event.called, event.returned, self._synced(event), event.do is Do.WRITE)

    def _synced(self, event: Event) -> float:
        """Return when the first fsync that started after the change was acknowledged, or infinity.

        For a write, only an fsync of the same file counts.
        """
        return min(
            (
                each.returned
                for each in self.events
                if each.do is Do.SYNC
                and each.acked
                and each.called >= event.returned
                and (event.do is not Do.WRITE or each.gfid == event.gfid)
            ),
            default=math.inf,
        )

    def __str__(self) -> str:
        """Format the plan, which suffices to reproduce the run, followed by the operations in order."""
        lines = [f"seed {self.seed} on {self.backend}: {self.tree}", f"trace {self.trace}"]
        for number, steps in enumerate(self.workload):
            lines.append(f"client-{number}: " + "; ".join(map(str, steps)))
        lines.append("faults: " + ("; ".join(map(str, self.faults)) or "none"))
        return "\n".join([*lines, *map(str, sorted(self.events, key=lambda event: event.called)), *map(str, self.fops)])


@attrs.frozen
class Violation:
    invariant: str
    message: str

    def __str__(self) -> str:
        return f"{self.invariant}: {self.message}"


def failure_report(history: History) -> str:
    """Return the violations of a run with its seed, its plan and all its operations, or "" if there are none."""
    found = find_violations(history)
    meanings = explained(each.invariant for each in found)
    return "\n".join([*map(str, found), *meanings, "", str(history)]) if found else ""


def violations(history: History) -> list[str]:
    """Return every invariant violation of a run, each in the form "invariant: message"."""
    return [*map(str, find_violations(history))]


def find_violations(history: History) -> list[Violation]:
    checks = {
        "acked-writes-kept": (writes_stay_readable,),
        "no-stale-reads": (blocks_are_linearizable, names_are_current, fops_are_linearizable),
        "sound-blame": (no_brick_blames_itself,),
        "differences-recorded": (differences_are_marked,),
        "heal-converges": (copies_are_equal, everything_is_readable),
        "no-resurrection": (nothing_reappears,),
        "unique-gfids": (objects_are_in_one_place,),
        "unify-placement": (files_are_in_one_place,),
        "sound-locks": (no_lock_is_left,),
        "bounded-time": (everything_ends,),
        "majority-progress": (majority_serves_calls,),
        "no-leaked-fds": (no_fd_is_left,),
    }
    return [Violation(name, text) for name, each in checks.items() for check in each for text in check(history)]


# --- what clients observed -------------------------------------------------------------------------------------------


def fops_are_linearizable(history: History) -> Iterator[str]:
    """no-stale-reads: one sequential file system explains the results of all fops."""
    torn = any(fault.keep == "torn" or (fault.what is Go.SICK and not fault.code) for fault in history.faults)
    return anomalies(history.fops, history.power_losses, torn)


def majority_serves_calls(history: History) -> Iterator[str]:
    """majority-progress: with a reachable majority, a fop fails only in one of the listed cases."""
    if history.progress:
        for fop, exemption in failed_fops(history.tree, history.fops, history.injected):
            if exemption is None:
                yield f"failed although a majority was reachable: {fop}"


def everything_is_readable(history: History) -> Iterator[str]:
    """heal-converges: after the heal, no read fails."""
    return (f"failed after the heal: {fop}" for fop in history.fops if fop.client == HEALER and fop.error)


def writes_stay_readable(history: History) -> Iterator[str]:
    """acked-writes-kept: once all faults have ended, a custom replicator can read each file that it must have.

    For afr, heal-converges covers this by comparing the bricks.
    """
    if not history.tree.has_custom_replicator:
        return
    removals = [event for event in history.events if event.do in (Do.UNLINK, Do.RENAME) and event.tried]
    writes = [event for event in history.events if event.do is Do.WRITE and event.acked]
    kept = {
        (write.name, write.block): write
        for write in writes
        if history.undo_from(write) == math.inf and not any(_may_remove(each, write) for each in removals)
    }
    for read in history.events:
        is_absent = read.error == "ENOENT" and read.gfid is None  # `names_are_current` judges that
        has_failed = read.client == HEALER and read.do is Do.READ and read.error and not is_absent
        if has_failed and (write := kept.get((read.name, read.block))):
            yield f"a read fails with {read.error} although all bricks are back, after: {write}"


def _may_remove(removal: Event, write: Event) -> bool:
    return write.name in (removal.name, removal.target) and not (removal.acked and removal.returned < write.called)


def blocks_are_linearizable(history: History) -> Iterator[str]:
    """no-stale-reads: each block is a register, so an acknowledged value is read until it is overwritten.

    With strict reads, a failed write may still take effect at any later time, but only once, and then for all later
    readers.
    """
    for where, operations in registers(history):
        wrong = linearizability.zones(operations)
        if wrong:
            yield f"{where}: {wrong}"


def registers(history: History) -> Iterator[tuple[str, list[Operation]]]:
    """Yield the name and the operation history of each block of each file.

    A power loss may undo acknowledged writes. It splits the history into segments, and in the later segment the outcome
    of those writes is unknown. Reads that overlap the power loss are omitted. Without strict reads, so are reads of a
    failed write before the heal, because another replica may not have it. The same holds for a custom replicator,
    which may also keep an undone write on some replicas.
    """
    blocks: dict[tuple[Gfid, int], list[Event]] = {}
    for event in history.events:
        if event.gfid is not None and event.do in (Do.READ, Do.WRITE) and (event.acked or event.do is Do.WRITE):
            blocks.setdefault((event.gfid, event.block), []).append(event)
    written = {event.value for event in history.events if event.do is Do.WRITE and event.tried}
    for (gfid, block), events in blocks.items():
        is_conflict_copy = all(event.do is Do.READ and event.value in written for event in events)
        if not is_conflict_copy:
            for operations in _segments(history, events):
                yield f"block {block} of {gfid.text}", operations


def _segments(history: History, events: Sequence[Event]) -> Iterator[list[Operation]]:
    """Yield the operations on one block for each interval between the power losses that may undo a write."""
    writes = [event for event in events if event.do is Do.WRITE and event.tried]
    failed = {event.value for event in writes if not event.acked and not history.tree.reads_strictly}
    is_custom = history.tree.has_custom_replicator
    reads = [event for event in events if event.do is Do.READ and _is_binding(event, failed)]
    ends = sorted({history.undo_from(event) for event in writes} - {math.inf})
    for since, until in pairwise([-math.inf, *ends, math.inf]):
        binding = _without_uncertain(history, writes, reads, since) if is_custom else reads
        yield _segment(history, writes, binding, since, until)


def _without_uncertain(history: History, writes: Sequence[Event], reads: Sequence[Event], now: float) -> list[Event]:
    """Omit the reads of writes that have failed, or that a power loss may have undone by now."""
    uncertain = {write.value for write in writes if _effective_by(history, write, now) == linearizability.NEVER}
    return [read for read in reads if _is_binding(read, uncertain)]


def _segment(
    history: History, writes: Sequence[Event], reads: Sequence[Event], since: float, until: float
) -> list[Operation]:
    operations = [
        linearizability.write(event.value, event.called, _effective_by(history, event, since))
        for event in writes
        if event.called < until
    ]
    torn = [event for event in writes if history.undo_from(event) <= since or _is_short_write(history, event)]
    return operations + [
        linearizability.read(event.value, event.called, event.returned)
        for event in reads
        if since <= event.called and event.returned < until and not _torn(event, writes, torn)
    ]


def _is_binding(read: Event, failed: Collection[bytes | None]) -> bool:
    return read.client == HEALER or read.value not in failed


def _effective_by(history: History, write: Event, now: float) -> float:
    """Return the time by which a write has certainly taken effect, for a reader that starts after `now`."""
    return write.returned if write.acked and history.undo_from(write) > now else linearizability.NEVER


def _is_short_write(history: History, write: Event) -> bool:
    """Return whether the write failed while a disk was producing short writes."""
    sick = [fault for fault in history.faults if fault.what is Go.SICK and not fault.code]
    return not write.acked and any(
        fault.when <= write.returned and write.called <= undone_at(fault, history.faults) for fault in sick
    )


def _torn(read: Event, writes: Sequence[Event], undone: Sequence[Event]) -> bool:
    """Return whether the read saw a prefix of a torn write, followed by the rest of an older value."""
    seen = read.value or b""
    if read.value is None or any(write.value == seen for write in writes):
        return False
    older_values = [b"", bytes(len(seen)), *(write.value or b"" for write in writes)]
    return any(
        seen == (write.value or b"")[:at] + before[at : len(seen)]
        for write in undone
        for before in older_values
        for at in range(1, len(seen) + 1)
    )


def names_are_current(history: History) -> Iterator[str]:
    """no-stale-reads: a created entry is found until a client tries to remove it."""
    removals = [event for event in history.events if event.do in (Do.UNLINK, Do.RENAME) and event.tried]
    for made in history.events:
        if made.do is not Do.CREATE or not made.acked:
            continue
        for looked in history.events:
            absent = looked.do is Do.LOOKUP and looked.error == "ENOENT" and looked.name == made.name
            if not absent or looked.called <= made.returned or history.undo_from(made) <= looked.returned:
                continue
            if not any(
                made.name in (each.name, each.target) and made.called < each.returned and each.called < looked.returned
                for each in removals
            ):
                yield f"{looked.client} found no {made.name.decode()} at {looked.called:.6f}, created by: {made}"


def nothing_reappears(history: History) -> Iterator[str]:
    """no-resurrection: an object does not reappear under a removed name, unless a rename brought it back."""
    created = {event.gfid for event in history.events if event.do is Do.CREATE}
    for removed in history.events:
        if removed.do not in (Do.UNLINK, Do.RENAME) or not removed.acked or removed.gfid is None:
            continue
        if removed.name == removed.target:
            continue
        for seen in history.events:
            is_same = seen.gfid == removed.gfid or seen.gfid not in created  # a heal may give it a new gfid
            if not is_same or not _finds_name_after(seen, removed):
                continue
            if history.undo_from(removed) <= seen.returned:
                continue
            if not any(_may_restore(each, removed, seen) for each in history.events):
                yield f"{seen.client} saw {seen.name.decode()} at {seen.called:.6f}, removed by: {removed}"


def _may_restore(event: Event, removed: Event, seen: Event) -> bool:
    renames = event.do is Do.RENAME and event.target == removed.name
    creates = event.do is Do.CREATE and event.name == removed.name and seen.gfid != removed.gfid
    is_earlier = event.acked and event.returned <= removed.called
    return (renames or creates) and event.tried and not is_earlier and event.called < seen.returned


def _finds_name_after(seen: Event, removed: Event) -> bool:
    return (
        seen.do in (Do.LOOKUP, Do.READ) and seen.acked and seen.name == removed.name and seen.called > removed.returned
    )


def no_lock_is_left(history: History) -> Iterator[str]:
    """sound-locks: no lock outlives its owner's connection."""
    for name, left in sorted(history.left.items()):
        if left.locks:
            yield f"{left.locks} locks are left on {name}, although their owners have disconnected"


def no_fd_is_left(history: History) -> Iterator[str]:
    """no-leaked-fds: no open fd outlives the connection of the client that opened it."""
    for name, left in sorted(history.left.items()):
        if left.open_fds:
            yield f"{left.open_fds} fds are open on {name}, although their clients have disconnected"


def everything_ends(history: History) -> Iterator[str]:
    """bounded-time: every operation completes within a bounded virtual time."""
    events: list[Event | FopRecord] = [*history.events, *history.fops]
    for event in events:
        if event.returned - event.called > SECONDS_MAX:
            yield f"took too long: {event}"


# --- the bricks before the heal ---------------------------------------------------------------------------------------


def no_brick_blames_itself(history: History) -> Iterator[str]:
    """sound-blame: what a brick missed is recorded only on other bricks."""
    for mirror in _mirrors(history.tree):
        for name in {child.name for child in mirror.children} & history.left.keys():
            for gfid, counters in history.left[name].marks.items():
                if f"trusted.afr.{name}" in counters:
                    yield f"{name} blames itself for {gfid.text}"


def differences_are_marked(history: History) -> Iterator[str]:
    """differences-recorded: wherever replicas differ, the object has a pending counter and is in the heal index.

    The comparison skips any afr with a brick that lost power. What such a brick is missing is unknown, and the brick
    reports that itself.
    """
    for name, left in sorted(history.left.items()):
        for gfid in sorted(left.unlisted):
            yield f"{name} has pending counters on {gfid.text}, which its index does not list"
    powerless = {fault.brick for fault in history.faults if fault.loses_power}
    for mirror in _mirrors(history.tree):
        names = [child.name for child in mirror.children]
        if history.left and powerless.isdisjoint(names):
            images, marks = zip(*((history.left[name].image, history.left[name].marks) for name in names), strict=True)
            trial = Trial(names, Majority(len(names)), None, None, images=images, marks=marks)
            yield from invariants.differences_are_marked(trial)


def objects_are_in_one_place(history: History) -> Iterator[str]:
    """unique-gfids: on each brick, before and after the heal, a gfid is one object and a directory has one parent."""
    for images in ({name: left.image for name, left in history.left.items()}, history.images):
        trial = Trial([*images], Majority(len(images)), None, None, images=[*images.values()])
        yield from invariants.objects_are_in_one_place(trial)


def _mirrors(tree: Tree) -> Iterator[Tree]:
    """Yield the afr nodes whose children are all bricks, and which decide by blame instead of by terms."""
    if tree.writes_strictly:  # its inner mirrors do not run
        return
    if tree.type == AFR and all(child.type == BRICK for child in tree.children):
        yield tree
    for below in (*tree.children, *filter(None, (tree.namespace,))):
        yield from _mirrors(below)


# --- the bricks after the heal ----------------------------------------------------------------------------------------


def copies_are_equal(history: History) -> Iterator[str]:
    """heal-converges: after a heal, nothing is pending, all changelogs are clear, and all replicas are equal.

    Objects may remain in split-brain only where a power loss could have caused it.
    """
    excused = _excused(history)
    if history.heal_left:
        yield f"not healed: {history.heal_left}"
    for name, gfids in sorted(history.split.items()):
        if name not in excused:
            yield f"{name}: in split-brain: {', '.join(gfid.text for gfid in sorted(gfids))}"
    left_alone = {
        child.name: excused.get(mirror.name, frozenset())
        for mirror in _mirrors(history.tree)
        for child in mirror.children
    }
    opaque = set(_opaque_bricks(history.tree))
    for name, marks in sorted(history.marks.items()):
        if name not in opaque and marks.keys() - left_alone.get(name, frozenset()):
            yield f"{name} still has pending counters: {dict(marks)}"
    for name, parked in sorted(history.parked.items()):
        if parked and name not in opaque:
            yield f"{name} still has parked objects: {', '.join(gfid.text for gfid in sorted(parked))}"
    _, wrong = view(history.tree._without_sites(), history.images, excused)
    yield from wrong


def _opaque_bricks(tree: Tree, is_opaque: bool = False) -> Iterator[str]:
    """Yield the bricks whose nearest replicator is a custom one, and which may therefore stay stale."""
    if tree.type == BRICK and is_opaque:
        yield tree.name
    for child in tree.children:
        yield from _opaque_bricks(child, tree.is_custom_replicator or (is_opaque and tree.type != AFR))


def _excused(history: History) -> dict[str, frozenset[Gfid]]:
    """Return the objects that are allowed to be in split-brain, for each afr over bricks."""
    return {
        mirror.name: history.split[mirror.name]
        for mirror in _mirrors(history.tree)
        if mirror.name in history.split and history.losses.may_split(mirror)
    }


def files_are_in_one_place(history: History) -> Iterator[str]:
    """unify-placement: a unify has each file on one child and in the namespace, and each directory on all of them.

    File types and gfids must agree. Names that a power loss may have restored on only one of them are skipped.
    """
    undone = {
        f"/{name.decode()}"
        for event in history.events
        if event.tried and event.do in (Do.CREATE, Do.UNLINK, Do.RENAME) and history.undo_from(event) < math.inf
        for name in filter(None, (event.name, event.target))
    }
    yield from one_place(history.tree, history.images, undone)


# --- the image of a node, assembled from the images of its bricks -----------------------------------------------------


def view(
    tree: Tree, images: Mapping[str, Image], excused: Mapping[str, frozenset[Gfid]] = frozendict()
) -> tuple[Image, list[str]]:
    """Return the image of a node, and the differences between the replicas below it.

    `excused` maps each afr to the objects that are allowed to differ.
    """
    if tree.type == BRICK:
        return images.get(tree.name, {}), []
    views = [view(child, images, excused) for child in tree.children]
    wrong = [text for _, found in views for text in found]
    if tree.type == AFR and not tree.has_custom_replicator:
        first, name = views[0][0], tree.children[0].name
        for child, (image, _) in zip(tree.children, views, strict=True):
            for path in sorted(set(image) | set(first)):
                if image.get(path) != first.get(path) and not _is_excused(path, (image, first), excused.get(tree.name)):
                    wrong.append(
                        f"{tree.name}: {path} is {image.get(path)} on {child.name}, {first.get(path)} on {name}"
                    )
        return first, wrong
    together: dict[str, object] = {}
    for image, _ in views:
        together.update(image)
    return together, wrong  # type: ignore[return-value]


def _is_excused(path: str, images: Sequence[Image], gfids: Collection[Gfid] | None) -> bool:
    """Return whether the object at `path`, or its parent directory, is one of `gfids`."""
    directory = path.rpartition("/")[0] or "/"
    return any(image[at].gfid in (gfids or ()) for image in images for at in (path, directory) if at in image)


def one_place(tree: Tree, images: Mapping[str, Image], excused: Collection[str]) -> Iterator[str]:
    """Yield a message for each misplaced entry of every unify in the tree, except for the paths in `excused`."""
    for child in tree.children:
        yield from one_place(child, images, excused)
    if tree.type != UNIFY or tree.namespace is None or tree.has_custom_replicator:
        return
    names, _ = view(tree.namespace, images)
    views = [view(child, images)[0] for child in tree.children]
    for path in sorted(set(names).union(*views).difference(excused)):
        here = [shown[path] for shown in views if path in shown]
        entry = names.get(path)
        if entry is None:
            yield f"{tree.name}: {path} is on a child, and not in the namespace"
        elif len(here) != (len(views) if entry.kind == "directory" else 1):
            yield f"{tree.name}: {path}, a {entry.kind}, is on {len(here)} of {len(views)} children"
        elif any((item.kind, item.gfid) != (entry.kind, entry.gfid) for item in here):
            yield f"{tree.name}: {path} is not the same object everywhere"
