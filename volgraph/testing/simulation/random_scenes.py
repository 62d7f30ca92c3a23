"""The random scenes of `check_consistency`.

A scene is a series of steps, each with a fault and an operation. These rules make it likely to expose a bug:

- A replicator repairs damage in the next call that sees all replicas. So one fault ends as the next begins, and either
  leaves the clients with the replicas that may be stale, or hits those again during their repair.
- A later change hides the damage to a key. So most keys soon rest, and the last client reads them all.
- Nothing assumes which fops a stack uses or how long it takes. `Observed` learns that from the scenes so far.
"""

import random
from collections import defaultdict, deque
from collections.abc import Callable, Collection, Iterator, Sequence
from itertools import count, cycle
from statistics import median
from typing import NamedTuple

import attrs

from volgraph.graph import FOPS, FopKind, Translator, children_first
from volgraph.graph.graph import written_children

from .._common import made_by
from ..replicators import has_tiebreaker, is_afr, is_guarded, is_strict
from .cluster import to_brick
from .host_faults import SKEWS, HostFault, draw_host_scene
from .scene import (
    DESTROYED,
    ERASURES,
    OF_CONNECTIONS,
    PARTIAL_LOSSES,
    RETRIES,
    SHORT_FOPS,
    TRIGGERED,
    UNDONE_BY,
    UNLINKED,
    WRITEBACK,
    WRITES,
    Line,
    Trigger,
    read,
)
from .stage import Factory, Played

CHANGES_MIN, CHANGES_MAX = 8, 80
BURST_MAX = 40
CHURN_TURNS = 6
RECONNECT_SECONDS = 4.5
TIMEOUT_SECONDS = 50.0
"""Long enough for a silent connection to time out, or for a heal."""
LARGE_KIB = 200
"""Several requests or blocks. A scene has one such value at most, because some stacks copy all data at each call."""
DIRECTORIES = ("d/", "d/e/", "f/")
OUTAGES = ("loses", "loses", "sick", "sick", "dies", "power", "full", "fails", "silent", "short")
"""The faults that begin before an operation."""
HOLDS = ("hangs", "silent")
INTERRUPTIONS = ("sick", "sick", "sick", "loses", "dies", "power", "power", "killed", "short", "fails", *HOLDS)
"""The faults that wait for a call. "killed" is the death of the client, and "fails" a failed writeback."""
PARTIAL_OUTAGES = ("full", "fails", "short")
"""The outages in which a disk still serves some calls."""
FOPS_HIT_BY = {"short": SHORT_FOPS, "fails": ("fsync",), "hangs": tuple(fop for fop in FOPS if fop != "lookup")}
CHANGING = (FopKind.DATA, FopKind.METADATA, FopKind.ENTRY)


class Siblings(NamedTuple):
    """The subtrees below a node with several children."""

    subtrees: Sequence[str]
    """The disks of each subtree, such as `("abc", "def", "ghi")`."""
    survive_loss: bool = False
    """Whether no read may miss an acknowledged write after the destruction of any one subtree."""
    has_tiebreaker: bool = False


def siblings_in(factory: Factory | None, disks: str) -> list[Siblings]:
    """Return the groups of sibling subtrees of a stack, topmost first. Without any, the disks are one group.

    A flattened tree has two: its leaves, and then its sites, which also fail as a whole.
    """
    bricks: list[Translator] = [to_brick(name) for name in disks]
    nodes = [*children_first(made_by(factory, bricks.copy()))] if factory else []
    found = []
    for node in nodes:
        # A mirror above a strict one must not break its promise.
        keeps_writes = is_guarded(node) or (is_afr(node) and any(map(is_strict, children_first(node))))
        for children in dict.fromkeys((written_children(node), node.children)):
            below = ("".join(each.name for each in children_first(child) if each in bricks) for child in children)
            if len(subtrees := [*filter(None, below)]) > 1:
                found.append(Siblings(subtrees, keeps_writes and len(subtrees) > 2, has_tiebreaker(node)))
    return found[::-1] or [Siblings(list(disks))]


