"""`ReloadableGraph`: a graph whose nodes can be replaced with those of another spec while it runs.

A disk has one owner at a time, so the new nodes cannot start beside the old ones. A reload holds all calls at the
gates, stops the old nodes as at a normal close, starts the new ones, and reopens the fds. If that fails, the old spec
is linked and started again. The bricks stay locked throughout.

The graph itself, its tasks, its gates and the servers at its top outlive each `Generation` of nodes.
"""

from __future__ import annotations

import errno
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import ExitStack, asynccontextmanager
from types import TracebackType
from typing import TypeAlias

import anyio
import attrs

from volgraph.graph import Fd, Graph, ParentDown, ParentUp, ReplyFuture, State, Translator, fail
from volgraph.graph._attrs import define, field
from volgraph.graph.admin import Handover, LocalDisk, find_all, mirrors_in
from volgraph.graph.graph import Origin
from volgraph.graph.status import SPEC, Remedy, refusal
from volgraph.graph.status.diagnosis import not_up
from volgraph.graph.status.probe import query
from volgraph.graph.translator import implementation_of, is_server
from volgraph.translators.base.exchange import Frontend, Gate
from volgraph.volspec import Spec

from .sharing.acquire import refuse_overlaps
from .sharing.control_socket import prepare_sharing
from .text import spec_words

log = logging.getLogger("volgraph")

COMMANDS_SECONDS = 10.0
"""How long a reload waits for heals and other commands. Calls continue in the meantime."""
QUIET_SECONDS = 3.0
"""How long calls wait for replicas that do not reply, if the volume is up without them."""
START_SECONDS = 10.0
"""How long calls wait for a volume that is not up."""

Stale: TypeAlias = Mapping[str, Mapping[str, Sequence[str]]]
"""`Handover.stale_replicas` of each mirror, by name."""

