"""A Hypothesis state machine that runs a stack through file operations and faults, and compares it with a model.

The machine knows nothing about the stack, so it injects only faults after which every correct stack must return the
acknowledged data or an error. Between two heals at most one brick fails on its own; otherwise a mirror without quorum
could reach split-brain. Faults of all bricks together are allowed at any time.
"""

import ast
import asyncio
import copy
import errno
import logging
import posixpath
import random
import sys
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial, wraps
from inspect import iscoroutinefunction, unwrap
from itertools import permutations
from typing import Any, ClassVar, Concatenate, NoReturn

import anyio
import attrs
import hypothesis
from hypothesis import strategies as st
from hypothesis.errors import Unsatisfiable
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule, run_state_machine_as_test

from volgraph.graph import FOPS, Call, Fd, ReplyFuture, Translator, host
from volgraph.graph.graph import intercept
from volgraph.graph.plugins.class_checks import signature_of
from volgraph.graph.status.text import counted
from volgraph.opening import graph_of
from volgraph.translators.storage.memory import Memory, MemoryStore
from volgraph.volume import Volume

from . import _options
from ._common import CheckFailed, describe_error, failure_types, log_level, made_by, with_left_out
from .payloads import excerpts, payload
from .replicators import Replicators
from .runtime.loop import SimLoop
from .runtime.network import simulated
from .runtime.transcript import no_threads
from .sweeps.injection import CHANGING_KINDS, OK, REPLY_LOST, Fate, FaultInjector, Moment, failing

STEP_SECONDS = 0.1
"""The virtual time that passes after each step."""
CONNECT_SECONDS = 10.0
HANG_SECONDS = 3600.0
PATHS = ("/x", "/y", "/d/z")
DIRECTORIES = ("/", "/d")
LARGE_BYTES = 300_000
"""Several of the usual requests of 128 KiB."""
PAGE_BYTES = 1024
"""A brick returns at most this much of a listing, so that few files fill several pages, whatever the requested size."""
MANY_PATHS = tuple(f"/d/{number:02}".ljust(67, "n") for number in range(14))


class Violation(AssertionError):
    """A built-in invariant does not hold. The message starts with its name."""


@attrs.frozen
class RuleCall:
    """One step of a run: the name of a rule and its arguments. `step.args["path"]` is the path of a file operation."""

    rule: str
    args: Mapping[str, Any]

    def __str__(self) -> str:
        return f"{self.rule}({', '.join(map(repr, self.args.values()))})"


@attrs.define(eq=False)
class Brick:
    """An in-memory brick of a `StackMachine`. Reading it sends no fop, and works while it is offline."""

    name: str
    online: bool = True
    _store: MemoryStore = attrs.field(init=False, factory=MemoryStore, repr=False)
    _memory: Memory = attrs.field(init=False, repr=False)
    _link: FaultInjector = attrs.field(init=False, repr=False)
    _write_error: int = attrs.field(init=False, default=0, repr=False)
    _changes_before_loss: int | None = attrs.field(init=False, default=None, repr=False)

    @property
    def files(self) -> dict[str, bytes]:
        """The stored contents of each regular file, by its path on the brick."""
        return {path: item.content for path, item in self._store.image().items() if item.kind == "file"}

    @property
    def xattrs(self) -> dict[str, dict[str, bytes]]:
        """The xattrs of each object, including afr's pending counters, by its path on the brick."""
        return {path: dict(inode.xattrs) for path, inode in self._store.walk()}

    def _new_node(self) -> Translator:
        self._memory = Memory(f"{self.name}-disk", store=self._store)
        intercept(self._memory, lambda fops: {fop: partial(_short_page, fops[fop]) for fop in ("readdir", "readdirp")})
        self._link = FaultInjector(self.name, [self._memory], decide=self._fate, reachable=self.online)
        return self._link

    def _fate(self, moment: Moment) -> Fate:
        if self._write_error and moment.fop == "writev":
            return failing(self._write_error)
        if self._changes_before_loss is None or FOPS[moment.fop] not in CHANGING_KINDS:
            return OK
        self._changes_before_loss = self._changes_before_loss - 1 if self._changes_before_loss else None
        return REPLY_LOST if self._changes_before_loss is None else OK

    def _set_online(self, online: bool) -> None:
        if online != self.online:
            self.online = online
            (self._link.come_up if online else self._link.go_down)()


