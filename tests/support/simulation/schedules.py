"""Directed schedules for the simulation of a strict mirror.

    ab: write d/x, b<writev; power a; bc: read d/x

Lines are separated by `;` and run a few seconds apart. A line has the replicas that the client reaches, its steps,
and traps. Traps name a request instead of a time, so a schedule does not depend on the number of round trips.

    1 ab: ...           the second client, instead of the first
    write d/x           a step; `@d/x` reuses the gfids that the client last saw at this path
    lookup.resolve d/x  a step with that `Step.via`
    b<writev            the link to b breaks before that request; `writev#2` is the second one, `stamp/d` is on d
    b>writev            it breaks after the request, whose reply is lost
    b*clear             likewise, but the sync that ends the request is left out
    b~readv             b executes the request after the next line; with `~~`, after the next two
    b!writev            the disk fails all such requests of the line with EIO; with `$`, with ENOSPC
    power ab            the bricks lose all that is not synced, and restart
    power ab xattrs     they keep just the unsynced `xattrs` or `entries`, and no acknowledged change may be lost
                        unless `lossy` follows
    replace a           the brick gets an empty disk, which is accepted without any heal

An xattrop that stores a record is called `reserve`, `flag`, `stamp`, `intent` or `clear`, and one that stores only a
receipt is called `receipt`. The volume starts with the directories d and e and the file d/x. There is no background
heal, and the first of several possible sources is chosen. A history is checked for linearizability and progress.
"""

import errno
import random
import re
from contextlib import contextmanager, nullcontext
from posixpath import dirname
from unittest import mock

import anyio
import attrs

from volgraph.graph import fail
from volgraph.graph.healing import HealReport
from volgraph.graph.xdata import STRICT_KEY
from volgraph.testing import afr, brick, simulate
from volgraph.testing.runtime.loop import now
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.history import violations
from volgraph.testing.simulation.paths import CONTENTS, MIXES, draw_operation, draw_via
from volgraph.testing.simulation.plan import NAMES, Do, Fault, Go, Step
from volgraph.translators.cluster.afr.mirror.mode import LAGGARD_SECONDS
from volgraph.translators.cluster.afr.strict import sweep
from volgraph.translators.cluster.afr.strict.copying import Copier
from volgraph.translators.cluster.afr.strict.healer import StrictHealer
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.memory import Faults, Memory, MemoryStore
from volgraph.translators.storage.memory.store import Block, Names
from volgraph.translators.storage.strict.parking import RECEIPT_KEY, RECORD_KEY, Request

LINE_SECONDS = 4.0
STEP_SECONDS = 0.3
SETUP = "mkdir d, mkdir e, create d/x, write d/x, sync /, sync d, sync d/x"
TRAP = re.compile(r"(\w+)([<>*!$]|~+)(\w+)(/[\w/]*)?(?:#(\d+))?")
REQUESTS = {
    Do.WRITE: ("writev",) * 2,
    Do.RENAME: ("rename", "rename", "intent", "intent#2", "clear", "clear#2"),
    Do.LIST: ("link", "rmdir", "clear"),
    **{do: (do.value,) * 2 for do in (Do.CREATE, Do.MKDIR, Do.LINK, Do.UNLINK, Do.RMDIR)},
}
"""The requests at which a step is worth interrupting, apart from those of any recovery."""


def recommended_mirror(replicas="abc", **options):
    preset = {"strict_writes": True, "laggard_timeout": LAGGARD_SECONDS}
    return afr("mirror", *map(brick, replicas), **(preset | options))


def strict_mirror(replicas="abc", laggard_timeout=0.0, **options):
    """Return a strict mirror without its fencing, which would cut a delayed request short."""
    return recommended_mirror(replicas, laggard_timeout=laggard_timeout, **options)


@contextmanager
def without_plain_reads():
    """Let the bricks offer no `plain_reads`, like those below a cipher."""
    features = Memory.features
    with mock.patch.object(Memory, "features", lambda self, below: features(self, below).without("plain_reads")):
        yield


@attrs.define
class Trap:
    kind: str
    request: str
    path: str | None
    countdown: int
    is_used: bool = False

    def matches(self, store, fop, args):
        if self.request != request_name(store, fop, args):
            return False
        return self.path is None or dict(store.walk())[self.path].gfid == args[1].gfid


def request_name(store, fop, args):
    if fop == "xattrop" and args[3].keys() == {RECEIPT_KEY}:
        return "receipt"
    if fop != "xattrop" or RECORD_KEY not in args[3] or args[1].gfid not in store.inodes:
        return fop
    old = Record.unpack(store.inodes[args[1].gfid].xattrs.get(RECORD_KEY))
    new = Record.unpack(bytes(args[3][RECORD_KEY]))
    if new.term != old.term:
        return "stamp"
    if new.intent != old.intent:
        return "intent" if new.intent else "clear"
    return "reserve" if new.ballot != old.ballot else "flag" if new.partial else fop


