"""Host faults: their names, and the random scenes and plans that contain them.

A plan is a series of episodes. Each has up to three overlapping kinds of fault, and leaves time for a heal.
"""

import errno
import random
from collections.abc import Callable, Collection, Iterator, Sequence
from enum import Enum

import attrs

from volgraph.translators.storage.memory import Keep

from .history import HEALED_SECONDS
from .plan import AFR, BLOCKS, BRICK, CRASHES, NAMES, UNDONE_BY, Do, Fault, Go, Step, Tree, draw_delays, draw_step


class HostFault(Enum):
    FAILED_FOP = "failed-fop"
    FAILED_SYNC = "failed-sync"
    POWER_CUT = "power-cut"
    ROLLBACK = "rollback"
    HUNG_DISK = "hung-disk"
    NO_DESCRIPTORS = "no-descriptors"
    CLOCK_JUMP = "clock-jump"
    SLOW_HEALER = "slow-healer"
    OUTAGE = "outage"


IN_SCENES = tuple(kind for kind in HostFault if kind not in (HostFault.SLOW_HEALER, HostFault.OUTAGE))
IN_WALKS = HostFault.FAILED_FOP, HostFault.FAILED_SYNC
"""The kinds that a walk aims at the stack's calls. The others have scenes of their own."""
PUT_FOPS = ("lookup", "create", "open", "writev", "fsync", "flush", "opendir", "fsyncdir")
OTHER_FOPS = (
    *("readv", "stat", "fstat", "readdir", "readdirp", "rchecksum", "getxattr"),
    *("mknod", "link", "rename", "unlink", "ftruncate", "setattr", "setxattr", "xattrop", "fxattrop"),
    *("inodelk", "finodelk", "entrylk"),
)
"""The fops of reads, directory operations, replication and heals."""
SKEWS = (-31_536_000, -7200, -3, 3, 7200, 31_536_000)


def select(names: str | Collection[str], available: Sequence[HostFault] = tuple(HostFault)) -> list[HostFault]:
    """Parse the argument `host_faults`: "all", one name or several. Their order does not matter."""
    __tracebackhide__ = True
    wanted, known = {names} if isinstance(names, str) else set(names), [kind.value for kind in available]
    if unknown := wanted - {"all", *known}:
        raise ValueError(f"host_faults: this check has no {min(unknown)!r}; choose all, or from {', '.join(known)}")
    return [kind for kind in available if wanted & {"all", kind.value}]


def _some(rng: random.Random, names: Sequence[str]) -> list[str]:
    return rng.sample(names, rng.randint(1, len(names)))


def draw_fop(rng: random.Random) -> str:
    return rng.choice(rng.choice((PUT_FOPS, OTHER_FOPS)))


# --- scenes -----------------------------------------------------------------------------------------------------------


def draw_host_scene(rng: random.Random, kind: HostFault, disks: str, clients: Sequence[str]) -> str:
    """Return a scene with a put during the fault, followed by gets that reach all disks and all but one."""
    assert kind not in IN_WALKS
    writer, reader = rng.choice(clients), rng.choice(clients)
    lines = [f"0 {clients[0]} put x"] if rng.random() < 0.7 else []
    lines += [*_scene_faults(rng, kind, disks, writer), f"5 {writer} put x", f"6 {reader} get x"]
    later = rng.choice((8, 60))  # before or after a heal
    lines += [f"{later} {reader} get x", f"{later + 1} {reader} loses {rng.choice(disks)}"]
    return "; ".join([*lines, f"{later + 2} {reader} get x"])


