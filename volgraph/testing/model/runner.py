"""Check with random steps that a stack behaves like a plain directory.

    testing.check_against_directory(lambda child: Meter("meter", [child]))

Each step runs on a volume over the stack and, as the same user, on a real directory. Results, errnos, contents,
attributes, listings and extended attributes must match after each step; `rules` declares every exception. A failure
shows the shortest sequence of steps found that causes the difference, as Python code that replays it.
"""

import errno
import os
import shutil
import tempfile
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from types import SimpleNamespace
from typing import Any

import anyio
import attrs
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import seed as seeded

from volgraph.graph import Translator, host
from volgraph.graph.logs import best_effort, get_logger
from volgraph.graph.status.text import counted
from volgraph.opening import open as open_volume
from volgraph.translators.storage.base import RESERVED_IN_ROOT
from volgraph.vfs.resolver import components
from volgraph.volume import Volume

from .. import _options
from .._common import Brick, CheckFailed, Factory, errnos_of, memory_brick, stack_of, with_left_out
from ..payloads import payload
from ..runtime.loop import outside_loop
from .reference import SEEKS, PlainDirectory, Seen
from .rules import (
    OPTIONAL,
    REFUSALS,
    Differs,
    Entries,
    LeftOut,
    Outcome,
    judge,
    judge_listings,
    judge_seek,
    may_be_ignored,
    shown,
)
from .steps import (
    MODES,
    NEEDS_A_FILE,
    OPEN_TO_THE_OWNER,
    OPERATIONS,
    SLOTS,
    STEPS_OF_A_PLAN,
    WHERE_OWNERS_COUNT,
    ModelStep,
    Plan,
    Scene,
    plans,
)
from .subject import StackedDirectory

log = get_logger()

# --- running a step on both sides and comparing the results -----------------------------------------------------------

REAL_PATH_BYTES_MAX = 3800


@attrs.define
class Tally:
    """Counts per operation of the steps that ran (`steps`) and of those that succeeded (`done`)."""

    steps: Counter[str] = attrs.field(factory=Counter)
    done: Counter[str] = attrs.field(factory=Counter)
    refused: Counter[str] = attrs.field(factory=Counter)
    """Operations that the stack rejected with an allowed errno or, if they are optional, with EOPNOTSUPP or EXDEV."""
    left_out: Mapping[str, str] = attrs.field(factory=dict)
    """What the caller excluded, and why."""

    @property
    def total(self) -> int:
        return self.steps.total()

    def __str__(self) -> str:
        steps = f"{counted(self.total, 'step')} of {counted(len(self.steps), 'kind')}"
        text = f"{steps}, {self.done.total()} without an error"
        text += f"; not supported: {', '.join(sorted(self.refused))}" if self.refused else ""
        return with_left_out(text, self.left_out)


class PartiallyApplied(Exception):
    """The stack refused a step after applying a part of it, so the sequence cannot continue."""


