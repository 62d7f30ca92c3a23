"""`ReloadableGraph`: a graph whose nodes can be replaced with those of another spec while it runs.

A disk has one owner at a time, so the new nodes cannot start beside the old ones. A reload holds all calls at the
gates, stops the old nodes as at a normal close, starts the new ones, and reopens the fds. If that fails, the old spec
is started again, with the secrets that it had. The bricks stay locked throughout. An open file that has no name ends
with the old nodes, so it is copied first.

The graph itself, its tasks, its gates and the servers at its top outlive each `Generation` of nodes.
"""

import errno
import os
import stat
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager, suppress
from itertools import chain
from types import TracebackType
from typing import Any, NoReturn

import anyio
import attrs
from attrs import define, field

from volgraph.graph import (
    ROOT_GFID,
    Call,
    ChildDown,
    Event,
    Fd,
    Graph,
    Iatt,
    Loc,
    ParentDown,
    ParentUp,
    ReplyFuture,
    State,
    Translator,
    fail,
    host,
)
from volgraph.graph.admin import Handover, Listening, LocalDisk, find_all, mirrors_in
from volgraph.graph.graph import Origin, Warn, written_children
from volgraph.graph.link import used_nodes
from volgraph.graph.linking.secret_files import (
    Renewal,
    adopt_secrets,
    all_secrets,
    expiring_secrets,
    moves_only_secrets,
    paths_of,
    read_secrets,
    reread_secrets,
    secrets_of,
)
from volgraph.graph.logs import best_effort, get_logger, log_ignored
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.diagnosis import not_up
from volgraph.graph.status.probe import query
from volgraph.graph.walk import visit_tree
from volgraph.translators.base.exchange import Frontend, Gate
from volgraph.translators.storage.strict.mode import ModeUser
from volgraph.volspec import Spec, SpecError

from ..sharing.acquire import refuse_overlaps
from ..sharing.control_socket import prepare_sharing
from ..spec_checks import (
    check_servers,
    dropped_parts,
    expiry_warnings,
    inherited_stale,
    kept_names,
    spec_warnings,
    volume_change,
)
from ..text import spec_words
from ..vfs.bricks import in_process_leaves
from .unlinked import UnlinkedCopies

log = get_logger()

COMMANDS_SECONDS = 10.0
"""How long a reload waits for heals and other commands. Calls continue in the meantime."""
QUIET_SECONDS = 3.0
"""How long calls wait for replicas that do not reply, if the volume is up without them."""
START_SECONDS = 10.0
"""How long calls wait for a volume that is not up."""
RETRY_SECONDS = 5.0
"""The interval between attempts to start the old spec, if a rollback has failed."""
SAMPLE_FILES = 16
"""How many files of a dropped brick the new spec must still reach. Some may be mere pointers to other bricks."""
SAMPLE_SECONDS = 10.0
"""How long a reload spends on finding such files, and on opening them."""
ATTEMPTS_MAX = 5
"""How often a reload starts while other clients remove its open files."""
COPY_SECONDS = 10.0
"""How long calls wait for those copies."""

type Stale = Mapping[Translator, Mapping[str, Sequence[str]]]
"""`Handover.stale_replicas` of each mirror."""

RESTART = Remedy("restart the process to apply this change")
TRY_AGAIN = Remedy("reload again when it has finished")
CHECK_SPEC = Remedy("check the subvolumes and directories in the spec; its last volume is the top")
ANYWAY = Remedy("--anyway applies it, but files may then be missing, unreadable or unreplicated")


class _RemovedMeanwhile(OSError):
    """A reload was rolled back only because another client removed an open file while the nodes were replaced."""


@attrs.define(eq=False)
class _Offline(Translator):
    """Takes the place of a volume while neither the new spec nor the old one starts."""

    type_name = "stopped"

    reason: str = ""

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> NoReturn:
        raise fail(errno.ENOTCONN, self.name)

    def notify(self, event: Event) -> None:
        if isinstance(event, ParentUp):
            self.rise(ChildDown(self, self.reason))