def _scene_faults(rng: random.Random, kind: HostFault, disks: str, writer: str) -> list[str]:
    victims = _some(rng, disks)
    match kind:
        case HostFault.HUNG_DISK:
            text = f"{rng.choice((4, 5.01, 5.02))} DISK hangs; {rng.choice((7, 50))} DISK well"
        case HostFault.NO_DESCRIPTORS:
            text = "4 DISK exhausted; 7 DISK well"
        case HostFault.ROLLBACK:  # of one disk, and only if another has the data
            victims = victims[:1] if len(disks) > 1 else []
            # The writer keeps running, because a mirror records a new generation when it closes.
            text = f"4 DISK snapshot; 7 DISK rollback; 20 {writer} get x"
        case HostFault.CLOCK_JUMP:
            return [f"4 {host} clock {rng.choice(SKEWS):+}" for host in _some(rng, [*disks, writer])]
        case _:
            cut = rng.choice((5.5, 10))  # before or after a delayed post-op
            outages = [f"{cut} {disk} power; 11 {disk} back" for disk in victims]
            return [f"4 {writer} pauses", *outages, f"30 {writer} resumes"]
    return [text.replace("DISK", disk) for disk in victims]


# --- plans for a simulation -------------------------------------------------------------------------------------------

EPISODES = 2
FAULT_SECONDS = 40.0
"""The faults of an episode end within this time."""
EPISODE_SECONDS = FAULT_SECONDS + 2 * HEALED_SECONDS
BUSY_SECONDS = 25.0
"""The clients work for this time in each episode."""
HEALER_CALLS = 30
"""The mean number of calls after which a slow healer is held."""
OUTAGES = ((3.0, 8.0), (15.0, 20.0))
"""When servers are offline in an episode with slow healers."""


def draw_host_workload(seed: int, clients: int = 2) -> list[list[Step]]:
    """Return a random workload for `draw_host_faults`.

    The clients are busy, or each leaves one write unsynced during the faults, or one changes a file in each outage.
    """
    rng = random.Random(f"{seed}/host workload")
    draw, _ = _theme(seed)
    workload: list[list[Step]] = [[] for _ in range(clients)]
    for client, steps in enumerate(workload):
        now = 0.0
        for episode in range(EPISODES):
            timed = [(0.0, Step(0.0, do, name)) for name in NAMES[:2] for do in (Do.CREATE, Do.SYNC) if not client]
            timed += draw(rng, client)
            timed += [(FAULT_SECONDS + 5, Step(0.0, Do.LOOKUP, name)) for name in NAMES]  # its healer runs until then
            for when, step in timed:
                pause = round(max(0.0, episode * EPISODE_SECONDS + when - now), 3)
                steps.append(attrs.evolve(step, pause=pause))
                now += pause + step.hold
    return workload


def _theme(seed: int) -> tuple[Callable[[random.Random, int], Iterator[tuple[float, Step]]], HostFault | None]:
    """Return a seed's kind of workload, and the kind of fault that it is most exposed to."""
    themes = [
        *[(_busy_steps, None)] * 4,
        *[(_sparse_steps, HostFault.SLOW_HEALER)] * 2,
        (_unsynced_write, HostFault.POWER_CUT),
        (_unsynced_write, HostFault.FAILED_SYNC),
    ]
    return random.Random(f"{seed}/theme").choice(themes)


def _busy_steps(rng: random.Random, client: int) -> Iterator[tuple[float, Step]]:
    when = 0.0
    while when < BUSY_SECONDS:
        step = draw_step(rng, 2.0)
        if step.do is Do.READ and rng.random() < 0.4:
            removal, move = Step(step.pause, Do.UNLINK, step.name), Step(step.pause, Do.RENAME, step.name)
            step = rng.choice((removal, attrs.evolve(move, target=rng.choice(NAMES))))
        hold = 10.0 if step.do is Do.WRITE and rng.random() < 0.3 else 0.0
        yield when + step.pause, attrs.evolve(step, hold=hold)
        when += step.pause + hold


def _unsynced_write(rng: random.Random, client: int) -> Iterator[tuple[float, Step]]:
    name, block = NAMES[rng.choice((client, client, 0)) % 2], rng.randrange(BLOCKS)
    yield rng.uniform(8, 12), Step(0.0, Do.WRITE, name, block, hold=BUSY_SECONDS)
    yield FAULT_SECONDS + 1, Step(0.0, Do.READ, name, block)