@attrs.define(eq=False)
class Machine:
    """Runs each step on both sides and compares the outcomes."""

    plain: PlainDirectory
    stack: StackedDirectory
    tally: Tally
    left_out: LeftOut
    allowed_errors: frozenset[int] = frozenset()
    history: list[ModelStep] = attrs.field(factory=list)
    possible: list[str] = attrs.field(factory=list)
    owner_counts: bool = True
    """Whether the stack enforces permissions on an unprivileged user as the kernel does."""
    _steady: dict[int, Entries] = attrs.field(factory=dict)
    _paths: tuple[list[bytes], list[bytes]] | None = None
    _symlinks_may_escape: bool = False
    """Whether a symlink was created that may point outside the directory."""

    @property
    def _real_root(self) -> bytes:
        return os.path.realpath(self.plain.root)

    async def get_ready(self) -> None:
        """Make the two roots match, and exclude operations that cannot be compared in this environment."""
        volume = self.stack.volume
        await volume.chown("/", host.geteuid(), host.getegid())
        await volume.chmod("/", 0o755)
        await volume.utime("/")
        refused = _unsupported_operations(self.plain)
        self.owner_counts = host.geteuid() == 0 or await self._owner_counts(volume)
        refused |= set() if self.owner_counts else set(WHERE_OWNERS_COUNT)
        self.possible = [each for each in OPERATIONS if each not in refused]

    async def _owner_counts(self, volume: Volume) -> bool:
        await volume.write_bytes("/probe", b"")
        await volume.chmod("/probe", 0)
        try:
            await volume.read_bytes("/probe")
        except PermissionError:
            return True
        finally:
            await self._remove_probe(volume)
        return False

    async def _remove_probe(self, volume: Volume) -> None:
        try:
            await volume.unlink("/probe")
        except OSError as error:
            if error.errno not in self.allowed_errors:
                raise
            await volume.chmod("/probe", 0o644)
            self.plain.write_bytes(b"probe", b"")

    def scene(self, plan: Plan) -> Callable[[], Scene]:
        names, root = plan.names, host.geteuid() == 0
        modes = MODES if self.owner_counts else OPEN_TO_THE_OWNER
        owners = (0, 1, 1000, -1) if root else (-1, host.geteuid(), 0)

        def now() -> Scene:
            directories, others = self._known()
            return Scene(
                names, directories, others, modes, root, owners, list(self.plain.files), list(self.plain.streams)
            )

        return now

    def _known(self) -> tuple[list[bytes], list[bytes]]:
        if self._paths is None:
            found = list(self.plain.walk())
            directories = [b"", *(path for path, directory in found if directory)]
            self._paths = directories, [path for path, directory in found if not directory]
        return self._paths

    # --- one step ----------------------------------------------------------------------------------------------------

    async def make(self, step: ModelStep) -> None:
        if step[0] in self.left_out.reasons or self._must_skip(step):
            return
        self.history.append(step)
        stack = await self._on_stack(step)
        if stack.code in REFUSALS and step[0] in OPTIONAL:
            self.tally.refused[step[0]] += 1
            return
        if stack.code in self.allowed_errors and step[0] != "close":
            await self._refused(step)
            return
        before = self.plain.fstat(step[1]) if may_be_ignored(step, self.plain) else None
        plain = self._on_plain(step)
        if before is not None and (await self._on_stack(("fstat", step[1]))).value == self.left_out.compared(before):
            self._reset_attributes(step[1], before)
        self.tally.steps[step[0]] += 1
        self.tally.done[step[0]] += not plain.code
        await self._judge(step, plain, stack)
        if step[0] in NAMES_CHANGE:
            self._paths = None
        if step[0] not in READ_ONLY:
            await self._compare_around(step)
        if step[0] == "list_start" and not plain.code:
            self._steady[step[1]] = self.plain.entries_in(step[1])
        if self.plain.streams:
            judge_listings(self.plain, self.stack, self._steady)

    def _reset_attributes(self, slot: int, before: Seen) -> None:
        self.plain.fchmod(slot, before.mode & 0o7777)
        if before.mtime_ns is not None:
            self.plain.futime(slot, before.mtime_ns, before.mtime_ns)

    async def _refused(self, step: ModelStep) -> None:
        """Skip a step on the directory. Raise `PartiallyApplied` if the stack may have applied some of its fops."""
        self.tally.refused[step[0]] += 1
        if step[0] == "makedirs":
            raise PartiallyApplied
        if step[0] == "open":  # it has closed the file that was in the slot
            self._on_plain(("close", step[1]))
        try:
            await self._compare_around(step)
            if step[0] == "write_bytes":
                await self._compare("read_bytes", step[1])
        except Differs:
            raise PartiallyApplied from None

    async def _judge(self, step: ModelStep, plain: Outcome, stack: Outcome) -> None:
        if step[0] == "seek" and SEEKS[step[3]] in (host.SEEK_DATA, host.SEEK_HOLE) and step[1] in self.plain.files:
            judge_seek(step, plain, stack, self.plain)
            self.plain.seek(step[1], 0, 0)
            await self.stack.seek(step[1], 0, 0)
        else:
            judge(step, plain, stack)

    async def _on_stack(self, step: ModelStep) -> Outcome:
        try:
            return self._outcome(step, await getattr(self.stack, step[0])(*step[1:]))
        except OSError as error:
            return Outcome(code=error.errno or -1)
        except Exception as error:
            raise Differs(f"{shown(step)}: the stack raised {error!r}") from error

    def _on_plain(self, step: ModelStep) -> Outcome:
        try:
            return self._outcome(step, getattr(self.plain, step[0])(*step[1:]))
        except OSError as error:
            return Outcome(code=error.errno or -1)

    def _outcome(self, step: ModelStep, value: Any) -> Outcome:
        """Return a step's outcome without the parts that are excluded from comparison."""
        if not self.left_out.reasons:
            return Outcome(value)
        if step[0] in ("listdir", "scandir") and self._is_root(step[1]):
            value = self.left_out.of_the_root(value)
        return Outcome(self.left_out.compared(value))

    def _must_skip(self, step: ModelStep) -> bool:
        """Return whether the step must be skipped.

        That is the case if a path leaves the directory (a volume has nothing above its root), enters a brick's internal
        files, or is too long for the kernel. It is also the case if an unprivileged user would remove search permission
        from the root, which would make the brick itself inaccessible, or would list the xattrs of an unreadable
        object, which a stack omits.
        """
        paths = _paths_of(step)
        if step[0] == "symlink" and (b".." in step[1] or RESERVED_IN_ROOT in step[1]):
            self._symlinks_may_escape = True
        if any(len(self.plain.root) + len(path) > REAL_PATH_BYTES_MAX for path in paths):
            return True
        if any(components(path)[:1] == [RESERVED_IN_ROOT] for path in paths):
            return True
        if step[0] == "chmod" and not step[2] & 0o100 and self._is_root(step[1]):
            return host.geteuid() != 0
        if step[0] == "listxattr" and os.path.exists(at := self.plain.at(step[1])) and not os.access(at, os.R_OK):
            return True
        return self._any_escapes(paths)

    def _is_root(self, path: bytes) -> bool:
        return os.path.realpath(self.plain.at(path)) == self._real_root

    def _any_escapes(self, paths: Sequence[bytes]) -> bool:
        """Return whether a path resolves to a place outside the directory, or among a brick's internal files."""
        if not self._symlinks_may_escape and not any(b"/../" in path or RESERVED_IN_ROOT in path for path in paths):
            return False
        inside, reserved = self._real_root + b"/", self._real_root + b"/" + RESERVED_IN_ROOT + b"/"
        resolved = [os.path.realpath(self.plain.at(path)) + b"/" for path in paths]
        return any(not path.startswith(inside) or path.startswith(reserved) for path in resolved)

    # --- comparing ----------------------------------------------------------------------------------------------------

    async def _compare_around(self, step: ModelStep) -> None:
        """Compare the objects that a step names, and their parent directories.

        For open files, also compare the contents: a stack that caches reads must invalidate them after a change.
        """
        around = {path for path in _paths_of(step) if path}
        around |= {os.path.dirname(path) for path in around}
        for path in sorted(around):
            await self._compare("lstat", path)
        for slot in (step[1], step[3]) if step[0] == "copy" else step[1:2]:
            if isinstance(slot, int) and slot in self.plain.files:
                await self._compare("fstat", slot)
                await self._compare("pread", slot, 1 << 20, 0)

    async def _compare(self, *step: object) -> None:
        if not self._must_skip(step):
            judge(step, self._on_plain(step), await self._on_stack(step))

    async def compare_all(self) -> None:
        """Compare every entry with its attributes, contents and xattrs, and all open files and listings."""
        self._paths = None
        directories, others = self._known()
        for path in directories:
            await self._compare("scandir", path)
        for path in others:
            for question in ("lstat", "readlink", "read_bytes"):
                await self._compare(question, path)
        if "listxattr" in self.possible:
            for path in [*directories, *others]:
                await self._compare("listxattr", path, False)
        for slot in self.plain.files:
            await self._compare("fstat", slot)
            await self._compare("pread", slot, 1 << 20, 0)
        await self._compare_identities(others)
        for stream in self.plain.streams:
            while not self.stack.streams[stream].end:
                await self._compare("list_more", stream, 1 << 16)
        judge_listings(self.plain, self.stack, self._steady)

    async def _compare_identities(self, paths: list[bytes]) -> None:
        """Check that two paths are hard links to one object on one side exactly when they are on the other."""
        pairs: dict[int, int] = {}
        for path in paths:
            with suppress(PermissionError):
                plain, stack = self.plain.ino(path), await self.stack.ino(path)
                if pairs.setdefault(plain, stack) != stack:
                    raise Differs(f"{path!r} and another name are one object in the directory, and two in the stack")
        if len(set(pairs.values())) < len(pairs):
            raise Differs("two objects of the directory have one inode number in the stack")