def _short_page[R](readdir: Callable[..., R], call: Call, fd: Fd, size: int, offset: int) -> R:
    return readdir(call, fd, min(size, PAGE_BYTES), offset)


def step[**P](**strategies: Any) -> Callable[[Callable[Concatenate[Any, P], Awaitable[None]]], Callable[..., None]]:
    """Like Hypothesis's `rule`, for an async method. The step is recorded, and runs on virtual time."""

    def declare(method: Callable[Concatenate[Any, P], Awaitable[None]]) -> Callable[..., None]:
        parameters = signature_of(method)

        def run(self: StackMachine, *args: Any, **kwargs: Any) -> None:
            if self._needs_operator:
                return
            if self._reads_between_steps and "read" not in (method.__name__, self.steps[-1].rule):
                self.read()
            bound = parameters.bind(self, *args, **kwargs)
            bound.apply_defaults()
            arguments = dict(list(bound.arguments.items())[1:])
            if arguments.get("brick") is not None:
                arguments["brick"] = self._choose(arguments["brick"])
            self.steps.append(RuleCall(method.__name__, arguments))
            self._replay_lines.append(str(self.steps[-1]))
            self.run(method(self, **arguments))  # type: ignore[call-arg]
            self.run(anyio.sleep(STEP_SECONDS))

        as_rule: Callable[[Callable[..., None]], Callable[..., None]] = rule(**strategies)
        return as_rule(wraps(method)(run))

    return declare


_paths = st.sampled_from(PATHS)
_sizes = st.sampled_from((300, 1, 0, 4096, 5000, 70_000))
_bricks = st.integers(0, 11)
"""A brick's position, modulo the number of bricks. Twelve is fair to 2, 3, 4 and 6 of them."""