def _sparse_steps(rng: random.Random, client: int) -> Iterator[tuple[float, Step]]:
    """Yield a change of one file in each outage. More steps would repair the replicas before a healer does."""
    name = NAMES[0]
    for (start, _), likely in zip(() if client else OUTAGES, (Do.RENAME, Do.UNLINK), strict=False):
        do = rng.choice((likely, likely, likely, Do.RENAME, Do.WRITE))
        target = rng.choice([other for other in NAMES if other != name]) if do is Do.RENAME else b""
        yield start + 1, Step(0.0, do, name, target=target)
        name = target or name


def draw_host_faults(seed: int, tree: Tree, kinds: str | Collection[str] = "all", clients: int = 2) -> list[Fault]:
    """Return random faults of the kinds that the argument `host_faults` of `check_simulation` names.

    Only mirrored bricks lose data. Under the blame rules, a mirror needs a heal before a second replica misses a
    change, so faults that overlap hit the same replica of each mirror. Only a power cut may hit them all.
    """
    rng, selected = random.Random(f"{seed}/host faults"), select(kinds)
    if not selected:
        return []
    tree = tree._flattened()
    faults = draw_delays(seed, tree, clients, count=0) if rng.random() < 0.5 else []  # so that faults hit running fops
    _, favored = _theme(seed)
    for episode in range(EPISODES):
        drawn = rng.sample(selected, min(len(selected), rng.randint(1, 3)))
        if favored in selected and favored not in drawn:
            drawn[:2] = [favored]
        servers = [*tree.servers()]
        if len(drawn) > 1 and (HostFault.ROLLBACK in drawn or not tree.writes_strictly):
            servers = [*_one_replica_each(rng, tree)]
        for kind in drawn:
            for fault in _episode(rng, kind, tree, servers, clients):
                faults.append(attrs.evolve(fault, when=round(episode * EPISODE_SECONDS + fault.when, 3)))
        if HostFault.ROLLBACK in drawn:  # the brick may be quarantined until the final heal
            break
    return sorted(faults, key=lambda fault: fault.when)


def _one_replica_each(rng: random.Random, tree: Tree, may_fail: bool = True) -> Iterator[str]:
    """Yield servers whose joint failure costs each mirror at most one replica."""
    if tree.type == BRICK and may_fail:
        yield tree.name
    spare = tree.children if may_fail else _spare_replicas(tree)
    victim = rng.choice(spare) if spare else None
    for child in tree.children:
        if child is victim and child.served:
            yield child.name
        yield from _one_replica_each(rng, child, child is victim)


def _spare_replicas(tree: Tree) -> Sequence[Tree]:
    """Return the replicas of an afr that may fail. Under the blame rules, a pair may need its first."""
    if tree.type != AFR:
        return ()
    return tree.children if tree._has_tiebreaker else tree.children[1:]


def _episode(rng: random.Random, kind: HostFault, tree: Tree, servers: Sequence[str], clients: int) -> Iterator[Fault]:
    """Yield faults of one kind. Only `servers` may miss changes because of them."""
    loses_data = kind in (HostFault.FAILED_SYNC, HostFault.POWER_CUT, HostFault.ROLLBACK)
    bricks = [name for name in (tree.mirrored() if loses_data else tree.bricks()) if name in servers]
    if kind is HostFault.POWER_CUT:
        bricks = rng.choice(([*tree.mirrored()], bricks and _some(rng, bricks)))
    start, end = rng.uniform(3, 12), rng.uniform(12, BUSY_SECONDS)
    if kind is HostFault.CLOCK_JUMP:
        yield Fault(rng.uniform(0, end), Go.CLIENT_SKEW, bricks[0], rng.randrange(clients), rng.choice(SKEWS))
        for name in _some(rng, [*tree.servers()]):
            yield Fault(rng.choice((0, start, end)), Go.SKEW, name, seconds=rng.choice(SKEWS))
        if rng.random() < 0.5:  # a heal is what compares the times of replicas
            yield from _until(end, Fault(start, Go.KILL, rng.choice(bricks)))
    elif kind is HostFault.SLOW_HEALER:
        yield from _slow_healers(rng, tree, servers, clients)
    elif kind is HostFault.OUTAGE:
        yield from _outages(rng, rng.choice(servers), clients)
    elif bricks:
        yield from _disk_faults(rng, kind, bricks, start, end)


