"""`check_in_mirror`: run a translator as one leg of a mirror and above one, through outages and heals.

A scenario is a position and a list of steps, written as text so that a failure can be replayed:

    leg: write /f 9; offline a; unlink /f; restart; heal

Each step also runs on a model, a dict of paths. A step that the model does not allow is skipped, so that every subset
of a scenario is a scenario, and shrinking can drop steps freely.

`check_translator` runs scenarios in the other `positions` too, with restores where the stack has a trash or a follower.
"""

import random
import re
import stat
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from typing import NamedTuple

import anyio
import attrs

from volgraph.graph import Graph
from volgraph.graph.status.text import counted
from volgraph.restart import rebuilt
from volgraph.volume import Volume

from . import _options
from ._common import (
    Brick,
    CheckFailed,
    Factory,
    describe_error,
    errnos_of,
    innermost_error,
    memory_brick,
    quiet,
    refusal_hints,
    replay_call,
    shrink,
    validate_stack,
    with_left_out,
)
from .in_place import write_in_place
from .payloads import excerpts, mixed_payload
from .positions import (
    AS_REPLICA,
    IN_MIRROR,
    POSITIONS,
    REPLICAS,
    STRICT,
    WITH_FOLLOWER,
    WITH_TRASH,
    Layout,
    Link,
    Subject,
)
from .replicators import Replicators
from .runtime.loop import run
from .runtime.network import SimNetwork, simulated, without_groups
from .simulation.cluster import server_of

# --- scenarios --------------------------------------------------------------------------------------------------------

SEARCHED = ("leg", "above", "leg-strict", "above-strict")
"""The positions of `check_in_mirror`, which also get random scenarios."""
_PATH, _SIZE = r"(/[\w-]+)+", r"\d{1,7}"
STEP = re.compile(
    rf"offline [ab]|heal|restart|(mkdir|rmdir|unlink|chmod) {_PATH}|rename {_PATH} {_PATH}"
    rf"|(write|truncate) {_PATH} {_SIZE}|overwrite {_PATH} {_SIZE} {_SIZE}|chmod {_PATH} [4-7][0-7][0-7]"
    rf"|(unlink|write)-and-restore {_PATH}|lose-disks-and-restore"
)

SETUP = (
    "mkdir /tree; mkdir /tree/sub; write /tree/sub/file 9; mkdir /dir; write /dir/file 9; write /edited 200000;"
    " write /rewritten 9; write /cut 70000; write /private 9; write /removed 9; write /moved 9; write /source 300;"
    " write /target 9; write /reused 9; write /doomed 5000"
)
CHANGES = (
    "write /new 70000; overwrite /edited 150001 300; write /rewritten 5000; truncate /cut 4097; chmod /private;"
    " unlink /removed; rename /moved /dir/moved; rename /source /target; unlink /reused; write /reused 20;"
    " overwrite /doomed 4990 300; unlink /doomed; unlink /tree/sub/file; rmdir /tree/sub; rmdir /tree; rename /dir /to"
)
"""Every kind of change to the objects of `SETUP`."""
READ_ONLY = (
    "write /old 9; chmod /old 444; offline b; write /large 1100000; chmod /large 444; chmod /old 644; write /old 300;"
    " chmod /old 444; write /gone 9; chmod /gone 444; unlink /gone"
)
"""The heal must copy a large file, and write to files that callers may no longer change."""
CASE = "write /f 9; write /F 300; offline a; unlink /F"
"""A replica must keep distinct names distinct, because the journal records the caller's spelling."""
TRASH_RESTORES = "write /large 1100000; unlink-and-restore /large; write-and-restore /large; write-and-restore /to/file"
OFFSITE_RESTORE = "write /large 1100000; lose-disks-and-restore"
SIZES = (0, 1, 300, 4096, 5000, 70_000)


class Scenario(NamedTuple):
    position: str
    steps: Sequence[str]

    def __str__(self) -> str:
        return f"{self.position}: {'; '.join(self.steps)}"

    @classmethod
    def parse(cls, text: str) -> Scenario:
        position, _, rest = text.partition(":")
        steps = [" ".join(step.split()) for step in rest.split(";") if step.strip()]
        if position.strip() not in POSITIONS or not all(map(STEP.fullmatch, steps)):
            raise ValueError(f"replay: {text!r} is not a scenario such as 'leg: write /f 9; offline a; unlink /f'")
        return cls(position.strip(), steps)