class TrappedDisk(Faults):
    def __init__(self, cluster, host):
        super().__init__({})
        self.cluster, self.host, self.trap = cluster, host, None

    def _call(self, name, fop, *args):
        execute, trap = super()._call, self.trap
        if trap and trap.matches(self.host.store, name, args):
            trap.countdown -= 1
        if not trap or trap.countdown:
            return execute(name, fop, *args)
        self.trap = None

        async def late():
            await anyio.sleep((len(trap.kind) + 0.5) * LINE_SECONDS)
            return await execute(name, fop, *args)

        if "~" in trap.kind:
            return late()
        if trap.kind in "!$":
            self.trap = attrs.evolve(trap, countdown=1, is_used=True)
            self.cluster.record(self.host.name, Go.FAIL_FOP, Go.CURED)
            raise fail(errno.EIO if trap.kind == "!" else errno.ENOSPC)
        self.cluster.disconnect(self.host.name)
        if trap.kind == "*":
            request = Request(args[0].xdata[STRICT_KEY]) & ~Request.SYNC_AFTER
            return execute(name, fop, args[0].with_xdata(request.xdata), *args[1:])
        if trap.kind == ">":
            return execute(name, fop, *args)
        raise fail(errno.ENOTCONN)


class ScheduledCluster(Cluster):
    lines = ()

    async def start(self):
        for host in self.hosts.values():
            host.store.faults = TrappedDisk(self, host)
        await super().start()

    def record(self, name, *kinds, keep="all"):
        """Add faults to those by which progress is judged."""
        self.injected += [Fault(now(), what, name, int(self.active[-1]), keep=keep) for what in kinds]

    def disconnect(self, name):
        self.record(name, Go.PARTITION)
        self.network.partition(self.active, name)
        self.network.cut(self.active, name)

    async def inject_faults(self, faults):
        happened = await super().inject_faults(faults)
        for number, line in enumerate(self.lines, 1):
            if ":" in line:
                self._connect(*parse(line))
            else:
                what, names, *kept = line.split()
                for name in names:
                    await {"power": self._lose_power, "replace": self._replace}[what](self.hosts[name], *kept)
            await anyio.sleep_until(number * LINE_SECONDS)
            for host in self.hosts.values():
                happened["unused trap"] += host.store.faults.trap is not None and not host.store.faults.trap.is_used
                host.store.faults.trap = None
        return happened

    def _connect(self, client, reached, items):
        self.active = f"client-{client}"
        for name in self.hosts:
            if name in reached:
                self.record(name, Go.MEND)
                self.network.mend(self.active, name)
            else:
                self.disconnect(name)
        for match in filter(None, map(TRAP.fullmatch, items)):
            for name in match[1]:
                self.hosts[name].store.faults.trap = Trap(match[2], match[3], match[4], int(match[5] or 1))

    async def _lose_power(self, host, kept=None, lossy=None):
        if kept is None or lossy:
            self.power_losses.append(anyio.current_time())
        for change in host.store.journal.changes:
            if type(change) is {"xattrs": Block, "entries": Names}.get(kept):
                change.apply()
        self.record(host.name, Go.KILL, Go.RESTART, keep="synced")
        await host.kill("synced")
        await self.restart(host.name)

    async def _replace(self, host):
        self.record(host.name, Go.ROLLBACK)  # its copies have no vote until they are healed
        await host.kill("all")
        host.store = MemoryStore(journal=True, faults=host.store.faults)
        await self.restart(host.name)
        async with self.client("operator") as graph:
            await graph.heard_from_all(1)
            with mock.patch.object(StrictHealer, "run", return_value=HealReport()):
                await graph.top.accept(host.name)


def parse(line):
    """Return the number of the client, the replicas that it reaches, and its steps and traps."""
    who, items = line.split(":")
    client, _, reached = who.strip().rpartition(" ")
    return int(client or 0), reached, [item.strip() for item in items.split(",")]


@mock.patch.object(sweep, "DEGRADED_DELAY_SECONDS", sweep.DELAY_SECONDS)
def run_schedule(schedule, seed=0):
    """Return the history of a schedule. The mirror has five replicas if a client reaches d or e."""
    replicas = "abcde" if re.search("[de]:", schedule) else "abc"
    lines = [f"{replicas}: {SETUP}", *schedule.split(";")]
    workload = [[], [], []]
    for number, line in enumerate(lines):
        client, _, items = parse(line) if ":" in line else (0, "", [])
        for position, item in enumerate(item for item in items if not TRAP.fullmatch(item)):
            do, path, target = [*item.replace("@", "").encode().split(), b"", b""][:3]
            pause = number * LINE_SECONDS + (2 + position) * STEP_SECONDS - sum(step.pause for step in workload[client])
            do, _, via = do.decode().partition(".")
            workload[client].append(Step(pause, Do(do), path, target=target, cached="@" in item, via=via))
    cluster_type = type("ScheduledCluster", (ScheduledCluster,), {"lines": lines})
    tree = strict_mirror(replicas, self_heal_daemon=False, read_hash_mode=0)
    # The protocol must be safe with any source, so even seeds disable the heuristic that prefers some.
    with nullcontext() if seed % 2 else mock.patch.object(Copier, "intact", side_effect=frozenset):
        return simulate(tree, workload, seed=seed, cluster_type=cluster_type, progress=True)