def _disk_faults(
    rng: random.Random, kind: HostFault, bricks: Sequence[str], start: float, end: float
) -> Iterator[Fault]:
    victims = _some(rng, bricks)
    match kind:
        case HostFault.FAILED_FOP:
            fop = draw_fop(rng)
            for name in victims:
                yield from _until(end, Fault(start, Go.FAIL_FOP, name, fop=fop))
        case HostFault.FAILED_SYNC:
            code, evicted = rng.choice((errno.EIO, errno.ENOSPC)), rng.uniform(start, EPISODE_SECONDS)
            end = FAULT_SECONDS if evicted > FAULT_SECONDS else end  # a write that is held open is synced late
            for name in rng.choice((victims, victims[:1])):
                yield from _until(end, Fault(start, Go.FAIL_WRITEBACK, name, code=code))
                yield Fault(evicted, Go.EVICT, name)
        case HostFault.POWER_CUT:
            crashes: Sequence[Keep] = ["synced"] if rng.random() < 0.5 else CRASHES[1:]
            for name in bricks:
                yield from _until(end + rng.random(), Fault(end, Go.KILL, name, keep=rng.choice(crashes)))
        case HostFault.ROLLBACK:
            yield from _until(end, Fault(start, Go.SNAPSHOT, victims[0]))
        case HostFault.HUNG_DISK:
            yield from _until(end, Fault(start, Go.HANG, victims[0]))
        case HostFault.NO_DESCRIPTORS:
            for name in victims:
                yield from _until(end, Fault(start, Go.EXHAUST, name))


def _outages(rng: random.Random, server: str, clients: int) -> Iterator[Fault]:
    """Yield broken links and kills of one server, and kills of clients."""
    for _ in range(rng.randint(1, 3)):
        what, client = rng.choice((Go.CUT, Go.PARTITION, Go.KILL, Go.CLIENT_KILL)), rng.randrange(clients)
        start, seconds = rng.uniform(3, BUSY_SECONDS), round(rng.uniform(0.1, 10), 3)
        fault = Fault(start, what, server, client, seconds if what is Go.CLIENT_KILL else 0.0)
        yield from _until(start + seconds, fault) if what in UNDONE_BY else [fault]


def _until(end: float, fault: Fault) -> tuple[Fault, Fault]:
    return fault, Fault(end, UNDONE_BY[fault.what], fault.brick, fault.client)


def _slow_healers(rng: random.Random, tree: Tree, servers: Sequence[str], clients: int) -> Iterator[Fault]:
    """Yield an outage of a served node, if there is one, and then of a brick. Their heals end in either order."""
    spare = [each for node in tree.nodes() for each in _spare_replicas(node) if each.name in servers]
    inner, bricks = [each.name for each in spare if each.served], [each.name for each in spare if each.type == BRICK]
    releases = sorted((rng.uniform(BUSY_SECONDS, FAULT_SECONDS) for _ in OUTAGES), reverse=rng.random() < 0.25)
    holds_first_call = rng.random() < 0.6
    for (start, end), names, release in zip(OUTAGES, (inner, bricks), releases, strict=True):
        if not names:
            continue
        name = rng.choice(names)
        yield from _until(end, Fault(start, Go.KILL, name))
        calls = 1 if holds_first_call else 1 + int(rng.expovariate(1 / HEALER_CALLS))
        seconds = round(release - end, 3)
        for client in range(1 if tree.server_above(name) else clients):
            yield Fault(end, Go.HOLD_HEALER, name, client, seconds, every=calls)