class StackMachine(RuleBasedStateMachine):
    """A state machine for your own stack. Override `stack`, add `@invariant()` methods, and call `check_stack`."""

    brick_names: ClassVar[Sequence[str]] = ("a", "b")
    """The names of the bricks that `stack` receives."""
    allowed_errors: ClassVar[Sequence[int]] = ()
    """The errnos with which the stack may refuse a change although no fault is active, such as EDQUOT."""

    model: dict[str, bytes | None]
    """The contents that each path must have, or None if it must not exist.

    A path is left out while its state is unknown: after a failed change, or a power loss before its fsync.
    """
    durable: set[str]
    """The paths whose state in `model` must survive a power loss."""
    steps: list[RuleCall]
    """All steps so far."""
    acknowledged: list[RuleCall]
    """The changes and fsyncs that succeeded, in order."""
    bricks: dict[str, Brick]
    """The bricks, by name."""
    healed: bool
    """Whether no fault has been injected since the start or the last heal."""
    volume: Volume
    """The open volume, for use with `run`. `volume.graph` has the nodes of the stack."""

    def stack(self, bricks: list[Translator]) -> Translator:
        """Return a new stack over the bricks. This is called again after each restart and power loss."""
        raise NotImplementedError(f"{type(self).__name__} needs a method stack(self, bricks) that returns a translator")

    def __init__(self) -> None:
        super().__init__()
        self.model, self.durable = dict.fromkeys(PATHS), set(PATHS)
        self.steps, self.acknowledged = [], []
        self.bricks = {name: Brick(name) for name in self.brick_names}
        self.healed = True
        self._faulty: str | None = None
        """The brick that has failed on its own since the last heal."""
        self._lost_power = False
        self._may_differ = False
        """A replicator without a healer has met a fault. It may refuse changes, and show a failed one at any time."""
        self._needs_operator = False
        """A file in an unknown state has become a conflict or unreadable. That is allowed, and ends the run."""
        self._paths = list(PATHS)
        """The paths in use. Those that `model` lacks are in an unknown state."""
        self._reads_between_steps = False
        """Set in only some random runs, because a read can also repair the damage that a later step would expose."""
        self._starts = 0
        self._replay_lines: list[str] = []
        """The calls that reproduce this run: the steps, and the subclass's `@initialize` rules."""
        self._initialize_rules_to_run = [_recorded(each) for each in self._initialize_rules_to_run]
        for each in self.invariants:
            if iscoroutinefunction(unwrap(each.function)):  # it would never be awaited, and so always hold
                raise TypeError(f"the invariant {each.function.__name__} must not be async: use self.run(...) in it")
        self._outer_error = sys.exception()
        self._loop = SimLoop(random.Random(0))
        self._client: asyncio.Task[None] | None = None
        self._stopping: ReplyFuture[None] = ReplyFuture()
        try:
            self.run(self._set_up())
        except BaseException:
            self._close()
            raise

    def run[R](self, work: Awaitable[R]) -> R:
        """Await something on virtual time, and return its result: `self.run(self.volume.listdir("/"))`."""

        async def bounded() -> R:
            with anyio.move_on_after(HANG_SECONDS):
                return await work
            raise Violation(f"bounded-time: a call has not returned after {HANG_SECONDS:g} virtual seconds")

        with no_threads("asyncio"), log_level(logging.ERROR):
            try:
                result: R = self._loop.run_until_complete(bounded())
                return result
            finally:
                if self._client is not None and self._client.done():
                    self._client.result()  # a background task of the stack has raised

    def teardown(self) -> None:
        """Finish a run that has not failed with a heal and a power loss, so that no damage stays hidden."""
        try:
            if sys.exception() is self._outer_error:
                if not self.healed:
                    self.heal()
                self.power_loss()
        finally:
            self._close()

    # --- file operations ----------------------------------------------------------------------------------------------

    @step(path=_paths, size=_sizes, sync=st.booleans())
    async def write(self, path: str, size: int, sync: bool = False) -> None:
        """Create a file or replace its contents, and optionally fsync it."""
        data = self._new_data(size)
        if await self._change(self._write(path, "wb", data, 0, sync), {path: data}) and sync:
            self.durable.add(path)

    @step(path=_paths, size=_sizes, offset=_sizes)
    async def pwrite(self, path: str, size: int, offset: int) -> None:
        """Write into an existing file."""
        if (old := self.model.get(path)) is not None:
            data = self._new_data(size)
            new = old[:offset].ljust(offset, b"\0") + data + old[offset + size :] if data else old
            await self._change(self._write(path, "r+b", data, offset), {path: new})

    @step(path=_paths, size=_sizes)
    async def append(self, path: str, size: int) -> None:
        """Append to a file, creating it if necessary."""
        if path in self.model:
            data = self._new_data(size)
            await self._change(self._write(path, "ab", data), {path: (self.model[path] or b"") + data})

    @step(path=_paths, size=_sizes)
    async def truncate(self, path: str, size: int) -> None:
        """Shorten or extend an existing file."""
        if (old := self.model.get(path)) is not None:
            await self._change(self.volume.truncate(path, size), {path: old[:size].ljust(size, b"\0")})

    @step(path=_paths, to=_paths)
    async def rename(self, path: str, to: str) -> None:
        """Rename an existing file, replacing any file at the new path."""
        if (old := self.model.get(path)) is not None and to != path:
            await self._change(self.volume.rename(path, to), {path: None, to: old})

    @step(path=_paths)
    async def unlink(self, path: str) -> None:
        """Remove an existing file."""
        if self.model.get(path) is not None:
            await self._change(self.volume.unlink(path), {path: None})

    @precondition(lambda self: False)  # only in fixed runs, because it slows down every later step
    @step()
    async def fill_directory(self) -> None:
        """Create enough empty files for a listing of several pages."""

        async def create() -> None:
            for path in MANY_PATHS:
                await self.volume.write_bytes(path, b"")

        self._paths = [*PATHS, *MANY_PATHS]
        await self._change(create(), dict.fromkeys(MANY_PATHS, b""))

    @step(path=_paths)
    async def fsync(self, path: str) -> None:
        """Make a file, or its absence, durable."""
        if path in self.model and await self._change(self._sync(path, self.model[path] is not None), {}):
            self.durable.add(path)

    @step()
    async def read(self) -> None:
        """Read and list every file."""
        await self._compare("no-stale-reads", may_fail=not self.healed)

    # --- faults -------------------------------------------------------------------------------------------------------

    @step(brick=_bricks)
    async def disconnect(self, brick: str) -> None:
        """Take a brick offline. It writes back its cache, since no later fsync can reach it."""
        (failed,) = self._fail(brick)
        failed._set_online(False)
        for inode in failed._store.inodes.values():
            failed._store.sync(inode)

    @precondition(lambda self: not all(brick.online for brick in self.bricks.values()))
    @step()
    async def reconnect(self) -> None:
        """Bring an offline brick back, without waiting for a heal."""
        for each in self.bricks.values():
            each._set_online(True)

    @step(brick=_bricks, after=st.integers(0, 5))
    async def lose_reply(self, brick: str, after: int = 0) -> None:
        """Let a brick execute `after` more modifying fops, and lose its reply to the next."""
        self._fail(brick)[0]._changes_before_loss = after

    @step(brick=st.none() | _bricks, error=st.sampled_from(("EIO", "ENOSPC")))
    async def fail_writes(self, brick: str | None = None, error: str = "EIO") -> None:
        """Make the writes of one brick, or of all, fail during the next change."""
        for each in self._fail(brick):
            each._write_error = getattr(errno, error)

    @step(brick=st.none() | _bricks)
    async def power_loss(self, brick: str | None = None) -> None:
        """Drop what one brick has not synced, and restart it. Without a brick, all do, and so does the client."""
        was_healed, failed = self.healed, self._fail(brick)
        self._lost_power = True
        self.model = {path: data for path, data in self.model.items() if path in self.durable}
        for each in failed:
            each._memory.crash("synced")
        if brick is not None:
            await anyio.sleep(1)
            failed[0]._memory.restart()
            return
        await self._stop()
        if was_healed and len(failed) > 1:
            for absent in failed:  # a good replica could hide a bad one
                for each in failed:
                    each.online = each is not absent
                await self._start()
                when = f" after a restart with brick {absent.name} offline"
                await self._compare("fsync-durable", may_fail=True, when=when)
                await self._stop()
        await self._heal("fsync-durable")

    @step()
    async def restart(self) -> None:
        """Close the volume and open a new stack."""
        await self._stop()
        await self._start()

    @step(seconds=st.sampled_from((3, 30)))
    async def wait(self, seconds: float) -> None:
        """Let timers and background heals run."""
        await anyio.sleep(seconds)

    @precondition(lambda self: not self.healed)
    @step()
    async def heal(self) -> None:
        """End all faults and heal. Then read every file, and compare the replicas."""
        await self._heal("acked-writes-kept")

    # --- combinations that single random steps would seldom reach -----------------------------------------------------

    @initialize(count=st.integers(0, len(PATHS)), reads=st.booleans())
    def create_files(self, count: int, reads: bool = False) -> None:
        for path in PATHS[:count]:
            self.write(path, 300, True)
        self._reads_between_steps = reads and count > 0

    @rule(brick=st.none() | _bricks, path=_paths, size=_sizes)
    def write_to_failing_brick(self, brick: int | None, path: str, size: int) -> None:
        self.fail_writes(brick)
        self.write(path, size)
        self.heal()

    @rule(brick=_bricks, path=_paths, size=_sizes)
    def write_during_outage(self, brick: int, path: str, size: int) -> None:
        self.disconnect(brick)
        self.write(path, size)
        self.heal()

    # --- the model ----------------------------------------------------------------------------------------------------

    def _new_data(self, size: int) -> bytes:
        return payload(size, start=len(self.steps))

    async def _write(self, path: str, mode: str, data: bytes, offset: int | None = None, sync: bool = False) -> None:
        async with self.volume.open(path, mode) as file:
            if offset:
                await file.seek(offset)
            await file.write(data)
            if sync:
                await file.fsync()
        if sync:
            await self._sync(path, contents=False)

    async def _sync(self, path: str, contents: bool) -> None:
        """Sync all directories, because a rename may have involved any."""
        for each in (path, *DIRECTORIES) if contents else DIRECTORIES:
            await self.volume.fsync(each)

    async def _change(self, operation: Awaitable[object], result: Mapping[str, bytes | None]) -> bool:
        """Run an operation that leads to `result`, update the model, and return whether it succeeded."""
        self.durable -= result.keys()
        try:
            await operation
        except OSError as error:
            if self.healed and not self._may_differ and error.errno not in self.allowed_errors:
                raise Violation(f"available: {self.steps[-1]} failed without any fault: {error}") from error
            for path in result:
                self.model.pop(path, None)
            return False
        finally:
            if result:
                for brick in self.bricks.values():
                    brick._write_error = 0
        self.model.update(result)
        self.acknowledged.append(self.steps[-1])
        return True

    async def _contents(self, path: str) -> bytes | None:
        try:
            return await self.volume.read_bytes(path)
        except FileNotFoundError:
            return None

    async def _compare(self, invariant: str, may_fail: bool = False, when: str = "") -> None:
        """Raise `Violation` unless reads and listings agree with the model."""

        def differs(text: str, name: str = invariant) -> NoReturn:
            raise Violation(f"{name}: {text}{when}")

        listings: dict[str, list[str]] = {}
        for path, expected in self.model.items():
            directory, name = posixpath.split(path)
            try:
                found = await self._contents(path)
                if directory not in listings:
                    listings[directory] = await self.volume.listdir(directory)
                listed = name in listings[directory]
            except OSError as error:
                if may_fail:
                    continue
                differs(f"{path} cannot be read ({error.strerror})")
            if expected is None and (found is not None or listed):
                differs(f"{path} should not exist", "no-resurrection")
            if expected is not None and (found is None or not listed):
                differs(f"{path} is missing" if found is None else f"{path} is not listed")
            if found != expected:
                differs("{} has {}, expected {}".format(path, *excerpts(found or b"", expected or b"")))

    async def _heal(self, invariant: str) -> None:
        for brick in self.bricks.values():
            brick._write_error, brick._changes_before_loss = 0, None
            if self._client is None:
                brick.online = True
            brick._set_online(True)
        if self._client is None:
            await self._start()
        await self._settle()
        await self._compare(invariant, may_fail=True, when=" before the heal")
        report = self._replicators.of_healers(await self.volume.heal(verify=self._lost_power))
        await self._compare(invariant, when=" after the heal")
        self._needs_operator = bool(report.split_brain) and len(self.model) < len(self._paths)
        try:
            if not self._may_differ:
                self.model |= {path: await self._contents(path) for path in self._paths if path not in self.model}
        except OSError:
            self._needs_operator = True
        if self._needs_operator:
            return
        if not report.clean:
            left = (*report.split_brain, *report.failed, *report.pending)[0]
            raise Violation(f"heal-converges: {host.fsdecode(left.path or b'?')} is not healed: {left.reason}")
        if not self._lost_power:
            await self._scrub()
        self.healed, self._faulty, self._lost_power = True, None, False

    async def _scrub(self) -> None:
        """Raise `Violation` if replicas differ. A custom healer may copy equal ones too, so its report is no proof."""
        replicators = self._replicators
        if replicators.custom != replicators.without_healer:
            return
        if differing := replicators.of_healers(await self.volume.heal(verify=True)).items:
            path = host.fsdecode(differing[0].path or b"?")
            raise Violation(f"differences-recorded: a heal left replicas of {path} that differ")

    # --- bricks and the client ----------------------------------------------------------------------------------------

    def _choose(self, brick: int | str) -> str:
        """Return the name of the brick that a rule acts on. A position stands for the faulty brick, if there is one."""
        names = list(self.bricks)
        return brick if isinstance(brick, str) else self._faulty or names[brick % len(names)]

    def _fail(self, brick: str | None) -> list[Brick]:
        """Note that a fault begins, and return its bricks."""
        self.healed = False
        self._may_differ = bool(self._replicators.without_healer)
        self._faulty = brick or self._faulty
        return list(self.bricks.values()) if brick is None else [self.bricks[brick]]

    async def _set_up(self) -> None:
        await self._start()
        for directory in DIRECTORIES[1:]:
            await self.volume.mkdir(directory)
        await self._sync("/", contents=False)

    async def _start(self) -> None:
        top = made_by(self.stack, [brick._new_node() for brick in self.bricks.values()])
        self._replicators: Replicators = Replicators.of(top)
        self._starts += 1  # a new seed, or gfids would repeat
        graph, started = graph_of(top, seams=simulated(self._starts)), ReplyFuture[None]()
        self._stopping = ReplyFuture()

        async def serve() -> None:
            try:
                async with graph:
                    started.resolve(None)
                    await self._stopping
            except Exception as error:
                started.reject(error)
                raise

        self._client = asyncio.create_task(serve())
        await started
        self.volume = Volume(graph, umask=0o022)
        await self._settle()

    async def _settle(self) -> None:
        await anyio.sleep(STEP_SECONDS)
        await self.volume.graph.heard_from_all(CONNECT_SECONDS)

    async def _stop(self) -> None:
        client, self._client = self._client, None
        if client is not None:
            self._stopping.resolve(None)
            await client

    def _close(self) -> None:
        try:
            self.run(self._stop())
        finally:
            self._loop.run_until_complete(self._loop.shutdown_asyncgens())
            self._loop.close()


