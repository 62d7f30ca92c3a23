"""Simulate a whole cluster under virtual time: clients, network, servers and bricks, in one thread and from one seed.

    check_simulation(afr("mirror", brick("a"), brick("b")))

The clients first run their workloads while faults are injected. Then the faults are cleared, a healer runs, and
everything is read once more.

`shrink` reduces the plan of a failing run to the steps and faults that are needed to violate an invariant.
"""

import errno
import os
from collections import Counter, deque
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from typing import Any, NamedTuple
from zlib import crc32

import anyio
import attrs

from volgraph.graph import NULL_GFID, ROOT_GFID, ROOT_LOC, Call, Fd, Gfid, Graph, Loc, Seams, Translator, fail
from volgraph.graph.admin import Healable, Membership, SelfHealing, find_all, mirrors_in
from volgraph.graph.healing import HealRequest
from volgraph.graph.host import errorcode
from volgraph.graph.linking.placement import placement_of
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.graph.status.text import counted
from volgraph.translators.base import BlockTransform, saved_tails

from .. import _common, _options
from .._common import CheckFailed, innermost_error, quiet, replay_call, validate_stack, with_left_out
from ..payloads import payload
from ..runtime.loop import run
from ..runtime.transcript import note
from ..sweeps.invariants import Image, with_arbiters_filled
from .cluster import Cluster, to_brick
from .failover import draw_failovers, replicas_of
from .filesystem import ENTRY_CHANGES, FIELD_CHANGES
from .history import (
    HEALER,
    KILLED,
    SECONDS_MAX,
    BrickState,
    Event,
    History,
    failure_report,
    find_violations,
    violations,
)
from .host_faults import draw_host_faults, draw_host_workload, select
from .paths import CLIENTS, PathWorker, draw_outages, draw_path_workload
from .plan import (
    AFR,
    BASIC,
    BLOCK_BYTES,
    BLOCKS,
    BRICK,
    NAMES,
    SITE,
    UNDONE_BY,
    UNIFY,
    Do,
    Fault,
    Go,
    Step,
    Tree,
    Workload,
    afr,
    build,
    draw_faults,
    draw_workload,
    same,
)

log = get_logger()

CONNECT_SECONDS = 60.0
GIVE_UP_SECONDS = 10 * SECONDS_MAX
"""An operation that hangs (bounded-time) is cancelled after this time, so that the client can continue."""
SETTLE_SECONDS = 120.0
"""Long enough for both ends of every dead connection to time out."""
HEAL_ROUNDS_MAX = 10
HEAL_PAUSE_SECONDS = 30.0
TASKS_PER_CLIENT = 2
RECONNECT_SECONDS = 0.05
"""In a check of linearizability, outages follow each other faster than a client reconnects by default."""


@attrs.define
class SimulationStats:
    """What `check_simulation` has covered."""

    runs: int = 0
    acknowledged: int = 0
    """The number of operations that succeeded."""
    faults: Counter[str] = attrs.field(factory=Counter)
    """For each kind of fault, how many times it hit a running process."""
    left_out: Mapping[str, str] = attrs.field(factory=dict)
    """Maps each invariant that does not apply to the whole tree to the reason."""

    def __str__(self) -> str:
        work = f"{counted(self.acknowledged, 'operation')} and {counted(self.faults.total(), 'fault')}"
        counts = f"{counted(self.runs, 'run')} passed, with {work}"
        return with_left_out(counts, self.left_out)