@define(eq=False)
class Generation:
    """The nodes of one spec. They have their own `Tasks`, and so stop exactly as a whole graph does.

    `server` is the top of `graph` if that node outlives the generation. It is then neither started nor stopped here.
    """

    graph: Graph
    server: Translator | None
    _scope: anyio.CancelScope = field(init=False, factory=anyio.CancelScope)
    _started: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _stopping: ReplyFuture[None] = field(init=False, factory=ReplyFuture)
    _stopped: ReplyFuture[None] = field(init=False, factory=ReplyFuture)

    @property
    def volumes(self) -> tuple[Translator, ...]:
        """The topmost nodes that belong to the generation."""
        return (self.graph.top,) if self.server is None else self.server.children

    async def start(self, owner: Graph) -> None:
        """Start the nodes. Call `stop` afterwards, also after an error."""
        self.graph.share_changes_with(owner)
        owner.tasks.start_guard(self._run(owner))
        await self._started

    async def _run(self, owner: Graph) -> None:
        """Hold the generation's task group open. Only the task that has entered one may leave it."""
        try:
            with self._scope:
                async with self.graph.running([node for node in self.graph.nodes if node is not self.server]):
                    self._started.resolve(None)
                    await self._stopping
        except Exception as error:
            if not self._started.settled:
                self._started.reject(error)
            elif self._stopping.settled:
                self._stopped.reject(error)
            else:
                owner.tasks.surface(error)
        finally:
            self._started.reject(fail(errno.ENOTCONN, "the graph was closed"))
            self._stopped.resolve(None)

    async def stop(self) -> None:
        if not self._stopping.settled:
            self._stopping.resolve(None)
            if not self._started.settled:
                self._scope.cancel()
            await self._stopped