WITHOUT_A_PATH = NEEDS_A_FILE | {"umask", "list_more"}
PATH_IS_SECOND = frozenset(("open", "list_start", "symlink"))
NAMES_CHANGE = frozenset(("mkdir", "makedirs", "mknod", "symlink", "link", "rename", "unlink", "rmdir", "open"))
NAMES_CHANGE |= {"write_bytes", "chmod"}
"""Steps that may change which paths exist or are reachable. chmod can make a directory accessible or inaccessible."""
READ_ONLY = frozenset(("stat", "lstat", "readlink", "access", "statvfs", "read_bytes", "listdir", "scandir"))
READ_ONLY |= {"list_start", "list_more", "getxattr", "listxattr", "close", "pread", "read", "seek", "fstat", "fsync"}


def _paths_of(step: ModelStep) -> tuple[bytes, ...]:
    if step[0] in WITHOUT_A_PATH:
        return ()
    if step[0] in PATH_IS_SECOND:
        return (step[2],)
    return step[1:3] if step[0] in ("rename", "link") else (step[1],)


def _unsupported_operations(plain: PlainDirectory) -> set[str]:
    """Return the operations that the plain directory's file system does not support."""
    probe = b"probe"
    plain.write_bytes(probe, b"1")
    plain.open(SLOTS, probe, "r+b", 0)
    refused: set[str] = set()
    for name, *args in (
        ("reserve", SLOTS, False, 0, 1),
        ("punch", SLOTS, 0, 1),
        ("zero", SLOTS, 0, 1),
        ("copy", SLOTS, 0, SLOTS, 8, 1),
        ("setxattr", probe, "user.probe", b"1", 0, True),
    ):
        try:
            getattr(plain, name)(*args)
        except OSError as error:
            if error.errno not in (errno.EOPNOTSUPP, errno.ENOSYS, errno.EINVAL):
                raise
            refused |= {"setxattr", "getxattr", "listxattr", "removexattr"} if name == "setxattr" else {name}
    plain.close(SLOTS)
    plain.unlink(probe)
    return refused


