"""`check_in_mirror`: run a translator as one leg of a mirror and above one, through outages and heals.

A scenario is a position and a list of steps, written as text so that a failure can be replayed:

    leg: write /f 9; offline a; unlink /f; restart; heal

Each step also runs on a model, a dict of paths. A step that the model does not allow is skipped, so that every subset
of a scenario is a scenario, and shrinking can drop steps freely.
"""

from __future__ import annotations

import random
import re
import stat
from collections.abc import AsyncIterator, Callable, Collection, Iterator, Sequence
from contextlib import asynccontextmanager
from typing import NamedTuple

import anyio
import attrs

from volgraph.graph import Graph, Translator, children_first
from volgraph.translators.cluster.afr import Afr
from volgraph.volume import Volume

from . import _options
from ._common import (
    Brick,
    CheckFailed,
    Factory,
    describe_error,
    innermost_error,
    memory_brick,
    quiet,
    replay_call,
    spare,
    stack_of,
)
from .payloads import excerpts, payload
from .restart import rebuilt
from .runtime.loop import run
from .runtime.network import simulated
from .sweeps.injection import FaultInjector

# --- scenarios --------------------------------------------------------------------------------------------------------

POSITIONS = {
    "leg": "as replica b of a mirror, beside a plain replica a",
    "above": "above a mirror of the replicas a and b",
}
REPLICAS = ("a", "b")
_PATH, _SIZE = r"(/[\w-]+)+", r"\d{1,7}"
STEP = re.compile(
    rf"offline [ab]|heal|restart|(mkdir|rmdir|unlink|chmod) {_PATH}|rename {_PATH} {_PATH}"
    rf"|(write|truncate) {_PATH} {_SIZE}|overwrite {_PATH} {_SIZE} {_SIZE}"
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


def fixed_scenarios(position: str) -> Iterator[Scenario]:
    """Yield scenarios in which each replica misses every kind of change, with and without a restart before the heal."""
    for replica in REPLICAS:
        for end in ("heal", "restart; heal"):
            yield Scenario.parse(f"{position}: {SETUP}; offline {replica}; {CHANGES}; {end}")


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


Tree = dict[str, Item]


def apply(tree: Tree, data: bytes, verb: str, path: str, *args: str) -> bool:
    """Apply a change to the model. Return False, and change nothing, if a file system would refuse it."""

    def is_directory(path: str) -> bool:
        return not path or (path in tree and tree[path].data is None)

    item, has_parent = tree.get(path), is_directory(path.rpartition("/")[0])
    old = None if item is None else item.data
    inside = [each for each in tree if each.startswith(f"{path}/")]
    if verb == "mkdir" and has_parent and item is None:
        tree[path] = Item(0o755)
    elif verb == "write" and has_parent and not is_directory(path):
        tree[path] = Item(item.mode if item else 0o644, data)
    elif item is None:
        return False
    elif verb == "overwrite" and old is not None and data:
        offset = int(args[0])
        tree[path] = Item(item.mode, old[:offset].ljust(offset, b"\0") + data + old[offset + len(data) :])
    elif verb == "truncate" and old is not None:
        tree[path] = Item(item.mode, old[: len(data)].ljust(len(data), b"\0"))
    elif verb == "chmod":
        tree[path] = Item(item.mode ^ 0o040, old)
    elif (verb == "unlink" and old is not None) or (verb == "rmdir" and old is None and not inside):
        del tree[path]
    elif verb == "rename":
        (new,) = args
        is_free = new not in tree or (old is not None and not is_directory(new))
        if not is_free or not is_directory(new.rpartition("/")[0]) or f"{new}/".startswith(f"{path}/"):
            return False
        for each in (path, *inside):
            tree[new + each.removeprefix(path)] = tree.pop(each)
    else:
        return False
    return True


# --- running a scenario -----------------------------------------------------------------------------------------------

REST_SECONDS = 30.0
"""Virtual time for delayed work, such as a post-op or a write-behind."""
SECONDS_MAX = 3600.0
"""The virtual time limit for one step."""


class Violation(Exception):
    """The name of an invariant, and how it was violated."""

    def __str__(self) -> str:
        return ": ".join(self.args)


@attrs.define
class Runner:
    """Runs one scenario on a new stack."""

    top: Translator
    seed: int
    model: Tree = attrs.field(factory=dict)
    offline: str = ""
    activity: str = ""
    """What is being done, for the report of an error."""
    outages: int = 0
    changes: int = 0

    async def run(self, steps: Sequence[str]) -> None:
        """Run the steps and a last heal. Then restart, so that no cache hides what the replicas have stored."""
        remaining = enumerate([*steps, "heal", "restart", "verify"])
        for session in range(steps.count("restart") + 2):
            async with self._opened(session) as volume:
                for number, step in remaining:
                    if step == "restart":
                        break
                    self.activity = step
                    with anyio.fail_after(SECONDS_MAX):
                        await self._step(volume, number, *step.split())

    @asynccontextmanager
    async def _opened(self, session: int) -> AsyncIterator[Volume]:
        self.activity = "restart" if session else "start"
        if session:
            self.top = rebuilt(self.top)
        if self.offline:
            self._link(self.offline).reachable = False
        async with Graph(self.top, simulated(self.seed, f"session-{session}")) as graph:
            if not await graph.up(SECONDS_MAX):
                raise Violation("available", f"{self.top.name} does not come up: {self.top.down_reason}")
            async with Volume(graph, umask=0o022) as volume:
                await anyio.sleep(REST_SECONDS)
                yield volume

    def _link(self, replica: str) -> FaultInjector:
        links = (node for node in children_first(self.top) if isinstance(node, FaultInjector))
        return next(link for link in links if link.name == f"link-{replica}")

    async def _step(self, volume: Volume, number: int, verb: str, *args: str) -> None:
        if verb == "offline" and not self.offline:
            await anyio.sleep(REST_SECONDS)
            self.offline, self.outages = args[0], self.outages + 1
            self._link(self.offline).go_down()
        elif verb == "heal" and self.offline:
            await self._compare(volume, f"while {self.offline} is offline")
            self._link(self.offline).come_up()
            await self._compare(volume, f"when {self.offline} has just returned")
            await self._heal(volume, verify=False)
            self.offline = ""
            await self._compare(volume, "after the heal")
        elif verb == "verify":
            await self._compare_replicas(volume)
            await self._heal(volume, verify=True)
        elif verb not in ("offline", "heal"):
            data = payload(int(args[-1]), 7 * number) if args[-1].isdigit() else b""
            if apply(self.model, data, verb, *args):
                self.changes += 1
                await self._change(volume, data, verb, *args)

    async def _change(self, volume: Volume, data: bytes, verb: str, path: str, *args: str) -> None:
        if verb == "write":
            await volume.write_bytes(path, data)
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
        self.activity = "heal --verify" if verify else "heal"
        report = await volume.heal(verify=verify)
        if not report.clean:
            raise Violation("heal-converges", f"{self.activity} left {report!r}: {report.items[-1]}")

    async def _compare_replicas(self, volume: Volume) -> None:
        for replica, other in (REPLICAS, REPLICAS[::-1]):
            self._link(other).go_down()
            await self._compare(volume, f"on replica {replica} alone, after the heal and a restart")
            self._link(other).come_up()
            await anyio.sleep(REST_SECONDS)

    async def _compare(self, volume: Volume, when: str) -> None:
        self.activity = f"reading {when}"
        found = await read_tree(volume)
        if extra := found.keys() - self.model.keys():
            raise Violation("no-resurrection", f"{min(extra)} exists {when}, and should not")
        for path, expected in sorted(self.model.items()):
            if path not in found:
                raise Violation("acked-writes-kept", f"{path} is missing {when}")
            mode, data = found[path]
            if data != expected.data:
                shown = ", not ".join(excerpts(data or b"", expected.data or b""))
                raise Violation("no-stale-reads", f"{path} has {shown}, {when}")
            if mode != expected.mode:
                raise Violation("no-stale-reads", f"{path} has mode {mode:o}, not {expected.mode:o}, {when}")


async def read_tree(volume: Volume, directory: str = "") -> Tree:
    """Read everything below a directory, except for the hidden entries that a translator may keep in the root."""
    tree: Tree = {}
    for name in await volume.listdir(directory or "/"):
        if (path := f"{directory}/{name}").startswith("/."):
            continue
        st = await volume.lstat(path)
        data = None if stat.S_ISDIR(st.st_mode) else await volume.read_bytes(path)
        tree[path] = Item(stat.S_IMODE(st.st_mode), data)
        if data is None:
            tree |= await read_tree(volume, path)
        elif len(data) != st.st_size:
            raise Violation("no-stale-reads", f"{path} has {len(data)} bytes, and stat reports {st.st_size}")
    return tree


# --- the check --------------------------------------------------------------------------------------------------------


@attrs.define
class MirrorStats:
    """What `check_in_mirror` has covered."""

    scenarios: int = 0
    outages: int = 0
    changes: int = 0

    def __str__(self) -> str:
        return f"{self.scenarios} scenarios passed, with {self.outages} outages and {self.changes} changes"


def check_in_mirror(
    factory: Factory | None = None,
    *,
    brick: Brick = memory_brick,
    positions: Collection[str] = tuple(POSITIONS),
    examples: int = 10,
    seed: int = 0,
    replay: str | None = None,
) -> MirrorStats:
    """Check that a translator is safe as one leg of a mirror and above a mirror.

        testing.check_in_mirror(lambda child: Meter("meter", [child]))

    Files are written, renamed and removed while one replica is offline. Before and after the heal, and finally on each
    replica alone, the volume must show exactly those changes. Raise `CheckFailed` with the shortest failing scenario.

    - `brick` returns an empty brick for each replica. To check a storage backend, pass only this.
    - `positions` holds `"leg"`, `"above"` or both.
    - `examples` is the number of random scenarios per position. Four fixed ones run first.

    Scenarios run on virtual time. A restart constructs every node again with the same arguments. Entries in the root
    whose names start with a dot are ignored.
    """
    __tracebackhide__ = True
    if isinstance(positions, str) or not positions or not POSITIONS.keys() >= set(positions):
        raise ValueError(f"positions={positions!r}: choose ['leg'], ['above'] or both")
    search, stats = _options.search(examples, seed, replay), MirrorStats()

    def attempt(scenario: Scenario) -> Violation | None:
        runner = Runner(_stack(factory, brick, scenario.position), search.seed)
        violation = _run(runner, scenario)
        stats.scenarios += 1
        stats.outages += runner.outages
        stats.changes += runner.changes
        return violation

    for scenario in () if search.skipped else _scenarios(search, positions if factory else ["leg"]):
        if violation := attempt(scenario):
            if not search.replay:
                scenario, violation = _shrink(scenario, violation, attempt)
            raise _failure(scenario, violation, search.seed) from violation.__cause__
    return stats


def _scenarios(search: _options.Search, positions: Collection[str]) -> Iterator[Scenario]:
    if search.replay:
        yield Scenario.parse(search.replay)
        return
    for position in positions:
        yield from fixed_scenarios(position)
        for number in range(search.examples):
            yield random_scenario(position, random.Random(f"{search.seed}/{position}/{number}"))


def _stack(factory: Factory | None, brick: Brick, position: str) -> Translator:
    """Build the mirror. Outages happen below the translator, so that it has to pass them on."""
    __tracebackhide__ = True
    a, b = (FaultInjector(f"link-{replica}", [rebuilt(stack_of(None, brick), f"-{replica}")]) for replica in REPLICAS)
    if position == "leg":
        return Afr("test-mirror", [a, stack_of(factory, lambda: b)])
    return stack_of(factory, lambda: Afr("test-mirror", [a, b]))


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
        spare(list(best[0].steps), still_fails)
    return best


def _failure(scenario: Scenario, violation: Violation, seed: int) -> CheckFailed:
    lines = [str(violation), f"with the translator {POSITIONS[scenario.position]}:"]
    lines += [f"  {step}" for step in (*scenario.steps, "(heal, restart, and read each replica)")]
    if any(step.startswith("offline") for step in scenario.steps):
        lines.append("hint: run check_conformance first, which tests what afr requires of a child")
    else:
        lines.append("hint: a restart constructs every node again, so pass its storage or key as an argument")
    return CheckFailed("\n".join(lines), str(scenario), replay_call("check_in_mirror", str(scenario), seed))