class ReloadableGraph(Graph):
    """Runs the nodes of a linked graph, which must not be entered itself. `reconfigure` replaces them."""

    origin: Origin

    def __init__(self, first: Graph) -> None:
        if first.origin is None:
            raise TypeError("reloadable=True needs a spec: translators made in Python cannot be started again")
        self._init_like(first)
        self._server = first.top if isinstance(first.top, Frontend) else None
        if self._server is not None:
            self._server._graph = self
        self._generation = Generation(first, self._server)
        self._gates: list[Gate] = []
        self._copies: dict[Gate, UnlinkedCopies] = {}
        self._starters: list[Callable[[Graph], object]] = []
        self._turn = anyio.Lock()
        self._commands = 0
        """The number of tasks inside `stable`."""
        self._closing = False
        self._secrets = secrets_of(first.top)
        """Those of the spec in use."""
        self._stale: Stale = {}
        """As of the last stop."""
        self._is_offline = False
        """A rollback has failed, and the nodes are placeholders."""
        self.front = self.front_of(first.top)

    @property
    def is_reloadable(self) -> bool:
        return True

    # --- lifecycle ----------------------------------------------------------------------------------------------------

    def claim(self) -> None:
        self._generation.graph.claim()
        self.entered = True

    def unclaim(self) -> None:
        self._generation.graph.unclaim()
        self.entered = False

    async def _start(self, nodes: Sequence[Translator]) -> None:
        await self._generation.start(self)
        await super()._start([] if self._server is None else [self._server])

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._closing = True
        try:
            with anyio.CancelScope(shield=True):
                while self.reloading is not None:
                    await self.reloading
        finally:
            await super().__aexit__(kind, error, trace)

    async def _stop(self) -> None:
        try:
            await super()._stop()
        finally:
            await self._generation.stop()

    def subgraph(self, top: Translator) -> Graph:
        return self._generation.graph.subgraph(top)

    # --- what callers use to survive a reload -------------------------------------------------------------------------

    def front_of(self, node: Translator) -> Translator:
        gate = next((each for each in self._gates if each.child is node), None)
        if gate is None:
            gate = Gate(node.name, [node])
            gate._graph = self
            self._gates.append(gate)
            self._copies[gate] = UnlinkedCopies(gate)
        return gate

    def each_generation(self, start: Callable[[Graph], object]) -> None:
        self._starters.append(start)
        if self.reloading is None:
            start(self._generation.graph)

    @asynccontextmanager
    async def stable(self) -> AsyncIterator[None]:
        while self.reloading is not None:
            await self.reloading
        self._commands += 1
        try:
            yield
        finally:
            self._commands -= 1

    # --- reloading ----------------------------------------------------------------------------------------------------

    async def reconfigure(
        self, spec: Spec, top: str | None = None, *, anyway: bool = False, warn: Warn | None = None
    ) -> bool:
        def report(warning: str) -> None:
            log.warning("%s", warning)
            if warn is not None:
                warn(warning)

        async def in_turn() -> bool:
            async with self._turn:
                for _ in range(ATTEMPTS_MAX - 1):
                    with suppress(_RemovedMeanwhile):
                        return await self._reconfigure(spec, top, anyway, report)
                return await self._reconfigure(spec, top, anyway, report)

        return await self.tasks.start(in_turn())  # a cancelled caller must not leave it half done

    async def _reconfigure(self, spec: Spec, top: str | None, anyway: bool, warn: Warn) -> bool:
        if not self._is_offline and self.origin.has(spec):
            await self._reread_files(warn)
            return False
        if spec != self.origin.spec:
            self._refuse_unsupported()
        new, old = await self._linked(spec, None if self.top.listens else top), await self._relinked()
        for check in self.reload_checks:
            await check(new)
        refuse_overlaps(new)
        self._refuse_other_server(new.top)
        _refuse_mode_change(old if self._is_offline else self, new)
        server_warnings = await check_servers(new) if self.options.listen else []
        donor = new.top
        keeps_nodes = self._can_keep_nodes(spec, new)
        if not keeps_nodes:
            self._refuse_unsupported()
        renewal = await self._read_secrets(new, keeps_nodes, warn)
        for warning in (*await spec_warnings(new), *server_warnings):
            warn(warning)
        if not anyway and (change := volume_change(old.top, new.top)):
            raise refusal(errno.EINVAL, f"the new spec describes another volume: it {change}", CHECK_SPEC, ANYWAY)
        await self._refuse_unserved(new)
        await self._refuse_stale_remainder(kept_names(old.top, new.top))
        samples = [] if anyway or keeps_nodes or self._is_offline else await self._samples(new)
        async with self._switching():
            if not keeps_nodes:
                await self._replace_nodes(new, old, samples, warn)
            if isinstance(self._server, Frontend):
                await self._server.adopt_options(donor)
            renewal.relocate()
            self.origin = attrs.evolve(self.origin, spec=spec)
            self.spec, self.warnings = new.spec, new.warnings
        await adopt_secrets(renewal.values)
        if paths := paths_of(all_secrets(self.top)):
            log.info("%s: reread %s", self.top.name, ", ".join(paths))
        return True

    async def _reread_files(self, warn: Warn) -> None:
        """Reload a spec that is unchanged. The files that it names may have changed."""
        servers = find_all(self.nodes, Listening).values() if self.options.listen else ()
        warnings = [warning for server in servers for warning in await server.check_published()]
        await reread_secrets(self.top)
        for warning in (*warnings, *expiry_warnings(expiring_secrets(self.top), self)):
            warn(warning)

    @asynccontextmanager
    async def _switching(self) -> AsyncIterator[None]:
        """Keep commands away from the nodes. At the end, let all clients continue with the nodes that run then."""
        await self._wait_for_commands()
        self.reloading = reloading = ReplyFuture[None]()
        try:
            yield
        finally:
            self.reloading = None
            for frontend in self._frontends:
                frontend.after_reload()
            for gate in self._gates:
                gate.resume()
            reloading.resolve(None)
            self.node_changed()

    @property
    def _frontends(self) -> list[Frontend]:
        return [node for node in self._started if isinstance(node, Frontend)]

    async def _linked(self, spec: Spec, top: str | None) -> Graph:
        graph = await self.seams.blocking.run(self.origin.link, spec, top)  # it may stat a file in our own mount
        graph.seams, graph.options = self.seams, self.options
        if self.options.control_socket:
            prepare_sharing(graph)
        return graph

    async def _relinked(self) -> Graph:
        """Return new nodes of the spec in use, with the secrets that it has read. Their files may be gone by now."""
        graph = await self._linked(self.origin.spec, self.top.name)
        for name, secrets in secrets_of(graph.top).items():
            for secret, in_use in zip(secrets, self._secrets.get(name, ()), strict=False):
                secret.inherit(in_use)
        return graph

    def _can_keep_nodes(self, spec: Spec, new: Graph) -> bool:
        """Return whether a spec changes only the options of the server at the top, and the directory of secrets."""
        if self._is_offline or new.top.name != self.top.name:
            return False
        volumes, running = dict(spec.volumes), self.origin.spec.volumes
        if self._server is not None:
            name = self._server.name
            volumes[name] = attrs.evolve(volumes[name], options=running[name].options)
        return volumes == running and all(
            node is self._server or moves_only_secrets(node, other) for node, other in self._counterparts(new).items()
        )

    def _counterparts(self, new: Graph) -> dict[Translator, Translator]:
        by_name = {node.name: node for node in used_nodes(new.nodes)}
        return {node: by_name[node.name] for node in used_nodes(self.nodes) if node.name in by_name}

    async def _read_secrets(self, new: Graph, keeps_nodes: bool, warn: Warn) -> Renewal:
        """Give the next generation its secrets, if there is one. Return those of the nodes that keep running."""
        threads, in_use = self.seams.blocking, all_secrets(self.top)
        if keeps_nodes:
            return await Renewal.read(self._counterparts(new), threads)
        secrets, kept = secrets_of(new.top), dict[Translator, Translator]()
        if self._server is not None:
            secrets.pop(self._server.name, None)
            kept[self._server] = new.top
        values = await read_secrets(chain.from_iterable(secrets.values()), threads)
        await adopt_secrets(values)
        for secret, value in values.items():
            if any(old.path == secret.path and old.conflicts_with(value) for old in in_use):
                warn(f"{secret.path} holds another key than before; data encrypted with the old one still needs it")
        return await Renewal.read(kept, threads)

    def _refuse_unsupported(self) -> None:
        if self._is_offline:
            return
        if self.top.exchanges_child:
            raise refusal(errno.EOPNOTSUPP, f"{self.top.name} follows the spec of its cluster by itself")
        for node in in_process_leaves(self):
            fact = f"{node.name} ({node.type_name}) may keep its files only in this process"
            raise refusal(errno.EOPNOTSUPP, f"{fact}, so a reload would lose them")

    def _refuse_other_server(self, new: Translator) -> None:
        if self._server is None and not new.listens:
            return
        if (new.name, type(new)) != (self.top.name, type(self.top)):
            raise refusal(errno.EINVAL, "a reload cannot add, rename or remove the server at the top", RESTART)
        if isinstance(self._server, Frontend) and (key := self._server.fixed_option(new)):
            raise refusal(errno.EINVAL, f"{new.name}: option {key} cannot change while the server runs", RESTART)

    async def _refuse_unserved(self, new: Graph) -> None:
        """Let each mirror refuse its successor now. Otherwise calls would wait while that fails to start."""
        successors = self._counterparts(new)
        for node, mirror in find_all(filter(successors.__contains__, self.nodes), Handover).items():
            is_strict = isinstance(node, ModeUser) and node.is_strict  # otherwise its successor will run its sites
            replicas = successors[node].children if is_strict else written_children(successors[node])
            await mirror._check_reload([child.name for child in replicas])

    async def _refuse_stale_remainder(self, names: set[str]) -> None:
        """Raise EBUSY if keeping only these nodes leaves a mirror no good replica. Applications would see old files."""
        for mirror in mirrors_in(self.nodes):
            if not 0 < sum(child.name in names for child in mirror.children) < len(mirror.children):
                continue
            status = await query(mirror)
            replicas = status.children
            removed = ", ".join(each.name for each in replicas if each.name not in names and each.is_active)
            if removed and status.is_unchecked:
                fact = f"cannot check whether {mirror.name} has an up-to-date replica without {removed}"
                raise refusal(errno.EBUSY, fact, Remedy.run("to see why", "status"))
            if removed and not any(each.name in names and each.is_active and not each.misses for each in replicas):
                fact = f"without {removed}, {mirror.name} would have no replica that is online and up to date"
                heal = Remedy("restore the old spec, bring the other replicas online; then", ("volgraph", "heal", SPEC))
                raise refusal(errno.EBUSY, fact, heal)

    async def _samples(self, new: Graph) -> list[_Sample]:
        """Return some files of each working part that the new spec drops from a volume that it keeps."""
        samples, nodes = list[_Sample](), {node.name: node for node in new.nodes}
        for volume in self._generation.volumes:
            successor = new.top if self._server is None else nodes.get(volume.name)
            if successor is not None:
                for part in dropped_parts(volume, successor):
                    samples += [_Sample(path, part.name, volume, successor) for path in await _some_files(part)]
        return samples

    async def _wait_for_commands(self) -> None:
        with anyio.move_on_after(COMMANDS_SECONDS):
            while self._commands:
                await self.seams.clock.sleep(0.01)
        if self._commands:
            raise refusal(errno.EBUSY, "a heal or another command is running", TRY_AGAIN)
        if self._closing:
            raise fail(errno.ENOTCONN, "the graph was closed")

    async def _replace_nodes(self, new: Graph, old: Graph, samples: Sequence[_Sample], warn: Warn) -> None:
        """Switch to the nodes of `new`. After an error, the present nodes still run, or those of `old`."""
        linked = await self._quiesce()
        samples = await _reachable(samples, lambda each: each.old_volume)
        may_be_down = {node.name for node in self._generation.volumes if node.state is not State.UP}
        if not self._is_offline:
            mirrors = find_all(self.nodes, Handover).items()
            self._stale = {node: stale for node, each in mirrors if (stale := each.stale_replicas())}
        with ExitStack() as locks:
            for disk in find_all(self.nodes, LocalDisk).values():
                locks.enter_context(disk.reserved())
            with anyio.move_on_after(COPY_SECONDS):
                for gate in self._gates:
                    locks.callback(self._copies[gate].discard_unused)
                    await self._copies[gate].prepare(linked)
            await self._stop_generation({gate: gate.child for gate in self._gates})
            targets, missing = dict[Gate, Translator](), set[Fd]()
            try:
                await self._start_generation(new)
                self._refuse_down(may_be_down)
                await _refuse_missing(samples)
                targets = self._targets()
                lost = {gate: await gate.open_files(node) for gate, node in targets.items()}
                missing = linked.intersection(chain.from_iterable(lost.values()))
                _refuse_lost_files(len(missing))
            except Exception:
                await self._stop_generation(targets)
                gone = await self._roll_back(old, warn)
                if missing and missing <= gone:  # the old spec lacks them too, so they say nothing about the new one
                    raise _RemovedMeanwhile(errno.EBUSY, "other clients keep removing the open files") from None
                raise
            self._secrets, self._is_offline = secrets_of(new.top), False
            await self._commit(targets, lost, warn)

    async def _quiesce(self) -> set[Fd]:
        """Hold all calls and flush all files. Return the files that the next generation must be able to open.

        Upper gates come first, because their calls may wait for a lock that a lower gate's client is about to release.
        """
        for frontend in self._frontends:
            await frontend.before_reload()
        linked, level = set[Fd](), {node: number for number, node in enumerate(self.nodes)}
        for gate in sorted(self._gates, key=lambda each: -level[each.child]):
            if not await gate.hold():
                raise refusal(errno.EBUSY, f"a call to {gate.name} does not finish", TRY_AGAIN)
            if (error := await gate.flush_files()) is not None:
                raise refusal(error.errno or errno.EIO, f"an open file cannot be flushed: {error.strerror}")
            if not await gate.save_listings():
                raise refusal(errno.EBUSY, "a very large directory is being listed", TRY_AGAIN)
            linked |= await gate.linked_files()
        return linked

    async def _stop_generation(self, opened: Mapping[Gate, Translator]) -> None:
        generation = self._generation
        for gate, node in opened.items():
            gate.close_files(node)
        if generation.graph.entered:
            for volume in generation.volumes:
                volume.notify(ParentDown(generation.graph.top))
        try:
            await generation.stop()
        except Exception as error:  # every node has been stopped nonetheless
            log.warning("%s did not stop cleanly: %s", generation.graph.top.name, error)

    async def _start_generation(self, graph: Graph) -> None:
        """Start a graph's nodes, and wait until they have reported their states."""
        if self._server is not None:
            graph.replace_top(self._server)
        self._generation = generation = Generation(graph, self._server)
        await generation.start(self)
        for volume in generation.volumes:
            volume.notify(ParentUp(graph.top))
        await graph.heard_from_all(QUIET_SECONDS)
        if any(volume.state is not State.UP for volume in generation.volumes):
            await graph.heard_from_all(START_SECONDS - QUIET_SECONDS)
        for node, mirror in find_all(graph.nodes, Handover).items():
            mirror.inherit_stale_replicas(inherited_stale(self._stale, node))

    def _refuse_down(self, may_be_down: set[str]) -> None:
        """Raise ENOTCONN unless the volume is up. Of several exports, those that were down before may stay down."""
        volumes = self._generation.volumes
        down = [node for node in volumes if node.state is not State.UP]
        for node in down:
            if len(down) == len(volumes) or node.name not in may_be_down:
                raise not_up(node, START_SECONDS, spec_words(self))

    def _targets(self) -> dict[Gate, Translator]:
        """Return the next child of each gate: the top for the front, and otherwise the node of the same name."""
        graph = self._generation.graph
        nodes = {node.name: node for node in graph.nodes}
        found = {gate: graph.top if gate is self.front else nodes.get(gate.name) for gate in self._gates}
        return {gate: node for gate, node in found.items() if node is not None}

    async def _roll_back(self, old: Graph, warn: Warn) -> set[Fd]:
        """Start the old spec again, and return the open files that no longer exist there.

        It may stay down, as it might have by now anyway, or even fail to start.
        """
        try:
            await self._start_generation(old)
            self._secrets, self._is_offline = secrets_of(old.top), False
        except Exception as error:
            why = (error.filename, error.strerror or error) if isinstance(error, OSError) else (repr(error),)
            reason = ": ".join(["the spec in use does not start again", *(str(part) for part in why if part)])
            await self._stop_generation({})
            await self._start_generation(self._placeholders(reason))
            if not self._is_offline:
                warn(f"{reason}; the volume is offline until it does")
                self._is_offline = True
                self.tasks.start_daemon(self._keep_restarting())
        targets = self._targets()
        lost = {gate: await gate.open_files(node) for gate, node in targets.items()}
        await self._commit(targets, lost, warn)
        return {fd for each in lost.values() for fd, code in each.items() if code == errno.ESTALE}

    def _placeholders(self, reason: str) -> Graph:
        volumes = [_Offline(node.name, reason=reason) for node in self._generation.volumes]
        top = volumes[0] if self._server is None else _Offline(self._server.name, volumes)
        return Graph(top, self.seams, options=self.options)

    async def _keep_restarting(self) -> None:
        while self._is_offline:
            await self.seams.clock.sleep(RETRY_SECONDS)
            with best_effort(log), suppress(SpecError):  # a command is running, or a plugin cannot be loaded
                await self.tasks.start(self._restart())

    async def _restart(self) -> None:
        async with self._turn:
            if self._is_offline:
                old = await self._relinked()
                async with self._switching():
                    await self._quiesce()
                    await self._stop_generation({gate: gate.child for gate in self._gates})
                    await self._roll_back(old, log.warning)

    async def _commit(
        self, targets: Mapping[Gate, Translator], lost: Mapping[Gate, Mapping[Fd, int]], warn: Warn
    ) -> None:
        graph = self._generation.graph
        if graph.top is not self.top:
            graph.top.parents += self.top.parents
        self.top, self.nodes = graph.top, graph.nodes
        removed, self._gates = [gate for gate in self._gates if gate not in targets], list(targets)
        for gate in removed:
            del self._copies[gate]
            gate.resume()  # its calls fail on the stopped node
        for gate, node in targets.items():
            stale = gate.newly_stale(lost[gate])
            gate.switch_to(node, lost[gate])
            await self._copies[gate].adopt(lost[gate], stale, warn)
        for gate in targets:
            await gate.lock_again()
        for start in self._starters:
            start(graph)


