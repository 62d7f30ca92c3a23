"""The simulation with `progress=True`: plans that lose a replica during calls, and the verdict on each failed fop."""

import errno
import math
import random
from collections import defaultdict
from collections.abc import Collection, Iterator, Sequence
from posixpath import dirname

import attrs

from volgraph.graph import Gfid

from ..runtime.network import PATIENCE_SECONDS
from .filesystem import ENTRY_CHANGES, FIELD_CHANGES, FopRecord, Key
from .paths import CLIENTS, MIXES, PathOperation, draw_operation
from .plan import (
    BETWEEN,
    BLOCKS,
    BRICK,
    CRASHES,
    OF_DISKS,
    SITE,
    UNDONE_BY,
    UNIFY,
    Do,
    Fault,
    Go,
    Step,
    Tree,
    Workload,
    undone_at,
)
from .progress import Attempt, Downtime, Exemption, exemption


def replicas_of(tree: Tree) -> list[str]:
    """Return the bricks of a tree with one mirror. Raise `ValueError` for any other tree."""
    clusters = [
        each for each in tree._flattened()._without_sites().nodes() if len(each.children) > 1 or each.type == UNIFY
    ]
    if len(clusters) != 1 or clusters[0].type == UNIFY or len(clusters[0].children) < 3:
        raise ValueError(f"progress=True needs one mirror of three or more bricks, not {tree}")
    return sorted(tree.bricks())


# --- random plans -----------------------------------------------------------------------------------------------------
# In each round, a minority misses a change of some objects, and returns. The clients then use those objects, and one of
# the current replicas fails in the middle.

ROUNDS = 12
SILENCE_SECONDS = 30.0
"""Long enough for a client to give up a silent server, and for the server to release that client's locks."""
LOG = b"log"
_WRITES = (Do.WRITE, Do.APPEND)
_FOPS = {**dict.fromkeys(_WRITES, "writev"), Do.CHMOD: "setattr", **{do: do.value for do in ENTRY_CHANGES}}


def draw_failovers(seed: int, tree: Tree, rounds: int = ROUNDS) -> tuple[Workload, list[Fault]]:
    """Return steps for three clients, and faults that leave each of them a majority at all times."""
    rng = random.Random(f"{seed}/failovers")
    mix, paths = rng.choice(MIXES), {b"", b"d", b"e", b"d/x"}
    workload: list[list[Step]] = [[] for _ in range(CLIENTS)]
    faults: list[Fault] = []

    def add(client: int, when: float, operation: PathOperation, sync: bool = False, cached: bool = False) -> None:
        do, path, target = operation
        pause = abs(round(when - sum(step.pause for step in workload[client]), 3))
        workload[client].append(Step(pause, do, path, rng.randrange(BLOCKS) * (do is Do.WRITE), target, sync, cached))

    for number, path in enumerate((b"d", b"e", b"d/x", LOG), 1):
        add(0, 0.3 * number, PathOperation(Do.MKDIR if number < 3 else Do.CREATE, path), sync=True)
    start = 2.0
    for _ in range(rounds):
        victim, *stale = _draw_victims(rng, tree)
        clients = rng.sample(range(CLIENTS), rng.choice((1, 1, 2, 3)))
        operations = _draw_operations(rng, mix, paths)
        for path in sorted({path for operation in operations for path in _changed_paths(operation)}):
            add(clients[0], start + 0.1, PathOperation(Do.CHMOD, path))
        for what, when in (Go.PARTITION, start), (Go.CUT, start), (Go.MEND, start + 1):
            faults += [Fault(when, what, name, clients[0]) for name in stale]
        for number, operation in enumerate(operations):
            add(clients[number % len(clients)], start + 1.5, operation, sync=rng.random() < 0.3, cached=True)
        faults += _draw_loss(rng, start + 1.5, tree, victim, clients[0], _FOPS[operations[0].do])
        start = faults[-1].when + 2.5
    return workload, faults