def check_simulation(
    tree: Tree,
    *,
    workload: Workload | None = None,
    faults: Sequence[Fault] | None = None,
    host_faults: str | Collection[str] = (),
    linearizable: bool = False,
    progress: bool = False,
    backend: str = "asyncio",
    examples: int = 20,
    seed: int = 0,
    replay: str | None = None,
) -> SimulationStats:
    """Simulate a tree of translators with servers, several clients and faults, and check each history.

        testing.check_simulation(node(Cached, afr("mirror", brick("a"), brick("b"), brick("c"))))

    Each of the `examples` runs draws its own workload, faults and task order, unless `workload` or `faults` is given.
    Raise `CheckFailed` with the smallest failing plan found. `replay` is the seed of one run.

    `host_faults` draws other faults instead: "all", or any of "failed-fop", "failed-sync", "power-cut", "rollback",
    "hung-disk", "no-descriptors", "clock-jump", "slow-healer" and "outage".

    With `linearizable`, three clients work on a whole directory tree, and outages follow each other without time for a
    heal. One sequential file system must explain all results. A mirror needs strict-writes and strict-reads to pass.

    `progress` implies `linearizable`, and needs one mirror of three or more. A replica fails during calls while another
    is stale. A call whose client reaches a majority must succeed, except in the cases that the guarantees list.
    """
    __tracebackhide__ = True
    search, stats = _options.search(examples, seed, replay), SimulationStats()
    if not isinstance(tree, Tree):
        raise TypeError(f"expected a tree, such as afr('mirror', brick('a'), brick('b')), not {tree!r:.80}")
    if search.skipped:
        return stats
    if search.replay and not search.replay.removeprefix("-").isdecimal():
        raise ValueError(f"replay: {search.replay!r} is not the number of a run")
    first = search.seed * search.examples
    if select(host_faults) and faults is not None:
        raise ValueError("pass either faults or host_faults; draw_host_faults returns faults to add to your own")
    succeeded: Counter[Do] = Counter()
    for number in [int(search.replay)] if search.replay else range(first, first + search.examples):
        steps, planned = draw_plan(number, tree, host_faults, linearizable, progress)
        steps, planned = steps if workload is None else workload, planned if faults is None else faults
        with quiet():
            history = simulate(tree, steps, planned, number, backend, linearizable=linearizable, progress=progress)
            if violations(history):
                raise CheckFailed(shrunk_report(history), str(number), replay_call("check_simulation", str(number)))
        stats.runs += 1
        succeeded += _succeeded(history)
        stats.faults += history.happened
    if not search.replay:
        _require_changes(tree, succeeded, search.seed)
    stats.acknowledged, stats.left_out = succeeded.total(), _left_out(tree, succeeded, history.linearizable)
    return stats


def _succeeded(history: History) -> Counter[Do]:
    events, fops = history.events, history.fops
    return Counter(event.do for event in events if event.acked) + Counter(fop.do for fop in fops if not fop.error)


def _require_changes(tree: Tree, succeeded: Counter[Do], seed: int) -> None:
    """Raise `CheckFailed` if the runs passed only because the tree refused all changes, or refuses any write."""
    __tracebackhide__ = True
    call = f"check_simulation(..., seed={seed})"
    if not succeeded.keys() & (ENTRY_CHANGES | FIELD_CHANGES):
        raise CheckFailed("available: no change was acknowledged, so nothing was checked", "", call)
    if not succeeded[Do.WRITE]:
        with quiet():
            history = simulate(tree, [[Step(1.0, Do.CREATE, NAMES[0]), Step(1.0, Do.WRITE, NAMES[0])]])
        if not _succeeded(history)[Do.WRITE]:
            raise CheckFailed(f"available: a write fails without any fault: {history.events[1]}", "", call)


def _left_out(tree: Tree, succeeded: Counter[Do], linearizable: bool) -> dict[str, str]:
    replicators = tree.replicators()
    left_out = replicators.left_out(("sound-blame", "differences-recorded", "heal-converges"))
    if replicators.custom and not linearizable:
        left_out["monotonic-reads"] = "pass linearizable=True if all clients must agree on a failed write"
    if any(each.type == UNIFY and each.has_custom_replicator for each in tree.nodes()):
        left_out["unify-placement"] = f"the stored format of {replicators.custom[0]} is unknown"
    if not succeeded[Do.WRITE] and not succeeded[Do.APPEND]:
        left_out["acked-writes-kept"] = "no write was acknowledged in these runs"
    return left_out


def draw_plan(
    seed: int, tree: Tree, host_faults: str | Collection[str], linearizable: bool, progress: bool = False
) -> tuple[Workload, Sequence[Fault]]:
    if host_faults and (linearizable or progress):
        return draw_path_workload(seed), draw_host_faults(seed, tree, host_faults, CLIENTS)
    if host_faults:
        return draw_host_workload(seed), draw_host_faults(seed, tree, host_faults)
    if progress:
        return draw_failovers(seed, tree)
    if linearizable:
        return draw_path_workload(seed), draw_outages(seed, tree)
    return draw_workload(seed), draw_faults(seed, tree)