def _refuse_mode_change(old: Graph, new: Graph) -> None:
    """Raise EINVAL if a mirror would gain or lose the strict protocol, which its bricks store."""
    was_strict = {node.name: node.is_strict for node in old.nodes if isinstance(node, ModeUser)}
    for node in new.nodes:
        if isinstance(node, ModeUser) and node.name in was_strict and not node.can_follow(was_strict[node.name]):
            convert = Remedy("stop all clients; then", ("volgraph", "convert", SPEC))
            fact = f"{node.name}: a reload cannot change between the strict protocol and the blame rules"
            raise refusal(errno.EINVAL, fact, convert)


@attrs.frozen(eq=False)
class _Sample:
    """A file on a part that the new spec drops. If that part was drained or moved, the new volume has the file too."""

    path: bytes
    part: str
    old_volume: Translator
    new_volume: Translator


async def _some_files(part: Translator) -> set[bytes]:
    paths = set[bytes]()

    def visit(path: bytes, iatt: Iatt) -> bool:
        if stat.S_ISREG(iatt.mode):
            paths.add(path)
        return len(paths) < SAMPLE_FILES

    with anyio.move_on_after(SAMPLE_SECONDS):
        await visit_tree(part, visit)
        if not paths:  # the walk skips a directory that it fails to list, which must not pass for an empty part
            await visit_tree(part, visit)
    return paths