# --- random runs and shrinking ----------------------------------------------------------------------------------------

SECONDS_MAX = 60.0
"""The time limit for one sequence of steps."""
REPLAYS_MAX = 400
"""The maximum number of shorter sequences tried while shrinking."""
STEPS_PER_EXAMPLE = sum(STEPS_OF_A_PLAN) // 2


def check_against_directory(
    factory: Factory | None = None,
    *,
    brick: Brick = memory_brick,
    backend: str = "asyncio",
    without: Mapping[str, str] | None = None,
    temp_dir: str | os.PathLike[str] | None = None,
    allowed_errors: Iterable[int] = (),
    examples: int = 35,
    seed: int = 0,
    replay: str | None = None,
) -> Tally:
    """Run random operations on both `factory(brick())` and a real directory, and compare the results.

    Each of the `examples` has about sixty steps, on a new stack and a new directory in `temp_dir`. Raise `CheckFailed`
    with the first difference and the fewest steps that cause it. `replay` is such a list of steps, as Python source.

    `without` names the things to exclude, each with a reason. A key is a kind of step, such as `unlink`;
    `nlink`, the link count; or `/name`, an entry that the translator keeps in the root.

    `allowed_errors` holds the errnos of deliberate refusals. Such a step is skipped on the directory.
    """
    __tracebackhide__ = True
    search = _options.search(examples, seed, replay)
    runner = Runner(
        lambda: stack_of(factory, brick),
        backend,
        lambda: tempfile.mkdtemp(prefix="like-", dir=temp_dir),
        LeftOut({} if without is None else without),
        allowed_errors=errnos_of(allowed_errors),
    )
    if search.skipped:
        return runner.tally
    if search.replay:
        history, differs = runner.run_steps(_parse(search.replay))
    else:
        history, differs = find_difference(runner, search.examples * STEPS_PER_EXAMPLE, search.seed)
    if differs is not None:
        steps, source = "".join(f"\n  {shown(step)}" for step in history), f"[{', '.join(map(shown, history))}]"
        call = f"check_against_directory(..., replay={source!r})"
        raise CheckFailed(f"{differs}\nafter these steps:{steps}", source, call) from differs.__cause__
    return runner.tally


def _parse(source: str) -> list[ModelStep]:
    """Evaluate the steps that a failure printed. They abbreviate long values by expressions."""
    __tracebackhide__ = True
    try:
        steps = list(eval(source, {"__builtins__": {}, "testing": SimpleNamespace(payload=payload)}))
        if all(step[0] in OPERATIONS for step in steps):
            return steps
    except SyntaxError, NameError, TypeError, IndexError:
        pass
    raise ValueError(f"replay: {source!r:.80} is not a list of steps, such as \"[('mkdir', b'a', 0o755)]\"")