def simulate(
    tree: Tree,
    workload: Workload,
    faults: Sequence[Fault] = (),
    seed: int = 0,
    backend: str = "asyncio",
    cluster_type: type[Cluster] = Cluster,
    *,
    linearizable: bool = False,
    progress: bool = False,
) -> History:
    """Run a simulation and return its history. Equal arguments give equal histories and traces, on every machine.

    An exception that propagates (`SimDeadlock`, `SimLivelock` or a bug) carries the plan as a note.
    """
    for top in (tree, *tree._without_sites().servers().values()):
        validate_stack(build(attrs.evolve(top, served=False), to_brick))
    if progress:
        replicas_of(tree)  # refuse an unsuitable tree before the run
        linearizable = True
    if not linearizable and any(step.do not in BASIC for steps in workload for step in steps):
        raise ValueError("the workload has steps that need linearizable=True")
    history = History(
        seed, backend, tree, workload, faults, cluster_type=cluster_type, linearizable=linearizable, progress=progress
    )

    async def main() -> None:
        async with anyio.create_task_group() as tasks:
            cluster = cluster_type(tree, seed, tasks)
            cluster._hasten_checkpoints()
            if linearizable:
                cluster.link_options = {"reconnect_interval": RECONNECT_SECONDS, **cluster.link_options}
            await cluster.start()
            await _under_faults(cluster, history)
            await cluster.recover()
            await anyio.sleep(SETTLE_SECONDS)
            history.left = _with_arbiters_filled({name: host.left() for name, host in cluster.hosts.items()})
            nodes = await _heal_and_read(cluster, history)
            await cluster.stop()
            healed = _with_arbiters_filled({name: host.left() for name, host in cluster.hosts.items()})
            history.images = {name: _plain_image(tree, nodes, name, left.image) for name, left in healed.items()}
            history.marks = {name: left.marks for name, left in healed.items()}
            history.parked = {name: left.parked for name, left in healed.items()}
            history.power_losses, history.injected = cluster.power_losses, cluster.injected

    try:
        finished = run(main, seed, backend)
    except Exception as raised:
        error = innermost_error(raised)
        error.add_note(str(history))
        raise error from None
    history.trace, history.steps, history.seconds = finished.trace, finished.steps, finished.seconds
    return history


async def _under_faults(cluster: Cluster, history: History) -> None:
    async with anyio.create_task_group() as clients:
        clients.start_soon(_inject_faults, cluster, history)
        for number, steps in enumerate(history.workload):
            clients.start_soon(
                _path_client if history.linearizable else _client, cluster, history, f"client-{number}", steps
            )


async def _inject_faults(cluster: Cluster, history: History) -> None:
    history.happened = await cluster.inject_faults(history.faults)


async def _client(cluster: Cluster, history: History, name: str, steps: Sequence[Step]) -> None:
    """Run a client's steps. If its process is killed, the next process resumes after the interrupted step."""
    left, made = deque(steps), 0
    while left:
        async with cluster.process(name) as graph:
            await graph.up(CONNECT_SECONDS)
            worker = Worker(name, graph, history.events, made)
            while left:
                await anyio.sleep(left[0].pause)
                made += 1
                step, start = left.popleft(), anyio.current_time()
                await worker.make(step)
                if step.hold:  # a write that fails early must not move the later steps ahead of their faults
                    await anyio.sleep_until(start + step.hold)


async def _path_client(cluster: Cluster, history: History, name: str, steps: Sequence[Step]) -> None:
    """Like `_client`, but start each step at a fixed time, even if the previous one is still running."""
    left = deque(zip(accumulate(step.pause for step in steps), steps, strict=True))

    async def work(worker: PathWorker) -> None:
        while left:
            upcoming = left[0]
            await anyio.sleep_until(upcoming[0])
            if left and left[0] is upcoming:
                with anyio.move_on_after(GIVE_UP_SECONDS):
                    await worker.make(left.popleft()[1])

    while left:
        async with cluster.process(name) as graph, anyio.create_task_group() as tasks:
            with best_effort(log):  # the steps record that the volume is down
                await graph.up(CONNECT_SECONDS)
            worker = PathWorker(name, graph, history.fops, cluster.unfinished_recoveries, cluster.block_bytes)
            for _ in range(TASKS_PER_CLIENT):
                tasks.start_soon(work, worker)