async def _reachable(samples: Sequence[_Sample], volume_of: Callable[[_Sample], Translator]) -> list[_Sample]:
    """Return the samples that can be read. Each gets two attempts, so that one failed call decides nothing."""
    found = []
    with anyio.move_on_after(SAMPLE_SECONDS):
        for sample in samples:
            volume = volume_of(sample)
            if await _can_read(volume, sample.path) or await _can_read(volume, sample.path):
                found.append(sample)
    return found


async def _can_read(volume: Translator, path: bytes) -> bool:
    """Try to read a file. A lookup would not do, because a pool also finds a file without data."""
    gfid = ROOT_GFID
    try:
        for name in path.split(b"/")[1:]:
            gfid = (await volume.lookup(Call(), Loc(parent=gfid, name=name))).iatt.gfid
        fd = Fd(gfid)
        await volume.open(Call(), Loc(gfid), os.O_RDONLY, fd)
        try:
            await volume.readv(Call(), fd, 1, 0)  # an open may be deferred
        finally:
            volume.release(fd)
    except OSError as error:
        log_ignored(log, error)
        return False
    return True


async def _refuse_missing(samples: Sequence[_Sample]) -> None:
    reachable = await _reachable(samples, lambda each: each.new_volume)
    for sample in samples:
        if sample not in reachable:
            fact = f"the new spec does not reach the files of '{sample.part}', such as {host.fsdecode(sample.path)}"
            drain = Remedy("to remove or replace a working disk of a pool, drain it first, with the old spec")
            raise refusal(errno.EINVAL, fact, CHECK_SPEC, drain, ANYWAY)


def _refuse_lost_files(count: int) -> None:
    """Raise ESTALE if an open file that has a name cannot be reopened, as when the spec names other directories."""
    if count:
        files = "an open file" if count == 1 else f"{count:,} open files"
        check = Remedy("check that it names the same bricks, and heal new replicas before you remove old ones")
        raise refusal(errno.ESTALE, f"{files} cannot be opened with the new spec", check)