def failures(schedule):
    """Return the violations of a schedule. All its traps must be reached, and its last line must be served."""
    history = run_schedule(schedule)
    if found := violations(history):
        return found
    assert not history.happened["unused trap"], history
    last = [fop for fop in history.fops if fop.called > len(schedule.split(";")) * LINE_SECONDS]
    return [f"heal-converges: a majority has refused {fop}" for fop in last if not fop.is_definite]


def draw_schedule(seed, replicas="abc"):
    """Return a random schedule. It has far more interrupted operations and recoveries than a plan with timed faults."""
    rng = random.Random(seed)
    mix, disaster = rng.choice(MIXES), rng.choice(("", "", "power", "power", "replace"))
    paths, lines = {b"", b"d", b"e", b"d/x"}, []
    for _ in range(14):
        reached = sorted(rng.sample(replicas, len(replicas) if rng.random() < 0.25 else len(replicas) // 2 + 1))
        items = []
        for _ in range(rng.randint(1, 3)):
            do, path, target = draw_operation(rng, Do.HEAL if rng.random() < 0.05 else rng.choice(mix), mix, paths)
            items.append(f"{do.value} {rng.choice(('', '@'))}{path.decode()} {target.decode()}".strip())
            if disaster == "power" and rng.random() < 0.4:
                items.append(f"sync {(path if do in CONTENTS else dirname(target or path)).decode()}".strip())
        if rng.random() < 0.5:
            request = rng.choice(REQUESTS.get(do, ()) * 2 + ("reserve", "stamp", "stamp#2", "flag", "setattr"))
            victims = rng.sample(reached, rng.choice((1, len(reached))))
            items += [f"{name}{rng.choice('<>')}{request}" for name in victims]
        lines.append(f"{''.join(reached)}: {', '.join(items)}")
        if disaster and rng.random() < 0.2:
            lines.append(f"{disaster} {''.join(rng.sample(replicas, rng.randint(1, 3) if disaster == 'power' else 1))}")
            disaster = disaster.removeprefix("replace")  # a second lost disk may hold the last current copy
    return "; ".join(lines)


def with_observer(schedule, seed, replicas="abc"):
    """After each interrupted line, let another client read what it has touched, before any recovery.

    Some of these reads reach one replica only after the next lines.
    """
    rng, lines = random.Random(f"{seed}/observer"), [f"1 {replicas}: lookup d/x, lookup e"]
    given = schedule.split("; ")
    for number, line in enumerate(given):
        lines.append(line)
        if not re.search("[<>]", line):
            continue
        _, reached, items = parse(line)
        reads = []
        for path in [item for item in items if not TRAP.fullmatch(item)][-1].replace("@", "").split()[1:]:
            own = Do.READ if path.encode().endswith(NAMES) else Do.STAT
            reads += rng.sample([(Do.LOOKUP, path), (Do.LIST, dirname(path)), (own, path)], 2)
        if reads:
            reached = rng.choice((replicas, reached, "".join(sorted(rng.sample(replicas, len(replicas) // 2 + 1)))))
            steps = [f"{do.value}.{draw_via(rng, do)} {rng.choice(('', '@'))}{path}" for do, path in reads]
            # A brick cannot wait within `resolve`, and a restart would wait for the delayed request.
            can_delay = "resolve" not in steps[0] and all(":" in each for each in given[number : number + 3])
            if rng.random() < 0.4 and can_delay:
                own = {Do.READ: "readv", Do.LIST: "readdirp"}.get(reads[0][0], "lookup")
                steps[1:] = [rng.choice(reached) + rng.choice(("~", "~~")) + rng.choice((own, "lookup", "lookup#2"))]
            lines.append(f"1 {reached}: {', '.join(steps)}")
    return "; ".join(lines)


def draw_failover_schedule(seed):
    """Return a schedule in which each change loses one of two current replicas. Another client may intervene."""
    rng = random.Random(seed)
    mix, paths, lines = rng.choice(MIXES), {b"", b"d", b"e", b"d/x"}, []
    for _ in range(6):
        victim, survivor, stale = rng.sample("abc", 3)
        do, path, target = draw_operation(rng, rng.choice([do for do in mix if do in REQUESTS]), mix, paths)
        objects = [path] if do in (Do.WRITE, Do.LIST) else [dirname(path), dirname(target or path)]
        lines.append(f"{victim}{survivor}: {', '.join(f'chmod {each.decode()}' for each in objects)}")
        request = rng.choice((*REQUESTS[do] * 3, "reserve", "stamp", "fsyncdir"))
        lines.append(f"abc: {do.value} {path.decode()} {target.decode()}, {victim}{rng.choice('<>!$')}{request}")
        if rng.random() < 0.5:
            lines[-1] += f", {survivor}~receipt"
            do, path, target = draw_operation(rng, rng.choice((*mix, Do.HEAL)), mix, paths)
            lines.append(f"1 {rng.choice(('abc', victim + stale))}: {do.value} {path.decode()} {target.decode()}")
    return "; ".join(lines)