def fixed_scenarios(position: str) -> Iterator[str]:
    """Yield the steps of each fixed scenario. In a mirror, a replica misses every kind of change."""
    if position in ("leg", "served"):
        yield CASE
    if position in IN_MIRROR:
        yield READ_ONLY
    if position in ("leg", "above"):
        for replica in REPLICAS:
            for end in ("heal", "restart; heal"):
                yield f"{SETUP}; offline {replica}; {CHANGES}; {end}"
    elif position in IN_MIRROR:
        yield f"{SETUP}; offline b; {CHANGES}"
    else:
        restore = TRASH_RESTORES if position in WITH_TRASH else OFFSITE_RESTORE if position in WITH_FOLLOWER else ""
        yield f"{SETUP}; {CHANGES}; {restore}"


def random_scenario(position: str, rng: random.Random) -> Scenario:
    """Return three outages with random changes to a few names, so that the changes depend on each other."""

    def file() -> str:
        return rng.choice(("/f", "/g", "/d/f", "/d/g", "/e/f"))

    def change() -> str:
        one, other = rng.sample(("/d", "/e"), 2)
        choices = (
            *(f"write {file()} {rng.choice(SIZES)}", f"overwrite {file()} {rng.choice(SIZES)} 300"),
            *(f"truncate {file()} {rng.choice(SIZES)}", f"chmod {file()}"),
            *(f"unlink {file()}", f"unlink {file()}", f"rename {file()} {file()}", f"rename {file()} {file()}"),
            *(f"mkdir {one}", f"rmdir {one}", f"rename {one} {other}"),
        )
        return rng.choice(choices)

    steps = ["mkdir /d", *(f"write {path} {rng.choice(SIZES)}" for path in ("/f", "/g", "/d/f"))]
    for _ in range(3):
        changes = [change() for _ in range(8)]
        if rng.random() < 0.3:
            changes.insert(rng.randint(0, len(changes)), "restart")
        steps += [f"offline {rng.choice(REPLICAS)}", *changes, "heal", change()]
    return Scenario(position, steps)


# --- the model --------------------------------------------------------------------------------------------------------


class Item(NamedTuple):
    """A file or, if `data` is None, a directory."""

    mode: int
    data: bytes | None = None


type Tree = dict[str, Item]


def apply(tree: Tree, data: bytes, verb: str, path: str, *args: str) -> bool:
    """Apply a change to the model. Return False, and change nothing, if a file system would refuse it."""
    item = tree.get(path)
    if item is None:
        if verb not in ("mkdir", "write") or not _has_parent(tree, path):
            return False
        tree[path] = Item(0o755) if verb == "mkdir" else Item(0o644, data)
    elif verb == "rename":
        return _rename(tree, path, *args)
    elif verb == "chmod":
        tree[path] = Item(int(args[0], 8) if args else item.mode ^ 0o040, item.data)
    elif item.data is None:
        if verb != "rmdir" or _descendants(tree, path):
            return False
        del tree[path]
    elif verb == "unlink":
        del tree[path]
    else:
        edited = _edited(item.data, data, verb, *args)
        if edited is None or not item.mode & stat.S_IWUSR:
            return False
        tree[path] = Item(item.mode, edited)
    return True


def _edited(old: bytes, data: bytes, verb: str, *args: str) -> bytes | None:
    """Return a file's contents after a step, or None if the step is not a change of contents."""
    if verb == "overwrite" and data:
        offset = int(args[0])
        return old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :]
    if verb == "truncate":
        return old[: len(data)].ljust(len(data), b"\0")
    return data if verb == "write" else None


def _rename(tree: Tree, old: str, new: str) -> bool:
    is_blocked = new in tree and (_is_directory(tree, old) or _is_directory(tree, new))
    if is_blocked or not _has_parent(tree, new) or f"{new}/".startswith(f"{old}/"):
        return False
    for each in (old, *_descendants(tree, old)):
        tree[new + each.removeprefix(old)] = tree.pop(each)
    return True