RESTART = Remedy("restart the process to apply this change")
TRY_AGAIN = Remedy("reload again when it has finished")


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
        self._starters: list[Callable[[Graph], object]] = []
        self._turn = anyio.Lock()
        self._commands = 0
        """The number of tasks inside `stable`."""
        self._closing = False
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

    async def reconfigure(self, spec: Spec, top: str | None = None) -> bool:
        return await self.tasks.start(self._reconfigure(spec, top))  # a cancelled caller must not leave it half done

    async def _reconfigure(self, spec: Spec, top: str | None) -> bool:
        async with self._turn:
            self._refuse_unsupported()
            if self.origin.has(spec):
                return False
            new = self._linked(spec, None if is_server(self.top) else top)
            for check in self.reload_checks:
                await check(new)
            refuse_overlaps(new)
            self._refuse_other_server(new.top)
            await self._refuse_stale_remainder(new)
            await self._wait_for_commands()
            self.reloading = reloading = ReplyFuture[None]()
            try:
                await self._apply(spec, new)
            finally:
                self.reloading = None
                for frontend in self._frontends:
                    frontend.after_reload()
                for gate in self._gates:
                    gate.resume()
                reloading.resolve(None)
                self.node_changed()
            return True

    @property
    def _frontends(self) -> list[Frontend]:
        return [node for node in self._started if isinstance(node, Frontend)]

    def _linked(self, spec: Spec, top: str | None) -> Graph:
        graph = self.origin.link(spec, top)
        graph.seams, graph.options = self.seams, self.options
        if self.options.control_socket:
            prepare_sharing(graph)
        return graph

    def _refuse_unsupported(self) -> None:
        if self.top.exchanges_child:
            raise refusal(errno.EOPNOTSUPP, f"{self.top.name} follows the spec of its cluster by itself")
        for node in self.nodes:
            if not (node.below or node.remote) and implementation_of(node, LocalDisk) is None:
                fact = f"{node.name} ({node.type_name}) may keep its files only in this process"
                raise refusal(errno.EOPNOTSUPP, f"{fact}, so a reload would lose them")

    def _refuse_other_server(self, new: Translator) -> None:
        if self._server is None and not is_server(new):
            return
        if (new.name, type(new)) != (self.top.name, type(self.top)):
            raise refusal(errno.EINVAL, "a reload cannot add, rename or remove the server at the top", RESTART)
        if isinstance(self._server, Frontend) and (key := self._server.fixed_option(new)):
            raise refusal(errno.EINVAL, f"{new.name}: option {key} cannot change while the server runs", RESTART)

    async def _refuse_stale_remainder(self, new: Graph) -> None:
        """Raise EBUSY if `new` removes an active replica and keeps no good one. Applications would see older files."""
        names = {node.name for node in new.nodes}
        for mirror in mirrors_in(self.nodes):
            if not 0 < sum(child.name in names for child in mirror.children) < len(mirror.children):
                continue
            replicas = (await query(mirror)).children
            removed = ", ".join(each.name for each in replicas if each.name not in names and each.is_active)
            if removed and not any(each.name in names and each.is_active and not each.misses for each in replicas):
                fact = f"without {removed}, {mirror.name} would have no replica that is online and up to date"
                heal = Remedy("restore the old spec, bring the other replicas online; then", ("volgraph", "heal", SPEC))
                raise refusal(errno.EBUSY, fact, heal)

    async def _wait_for_commands(self) -> None:
        with anyio.move_on_after(COMMANDS_SECONDS):
            while self._commands:
                await self.seams.clock.sleep(0.01)
        if self._commands:
            raise refusal(errno.EBUSY, "a heal or another command is running", TRY_AGAIN)
        if self._closing:
            raise fail(errno.ENOTCONN, "the graph was closed")

    async def _apply(self, spec: Spec, new: Graph) -> None:
        donor = new.top
        if self._server is None or not _differs_only_in_top(self.origin.spec, spec, donor.name):
            await self._replace_nodes(new)
        if isinstance(self._server, Frontend):
            await self._server.adopt_options(donor)
        self.origin = attrs.evolve(self.origin, spec=spec)
        self.spec, self.warnings = new.spec, new.warnings

    async def _replace_nodes(self, new: Graph) -> None:
        """Switch to the nodes of `new`. After an error, the old nodes run, or new ones of the old spec."""
        for frontend in self._frontends:
            await frontend.before_reload()
        linked = await self._quiesce()
        may_be_down = {node.name for node in self._generation.volumes if node.state is not State.UP}
        mirrors = find_all(self.nodes, Handover)
        stale = {node.name: mirror.stale_replicas() for node, mirror in mirrors.items()}
        with ExitStack() as locks:
            for disk in find_all(self.nodes, LocalDisk).values():
                locks.enter_context(disk.reserved())
            await self._stop_generation({gate: gate.child for gate in self._gates})
            targets = dict[Gate, Translator]()
            try:
                await self._start_generation(new, stale)
                self._refuse_down(may_be_down)
                targets = self._targets()
                lost = {gate: await gate.open_files(node) for gate, node in targets.items()}
                _refuse_lost_files(linked, lost)
            except Exception:
                await self._stop_generation(targets)
                await self._roll_back(stale)
                raise
            await self._commit(targets, lost)

    async def _quiesce(self) -> set[Fd]:
        """Hold all calls and flush all files. Return the files that the next generation must be able to open.

        Upper gates come first, because their calls may wait for a lock that a lower gate's client is about to release.
        """
        linked, level = set[Fd](), {node: number for number, node in enumerate(self.nodes)}
        for gate in sorted(self._gates, key=lambda each: -level[each.child]):
            if not await gate.hold():
                raise refusal(errno.EBUSY, f"a call to {gate.name} does not finish", TRY_AGAIN)
            if (error := await gate.flush_files()) is not None:
                raise refusal(error.errno or errno.EIO, f"an open file cannot be flushed: {error.strerror}")
            linked |= await gate.linked_files()
        return linked

    async def _stop_generation(self, opened: Mapping[Gate, Translator]) -> None:
        generation = self._generation
        for gate, node in opened.items():
            gate.close_files(node)
        for volume in generation.volumes if generation.graph.entered else ():
            volume.notify(ParentDown(generation.graph.top))
        try:
            await generation.stop()
        except Exception as error:  # every node has been stopped nonetheless
            log.warning("%s did not stop cleanly: %s", generation.graph.top.name, error)

    async def _start_generation(self, graph: Graph, stale: Stale) -> None:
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
            mirror.inherit_stale_replicas(stale.get(node.name, {}))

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

    async def _roll_back(self, stale: Stale) -> None:
        """Start the old spec again. It may stay down, as it might have by now anyway."""
        try:
            await self._start_generation(self._linked(self.origin.spec, self.top.name), stale)
        except Exception as error:
            self.tasks.surface(error)  # there are no nodes left to serve with
            raise
        targets = self._targets()
        await self._commit(targets, {gate: await gate.open_files(node) for gate, node in targets.items()})

    async def _commit(self, targets: Mapping[Gate, Translator], lost: Mapping[Gate, Mapping[Fd, int]]) -> None:
        graph = self._generation.graph
        if graph.top is not self.top:
            graph.top.parents += self.top.parents
        self.top, self.nodes = graph.top, graph.nodes
        removed, self._gates = [gate for gate in self._gates if gate not in targets], list(targets)
        for gate in removed:
            gate.resume()  # its calls fail on the stopped node
        for gate, node in targets.items():
            gate.switch_to(node, lost[gate])
        for gate in targets:
            await gate.lock_again()
        for start in self._starters:
            start(graph)


def _differs_only_in_top(old: Spec, new: Spec, top: str) -> bool:
    """Return whether two specs differ at most in the options of the volume `top`."""
    same_top = attrs.evolve(new.volumes[top], options=old.volumes[top].options)
    return old.folder == new.folder and old.volumes == {**new.volumes, top: same_top}


def _refuse_lost_files(linked: set[Fd], lost: Mapping[Gate, Mapping[Fd, int]]) -> None:
    """Raise ESTALE if an open file that has a name cannot be reopened, as when the spec names other directories."""
    if count := sum(len(linked & each.keys()) for each in lost.values()):
        files = "an open file" if count == 1 else f"{count:,} open files"
        check = Remedy("check that it names the same bricks, and heal new replicas before you remove old ones")
        raise refusal(errno.ESTALE, f"{files} cannot be opened with the new spec", check)