def _is_built_in(initializer: Any) -> bool:
    return bool(initializer.function.__module__ == __name__)


def _recorded(initializer: Any) -> Any:
    """Return a subclass's `@initialize` rule, changed to record its call in place of the steps that it takes."""
    if _is_built_in(initializer):
        return initializer

    @wraps(initializer.function)
    def record(machine: StackMachine, /, **arguments: Any) -> Any:
        lines = machine._replay_lines.copy()
        call = f"{record.__name__}({', '.join(f'{name}={value!r}' for name, value in sorted(arguments.items()))})"
        with suppress(ValueError):  # a replay draws the arguments again unless all are literals
            _parse(type(machine), call)
            lines.append(call)
        try:
            return initializer.function(machine, **arguments)
        finally:
            machine._replay_lines = lines

    changed = copy.copy(initializer)
    changed.function = record
    return changed


# --- searching and replaying ------------------------------------------------------------------------------------------


@attrs.define
class StackStats:
    """What `check_stack` has covered: the numbers of runs, of their steps, and of acknowledged operations."""

    examples: int = 0
    steps: int = 0
    acknowledged: int = 0
    left_out: Mapping[str, str] = attrs.field(factory=dict)
    """Maps each invariant that does not apply to the whole stack to the reason."""

    def __str__(self) -> str:
        work = f"{counted(self.steps, 'step')} and {counted(self.acknowledged, 'acknowledged operation')}"
        counts = f"{counted(self.examples, 'run')} passed, with {work}"
        return with_left_out(counts, self.left_out)


