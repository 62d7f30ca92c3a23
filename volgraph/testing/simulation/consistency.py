"""`check_consistency`: search for a scene in which replicated storage violates a guarantee.

In a scene, clients use replicated storage while disks and connections fail. The check tries fixed and random scenes,
and shrinks the one that fails.
"""

import math
import warnings
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from functools import partial
from itertools import chain, islice, permutations, starmap

import anyio
import attrs

from .. import _options
from .._common import CheckFailed, innermost_error, quiet, replay_call, shrink
from ..runtime.loop import run
from ..runtime.transcript import SimLivelock
from . import timeline
from .host_faults import IN_SCENES, HostFault, select
from .outcomes import Done, Violation, is_interrupted, wrong
from .random_scenes import Cast, Observed, random_scenes, siblings_in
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
    disks_of,
    read,
    text_of,
)
from .stage import Factory, Played, Stage, seeded, validate_factory
from .stores import Files, MakesStore

# --- playing one scene ------------------------------------------------------------------------------------------------

STEPS_MAX = 2000, 100_000
"""The livelock limits on task steps: at one instant, and for every 20 events. Nine disks need about a quarter."""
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

    @property
    def fault(self) -> Exception | None:
        """The first unexpected exception from the store, meaning one that is not an `OSError`."""
        return next((done.fault for done in self.played.done if done.fault), None)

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
    scene: Sequence[Line],
    factory: Factory | None,
    store: MakesStore,
    copies: int,
    seed: int,
    backend: str = "asyncio",
    survives_loss: bool = False,
) -> Story:
    async def main() -> Played:
        async with anyio.create_task_group() as tasks:
            stage = Stage(copies, seed, tasks, factory, store)
            await stage.start()
            played = await stage.play(scene)
            await stage.stop()
        return played

    at_one_instant, in_total = STEPS_MAX
    try:
        with seeded(seed), quiet():
            played = run(main, seed, backend, at_one_instant, in_total * (1 + len(scene) // 20)).value
    except Exception as raised:
        raised.__notes__.pop()  # drop the list of recent tasks, which are internal and mean nothing to the user
        error = SimLivelock(NO_PAUSE) if isinstance(raised, SimLivelock) else innermost_error(raised)
        error.add_note(f"in the scene {text_of(scene)!r}")
        raise error from None
    destroyed = [line for line in scene if line.does == DESTROYED]
    # The recovery from an interrupted operation may need every disk.
    survives = survives_loss and len(destroyed) == 1 and not is_interrupted(played.done, destroyed[0].seconds)
    violation = wrong(played.done, played.strict, played.losses, bool(destroyed), survives, played.is_guarded)
    return Story(scene, played, *(violation or Violation("", "")))


# --- fixed scenes for well-known replication bugs ---------------------------------------------------------------------
# Random scenes rarely find these bugs, because each needs a particular combination of faults.

RACE_SCENES = 4
RACE_KEYS = "abcdef"  # few races in each scene, to stay far below STEPS_MAX


def fixed_scenes(copies: int, clients: int, tried: Callable[[Sequence[Line]], Story]) -> Iterator[list[Line]]:
    """Yield the fixed scenes. `tried` plays a scene, which reveals when a put is acknowledged."""
    disks, reader = disks_of(copies), CLIENTS[:2][:clients][-1]
    stale_cache = f"0 one put x; 1 {reader} get x; 2 one put x; 3 {reader} get x"
    for text in (*_without_power(disks, tried), stale_cache, *_partition_scenes(disks, reader)):
        yield read(text, copies)


def _without_power(disks: str, tried: Callable[[Sequence[Line]], Story]) -> Iterator[str]:
    """Yield scenes in which all disks lose power right after a key's first or second put is acknowledged."""
    for puts in ("0 one put x", "0 one put x; 1 one put x"):
        *_, put = (done for done in tried(read(puts, len(disks))).played.done if done.does == "put")
        after = math.floor(put.returned * 1000 + 1) / 1000 if put.acked else 2
        yield f"{puts}; {_each(f'{after} {{}} power', disks)}"


def _partition_scenes(disks: str, reader: str) -> Iterator[str]:
    """Yield scenes in which a writer and a reader reach different disks.

    Both the first and the last disk are tried, because stores often prefer one of them.
    """
    if len(disks) == 1:
        return
    first, rest = disks[: len(disks) // 2], disks[len(disks) // 2 :]
    if reader != "one":  # split-brain
        apart = f"{_each('1 one loses {}', rest)}; {_each('1 two loses {}', first)}"
        yield f"0 one put x; {apart}; 2 one put x; 2 two put x"
    for disk in (disks[0], disks[-1]):
        others = disks.replace(disk, "")
        read_without_it = f"4 {reader} loses {disk}; 5 {reader} get x"
        # Only this disk accepts the put. A full disk still serves the reads that a put may start with. An empty disk
        # has one free page even when it is "full", so y uses up that page.
        yield f"0 one put y; {_each('1 {} full', others)}; 2 one put x; {read_without_it}"
        yield f"{_each('0 one loses {}', others)}; 1 one put x; {_each('2 one finds {}', others)}; {read_without_it}"
        # Only this disk misses the put.
        yield f"0 one loses {disk}; 1 one put x; 2 one finds {disk}; 5 {reader} get x"


def _failed_fop_scenes(copies: int, clients: int) -> Iterator[list[Line]]:
    """Yield scenes in which only one disk writes or syncs a put, while every other fop works on all of them."""
    disks, reader = disks_of(copies), CLIENTS[:2][:clients][-1]
    for disk in (disks[0], disks[-1]) if copies > 1 else ():
        for fop, then in (("writev", "3 {0} well"), ("fsync", "3 {0} well; 3 {0} power; 4 {0} back")):
            faults = _each(f"1 {{0}} fails {fop}; {then}", disks.replace(disk, ""))
            yield read(f"0 one put x; 2 one put x; 3 {disk} dies; {faults}; 15 {reader} get x", copies)


def _quorum_scenes(copies: int, clients: int, kinds: Collection[HostFault]) -> Iterator[str]:
    """Yield scenes in which replicas disagree, and a client must find out which one is current."""
    disks, second = disks_of(copies), CLIENTS[:2][:clients][-1]
    others, last = disks[:-1], disks[-1]
    if copies > 1 and kinds:  # the older put has the later time, by the writer's clock and by the stale disk's
        ahead = f"0 one clock +3600; 0 {last} clock +3600"
        yield f"{ahead}; 1 one put x; 2 one clock 0; 2 one loses {last}; 3 one put x"
    if copies < 3:  # one disk is not a minority
        return
    for fault in (f"{second} loses {{}}", "{} sick"):  # only the disk that missed the put replies
        yield f"0 {last} dies; 1 one put x; {_each(f'4 {fault}', others)}; 5 {last} back; 15 {second} get x"
    for fop in ("rename", "writev") if HostFault.FAILED_FOP in kinds else ():  # either may be the commit point
        for disk in (disks[0], last):
            faults = _each(f"1 {{0}} fails {fop}; 3 {{0}} well", disks.replace(disk, ""))
            failed_put = f"0 one put x; {faults}; 2 one put x"  # only this disk has it
            # If the next put reuses its version, the disks look equal, and reads alternate between the two values.
            reads = f"5 one finds {disk}; 15 one get x; 16 one loses {disk}; 17 one get x"
            yield f"{failed_put}; 3 one loses {disk}; 4 one put x; {reads}"
            if disk != last:  # a read must not return it without repairing the others
                yield f"{failed_put}; 4 {second} get x; 5 {second} loses {disk}; 6 {second} get x"


def failover_scenes(first: str, second: str, reader: str) -> dict[str, str]:
    """Return the scenes, by name, in which `second` misses a change of a pair, and is then the only replica left.

    The writer stays until the end, because a strict pair has its ticket on the host of a running client.
    """
    reads = f"{{0}} {reader} get x; {{0}} one get x"
    missed = f"0 one put x; 1 {second} dies; 2 one put x"
    unhealed = f"{missed}; 3 {first} fails readdir; 3 {second} back"
    key = f"{UNLINKED}x"
    removed = f"0 one put {key}; 1 {second} fails writev; 2 one put {key}; 3 {second} well"
    return {
        "stale-returns-alone": f"{missed}; 3 {first} dies; 3 {second} back; {reads.format(10)}",
        # Both replicas are online for a while, but no healer can list what is pending.
        "unhealed-is-left": f"{unhealed}; 12 {first} dies; {reads.format(15)}",
        # The pair is in sync again before the second failover, but no heal reaches a file without a name.
        "removed-file-stays-open": f"{removed}; 15 {first} dies; 20 one get {key}",
    }


def _pair_scenes(cast: Cast) -> Iterator[str]:
    """Yield the failover scenes that a stack of two disks can play, with each disk as the stale one."""
    for first, second in permutations(cast.disks) if len(cast.disks) == 2 else ():
        for scene in failover_scenes(first, second, cast.clients[:2][-1]).values():
            lacks_fault = "fails" in scene and HostFault.FAILED_FOP not in cast.host_faults
            lacks_files = UNLINKED in scene and not cast.has_directories
            if not lacks_fault and not lacks_files:
                yield scene


def _race_scenes(copies: int, clients: int, tried: Callable[[Sequence[Line]], Story]) -> Iterator[str]:
    """Yield scenes in which a second put starts at each stage of a first, to expose a lost update of shared state.

    Each put has its own key, because either of two concurrent puts of one key may win.
    """
    if clients == 1 or copies == 1:
        return
    put = tried(read("1 one put x", copies)).played.done[0]
    if not put.acked:
        return
    seconds = put.returned - put.called
    for scene in range(RACE_SCENES):
        lines = []
        for number, key in enumerate(RACE_KEYS):
            start = 1 + number * math.ceil(3 * seconds)
            delay = seconds * (number + scene / RACE_SCENES) / len(RACE_KEYS)
            lines.append(f"{start} one put x{key}; {start + delay:.3f} two put y{key}")
        yield "; ".join(lines)


def _destruction_scenes(disks: str) -> Iterator[str]:
    """Yield scenes in which a disk is destroyed after a put that all disks, or only that one, could take."""
    for disk in disks:
        yield f"0 one put x; 1 one put y; 2 one put z; 3 {disk} {DESTROYED}"
    for disk in (disks[0], disks[-1]) if len(disks) > 1 else ():
        yield f"0 one put x; {_each('1 {} fails writev', disks.replace(disk, ''))}; 2 one put x; 3 {disk} {DESTROYED}"


def _every_operation(cast: Cast) -> str:
    """Return a scene without faults. It shows which operations the stack supports, and which calls they make."""
    path = "d/" * cast.has_directories
    steps = ["put x", "put x", "get x", "replace x", "truncate x", "remove x", "get x", f"put {path}y", f"get {path}y"]
    steps += ["append z", "append z", "get z", "replace w"]
    supported = [step for step in steps if step.split()[0] in (*cast.changes, "get")]
    return "; ".join(f"{5 * number} one {step}" for number, step in enumerate(supported))


def _each(line: str, disks: Iterable[str]) -> str:
    return "; ".join(map(line.format, disks))


# --- searching and shrinking ------------------------------------------------------------------------------------------

PLAYS_MAX = 400
"""The maximum number of smaller scenes to try while shrinking."""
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

    def add(self, story: Story) -> None:
        self.scenes, self.story = self.scenes + 1, story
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
            f"{self.scenes} scenes: " + ", ".join(f"{times} {what}" for what, times in self.met.items()),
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

    Clients change and read keys in `examples` scenes. The first scenes target well-known replication bugs, and the rest
    are generated from `seed`. An acknowledged change must be visible to all later reads. Raise `CheckFailed` with the
    timeline of the smallest failing scene. An afr is judged by its mode: a strict or guarded one must also keep a value
    that a read has returned, and lose no write when replicas fail in turn and a third is destroyed.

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
        warnings.warn(f"the command line limits this check to {search.examples} of {examples} scenes", stacklevel=2)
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
        if not 1 <= clients <= len(CLIENTS):
            raise ValueError(f"clients={clients}: choose 1 to {len(CLIENTS)}")
        if store is not None and not callable(store):
            raise TypeError(f"store must be the class, as in store={type(store).__name__}, not an instance")
        disks = disks_of(copies)
        validate_factory(factory, disks)
        kinds, groups = select(host_faults, IN_SCENES), siblings_in(factory, disks)
        changes = (*WRITES, *ERASURES) if store is None else ("put", "remove")
        cast = Cast(disks, groups, CLIENTS[:clients], kinds, changes, store is None, survives_loss)
        return cls(factory, store or Files, cast)

    def play(self, scene: Sequence[Line]) -> Story:
        copies = len(self.cast.disks)
        return perform(scene, self.factory, self.store, copies, seed=0, survives_loss=self.cast.survives_loss)

    def check(self, search: _options.Search) -> ConsistencyStats:
        """Play the scenes of a search. Raise `CheckFailed` for the first that fails, after shrinking it."""
        __tracebackhide__ = True
        stats, observed = ConsistencyStats(), Observed()
        if search.replay:
            story = self.play(self._supported(read(search.replay, len(self.cast.disks))))
            if story.wrong:
                raise _failure(story) from story.fault
            stats.add(story)
            return stats
        for scene in islice(self._scenes(search, observed), search.examples):
            story = self.play(scene)
            if story.wrong:
                smallest = _Shrinker(story, self.play).found()
                raise _failure(smallest) from smallest.fault
            stats.add(story)
            observed.add(story.played)
        if not stats.met["puts acknowledged"]:
            ((error, _),) = stats.errors.most_common(1)
            raise ValueError(f"no put was acknowledged, so nothing was tested; most failed with {error}\n{stats}")
        return stats

    def _scenes(self, search: _options.Search, observed: Observed) -> Iterator[list[Line]]:
        cast, copies, clients = self.cast, len(self.cast.disks), len(self.cast.clients)
        if "remove" not in self._methods():
            cast = attrs.evolve(cast, changes=("put",))
        parse = partial(read, copies=copies)
        fixed = chain(
            map(parse, _destruction_scenes(cast.disks)) if cast.survives_loss else (),
            fixed_scenes(copies, clients, self.play),
            _failed_fop_scenes(copies, clients) if HostFault.FAILED_FOP in cast.host_faults else (),
            map(parse, _quorum_scenes(copies, clients, cast.host_faults)),
            map(parse, _pair_scenes(cast)),
            map(parse, _race_scenes(copies, clients, self.play)),
        )
        yield from islice(fixed, search.examples // 2)  # even a short search tries random scenes
        yield parse(_every_operation(cast))
        yield from random_scenes(search.seed, cast, observed)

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

    def __init__(self, story: Story, tried: Callable[[Sequence[Line]], Story]) -> None:
        self.best, self._tried, self._left = story, tried, PLAYS_MAX

    def found(self) -> Story:
        self._drop_features()
        before = 0
        while before != len(self.best.scene):
            before = len(self.best.scene)
            shrink(list(self.best.scene), self._still_fails)
        self._simplify()
        return self.best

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
        """Remove the sizes and the directories, and renumber the times as whole seconds."""
        self._edit(lambda _, line: attrs.evolve(line, kib=0, zeros=False))
        self._edit(lambda _, line: attrs.evolve(line, what=line.what.rpartition("/")[2]))
        for seconds in (1.0, 5.0):  # the latter leaves time to reconnect
            if self._edit(partial(_renumbered, seconds)):
                break

    def _keep(self, wanted: Callable[[Line], bool]) -> None:
        if len(scene := [*filter(wanted, self.best.scene)]) < len(self.best.scene):
            self._still_fails(scene)

    def _edit(self, edit: Callable[[int, Line], Line]) -> bool:
        scene = [*starmap(edit, enumerate(self.best.scene))]
        return scene == self.best.scene or self._still_fails(scene)

    def _still_fails(self, scene: Sequence[Line]) -> bool:
        if not self._left or not scene:
            return False
        self._left -= 1
        story = self._tried(scene)
        if story.kind == self.best.kind:
            self.best = story
        return story.kind == self.best.kind


def _differs(field: str, value: str, line: Line) -> bool:
    return bool(getattr(line, field) != value)


def _renumbered(seconds: float, number: int, line: Line) -> Line:
    return attrs.evolve(line, seconds=seconds * number)