async def _heal_and_read(cluster: Cluster, history: History) -> list[Translator]:
    """Heal the mirrors bottom-up until a heal makes no more progress, then read everything through the top node.

    Return the nodes of the healing client and of the inner servers.
    """
    async with cluster.client(HEALER) as graph:
        await graph.heard_from_all(CONNECT_SECONDS)
        graphs = [*(host.graph for host in cluster.inner.values() if host.graph is not None), graph]
        nodes = [node for each in graphs for node in each.nodes]
        mirrors = mirrors_in(nodes)
        await _accept_restored(mirrors, {fault.brick for fault in history.faults if fault.what is Go.ROLLBACK})
        for _ in range(HEAL_ROUNDS_MAX):
            before = history.split
            # A scrub would repair copies that differ although they are clean, and so hide the bug.
            history.heal_left, history.split = await _heal(mirrors, verify=not history.linearizable)
            if not history.heal_left and history.split == before:  # any split-brain that remains needs an operator
                break
            await anyio.sleep(HEAL_PAUSE_SECONDS)
        for host in cluster.hosts.values():
            host.store.drop_caches()
        if history.linearizable:
            with anyio.move_on_after(GIVE_UP_SECONDS):
                for _ in range(2):  # in a single pass, a failed move that takes effect late would explain both names
                    await PathWorker(HEALER, graph, history.fops, block_bytes=cluster.block_bytes).read_tree()
            return nodes
        worker = Worker(HEALER, graph, history.events)
        for name in NAMES:
            await worker.make(Step(0.0, Do.LOOKUP, name))
            for block in range(BLOCKS):
                await worker.make(Step(0.0, Do.READ, name, block))
    return nodes


def _plain_image(tree: Tree, nodes: Iterable[Translator], brick: str, image: Image) -> Image:
    """Undo the transforms that have only this brick below them. Their own files and their salts differ by replica."""
    transforms = {node.name: node for node in nodes if isinstance(node, BlockTransform)}
    for each in tree.nodes():
        if (node := transforms.get(each.name)) is not None and [*each.bricks()] == [brick]:
            reserved = placement_of(node).reserves
            image = {
                path: item._replace(
                    content=_decoded(node, item.content) if item.kind == "file" else item.content,
                    xattrs={key: value for key, value in item.xattrs.items() if key not in reserved},
                )
                for path, item in image.items()
                if path not in reserved and not path.startswith(f"/{saved_tails.DIRECTORY.decode()}")
            }
    return image


def _decoded(node: BlockTransform, stored: bytes) -> bytes:
    """Return the plain contents of a file, or the stored ones if it is damaged."""
    header, step = stored[: node.header_size], node.block_size + node.overhead
    blocks = [stored[at : at + step] for at in range(node.header_size, len(stored), step)]
    with ignoring(log, errno.EBADMSG):
        return b"".join(
            bytes(node.block_size) if block == bytes(step) else node.decode(header, index, block)
            for index, block in enumerate(blocks)
        )
    return stored


async def _accept_restored(mirrors: Iterable[Translator], bricks: Collection[str]) -> None:
    """Accept those of the bricks that a mirror has quarantined, as the operator would."""
    for mirror in find_all(mirrors, Membership).values():
        for member in mirror.members():
            if member.name in bricks and not member.active:
                with best_effort(log):  # the heal reports a replica that is still missing
                    await mirror.accept_member(member.name, join=False)