@attrs.frozen
class Cast:
    """What the scenes of one search may use."""

    disks: str
    groups: Sequence[Siblings]
    clients: Sequence[str]
    host_faults: Sequence[HostFault]
    changes: Collection[str]
    """The kinds of change that the store has."""
    has_directories: bool = False
    survives_loss: bool = False
    """Whether the stack must serve every key after any one disk is destroyed."""

    @property
    def pairs(self) -> list[Sequence[str]]:
        """The two disks of each strict pair, or of a stack that has no others."""
        if len(self.disks) == 2:
            return [self.disks]
        return [group.subtrees for group in self.groups if group.has_tiebreaker]


class Kind(NamedTuple):
    """What determines the calls that an operation makes, as far as a scene's text shows it."""

    does: str
    depth: int
    exists: bool

    @classmethod
    def of(cls, does: str, key: str, last_change: str) -> Kind:
        return cls(does, key.count("/"), last_change not in ("", "remove"))


@attrs.define
class Observed:
    """What the stack did in the scenes so far."""

    _traces: defaultdict[Kind, list[list[str]]] = attrs.field(factory=lambda: defaultdict(list))
    """The fops that acknowledged operations have sent to single disks, in order."""
    _fops: set[str] = attrs.field(factory=set)
    seconds: float = 0.1
    """The usual duration of a change."""

    def add(self, played: Played) -> None:
        last_changes: dict[str, str] = {}
        for done in (done for done in played.calls if done.acked):
            traces: defaultdict[str, list[str]] = defaultdict(list)
            for disk, fop in played.calls[done]:
                traces[disk].append(fop)
            self._traces[Kind.of(done.does, done.key, last_changes.get(done.key, ""))] += traces.values()
            if done.does != "get":
                last_changes[done.key] = done.does
        self._fops.update(played.fops)
        if durations := [done.returned - done.called for done in played.calls if done.acked and done.does != "get"]:
            self.seconds = min(median(durations), 4 * self.seconds, 5.0)  # one scene of timeouts must not slow all

    def draw_fop(self, rng: random.Random, among: Collection[str] = FOPS) -> str:
        """Return a fop that the stack uses. A rare one is as likely as a common one, so faults also hit maintenance."""
        fops = [fop for fop in sorted(self._fops) if fop in among] or ["writev"]
        changing = [fop for fop in fops if FOPS[fop] in CHANGING or fop in ("fsync", "fsyncdir")]
        return rng.choice(changing if changing and rng.random() < 0.5 else fops)

    def draw_call(self, rng: random.Random, kind: Kind, among: Collection[str]) -> tuple[str, int]:
        """Return a fop and the number of one of its calls, usually one that such an operation has made before."""
        trace = rng.choice(self._traces[kind] or [[]])
        places, chance = [at for at, fop in enumerate(trace) if fop in among], rng.random()
        if not places or chance < 0.15:
            return self.draw_fop(rng, among), rng.choice((1, 1, 2, 3))
        # A fault at a change, or at the call after it, leaves the replicas different.
        changes = [at for at in places if any(FOPS[fop] in CHANGING for fop in trace[max(0, at - 1) : at + 1])]
        if not changes or chance < 0.3:
            at = rng.choice(places)
        elif chance < 0.6:
            at = rng.choice(changes)
        else:  # the commit is one of the last
            at = rng.choice(changes[-3:])
        return trace[at], trace[: at + 1].count(trace[at])


class Usage(NamedTuple):
    """How a key is used."""

    changes: Sequence[str]
    sizes: Sequence[int]