def check_stack(
    machine: type[StackMachine], *, examples: int = 30, seed: int = 0, replay: str | None = None, steps: int = 20
) -> StackStats:
    """Run a `StackMachine` `examples` times, with at most `steps` random steps each.

    A few fixed runs come first, which try each fault on each brick.

    Raise `CheckFailed` with the shortest failing run that Hypothesis finds. `replay` runs only the given steps, such as
    `"write('/x', 300, True); power_loss()"`.
    """
    __tracebackhide__ = True
    if not (isinstance(machine, type) and issubclass(machine, StackMachine)):
        raise TypeError(f"check_stack needs a subclass of StackMachine, not {machine!r}")
    search, checked = _options.search(examples, seed, replay), StackStats()
    if search.skipped:
        return checked
    program = _parse(machine, search.replay) if search.replay else None
    latest: StackMachine | None = None
    acknowledged_rules: set[str] = set()

    def count() -> None:
        if latest is not None:
            checked.examples += 1
            checked.steps += len(latest.steps)
            checked.acknowledged += len(latest.acknowledged)
            checked.left_out = latest._replicators.left_out(("differences-recorded", "heal-converges"))
            acknowledged_rules.update(each.rule for each in latest.acknowledged)

    def fixed_runs() -> Iterator[str]:
        yield from _fixed_runs(machine.brick_names)
        if latest is not None and latest._replicators.custom:
            yield from _outages_in_turn(machine.brick_names)

    def new_machine() -> StackMachine:
        nonlocal latest
        count()
        latest = None
        latest = machine()
        latest.teardown = partial(_tear_down, latest)  # type: ignore[method-assign]
        return latest

    try:
        if program is None:
            for text in fixed_runs():
                with suppress(Unsatisfiable):  # the subclass's `assume` rules this run out
                    _replay(new_machine, _parse(machine, text), search.seed)
            settings = hypothesis.settings(SETTINGS, max_examples=search.examples, stateful_step_count=steps)
            factory: Any = hypothesis.seed(search.seed)(new_machine)
            run_state_machine_as_test(factory, settings=settings)
        else:
            _replay(new_machine, program, search.seed)
    except failure_types() as error:
        if latest is None:  # the stack does not start
            raise
        reason = str(error) if isinstance(error, Violation) else describe_error(error)
        text = "; ".join(latest._replay_lines) or "read()"
        report = "\n    ".join([f"{reason}\nafter these steps:", *latest._replay_lines])
        raise CheckFailed(report, text, f"check_stack({machine.__name__}, replay={text!r})") from error
    count()
    if program is None and acknowledged_rules <= {"fsync"}:
        message = "available: no change was acknowledged, so nothing was checked"
        raise CheckFailed(message, "", f"check_stack({machine.__name__}, seed={search.seed})")
    return checked