def _is_directory(tree: Tree, path: str) -> bool:
    return not path or (path in tree and tree[path].data is None)


def _has_parent(tree: Tree, path: str) -> bool:
    return _is_directory(tree, path.rpartition("/")[0])


def _descendants(tree: Tree, path: str) -> list[str]:
    return [each for each in tree if each.startswith(f"{path}/")]


# --- running a scenario -----------------------------------------------------------------------------------------------

REST_SECONDS = 30.0
"""Virtual time for delayed work, such as a post-op or a write-behind."""
SECONDS_MAX = 3600.0
"""The virtual time limit for one step."""
NOTIFY_SECONDS = 1.0
"""The time after which a client must see the change of another."""
AGE_SECONDS = 700.0
"""Longer than a trash's `copy-interval`."""
RESTARTS = ("restart", "lose-disks-and-restore")


class Violation(Exception):
    """The name of an invariant, and how it was violated."""

    hints: Sequence[str] = ()

    def __str__(self) -> str:
        return ": ".join(self.args)


@attrs.define
class Runner:
    """Runs one scenario on a new stack."""

    subject: Subject
    position: str
    layout: Layout
    seed: int
    model: Tree = attrs.field(factory=dict)
    offline: str = ""
    activity: str = ""
    """What is being done, for the report of an error."""
    hints: list[str] = attrs.field(factory=list)
    """The likely causes of a failure at this point."""
    outages: int = 0
    changes: int = 0

    @property
    def replicators(self) -> Replicators:
        return Replicators.of(*self.layout.clients, *self.layout.servers.values())

    async def run(self, steps: Sequence[str]) -> None:
        """Run the steps and a last heal. Then restart, so that no cache hides what the bricks have stored."""
        remaining, step = enumerate([*steps, "heal", "restart", "verify"]), "start"
        for session in range(sum(map(steps.count, RESTARTS)) + 2):
            async with self._opened(session, step) as volumes:
                for number, step in remaining:
                    self.activity = step
                    with anyio.fail_after(SECONDS_MAX):
                        await self._step(volumes, number, *step.split())
                    if step in RESTARTS:
                        break

    @asynccontextmanager
    async def _opened(self, session: int, step: str) -> AsyncIterator[list[Volume]]:
        """Start the servers and clients, and yield each client's volume. `step` has ended the previous session."""
        self.activity = step
        lost = self.layout.links if step == "lose-disks-and-restore" else []
        if session:
            new_disks = {link.child: rebuilt(self.subject.brick(), f"-of-{link.name}") for link in lost}
            self.layout = self.layout.restarted(new_disks)
        if self.offline:
            for link in self._links(self.offline):
                link.reachable = False
        network, volumes = SimNetwork(self.seed), []
        async with AsyncExitStack() as running:
            for host, top in self.layout.servers.items():
                await running.enter_async_context(Graph(server_of(top), simulated(self.seed + session, host, network)))
            for number, top in enumerate(self.layout.clients):
                seams = simulated(self.seed, f"session-{session}-{number}", network)
                graph = await running.enter_async_context(without_groups(Graph(top, seams)))
                if not await graph.up(SECONDS_MAX):
                    raise Violation("available", f"{top.name} does not come up: {top.down_reason}")
                volumes.append(await running.enter_async_context(Volume(graph, umask=0o022)))
            await anyio.sleep(REST_SECONDS)
            if lost:
                with anyio.fail_after(SECONDS_MAX):
                    await volumes[0].admin.restore()
                    await self._compare(volumes[0], "after the restore")
            yield volumes

    def _links(self, replica: str) -> list[Link]:
        return [link for link in self.layout.links if link.replica == replica]

    async def _disconnect(self, replica: str) -> None:
        for link in self._links(replica):
            link.go_down()
        if self.layout.servers:
            await anyio.sleep(NOTIFY_SECONDS)

    def _reconnect(self, replica: str) -> None:
        for link in self._links(replica):
            link.come_up()

    async def _step(self, volumes: Sequence[Volume], number: int, verb: str, *args: str) -> None:
        volume = volumes[self.changes % len(volumes)]
        match verb:
            case "offline" if not self.offline:
                await anyio.sleep(REST_SECONDS)
                self.offline, self.outages = args[0], self.outages + 1
                await self._disconnect(self.offline)
            case "heal" if self.offline:
                await self._compare(volume, f"while {self.offline} is offline")
                self._reconnect(self.offline)
                await self._compare(volume, f"when {self.offline} has just returned")
                await self._heal(volume, verify=False)
                self.offline = ""
                await self._compare(volume, "after the heal")
            case "restart" if not self.outages:
                await self._compare(volume, "after the changes")
                self.hints = ["hint: a restart constructs every node again, so pass its storage or key as an argument"]
            case "offline" | "heal" | "restart":
                pass
            case "verify":
                await self._compare_stored(volume)
                await self._heal(volume, verify=True)
            case "lose-disks-and-restore":
                await self._heal(volume, verify=False)  # updates the off-site copy
            case "unlink-and-restore" | "write-and-restore":
                await self._restore_from_trash(volume, verb.removesuffix("-and-restore"), args[0])
            case _:
                data = mixed_payload(int(args[-1]), 7 * number) if args[-1].isdigit() else b""
                others = [each for each in volumes if each is not volume]
                paths = [path for path in args if path.startswith("/")]
                await self._compare_paths(others, paths, f"before {verb}")
                await self._attempt(volume, data, verb, *args)
                await self._compare_paths(others, paths, f"after {verb}")

    async def _attempt(self, volume: Volume, data: bytes, verb: str, path: str, *args: str) -> bool:
        """Make a change in the model and the volume. Return False if either refuses it."""
        before, self.activity = dict(self.model), " ".join([verb, path, *args])
        if not apply(self.model, data, verb, path, *args):
            return False
        try:
            await self._change(volume, data, verb, path, *args)
        except OSError as error:
            if error.errno not in self.subject.allowed_errors:
                self.hints = refusal_hints([error.errno])
                raise
            self.model = before
            if verb in ("write", "overwrite") and (item := await read_item(volume, path)):  # it may be half done
                self.model[path] = item
            return False
        self.changes += 1
        return True

    async def _restore_from_trash(self, volume: Volume, verb: str, path: str) -> None:
        item = self.model.get(path)
        await anyio.sleep(AGE_SECONDS)
        if item and item.data and await self._attempt(volume, b"new", verb, path):
            self.activity = f"restoring {path} from the trash"
            await volume.restore_trash(path)
            self.model[path] = item
            compare_item(path, await read_item(volume, path), item, "after the restore")

    async def _change(self, volume: Volume, data: bytes, verb: str, path: str, *args: str) -> None:
        if verb == "write":
            await write_in_place(volume, path, data)
        elif verb == "overwrite":
            async with volume.open(path, "r+b") as file:
                await file.pwrite(data, int(args[0]))
        elif verb == "truncate":
            await volume.truncate(path, len(data))
        elif verb == "chmod":
            await volume.chmod(path, self.model[path].mode)
        else:
            await getattr(volume, verb)(path, *args)

    async def _heal(self, volume: Volume, verify: bool) -> None:
        await anyio.sleep(REST_SECONDS)
        self.activity = "scrub" if verify else "heal"
        report = self.replicators.of_healers(await volume.heal(verify=verify))
        if not report.clean:
            if self.subject.allowed_errors:
                self.hints = ["hint: a replica must not refuse the changes of a heal, for which call.internal is true"]
            raise Violation("heal-converges", f"{self.activity} left {report!r}: {report.items[-1]}")

    async def _compare_stored(self, volume: Volume) -> None:
        if self.position.endswith(STRICT) or self.position not in IN_MIRROR:
            await self._compare(volume, "after a restart")
            if self.position in AS_REPLICA:  # a strict mirror does not serve from one replica, so bypass it
                b = Volume(volume.graph.subgraph(volume.graph.top.children[1]), umask=0o022)
                await self._compare(b, "on replica b alone, after the heal and a restart")
        else:
            for replica, other in (REPLICAS, REPLICAS[::-1]):
                await self._disconnect(other)
                await self._compare(volume, f"on replica {replica} alone, after the heal and a restart")
                self._reconnect(other)
                await anyio.sleep(REST_SECONDS)
        self.hints = []

    async def _compare_paths(self, others: Sequence[Volume], paths: Sequence[str], when: str) -> None:
        """Check what the other clients see at these paths, and in their directories."""
        for volume in others:
            await anyio.sleep(NOTIFY_SECONDS)
            self.activity = f"reading in the other client {when}"
            for path in paths:
                compare_item(path, await read_item(volume, path), self.model.get(path), f"in the other client {when}")
                directory, _, name = path.rpartition("/")
                has_parent = not directory or directory in self.model
                if has_parent and (name in await volume.listdir(directory or "/")) != (path in self.model):
                    raise Violation("no-stale-reads", f"the other client's listing is wrong about {path} {when}")

    async def _compare(self, volume: Volume, when: str) -> None:
        self.activity = f"reading {when}"
        found = await read_tree(volume, ignored=self.subject.own_paths)
        for path in (*sorted(found.keys() - self.model.keys()), *sorted(self.model)):
            compare_item(path, found.get(path), self.model.get(path), when)


