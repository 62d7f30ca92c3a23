"""`check_consistency`: search for a scene in which replicated storage violates a guarantee.

In a scene, clients use replicated storage while disks and connections fail. The check plays walks on the direct stage,
confirms a violation over the network, and shrinks its scene.
"""

import math
import random
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from functools import partial
from itertools import count, cycle, product, repeat

import anyio
import attrs

from volgraph.graph.status.text import counted

from .. import _options
from .._common import CheckFailed, describe_error, innermost_error, quiet, replay_call, shrink
from ..runtime.loop import run
from ..runtime.transcript import SimLivelock
from . import timeline
from .cast import Cast, siblings_in
from .direct import DirectStage
from .host_faults import IN_SCENES, IN_WALKS, draw_host_scene, select
from .outcomes import Done, Violation, is_interrupted, wrong
from .places import PlaceMap, Sampler
from .scene import (
    CLIENTS,
    DESTROYED,
    ERASURES,
    LAST,
    OPERATIONS,
    UNDONE_BY,
    UNLINKED,
    WRITEBACK,
    WRITES,
    Line,
    clients_of,
    disks_of,
    key_errors,
    read,
    text_of,
)
from .stage import Factory, Played, Stage, seeded, validate_factory
from .stores import Files, MakesStore
from .walks import Walk, key_names, overlapped

# --- playing one scene ------------------------------------------------------------------------------------------------

STEPS_MAX = 2000, 100_000
"""The livelock limits on task steps: at one instant, and for every 20 events. Nine disks need about a quarter."""
WORK_PER_STEP, BYTES_PER_WORK = 2, 4096
"""The cost of a task step, and of written data, relative to that of a call to a brick."""
NO_PAUSE = "a retry loop never pauses: wait between attempts, for example with anyio.sleep(1)"


@attrs.frozen(eq=False)
class Story:
    """The outcome of a scene. `wrong` describes the violated guarantee in one sentence, or is ""."""

    scene: Sequence[Line]
    played: Played
    kind: str
    """The category of the violation."""
    wrong: str
    evidence: Sequence[Done] = ()
    """The operations that show the violation."""
    work: int = 0
    """What the scene has cost, in calls to bricks. Unlike CPU time, this is equal on all machines."""
    aborted_by: Exception | None = None
    """The exception that has ended a walk on the direct stage, although its scene passes over the network."""

    @property
    def fault(self) -> Exception | None:
        """The first unexpected exception from the store, meaning one that is not an `OSError`."""
        return next((done.fault for done in self.played.done if done.fault), None)

    def fails_like(self, other: Story) -> bool:
        """Return whether both violate the same guarantee. A read that no order explains is reported in three ways."""
        return self.kind == other.kind or {self.kind, other.kind} <= {"lost", "back", "order"}

    @property
    def replay(self) -> str:
        return text_of(self.scene)

    def __str__(self) -> str:
        table = timeline.table(self.scene, self.played)
        return f"violation: {self.wrong}\n{table}" if self.wrong else table

    def __repr__(self) -> str:
        return f"Story({self.replay!r})"

    def svg(self) -> str:
        """Return the timeline as an SVG image."""
        return timeline.svg(self.scene, self.played, self.wrong, self.evidence)

    def _repr_svg_(self) -> str:
        """Let notebooks display the story as an image."""
        return self.svg()