async def _heal(mirrors: Mapping[Translator, Healable], verify: bool) -> tuple[str, dict[str, frozenset[Gfid]]]:
    """Heal each mirror once.

    Return why something could not be healed (or ""), and for each mirror the objects in split-brain and those blocked
    by them.
    """
    left, split = [], {}
    for node, mirror in mirrors.items():
        with anyio.move_on_after(GIVE_UP_SECONDS) as limit:
            try:
                if isinstance(mirror, SelfHealing):
                    await mirror.idle()
                report = await mirror.heal(HealRequest(verify=verify))
            except OSError as error:
                left.append(f"{node.name}: {error}")
            else:
                if report.split_brain and not report.failed:
                    split[node.name] = frozenset(item.gfid for item in (*report.split_brain, *report.pending))
                elif not report.clean:
                    left.append(f"{node.name}: {report}")
        if limit.cancelled_caught:
            left.append(f"{node.name}: the heal did not end")
    return "; ".join(left), split


@attrs.define
class Worker:
    """Executes the steps of one client, and records each as an event."""

    name: str
    graph: Graph
    events: list[Event]
    _made: int = 0
    """The number of steps this client has executed. Each written value includes it, which makes the value unique."""

    @property
    def top(self) -> Translator:
        return self.graph.top

    @property
    def seams(self) -> Seams:
        return self.graph.seams

    async def make(self, step: Step) -> None:
        event = Event(self.name, step.do, step.name, anyio.current_time(), step.block, step.target, hold=step.hold)
        self.events.append(event)
        self._made += 1
        work: Any = getattr(self, f"_{step.do.value}")
        try:
            with anyio.move_on_after(GIVE_UP_SECONDS):
                try:
                    await work(event)
                    if event.hold and event.do in (Do.CREATE, Do.UNLINK, Do.RENAME):
                        await anyio.sleep(event.hold)
                        await self._sync_root()
                except OSError as error:
                    event.error = errorcode.get(error.errno or 0, str(error))
                event.returned = anyio.current_time()
        except anyio.get_cancelled_exc_class():
            event.error, event.returned = KILLED, anyio.current_time()
            raise
        finally:
            note(str(event))

    def _call(self, **xdata: object) -> Call:
        return Call(client=self.name, lk_owner=self.name.encode(), xdata=xdata or None)

    async def _create(self, event: Event) -> None:
        gfid = self.seams.new_gfid()
        fd, flags = Fd(gfid, os.O_RDWR), os.O_RDWR | os.O_CREAT | os.O_EXCL
        event.tried = True
        loc = Loc(parent=ROOT_GFID, name=event.name)
        await self.top.create(self._call(**{"gfid-req": gfid}), loc, flags, 0o644, 0, fd)
        event.gfid = gfid
        self.top.release(fd)

    async def _lookup(self, event: Event) -> None:
        iatt = (await self.top.lookup(self._call(), Loc(parent=ROOT_GFID, name=event.name))).iatt
        event.gfid, event.mtime_ns = iatt.gfid, iatt.mtime_ns

    async def _opened(self, event: Event, flags: int) -> Fd:
        await self._lookup(event)
        assert event.gfid is not None
        fd = Fd(event.gfid, flags)
        await self.top.open(self._call(), Loc(event.gfid), flags, fd)
        return fd

    async def _write(self, event: Event) -> None:
        fd = await self._opened(event, os.O_WRONLY)
        label = f"{self.name}/{self._made}:".encode()
        event.value = label + payload(BLOCK_BYTES - len(label), crc32(f"{event.called:.3f}".encode()))
        event.tried = True
        try:
            reply = await self.top.writev(self._call(), fd, event.value, event.block * BLOCK_BYTES, os.O_WRONLY)
            if event.hold:
                await anyio.sleep(event.hold)
                await self.top.fsync(self._call(), fd)
        finally:
            self.top.release(fd)
        if reply.count < BLOCK_BYTES:
            raise fail(errno.EIO, f"only {reply.count} of {BLOCK_BYTES} bytes were written")

    async def _read(self, event: Event) -> None:
        fd = await self._opened(event, os.O_RDONLY)
        try:
            reply = await self.top.readv(self._call(), fd, BLOCK_BYTES, event.block * BLOCK_BYTES)
        finally:
            self.top.release(fd)
        event.value = bytes(reply.data) if any(reply.data) else None

    async def _sync(self, event: Event) -> None:
        fd = await self._opened(event, os.O_WRONLY)
        try:
            await self.top.fsync(self._call(), fd)
            await self._sync_root()
        finally:
            self.top.release(fd)

    async def _sync_root(self) -> None:
        root = Fd(ROOT_GFID, is_dir=True)
        try:
            await self.top.opendir(self._call(), ROOT_LOC, root)
            await self.top.fsyncdir(self._call(), root)
        finally:
            self.top.release(root)

    async def _unlink(self, event: Event) -> None:
        await self._lookup(event)
        event.tried = True
        await self.top.unlink(self._call(), Loc(event.gfid or NULL_GFID, ROOT_GFID, event.name))

    async def _rename(self, event: Event) -> None:
        await self._lookup(event)
        event.tried = True
        old = Loc(event.gfid or NULL_GFID, ROOT_GFID, event.name)
        await self.top.rename(self._call(), old, Loc(parent=ROOT_GFID, name=event.target))