def compare_item(path: str, found: Item | None, expected: Item | None, when: str) -> None:
    if found == expected:
        return
    if expected is None:
        raise Violation("no-resurrection", f"{path} exists {when}, and should not")
    if found is None:
        raise Violation("acked-writes-kept", f"{path} is missing {when}")
    if found.data != expected.data:
        shown = ", not ".join(excerpts(found.data or b"", expected.data or b""))
        raise Violation("no-stale-reads", f"{path} has {shown}, {when}")
    raise Violation("no-stale-reads", f"{path} has mode {found.mode:o}, not {expected.mode:o}, {when}")


async def read_item(volume: Volume, path: str) -> Item | None:
    try:
        st = await volume.lstat(path)
    except FileNotFoundError:
        return None
    data = None if stat.S_ISDIR(st.st_mode) else await volume.read_bytes(path)
    if data is not None and len(data) != st.st_size:
        raise Violation("no-stale-reads", f"{path} has {len(data)} bytes, and stat reports {st.st_size}")
    return Item(stat.S_IMODE(st.st_mode), data)


async def read_tree(volume: Volume, directory: str = "", ignored: Collection[str] = ()) -> Tree:
    """Read everything below a directory, except for the hidden and `ignored` entries of the root."""
    tree: Tree = {}
    for name in await volume.listdir(directory or "/"):
        if (path := f"{directory}/{name}").startswith("/.") or path in ignored:
            continue
        if (item := await read_item(volume, path)) is None:
            raise Violation("no-stale-reads", f"{path} is listed, but does not exist")
        tree[path] = item
        if item.data is None:
            tree |= await read_tree(volume, path)
    return tree