def find_difference(runner: Runner, steps: int, seed: int | None) -> tuple[list[ModelStep], Differs | None]:
    """Run about `steps` random steps. Return the fewest steps found that cause a difference, and that difference.

    If `seed` is None, the Hypothesis profile chooses it.
    """
    __tracebackhide__ = True
    found: list[tuple[list[ModelStep], Differs]] = []

    def play(plan: Plan) -> None:
        """Record a difference without failing the example, because `_shortest` does the shrinking, not Hypothesis."""
        if found or runner.tally.total >= steps:
            return
        history, differs = runner.run(lambda machine: plan.play(machine.possible, machine.scene(plan)))
        if differs is not None:
            found.append((history, differs))

    drawn = given(plans())(play)
    examples = 1 + 2 * steps // STEPS_OF_A_PLAN[0]  # twice as many as needed, because some steps are skipped
    quiet = settings(
        max_examples=examples,
        deadline=None,
        database=None,
        phases=(Phase.generate,),
        suppress_health_check=list(HealthCheck),
    )
    quiet(drawn if seed is None else seeded(seed)(drawn))()
    return _shortest(runner, *found[0]) if found else ([], None)


def _shortest(runner: Runner, history: list[ModelStep], differs: Differs) -> tuple[list[ModelStep], Differs]:
    """Remove steps, first in large chunks and then one by one, as long as a difference remains."""
    shortest, size, left = history, len(history) // 2, REPLAYS_MAX
    while size and left:
        at, shorter = len(shortest) - size, False
        while at > -size and left:
            left -= 1
            rest = shortest[: max(at, 0)] + shortest[at + size :]
            try:
                done, again = runner.run_steps(rest)
            except StopIteration:  # `directory` has run out of directories
                return shortest, differs
            if again is not None:
                shortest, differs, shorter = done, again, True
                at = min(at, len(shortest))
            at -= size
        if not (shorter and size == 1):
            size //= 2
    return shortest, differs


@attrs.define
class Runner:
    """Creates a new stack and a new directory, and runs steps on both."""

    make: Callable[[], Translator]
    backend: str
    directory: Callable[[], str | os.PathLike[str]]
    left_out: LeftOut
    allowed_errors: frozenset[int] = frozenset()
    tally: Tally = attrs.field(init=False)

    def __attrs_post_init__(self) -> None:
        host.require_linux("the comparison with a real directory", "use check_translator, which runs the other checks")
        self.tally = Tally(left_out=self.left_out.reasons)

    def run_steps(self, steps: Iterable[ModelStep]) -> tuple[list[ModelStep], Differs | None]:
        return self.run(lambda machine: iter(steps))

    def run(self, source: Callable[[Machine], Iterator[ModelStep]]) -> tuple[list[ModelStep], Differs | None]:
        """Return the steps that ran, and the difference that stopped them, if any."""
        with _removed(self.directory()) as root, _umask(0o022), outside_loop():
            return anyio.run(self._run, host.fsencode(root), source, backend=self.backend)

    async def _run(
        self, root: bytes, source: Callable[[Machine], Iterator[ModelStep]]
    ) -> tuple[list[ModelStep], Differs | None]:
        plain = PlainDirectory(root)
        differs: Differs | None = None
        async with open_volume(self.make()) as volume:
            machine = Machine(plain, StackedDirectory(volume), self.tally, self.left_out, self.allowed_errors)
            try:
                with anyio.fail_after(SECONDS_MAX), suppress(PartiallyApplied):
                    await machine.get_ready()
                    for step in source(machine):
                        await machine.make(step)
                    await machine.compare_all()
            except Differs as error:  # not propagated, because a graph wraps exceptions from its body
                differs = error
            except TimeoutError:
                differs = Differs(f"the steps did not finish in {SECONDS_MAX:g} s")
            finally:
                plain.close_all()
        return machine.history, differs


@contextmanager
def _removed(root: str | os.PathLike[str]) -> Iterator[str | os.PathLike[str]]:
    """Remove the directory after the block."""
    try:
        os.chmod(root, 0o755)
        yield root
    finally:
        for above, directories, _ in os.walk(root):  # top-down, so each is made accessible before it is entered
            for name in directories:
                with best_effort(log):
                    os.chmod(os.path.join(above, name), 0o700)
        shutil.rmtree(root, ignore_errors=True)


@contextmanager
def _umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)