def _draw_victims(rng: random.Random, tree: Tree) -> list[str]:
    """Return the brick or site that fails during the calls, followed by those that are stale by then."""
    replicas = replicas_of(tree)
    if not any(each.type == SITE for each in tree.nodes()):
        return rng.sample(replicas, 1 + (len(replicas) - 1) // 2)
    victim = draw_minority(rng, tree)[0]
    return [victim, *draw_minority(rng, tree, spared=[*tree.servers()[victim].bricks()])]


def draw_minority(rng: random.Random, tree: Tree, spared: Collection[str] = ()) -> list[str]:
    """Return sites and bricks that together hold the largest minority of the replicas. Usually a site comes first."""
    servers, may_fail = tree.servers(), set(tree.bricks()).difference(spared)
    names = rng.sample(sorted(servers), len(servers))
    if rng.random() < 0.7:
        names.sort(key=lambda name: servers[name].type != SITE)
    found, left = [], (len(replicas_of(tree)) - 1) // 2
    for name in names:
        bricks = set(servers[name].bricks())
        if bricks <= may_fail and len(bricks) <= left:
            found.append(name)
            may_fail, left = may_fail - bricks, left - len(bricks)
    return found


def _draw_operations(rng: random.Random, mix: tuple[Do, ...], paths: set[bytes]) -> list[PathOperation]:
    """Return a change, and up to three operations to run beside it."""
    others = rng.randrange(4)
    if rng.random() < 0.2:
        return [PathOperation(do, LOG) for do in (Do.APPEND, *rng.choices((Do.APPEND, Do.READ), k=others))]
    change = rng.choice([do for do in mix if do in _FOPS])
    return [draw_operation(rng, do, mix, paths) for do in (change, *rng.choices(mix, k=others))]


def _changed_paths(operation: PathOperation) -> list[bytes]:
    do, path, target = operation
    return [dirname(path), dirname(target or path)] if do in ENTRY_CHANGES else [path]


def _draw_loss(rng: random.Random, when: float, tree: Tree, victim: str, client: int, fop: str) -> list[Fault]:
    """Return the faults by which a server fails during the calls that start at `when`, and then those that end it."""
    links = sum(len([*each.bricks()]) for each in tree.servers().values() if each.type in (BRICK, SITE))
    clients = rng.choice(([client], range(CLIENTS)))
    silence, reset = ([Fault(when, what, victim, each) for each in clients] for what in (Go.PARTITION, Go.CUT))
    failing = rng.choice((fop, fop, fop, "xattrop", "fsync", "fsyncdir"))
    choices = [
        *[silence, silence + reset] * 2,
        reset,
        [Fault(when, Go.FREEZE, victim, seconds=1.5)],
        [Fault(when, Go.KILL, victim)],
        [Fault(when, Go.KILL, victim, keep=rng.choice(CRASHES))],
        [Fault(when, Go.SICK, victim, code=errno.EIO)],
        [Fault(when, Go.FULL, victim)],
        *([Fault(when, Go.FAIL_FOP, victim, code=code, fop=failing)] for code in (errno.EIO, errno.ENOSPC)),
    ]
    if tree.servers()[victim].type == SITE:  # it has no disk
        choices = [each for each in choices if each[0].what not in OF_DISKS and not each[0].loses_power]
    first, *rest = faults = rng.choice(choices)
    if first.fop != fop and first.what is not Go.FULL:
        first = attrs.evolve(first, after=rng.randint(2 * links, rng.choice((6, 10, 20)) * links))
    end = when + (SILENCE_SECONDS if faults is silence else 2.0)
    repairs = [Fault(end, UNDONE_BY[each.what], victim, each.client) for each in faults if each.what in UNDONE_BY]
    return [first, *rest, *repairs]


# --- the verdict ------------------------------------------------------------------------------------------------------

REJOIN_SECONDS = 0.4
REJOIN_ROUND_TRIPS = 20
"""After a fault, a client has that time and that many round trips of the slowest link to use the replica again."""


def failed_fops(
    tree: Tree,
    fops: Sequence[FopRecord],
    injected: Sequence[Fault],
    listed: Collection[str] = (),
    unusable: Sequence[Downtime] = (),
) -> Iterator[tuple[FopRecord, Exemption | None]]:
    """Yield each fop that has failed, and why it was allowed to. `injected` has the times at which faults struck.

    For a mirror that is resized, `listed` has the replicas of the client's spec, and `unusable` the times at which they
    were no members.
    """
    replicas, attempts = listed or replicas_of(tree), _attempts(fops)
    downtimes = [*_downtimes(tree, injected, {fop.client for fop in fops}), *unusable]
    downtimes = [each for each in downtimes if each.replica in replicas]
    for fop, attempt in attempts.items():
        if fop.is_definite or fop.is_vetoed or fop.do is Do.HEAL:
            continue
        down = {each.replica for each in downtimes if each.client == fop.client and each.overlaps(attempt)}
        failed = attrs.evolve(attempt, lacks_source=_lacks_source(fop, down))
        others = [each for each in attempts.values() if each is not attempt]
        reason = exemption(failed, others, downtimes, replicas)
        if reason is None and (_may_be_short(fop, injected) or _may_report_loss(fop, fops, injected, downtimes)):
            reason = Exemption.LOST_WRITES
        yield fop, reason


def _may_be_short(fop: FopRecord, injected: Sequence[Fault]) -> bool:
    """The client records a short write as a failure."""
    return fop.do in _WRITES and any(
        fault.what is Go.SICK and not fault.code and fault.when <= fop.returned for fault in injected
    )


def _may_report_loss(
    sync: FopRecord, fops: Sequence[FopRecord], injected: Sequence[Fault], downtimes: Sequence[Downtime]
) -> bool:
    """An fsync may fail if, since a write that it covers, a disk has dropped its cache and a second one has failed."""
    if sync.do is not Do.SYNC or not (writes := _covered_writes(sync, fops)):
        return False
    unsynced = Attempt(sync.client, writes[0].called, sync.returned)
    losses = {(fault.brick, fault.when) for fault in injected if fault.loses_power or fault.what is Go.FAIL_WRITEBACK}
    since = {(each.replica, each.start) for each in downtimes if each.overlaps(unsynced)}
    return bool(losses & since) and len({replica for replica, _ in since}) > 1


def _covered_writes(sync: FopRecord, fops: Sequence[FopRecord]) -> list[FopRecord]:
    """Return the client's changes to the object's data or entries since its last successful fsync."""
    own = [fop for fop in fops if fop.client == sync.client and fop.called <= sync.returned]
    syncs = [fop for fop in own if fop.do is Do.SYNC and fop.gfid == sync.gfid and not fop.error]
    synced = max((fop.called for fop in syncs if fop.returned <= sync.called), default=0.0)
    changes = [fop for fop in own if sync.gfid in _written_by(fop)]
    return [fop for fop in changes if fop.returned > synced]


def _written_by(fop: FopRecord) -> Collection[Gfid]:
    if fop.do in ENTRY_CHANGES:
        return [directory for directory, name in (fop.entry, fop.target) if name]
    return [fop.gfid] if fop.do in _WRITES else []


def _lacks_source(fop: FopRecord, down: Collection[str]) -> bool:
    reached = ([copy for brick, copy in copies.items() if brick not in down] for copies in fop.unfinished)
    return any(copies and not max(copies).is_complete for copies in reached)


def _attempts(fops: Sequence[FopRecord]) -> dict[FopRecord, Attempt]:
    """A removal names only an entry, so it counts for each object that may ever have been there."""
    occupants: defaultdict[Key, set[Gfid]] = defaultdict(set)
    for fop in fops:
        if fop.do is Do.RENAME:
            occupants[fop.target] |= occupants[fop.entry]
        elif fop.do in (Do.CREATE, Do.MKDIR, Do.LINK, Do.LOOKUP):
            occupants[fop.entry].add(fop.gfid)
    attempts = {}
    for fop in fops:
        changes = {fop.gfid} if fop.do in (*FIELD_CHANGES, Do.CREATE, Do.MKDIR) else set()
        if fop.do in ENTRY_CHANGES:
            changes |= {directory for directory, name in (fop.entry, fop.target) if name}
        removes = occupants[fop.entry if fop.do in (Do.UNLINK, Do.RMDIR) else fop.target]
        attempts[fop] = Attempt(fop.client, fop.called, fop.returned, frozenset(changes), frozenset(removes))
    return attempts


def _downtimes(tree: Tree, injected: Sequence[Fault], clients: Collection[str]) -> Iterator[Downtime]:
    latency = max((fault.seconds for fault in injected if fault.what is Go.LATENCY), default=0.0)
    rejoin = REJOIN_SECONDS + REJOIN_ROUND_TRIPS * 2 * latency
    for number, fault in enumerate(injected):
        if (end := _end_of(fault, injected[number:])) is not None:
            kills_client = fault.what is Go.CLIENT_KILL
            hits_one = kills_client or (fault.what in BETWEEN and not tree.server_above(fault.brick))
            failed = tree if kills_client else tree.servers()[fault.brick]
            site = failed.name if failed.type == SITE else ""
            for client in [f"client-{fault.client}"] if hits_one else clients:
                for replica in failed.bricks():
                    yield Downtime(client, replica, fault.when, end + rejoin, fault.what in OF_DISKS, site)


def _end_of(fault: Fault, later: Sequence[Fault]) -> float | None:
    """Return when a fault stops failing requests, or None if it fails none."""
    if fault.what in UNDONE_BY and fault.what not in (Go.SNAPSHOT, Go.SHORT_NAMES):
        return undone_at(fault, later)
    seconds = {
        Go.CUT: 0.0,
        Go.BLACK_HOLE: PATIENCE_SECONDS,
        Go.CLIENT_KILL: fault.seconds,
        Go.FREEZE: fault.seconds,
        Go.LATE_REPLIES: 2 * fault.seconds,
        Go.ROLLBACK: math.inf,  # the brick may be quarantined
    }
    return fault.when + seconds[fault.what] if fault.what in seconds else None