def _with_arbiters_filled(left: Mapping[str, BrickState]) -> dict[str, BrickState]:
    """Present per-file arbiters as full replicas; see `with_arbiters_filled`."""
    names = [*left]
    images, marks = with_arbiters_filled(
        names, [each.image for each in left.values()], [each.marks for each in left.values()]
    )
    return {
        name: attrs.evolve(left[name], image=image, marks=found, unlisted=left[name].unlisted & found.keys())
        for name, image, found in zip(names, images, marks, strict=True)
    }


# --- shrinking a failing plan -----------------------------------------------------------------------------------------
# Faults and steps are removed, first in large chunks and finally one by one, as long as the run still violates an
# invariant that the full plan violated. The remaining ones keep their times.

RUNS_MAX = 2000
"""The maximum number of simulations to run while shrinking."""

type Fails = Callable[[History], bool]


class TimedStep(NamedTuple):
    client: int
    start: float
    """The start time, assuming that steps take no time."""
    step: Step


def broken(history: History) -> frozenset[str]:
    """Return the names of the invariants that a run violated."""
    return frozenset(each.invariant for each in find_violations(history))


def shrunk_report(history: History) -> str:
    """Return the report on the smallest failing plan found, with the plan as Python code for a test."""
    small = shrink(history)
    return f"{failure_report(small)}\n\n{code(small)}"


def shrink(history: History, fails: Fails | None = None, runs_max: int = RUNS_MAX) -> History:
    """Return the run of the smallest plan found that still `fails`.

    By default, a run fails if it violates an invariant that `history` violated. If `history` violates none, it is
    returned unchanged.
    """
    if fails is None:
        names = broken(history)
        if not names:
            return history
        return shrink(history, lambda tried: not names.isdisjoint(broken(tried)), runs_max)
    search = _Shrinker(history, fails, runs_max)
    while search.shrink_once():
        pass
    return search.best


@attrs.define
class _Shrinker:
    """The state of a shrink. `best` is the smallest failing run found so far."""

    best: History
    fails: Fails
    runs_left: int

    def shrink_once(self) -> bool:
        """Remove the faults and steps that are not needed, and return whether there were any."""
        before = _size(self.best)
        _common.shrink(
            _paired_with_recovery(self.best.faults), lambda left: self._still_fails(sum(left, ()), self.best.workload)
        )
        _common.shrink(list(self.best.faults), lambda left: self._still_fails(left, self.best.workload))
        _common.shrink(list(_timed(self.best)), lambda left: self._still_fails(self.best.faults, _workload(left)))
        return _size(self.best) < before

    def _still_fails(self, faults: Sequence[Fault], workload: Sequence[Sequence[Step]]) -> bool:
        if not self.runs_left:
            return False
        self.runs_left -= 1
        best = self.best
        try:
            tried = simulate(
                best.tree,
                workload,
                faults,
                best.seed,
                best.backend,
                best.cluster_type or Cluster,
                linearizable=best.linearizable,
                progress=best.progress,
            )
        except Exception:  # this smaller plan fails in a different way
            return False
        if not self.fails(tried):
            return False
        self.best = tried
        return True


def _size(history: History) -> int:
    return len(history.faults) + sum(map(len, history.workload))