SETTINGS = hypothesis.settings(
    database=None,
    deadline=None,
    derandomize=False,
    phases=(hypothesis.Phase.generate, hypothesis.Phase.shrink),
    print_blob=False,
    report_multiple_bugs=False,
    suppress_health_check=list(hypothesis.HealthCheck),
    verbosity=hypothesis.Verbosity.normal,  # attaches the rules and notes of a failed run to its exception
)


def _tear_down(machine: StackMachine) -> None:
    """Run the final checks even if an override of `teardown` omits `super()`, as Hypothesis allows."""
    try:
        type(machine).teardown(machine)
    finally:
        if not machine._loop.is_closed():
            StackMachine.teardown(machine)


def _fixed_runs(bricks: Sequence[str]) -> Iterator[str]:
    """Yield the shortest runs that expose common bugs, so that finding those does not depend on the seed."""
    yield "write('/x', 300, True); power_loss()"
    for brick in (None, *bricks):
        yield f"write('/x', 300); fail_writes({brick!r}); pwrite('/x', 300, 0); heal()"
    for brick in bricks:
        yield f"write('/x', 300); write('/y', 300); disconnect({brick!r}); write('/x', 300); unlink('/y'); heal()"
    # A heal that needs several requests for a file and for a directory, as one file grows and another shrinks.
    changes = f"write('/x', {LARGE_BYTES}, True); write('/y', 300, True); fill_directory()"
    yield f"write('/x', 300); write('/y', 5000); disconnect({bricks[-1]!r}); {changes}; heal()"