# --- the check --------------------------------------------------------------------------------------------------------


@attrs.define
class MirrorStats:
    """What `check_in_mirror` has covered."""

    scenarios: int = 0
    outages: int = 0
    changes: int = 0
    left_out: Mapping[str, str] = attrs.field(factory=dict)
    """Maps each invariant that does not apply to the whole stack to the reason."""

    def __str__(self) -> str:
        events = f"{counted(self.outages, 'outage')} and {counted(self.changes, 'change')}"
        counts = f"{counted(self.scenarios, 'scenario')} passed, with {events}"
        return with_left_out(counts, self.left_out)


def check_in_mirror(
    factory: Factory | None = None,
    *,
    brick: Brick = memory_brick,
    positions: Collection[str] = ("leg", "above"),
    allowed_errors: Iterable[int] = (),
    examples: int = 10,
    seed: int = 0,
    replay: str | None = None,
) -> MirrorStats:
    """Check that a translator is safe as one leg of a mirror and above a mirror.

        testing.check_in_mirror(lambda child: Meter("meter", [child]))

    Files are written, renamed and removed while one replica is offline. Before and after the heal, and finally on each
    replica alone, the volume must show exactly those changes. Raise `CheckFailed` with the shortest failing scenario.

    - `brick` returns an empty brick for each replica. To check a storage backend, pass only this.
    - `positions` may also hold `"leg-strict"` and `"above-strict"`, which use a strict mirror of three.
    - `allowed_errors` holds the errnos of deliberate refusals. With any, the translator is on every leg.
    - `examples` is the number of random scenarios per position. The fixed ones run first.

    Scenarios run on virtual time. A restart constructs every node again with the same arguments. Entries in the root
    whose names start with a dot are ignored.
    """
    __tracebackhide__ = True
    if isinstance(positions, str) or not positions or not set(positions) <= set(SEARCHED):
        raise ValueError(f"positions={positions!r}: choose one or more of {list(SEARCHED)}")
    subject = Subject(factory, brick, allowed_errors=errnos_of(allowed_errors))
    if factory is None:  # a brick cannot be above anything
        positions = dict.fromkeys(each.replace("above", "leg") for each in positions)
    stats = run_scenarios(subject, positions, _options.search(examples, seed, replay))
    stats.left_out = {**stats.left_out, **Replicators.of(subject.alone()).left_out(["heal-converges"])}
    return stats