def _paired_with_recovery(faults: Iterable[Fault]) -> list[tuple[Fault, ...]]:
    """Pair each fault with the one that undoes it, so that the two are removed together."""
    found: list[tuple[Fault, ...]] = []
    for fault in faults:
        broke = [at for at, each in enumerate(found) if UNDONE_BY.get(each[0].what) is fault.what and len(each) == 1]
        broke = [at for at in broke if same(found[at][0], fault)]
        if broke:
            found[broke[-1]] += (fault,)
        else:
            found.append((fault,))
    return found


def _timed(history: History) -> Iterator[TimedStep]:
    for client, steps in enumerate(history.workload):
        when = 0.0
        for step in steps:
            when += step.pause
            yield TimedStep(client, when, step)


def _workload(steps: Iterable[TimedStep]) -> list[list[Step]]:
    """Rebuild a workload from timed steps. Each step keeps its time, so its pause absorbs those of removed steps."""
    workload: dict[int, list[Step]] = {}
    now: dict[int, float] = {}
    for client, when, step in steps:
        pause = round(when - now.get(client, 0.0), 3)
        workload.setdefault(client, []).append(attrs.evolve(step, pause=pause))
        now[client] = when
    return [workload.get(client, []) for client in range(max(workload, default=0) + 1)]


# --- the plan as code -------------------------------------------------------------------------------------------------


def code(history: History) -> str:
    """Return the plan as Python code. It uses `simulate`, and the names of the module `plan`."""
    lines = ["import errno"] if any(fault.code for fault in history.faults) else []
    lines += ["simulate(", f"    {tree_code(history.tree)},", "    ["]
    for steps in history.workload:
        lines += ["        [", *(f"            {_step_code(step)}," for step in steps), "        ],"]
    lines += ["    ],", "    [", *(f"        {_fault_code(fault)}," for fault in history.faults), "    ],"]
    lines += [f"    seed={history.seed},", f"    backend={history.backend!r},"]
    if history.cluster_type is not None and history.cluster_type is not Cluster:
        lines.append(f"    cluster_type={history.cluster_type.__name__},")
    if history.linearizable:
        lines.append("    progress=True," if history.progress else "    linearizable=True,")
    return "\n".join([*lines, ")"])


def tree_code(tree: Tree) -> str:
    if tree.type == BRICK:
        return f'brick("{tree.name}")'
    if tree.type == SITE:
        return f"site({', '.join([repr(tree.name), *map(tree_code, tree.children)])})"
    if tree.served:
        return f"served({tree_code(attrs.evolve(tree, served=False))})"
    if tree.make is not None:
        more = [f"{name}={value!r}" for name, value in (("name", tree.name), *tree.options)]
        return f"node({', '.join([tree.type, *map(tree_code, tree.children), *more])})"
    words = [f'"{tree.name}"', *map(tree_code, tree.children)]
    if tree.namespace is not None:
        words.append(f"namespace={tree_code(tree.namespace)}")
    defaults = afr(tree.name, **dict(tree.options))
    options = ("quorum", "strict", "laggard_timeout", "replicate") if tree.type == AFR else ()
    words += [f"{name}={value!r}" for name in options if (value := getattr(tree, name)) != getattr(defaults, name)]
    words += [f"{name}={value!r}" for name, value in tree.options]
    return f"{tree.type.rpartition('/')[2]}({', '.join(words)})"


def _step_code(step: Step) -> str:
    return f"Step({', '.join([repr(step.pause), str(step.do), repr(step.name), *_keyword_code(step)])})"


def _fault_code(fault: Fault) -> str:
    return f"Fault({', '.join([repr(fault.when), str(fault.what), repr(fault.brick), *_keyword_code(fault)])})"


def _keyword_code(what: Step | Fault) -> list[str]:
    """Format the fields after the first three as keyword arguments, omitting those that have their default value."""
    fields = [(field, getattr(what, field.name)) for field in attrs.fields(type(what))[3:]]
    return [f"{field.name}={_value_code(field.name, value)}" for field, value in fields if value != field.default]


def _value_code(name: str, value: Any) -> str:
    """An errno is written by its name, because its number differs between systems."""
    return f"errno.{errorcode[value]}" if name == "code" and value in errorcode else repr(value)