def _outages_in_turn(bricks: Sequence[str]) -> Iterator[str]:
    """Yield runs in which a brick misses a change, and is then needed. They replace the comparison of the replicas."""
    for stale, other in permutations(bricks, 2):
        for fault, change in (("fail_writes", "pwrite('/x', 300, 0)"), ("disconnect", "unlink('/x')")):
            yield f"write('/x', 300); {fault}({stale!r}); {change}; heal(); disconnect({other!r}); read()"


type Program = list[tuple[str, list[Any], dict[str, Any]]]
"""The rule, the arguments and the keyword arguments of each step of a replay."""


def _parse(machine: type[StackMachine], text: str) -> Program:
    program = []
    try:
        for statement in ast.parse(text.strip()).body:
            match statement:
                case ast.Expr(ast.Call(ast.Name(name), args, keywords)) if callable(getattr(machine, name, None)):
                    named = {str(each.arg): ast.literal_eval(each.value) for each in keywords}
                    program.append((name, [ast.literal_eval(each) for each in args], named))
                    _check_arguments(machine, *program[-1])
                case _:
                    raise ValueError(f"{ast.unparse(statement)} is not a step")
    except (SyntaxError, ValueError) as error:
        raise ValueError(f"replay: {error}\nhint: write steps such as \"write('/x', 300); heal()\"") from None
    return program