def run_scenarios(subject: Subject, positions: Collection[str], search: _options.Search) -> MirrorStats:
    """Implement `check_in_mirror`, for any of `POSITIONS`."""
    __tracebackhide__ = True
    stats = MirrorStats()
    if search.skipped:
        return stats

    def attempt(scenario: Scenario) -> Violation | None:
        runner = Runner(subject, scenario.position, POSITIONS[scenario.position].layout(subject), search.seed)
        if violation := _run(runner, scenario):
            violation.hints = runner.hints
        stats.scenarios += 1
        stats.outages += runner.outages
        stats.changes += runner.changes
        return violation

    for scenario in _scenarios(search, positions):
        validate_stack(POSITIONS[scenario.position].stack(subject))
        if violation := attempt(scenario):
            if not search.replay:
                scenario, violation = _shrink(scenario, violation, attempt)
            raise _failure(subject, scenario, violation, search.seed) from violation.__cause__
    if not stats.changes:
        stats.left_out = {"acked-writes-kept": "no change was acknowledged"}
    return stats


def _scenarios(search: _options.Search, positions: Collection[str]) -> Iterator[Scenario]:
    if search.replay:
        yield Scenario.parse(search.replay)
        return
    for position in positions:
        yield from (Scenario.parse(f"{position}: {steps}") for steps in fixed_scenarios(position))
        if position in SEARCHED:
            for number in range(search.examples):
                yield random_scenario(position, random.Random(f"{search.seed}/{position}/{number}"))


def _run(runner: Runner, scenario: Scenario) -> Violation | None:
    try:
        with quiet():
            run(lambda: runner.run(scenario.steps), runner.seed)
    except Exception as raised:
        error = innermost_error(raised)
        if isinstance(error, Violation):
            return error
        if isinstance(error, TimeoutError) and error.errno is None:
            return Violation("bounded-time", f"{runner.activity} did not end")
        violation = Violation("available", f"{runner.activity} failed: {describe_error(error)}")
        violation.__cause__ = error
        return violation
    return None


def _shrink(
    scenario: Scenario, violation: Violation, attempt: Callable[[Scenario], Violation | None]
) -> tuple[Scenario, Violation]:
    """Drop steps for as long as the same invariant is violated."""
    best = scenario, violation

    def still_fails(steps: list[str]) -> bool:
        nonlocal best
        smaller = Scenario(scenario.position, steps)
        found = attempt(smaller)
        if found is None or found.args[0] != violation.args[0]:
            return False
        best = smaller, found
        return True

    length = 0
    while length != len(best[0].steps):
        length = len(best[0].steps)
        shrink(list(best[0].steps), still_fails)
    return best


def _failure(subject: Subject, scenario: Scenario, violation: Violation, seed: int) -> CheckFailed:
    where = POSITIONS[scenario.position].description
    if scenario.position.removesuffix(STRICT) == "leg" and subject.allowed_errors:
        where += ", and on every other replica"
    end = "(heal, restart, and read)" if scenario.position in IN_MIRROR else "(restart, and read)"
    lines = [str(violation), f"with the translator {where}:", *(f"  {step}" for step in (*scenario.steps, end))]
    lines += violation.hints
    return CheckFailed("\n".join(lines), str(scenario), replay_call("check_in_mirror", str(scenario), seed))