def perform(
    scene: Sequence[Line] | Walk,
    factory: Factory | None,
    store: MakesStore,
    copies: int,
    seed: int,
    backend: str = "asyncio",
    survives_loss: bool = False,
    stage_type: type[Stage] = Stage,
) -> Story:
    walk = scene if isinstance(scene, Walk) else None
    lines = scene.lines if isinstance(scene, Walk) else scene

    async def main() -> tuple[Played, Stage]:
        async with anyio.create_task_group() as tasks:
            stage = stage_type(copies, seed, tasks, factory, store)
            await stage.start()
            played = await (walk.play(stage) if walk else stage.play(lines))
            await stage.stop()
        return played, stage

    at_one_instant, in_total = STEPS_MAX
    try:
        with seeded(seed), quiet():
            finished = run(main, seed, backend, at_one_instant, in_total * (10 if walk else 1 + len(lines) // 20))
    except Exception as raised:
        raised.__notes__.pop()  # drop the list of recent tasks, which are internal and mean nothing to the user
        error = SimLivelock(NO_PAUSE) if isinstance(raised, SimLivelock) else innermost_error(raised)
        error.add_note(f"in the scene {text_of(lines)!r}")
        raise error from None
    played, stage = finished.value
    destroyed = [line for line in lines if line.does == DESTROYED]
    # The recovery from an interrupted operation may need every disk.
    survives = survives_loss and len(destroyed) == 1 and not is_interrupted(played.done, destroyed[0].seconds)
    violation = wrong(played.done, played.strict, played.losses, bool(destroyed), survives, played.is_guarded)
    work = (
        stage.triggers.calls
        + WORK_PER_STEP * finished.steps
        + sum(len(each.data) for each in stage.writes) // BYTES_PER_WORK
    )
    return Story(lines, played, *(violation or Violation("", "")), work)


def _every_operation(cast: Cast) -> list[Line]:
    """Return a scene without faults, in which one client makes every kind of change, and another reads each result."""
    path, reader = "d/" * cast.has_directories, cast.clients[:2][-1]
    changes = ["put x", "put x", "replace x", "truncate x", "remove x", f"put {path}y", "append z", "append z"]
    supported = [change.split() for change in changes if change.split()[0] in cast.changes]
    steps = [step for does, key in supported for step in (f"one {does} {key}", f"{reader} get {key}")]
    return read("; ".join(f"{5 * number} {step}" for number, step in enumerate(steps)), len(cast.disks))


# --- searching and shrinking ------------------------------------------------------------------------------------------

PLAYS_MAX = 400
"""The maximum number of smaller scenes to try while shrinking."""
DOUBTFUL_PLAYS = 20
"""The same for a violation that only the direct stage has shown. With fewer faults, the network may show it too."""
WORK_PER_EXAMPLE = 10_000
"""About a second. More than three disks get more, in proportion."""
RACE_EVERY = 30
"""One of this many walks is played again over the network, where calls take time and operations can interleave."""
SHORT_LINES = 20
"""A scene with more events is first shrunk by whole features."""


@attrs.define
class ConsistencyStats:
    """Coverage statistics of a search that found nothing. Without changes and faults, a pass would mean little."""

    scenes: int = 0
    met: Counter[str] = attrs.field(factory=Counter)
    errors: Counter[str] = attrs.field(factory=Counter)
    """The errors with which puts failed."""
    story: Story | None = attrs.field(default=None, repr=False, eq=False)
    """The last scene. After a replay, print it to see the timeline."""
    _acknowledged: Counter[str] = attrs.field(init=False, factory=Counter, repr=False)
    _refusals: Counter[tuple[str, str]] = attrs.field(init=False, factory=Counter, repr=False)
    """The failed operations, by kind and error."""
    _struck: Counter[str] = attrs.field(init=False, factory=Counter, repr=False)
    _aborts: list[Exception] = attrs.field(init=False, factory=list, repr=False, eq=False)

    def add(self, story: Story) -> None:
        self.scenes, self.story = self.scenes + 1, story
        if story.aborted_by is not None:
            self._aborts.append(story.aborted_by)
        done, faults = [each for each in story.played.done if each.client != LAST], story.played.faults
        puts = [each for each in done if each.does == "put"]
        power = [line for line in faults if line.does == "power"]
        self.met["puts acknowledged"] += sum(put.acked for put in puts)
        self.met["refused"] += sum(not put.acked for put in puts)
        self.errors.update(put.error for put in puts if put.error)
        self.met["losses of power"] += len(power)
        self.met["in the midst of a put"] += sum(
            any(put.called <= line.seconds <= put.ended for put in puts) for line in power
        )
        self._acknowledged.update(each.does for each in done if each.acked)
        self._refusals.update((each.does, each.error) for each in done if not each.acked)
        self._struck.update(_fault_name(line) for line in faults if line.does not in (*UNDONE_BY.values(), "resumes"))

    def _never_succeeded(self) -> list[str]:
        """Return a sentence for each kind of operation that was tried in vain."""
        sentences: dict[str, str] = {}
        for (does, error), _ in self._refusals.most_common():
            if not self._acknowledged[does]:
                sentences.setdefault(does, f"no {does} succeeded, so none was tested; most failed with {error}")
        return [*sentences.values()]

    def __str__(self) -> str:
        tried = self._acknowledged.copy()
        for (does, _), times in self._refusals.items():
            tried[does] += times
        operations = [f"{does} {self._acknowledged[does]} of {tried[does]}" for does in OPERATIONS if tried[does]]
        faults = [f"{name} {times}" for name, times in sorted(self._struck.items())]
        lines = [
            f"{counted(self.scenes, 'scene')}: " + ", ".join(f"{times} {what}" for what, times in self.met.items()),
            f"acknowledged: {', '.join(operations) or 'nothing'}",
            f"faults: {', '.join(faults) or 'none'}",
        ]
        return "\n".join([*lines, *(f"warning: {sentence}" for sentence in self._never_succeeded())])


def _fault_name(line: Line) -> str:
    name = "client dies" if line.who in CLIENTS and line.does == "dies" else line.does
    if line.does == "power" and line.what:
        name = "partial power"
    if line.does == "fails" and line.what == WRITEBACK:
        name = "fails writeback"
    return f"{name} at a call" if line.trigger else name


def check_consistency(
    factory: Factory | None = None,
    *,
    store: MakesStore | None = None,
    copies: int = 2,
    clients: int = 2,
    host_faults: str | Collection[str] = "failed-fop",
    examples: int = 70,
    seed: int = 0,
    replay: str | None = None,
) -> ConsistencyStats:
    """Check that acknowledged writes survive crashes, power losses and partitions.

        testing.check_consistency(lambda disks: Afr("mirror", disks), copies=3)

    Clients change and read keys, in scenes whose faults are aimed at the places from which the stack calls its disks.
    An acknowledged change must be visible to all later reads. Raise `CheckFailed` with the timeline of the smallest
    failing scene. An afr is judged by its mode: a strict or guarded one must also keep a value that a read has
    returned, and lose no write when replicas fail in turn and a third is destroyed. Each of the `examples` is a fixed
    amount of work, about a second for three disks.

    `factory(disks)` creates the translator over the disks; each key is then a file, which clients overwrite, append to,
    replace, truncate and remove. Alternatively, `store` is your own class, constructed from one `Volume` per disk, with
    `async put(key, value)`, `async get(key)` and optionally `async remove(key)`. If both are given, `store` gets the
    single `Volume` over the translator.

    `host_faults` adds faults: "all", or any of "failed-fop", "failed-sync", "power-cut", "rollback", "hung-disk",
    "no-descriptors" and "clock-jump". "failed-fop" includes short calls. Pass `()` for none, which also leaves out the
    wrong clocks.

    `replay` is one scene, such as `"0 one put x; 1 a power before fsync; 2 one remove x"`. The clients are `one` to
    `four`, and the disks `a`, `b` and so on; the reference of the checks lists their actions. At the end all faults but
    `destroyed` are cleared, and a client named `last` reads every key. A key such as `unlinked/x` is a file that one
    client removes and keeps open: it may fail, but must not return old data.
    """
    __tracebackhide__ = True
    subject = Subject.of(factory, store, copies, clients, host_faults)
    search = _options.search(examples, seed, replay)
    if search.skipped:
        return ConsistencyStats()
    stats = subject.check(search)
    if search.examples < examples and not search.replay:
        warnings.warn(f"the command line limits this check to {search.examples} of {examples} examples", stacklevel=2)
    return stats


@attrs.frozen
class Subject:
    """The stack or the store under test, and what its scenes may use."""

    factory: Factory | None
    store: MakesStore
    cast: Cast

    @classmethod
    def of(
        cls,
        factory: Factory | None,
        store: MakesStore | None,
        copies: int,
        clients: int,
        host_faults: str | Collection[str],
        survives_loss: bool = False,
    ) -> Subject:
        """Validate the arguments of a check."""
        __tracebackhide__ = True
        if factory is None and store is None:
            raise ValueError("nothing to check: pass a factory for a translator, or store=...")
        if store is not None and not callable(store):
            raise TypeError(f"store must be the class, as in store={type(store).__name__}, not an instance")
        disks = disks_of(copies)
        validate_factory(factory, disks)
        kinds, groups = select(host_faults, IN_SCENES), siblings_in(factory, disks)
        changes = (*WRITES, *ERASURES) if store is None else ("put", "remove")
        cast = Cast(disks, groups, clients_of(clients), kinds, changes, store is None, survives_loss)
        return cls(factory, store or Files, cast)

    def play(self, scene: Sequence[Line] | Walk, stage_type: type[Stage] = Stage) -> Story:
        cast = self.cast
        return perform(scene, self.factory, self.store, len(cast.disks), 0, "asyncio", cast.survives_loss, stage_type)

    def check(self, search: _options.Search) -> ConsistencyStats:
        """Play the scenes of a search. Raise `CheckFailed` for the first that fails, after shrinking it."""
        __tracebackhide__ = True
        stats = ConsistencyStats()
        if search.replay:
            story = self.play(self._supported(read(search.replay, len(self.cast.disks))))
            if story.wrong:
                raise _failure(story) from story.fault
            stats.add(story)
            return stats
        work_left = search.examples * WORK_PER_EXAMPLE * max(1.0, len(self.cast.disks) / 3)
        for story in self.stories(search.seed):
            if story.wrong:
                smallest = self._shrink(story)
                raise _failure(smallest) from smallest.fault
            stats.add(story)
            work_left -= story.work
            if work_left <= 0 and stats.scenes > 1:  # the first has no fault
                break
        if stats._aborts:
            error = stats._aborts[0]
            text = f"{len(stats._aborts)} of {stats.scenes} scenes ended early, with an error that their replay lacks"
            warnings.warn(f"{text}: {describe_error(error)}", stacklevel=3)
        if not stats.met["puts acknowledged"]:
            ((code, _),) = stats.errors.most_common(1)
            raise ValueError(f"no put was acknowledged, so nothing was tested; most failed with {code}\n{stats}")
        return stats

    def stories(self, seed: int) -> Iterator[Story]:
        """Yield played scenes without end. Each violation has occurred over the network."""
        cast = self.cast if "remove" in self._methods() else attrs.evolve(self.cast, changes=("put",))
        rng = random.Random(seed)
        place_map = PlaceMap(Sampler(rng))
        kinds = [kind for kind in cast.host_faults if kind not in IN_WALKS]
        host_faults = cycle(rng.sample(kinds, len(kinds)))
        yield self.play(_every_operation(cast))
        for number in count():
            walk = Walk(rng, cast, place_map, number)
            try:
                story = self.play(walk, DirectStage)
            except Exception as error:  # if the stack raises it over the network too, that ends the search
                story = attrs.evolve(self.play(walk.lines), aborted_by=error)
            else:
                story = self._confirm(story) if story.wrong else story
            yield story
            if number % RACE_EVERY == RACE_EVERY // 2:
                yield self.play(overlapped(rng, story.scene))
            if number % 3 == 0 and (kind := next(host_faults, None)):
                yield self.play(read(draw_host_scene(rng, kind, cast.disks, cast.clients), len(cast.disks)))

    def _play_directly(self, scene: Sequence[Line]) -> Story | None:
        """Return None after an exception, which proves nothing unless it also occurs over the network."""
        try:
            return self.play(scene, DirectStage)
        except Exception:
            return None

    def _confirm(self, story: Story) -> Story:
        """Play a scene that has a violation over the network. Failing that, play it again with fewer faults."""
        served = self.play(story.scene)
        if served.wrong:
            return served
        shrinker = _Shrinker(story, self._play_directly, DOUBTFUL_PLAYS)
        shrinker.drop_lines()
        smaller = served if shrinker.best is story else self.play(shrinker.best.scene)
        return attrs.evolve(smaller, work=story.work + served.work + shrinker.work + smaller.work)

    def _shrink(self, story: Story) -> Story:
        """Shrink on the direct stage, unless that does not show the violation, or the network not the result."""
        direct = self._play_directly(story.scene) if PLAYS_MAX else None
        if direct is not None and direct.fails_like(story):
            smallest = self.play(_Shrinker(direct, self._play_directly, PLAYS_MAX).found().scene)
            if smallest.fails_like(story):
                return smallest
        return _Shrinker(story, self.play, PLAYS_MAX).found()

    def _supported(self, scene: list[Line]) -> list[Line]:
        __tracebackhide__ = True
        optional = {line.does for line in scene if line.does in OPERATIONS} - {"put", "get"}
        if optional and (missing := optional.difference(self._methods())):
            raise ValueError(f"replay: the store cannot {min(missing)!r}, because it has no such method")
        if self.store is not Files and any(line.what.startswith(UNLINKED) for line in scene):
            raise ValueError(f"replay: a key in {UNLINKED} is a removed file, which a store of your own does not have")
        return scene

    def _methods(self) -> Collection[str]:
        """Return the store's operations. That needs an instance, because `store` may be any function that makes one."""
        return OPERATIONS if self.store is Files else self.play([]).played.methods


def _failure(story: Story) -> CheckFailed:
    return CheckFailed(str(story), story.replay, replay_call("check_consistency", story.replay), story)


class _Shrinker:
    """Shrinks a scene while it has the same kind of violation: removes lines, and then simplifies those that remain."""

    def __init__(self, story: Story, tried: Callable[[Sequence[Line]], Story | None], plays: int) -> None:
        self.best, self._tried, self._left = story, tried, plays
        self.work = 0

    def found(self) -> Story:
        self.drop_lines()
        self._simplify()
        self.drop_lines()
        self._renumber()
        return self.best

    def drop_lines(self) -> None:
        self._drop_features()
        before = 0
        while before != len(self.best.scene):
            before = len(self.best.scene)
            shrink(list(self.best.scene), self._still_fails)

    def _drop_features(self) -> None:
        """Remove the end, whole kinds of event, and whole keys. Each try of a long scene is expensive."""
        end = max((done.ended for done in self.best.evidence), default=math.inf)
        self._keep(lambda line: line.seconds <= end)
        for does in dict.fromkeys(line.does for line in self.best.scene if line.does not in UNDONE_BY.values()):
            if len(self.best.scene) > SHORT_LINES:
                self._keep(partial(_differs, "does", does))
        for key in dict.fromkeys(line.what for line in self.best.scene if line.does in OPERATIONS):
            if len(self.best.scene) > SHORT_LINES:
                self._keep(partial(_differs, "what", key))

    def _simplify(self) -> None:
        """Remove the sizes and the directories, and prefer puts, one key and one client."""
        self._edit(lambda line: attrs.evolve(line, kib=0, zeros=False))
        self._edit(lambda line: attrs.evolve(line, does="put") if line.does in WRITES else line)
        self._edit(lambda line: attrs.evolve(line, who=CLIENTS[0]) if line.who in CLIENTS else line)
        for names in (repeat("x"), key_names()):
            keys = dict.fromkeys(line.what for line in self.best.scene if line.does in OPERATIONS)
            if self._edit(partial(_renamed, dict(zip(keys, names, strict=False)))):
                break

    def _renumber(self) -> None:
        """Use whole seconds: one for each line, or for each instant. Five leave time to reconnect."""
        scene = self.best.scene
        instants = sorted({line.seconds for line in scene})
        orders = range(len(scene)), [instants.index(line.seconds) for line in scene]
        for seconds, ranks, first in product((1.0, 5.0), orders, (0, 1)):
            times = [seconds * (first + rank) for rank in ranks]
            if self._try([attrs.evolve(line, seconds=time) for line, time in zip(scene, times, strict=True)]):
                return

    def _keep(self, wanted: Callable[[Line], bool]) -> None:
        if len(scene := [*filter(wanted, self.best.scene)]) < len(self.best.scene):
            self._still_fails(scene)

    def _edit(self, edit: Callable[[Line], Line]) -> bool:
        return self._try([*map(edit, self.best.scene)])

    def _try(self, scene: Sequence[Line]) -> bool:
        return scene == self.best.scene or (not any(key_errors(scene)) and self._still_fails(scene))

    def _still_fails(self, scene: Sequence[Line]) -> bool:
        if not self._left or not scene:
            return False
        self._left -= 1
        if (story := self._tried(scene)) is None:
            return False
        self.work += story.work
        if story.fails_like(self.best):
            self.best = story
        return self.best is story


def _differs(field: str, value: str, line: Line) -> bool:
    return bool(getattr(line, field) != value)


def _renamed(names: Mapping[str, str], line: Line) -> Line:
    if line.does not in OPERATIONS:
        return line
    return attrs.evolve(line, what=UNLINKED * line.what.startswith(UNLINKED) + names[line.what])