def _check_arguments(machine: type[StackMachine], name: str, args: list[Any], named: dict[str, Any]) -> None:
    """Raise ValueError for a mistyped step, which would otherwise be reported as a failure of the stack."""
    try:
        given = signature_of(getattr(machine, name)).bind(machine, *args, **named).arguments
    except TypeError as error:
        raise ValueError(f"{name}: {error}") from None
    if isinstance(brick := given.get("brick"), str) and brick not in machine.brick_names:
        raise ValueError(f"{name}: there is no brick {brick!r}, only {', '.join(machine.brick_names)}")


def _replay(new_machine: Callable[[], StackMachine], program: Program, seed: int) -> None:
    """Run a program as a Hypothesis test with one example, so that `note`, `event` and `assume` work in it."""

    @hypothesis.seed(seed)
    @hypothesis.settings(SETTINGS, max_examples=1, phases=[hypothesis.Phase.generate])
    @hypothesis.given(st.data())
    def fixed_run(data: st.DataObject) -> None:
        machine = data.conjecture_data.hypothesis_runner = new_machine()
        try:
            _run_program(machine, program, data)
        finally:
            machine.teardown()

    fixed_run()


def _run_program(machine: StackMachine, program: Program, data: st.DataObject) -> None:
    """Run the subclass's `@initialize` rules that the program does not call, and then the program."""
    pending = {each.function.__name__: each for each in machine._initialize_rules_to_run if not _is_built_in(each)}
    called = {name for name, _, _ in program}
    setup: Program = [
        (name, [], data.draw(st.fixed_dictionaries(each.arguments), label=name))
        for name, each in pending.items()
        if name not in called
    ]

    def check_invariants() -> None:
        for invariant in machine.invariants:
            applies = invariant.check_during_init or not pending
            if applies and all(holds(machine) for holds in invariant.preconditions):
                invariant.function(machine)

    check_invariants()
    for name, args, named in setup + program:
        method = getattr(machine, name)
        if name in pending:
            positional = dict(zip(signature_of(method).parameters, args, strict=False))
            pending.pop(name).function(machine, **positional, **named)
        else:
            method(*args, **named)
        check_invariants()