def _draw_usage(rng: random.Random, cast: Cast, tears: bool) -> Usage:
    # Appends are drawn most, because a later one hides nothing.
    ways = [("put",), ("put", "replace"), ("replace",), ("append", "append", "replace"), *[("append",)] * 3]
    writes = rng.choice([way for way in ways if all(does in cast.changes for does in way)])
    erasures = [does for does in ERASURES if does in cast.changes and rng.random() < 0.4]
    sizes = rng.choice(([0], [0], [0, 1, 5], [0, 5, 20, LARGE_KIB]))
    if "put" in writes:
        # Small values differ only in their names, so half of a put would look like all of it, or like another one.
        sizes = [rng.choice((1, 5) if tears else (0, 0, 5))]
    return Usage([*writes * (3 // len(writes)), *erasures], sizes)


def random_scenes(seed: int, cast: Cast, observed: Observed) -> Iterator[list[Line]]:
    """Yield scenes without end, and expect each played one in `observed`. The first are short, for a quick search."""
    rng, churn_rng = random.Random(seed), random.Random(f"{seed}/churn")
    kinds = deque(kind for kind in cast.host_faults if kind is not HostFault.FAILED_FOP)
    kinds.rotate(-seed)  # so that short searches with different seeds meet all kinds
    host_faults = cycle(kinds)
    for number in count():
        siblings = rng.choice((cast.groups[0], rng.choice(cast.groups))) if number else cast.groups[0]
        builder = _Builder(rng, cast, siblings, observed)
        longest = min(CHANGES_MIN * (number + 1), CHANGES_MAX)
        changes = round(CHANGES_MIN * (longest / CHANGES_MIN) ** rng.random())
        yield builder.destruction() if siblings.survive_loss and number % 5 == 0 else builder.scene(changes)
        if number % 3 == 0 and cast.pairs:
            yield churn_scene(churn_rng, cast)
        if number % 3 == 2 and (kind := next(host_faults, None)):
            yield read(draw_host_scene(rng, kind, cast.disks, cast.clients), len(cast.disks))


def churn_scene(rng: random.Random, cast: Cast) -> list[Line]:
    """Return a scene in which the replicas of a pair fail in turn, seconds apart, while all clients use one key.

    A pair is most exposed just after a replica has returned. In some scenes a client also keeps a removed file open.
    """
    clients, pair, now = cast.clients, rng.choice(cast.pairs), 1.0
    writes = [does for does in ("put", "replace") if does in cast.changes]
    changes = [does for does in ("put", "put", "remove") if does in cast.changes]
    lines = [Line(0, client, "put", "x") for client in clients]
    holder = rng.choice(clients) if cast.has_directories and rng.random() < 0.5 else ""
    if holder:
        lines.append(Line(0, holder, "put", f"{UNLINKED}x"))
    for turn in range(CHURN_TURNS):
        disk, other = rng.sample(pair, 2) if rng.random() < 0.2 else (pair[turn % 2], pair[1 - turn % 2])
        faults = _draw_churn_faults(rng, cast, now, disk, other)
        lines += faults
        for does in ("get", rng.choice(writes), "get", rng.choice(changes), "get"):
            now = round(now + rng.uniform(0.3, 1.5), 2)
            lines.append(Line(now, rng.choice(clients), does, "x"))
        if holder:
            lines += [Line(now, holder, does, f"{UNLINKED}x") for does in ("get", "put")]
        lines += [_repair_of(fault, round(now + 0.1, 2)) for fault in faults]
        now = round(now + rng.uniform(0.2, 7), 2)
    return lines


def _draw_churn_faults(rng: random.Random, cast: Cast, now: float, disk: str, other: str) -> list[Line]:
    client, *rivals = rng.sample(cast.clients, len(cast.clients))
    cut = Line(now, client, "loses", disk)
    choices = [[Line(now, disk, "dies")], [Line(now, disk, "power")], [cut]]
    if HostFault.FAILED_FOP in cast.host_faults:
        choices.append([Line(now, disk, "fails", "writev")])
    if rivals:
        choices.append([cut, Line(now, rivals[0], "loses", other)])
    return rng.choice(choices)


def _repair_of(fault: Line, seconds: float) -> Line:
    return Line(seconds, fault.who, UNDONE_BY[fault.does], fault.what if fault.does in OF_CONNECTIONS else "")


def _is_interruption(fault: Line) -> bool:
    return fault.trigger is not None


def _key_names() -> Iterator[str]:
    """Yield names without digits, which would run into the numbers of the values."""
    letters = "xyzwvutsrqponmlk"
    return (first + second for first in ("", *letters) for second in letters)


@attrs.define
class _Builder:
    """Builds one scene, step by step."""

    rng: random.Random
    cast: Cast
    siblings: Siblings
    observed: Observed
    _lines: list[Line] = attrs.field(factory=list)
    _now: float = 0.0
    _faults: list[Line] = attrs.field(factory=list)
    """The faults that have not ended."""
    _offline: Sequence[str] = ()
    """The subtrees of the last outage."""
    _hit: Sequence[str] = ()
    """The subtrees that the faults of the last step have hit."""
    _unwritten: list[str] = attrs.field(factory=list)
    """The disks whose cache may hold the data of a failed sync."""
    _keys: list[str] = attrs.field(factory=list)
    """The keys in frequent use."""
    _usages: dict[str, Usage] = attrs.field(factory=dict)
    """All keys so far."""
    _tears: bool = False
    """Whether faults may leave a part of a write. Without those, the check of a failed write is stricter."""
    _unused: Iterator[str] = attrs.field(factory=_key_names)
    _changes: list[Line] = attrs.field(factory=list)

    def scene(self, changes: int) -> list[Line]:
        rng, clients = self.rng, self.cast.clients
        for host in [*clients, *self.cast.disks] if self.cast.host_faults and rng.random() < 0.3 else ():
            self._add(host, "clock", f"{rng.choice(SKEWS):+}")
        self._tears = rng.random() < 0.6
        self._keys = [self._new_key(_draw_usage(rng, self.cast, self._tears)) for _ in range(rng.randint(1, 3))]
        self._run(self._draw_change(clients[0]))
        while len(self._changes) < changes:
            self._step()
            if not self._is_majority(self._offline) and rng.random() < 0.02:  # a replica falls far behind
                for _ in range(min(changes - len(self._changes), rng.randint(2, BURST_MAX))):
                    self._run(self._draw_change(rng.choice(clients)))
        self._finish()
        return sorted(self._lines, key=lambda line: line.seconds)

    def destruction(self) -> list[Line]:
        """Let two subtrees miss a put in turn, and destroy a third.

        Other faults are left out, because after a power loss or an interrupted change a file may need all replicas.
        """
        *turns, destroyed = self.rng.sample(self.siblings.subtrees, 3)
        does = self.rng.choice(("sick", "sick", "full", "loses", "dies"))
        for victims in ([], *([subtree] for subtree in turns)):
            self._start(does, self.cast.clients, victims)
            self._now += RECONNECT_SECONDS * (does in ("loses", "dies"))
            for operation in ("put", "get"):
                self._run(Line(0, self.rng.choice(self.cast.clients), operation, "x"))
            self._end_faults()
        for disk in destroyed:
            self._add(disk, DESTROYED)
        return self._lines

    # --- operations ---------------------------------------------------------------------------------------------------

    def _new_key(self, usage: Usage) -> str:
        is_nested = self.cast.has_directories and self.rng.random() < 0.25
        key = self.rng.choice(DIRECTORIES) * is_nested + next(self._unused)
        self._usages[key] = usage
        return key

    def _last_change(self, key: str, other_than: Line | None = None) -> str:
        earlier = (line for line in reversed(self._changes) if line is not other_than)
        return next((line.does for line in earlier if line.what == key), "")

    def _draw_change(self, client: str) -> Line:
        rng = self.rng
        key = rng.choice(self._keys if rng.random() < 0.85 else [*self._usages])
        usage = self._usages[key]
        has_data = self._last_change(key) in WRITES
        does = rng.choice([does for does in usage.changes if has_data or does not in ERASURES])
        has_large = any(line.kib == LARGE_KIB for line in self._changes)
        kib = 0 if does in ERASURES else rng.choice([kib for kib in usage.sizes if kib < LARGE_KIB or not has_large])
        if key in self._keys and rng.random() < (0.05 if does == "append" else 0.3):
            self._keys[self._keys.index(key)] = self._new_key(usage)
        self._changes.append(Line(0, client, does, key, kib=kib, zeros=kib > 0 and rng.random() < 0.3))
        return self._changes[-1]

    def _draw_operation(self, client: str) -> Line:
        return self._draw_get(client) if self.rng.random() < 0.3 else self._draw_change(client)

    def _draw_get(self, client: str) -> Line:
        recent = self.rng.choice((1, 2, 3, len(self._changes)))
        return Line(0, client, "get", self.rng.choice(self._changes[-recent:]).what)

    def _run(self, operation: Line, pause: float = 4.0) -> None:
        """Add an operation, and then wait for `pause` times its usual duration."""
        self._now += 0.001  # after simultaneous faults
        self._lines.append(attrs.evolve(operation, seconds=round(self._now, 3)))
        self._now += pause * self.observed.seconds

    def _step(self) -> None:
        """Add an operation and its faults. Another client may be active meanwhile."""
        rng = self.rng
        client, *others = rng.sample(self.cast.clients, len(self.cast.clients))
        operation = self._draw_operation(client)
        self._next_outage(client)
        does, victims = "", []
        if rng.random() < (0.3 if operation.does == "get" else 0.7):
            does = self._draw_interruption()
            victims = self._draw_victims()[: 1 if does in HOLDS else None]
            self._interrupt(does, operation, victims)
        self._hit = [*self._offline, *victims]
        self._run(operation, pause=0)
        if others and does in HOLDS:
            self._overtake(client, others[0], victims[0])
        elif others and rng.random() < 0.3:
            self._now += rng.uniform(0, 2) * self.observed.seconds
            self._run(self._draw_operation(others[0]), pause=0)
        self._now += 4 * self.observed.seconds
        if any(line.does == "silent" and not line.trigger for line in self._faults):
            self._now += TIMEOUT_SECONDS
        if does and rng.random() < 0.3:
            self._retry(client)

    def _retry(self, client: str) -> None:
        """Repeat an operation if it has failed. It may find its own leftovers, which need not be durable."""
        self._end_faults(_is_interruption)
        self._now += RECONNECT_SECONDS
        self._run(Line(0, client, RETRIES))
        self._may_black_out(0.5)

    def _overtake(self, held: str, other: str, victim: str) -> None:
        """Let another client work while a call is held. It may get the locks, if the first loses its connections."""
        rng = self.rng
        self._now += 4 * self.observed.seconds
        if rng.random() < 0.7:
            self._end_faults(lambda line: not _is_interruption(line))  # the other client needs all but the victim
            self._start("loses", [other], [victim])
            for disk in "".join(each for each in self.siblings.subtrees if each != victim):
                self._add(held, "loses", disk)
                self._add(held, "finds", disk)
            self._now += RECONNECT_SECONDS
        for _ in range(rng.choice((1, 1, 2, 8))):
            self._run(self._draw_operation(other))
        self._end_faults(_is_interruption)

    # --- faults -------------------------------------------------------------------------------------------------------

    def _next_outage(self, client: str) -> None:
        """End the current faults, and perhaps begin an outage in the same instant, so that no heal comes between."""
        rng, subtrees = self.rng, self.rng.sample(self.siblings.subtrees, len(self.siblings.subtrees))
        while self._unwritten and rng.random() < 0.4:  # only now does a disk show what a failed sync has lost
            self._add(self._unwritten.pop(), "evicts")
        self._may_black_out(0.08)
        self._end_faults()
        if rng.random() < 0.05:  # a new process has no cache
            self._add(client, "dies")
        subtrees.sort(key=self._hit.__contains__, reverse=rng.random() < 0.25)
        does, self._offline = self._draw_outage(), []
        if rng.random() < 0.65:
            # Without a majority an operation is usually refused from the start, and tests little.
            is_majority = rng.random() < (0.3 if does in PARTIAL_OUTAGES else 0.1)
            minority = min(rng.randint(1, max(1, (len(subtrees) - 1) // 2)), len(subtrees) - 1)
            self._offline = subtrees[: len(subtrees) // 2 + 1 if is_majority else minority]
            self._start(does, rng.choice(([client], self.cast.clients)), self._offline)
        self._now += RECONNECT_SECONDS

    def _draw_outage(self) -> str:
        fails_fops = HostFault.FAILED_FOP in self.cast.host_faults
        allowed = {"fails": fails_fops, "short": fails_fops and self._tears}
        return self.rng.choice([does for does in OUTAGES if allowed.get(does, True)])

    def _draw_interruption(self) -> str:
        fails_fops = HostFault.FAILED_FOP in self.cast.host_faults
        fails_syncs = HostFault.FAILED_SYNC in self.cast.host_faults
        allowed = {"sick": fails_fops, "short": fails_fops and self._tears, "fails": fails_syncs and self._tears}
        return self.rng.choice([does for does in INTERRUPTIONS if allowed.get(does, True)])

    def _is_majority(self, subtrees: Sequence[str]) -> bool:
        return 2 * len(subtrees) > len(self.siblings.subtrees)

    def _draw_victims(self) -> list[str]:
        online = [each for each in self.siblings.subtrees if each not in self._offline] or self.siblings.subtrees
        number = self.rng.choice((1, max(1, len(online) - 1), max(1, len(online) - 1), len(online)))
        return self.rng.sample(online, number)

    def _interrupt(self, does: str, operation: Line, victims: Sequence[str]) -> None:
        kind = Kind.of(operation.does, operation.what, self._last_change(operation.what, other_than=operation))
        fop, number = self.observed.draw_call(self.rng, kind, FOPS_HIT_BY.get(does, FOPS))
        if does == "killed":  # a client counts its calls to all disks
            online = len(self.cast.disks) - len("".join(self._offline))
            number = (number - 1) * online + self.rng.randint(1, max(1, online))
            self._add(operation.who, "dies", "", Trigger(self.rng.choice([*TRIGGERED]), fop, number))
            return
        when = self.rng.choice([when for when, faults in TRIGGERED.items() if does in faults])
        self._start(does, [operation.who], victims, Trigger(when, fop, number))

    def _start(self, does: str, clients: Sequence[str], victims: Sequence[str], trigger: Trigger | None = None) -> None:
        argument = ""
        if does == "fails":
            argument = WRITEBACK if trigger else self.observed.draw_fop(self.rng)
        elif does == "power" and self._tears:
            argument = self.rng.choice(("", *PARTIAL_LOSSES))
        for disk in "".join(victims):
            for who, what in [(each, disk) for each in clients] if does in OF_CONNECTIONS else [(disk, argument)]:
                self._add(who, does, what, trigger)
                self._faults.append(self._lines[-1])
            if argument == WRITEBACK:
                self._unwritten.append(disk)

    def _end_faults(self, chosen: Callable[[Line], bool] = lambda line: True) -> None:
        for line in [*filter(chosen, self._faults)]:
            self._faults.remove(line)
            self._lines.append(_repair_of(line, round(self._now, 3)))

    def _may_black_out(self, chance: float) -> None:
        """Perhaps cut the power of all disks for a second. That ends the other faults."""
        if self.rng.random() < chance:
            self._start("power", (), [self.cast.disks])
            self._now += 1
            self._end_faults()

    def _finish(self) -> None:
        """Test how durable the changes are. Then read them without each subtree in turn, or destroy a disk."""
        rng, subtrees = self.rng, self.rng.sample(self.siblings.subtrees, len(self.siblings.subtrees))
        subtrees.sort(key=self._hit.__contains__)
        client = rng.choice(self.cast.clients)
        self._may_black_out(0.5)
        if self.cast.survives_loss and rng.random() < 0.3:
            self._destroy_disk(client)
            return
        for subtree in subtrees if len(subtrees) > 1 else ():
            self._end_faults()
            self._start("loses", [client], [subtree])
            self._now += RECONNECT_SECONDS
            recent = [*self._changes[-2:], *rng.choices(self._changes, k=len(self._changes) // 10)]
            for key in dict.fromkeys(line.what for line in recent):
                self._run(Line(0, client, "get", key), pause=2)

    def _destroy_disk(self, client: str) -> None:
        """Give the stack a new client, a change and time to recover. After that, it must not depend on any disk."""
        self._end_faults()
        for each in self.cast.clients:
            self._add(each, "dies")
        self._now += TIMEOUT_SECONDS
        self._run(self._draw_change(client))
        self._now += TIMEOUT_SECONDS
        self._run(self._draw_get(client))
        self._add(self.rng.choice(self.cast.disks), DESTROYED)

    def _add(self, who: str, does: str, what: str = "", trigger: Trigger | None = None) -> None:
        self._lines.append(Line(round(self._now, 3), who, does, what, trigger))
