"""Check with random steps that a stack behaves like a plain directory.

    testing.like_a_directory(lambda child: Meter("meter", [child]))

Each step runs on a volume over the stack and, as the same user, on a real directory. Results, errnos, contents,
attributes, listings and extended attributes must match after each step; `rules` declares every exception. A failure
shows the shortest sequence of steps found that causes the difference, as Python code that replays it.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress

import anyio
import attrs
from hypothesis import HealthCheck, Phase, given, settings
from hypothesis import seed as seeded

from volgraph.graph import Translator
from volgraph.opening import open as open_volume
from volgraph.translators.storage.memory import Memory

from ..made import made_by
from .left_out import LeftOut
from .machine import Machine, Tally
from .plain import PlainDirectory
from .rules import Differs, shown
from .stack import StackedDirectory
from .steps import STEPS_OF_A_PLAN, Plan, Step, plans

SECONDS_MAX = 60.0
"""The time limit for one sequence of steps."""
REPLAYS_MAX = 400
"""The maximum number of shorter sequences tried while shrinking."""


def like_a_directory(
    factory: Callable[[Translator], Translator],
    *,
    brick: Callable[[], Translator] = lambda: Memory("brick"),
    steps: int = 2000,
    backend: str = "asyncio",
    seed: int | None = None,
    directory: Callable[[], str | os.PathLike[str]] | None = None,
    folder: str | os.PathLike[str] | None = None,
    replay: Iterable[Step] | None = None,
    without: Mapping[str, str] | None = None,
) -> Tally:
    """Run about `steps` random steps on both `factory(brick())` and a directory, and compare the results.

    Both sides are recreated about every sixty steps. Each call of `brick` must return an empty brick and each call of
    `directory` an empty directory, or else the two must have equal contents. Without `directory`, a temporary one is
    created in `folder`. If `seed` is None, the Hypothesis profile chooses it. `replay` runs only the given steps. Raise
    an `AssertionError` that shows the first difference and the steps that cause it.

    `without` names the things to exclude, each with a reason. A key is a kind of step, such as `unlink`;
    `nlink`, the link count; or `/name`, an entry that the translator keeps in the root.
    """
    __tracebackhide__ = True
    left_out = LeftOut({} if without is None else without)
    place = directory or (lambda: tempfile.mkdtemp(prefix="like-", dir=folder))
    runner = _Runner(lambda: made_by(factory, brick()), backend, place, left_out, Tally(left_out=left_out.reasons))
    if replay is not None:
        _, differs = runner.run(_these(list(replay)))
        if differs is not None:
            raise differs
        return runner.tally
    found: list[tuple[list[Step], Differs]] = []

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
    if found:
        raise _told(runner, *found[0])
    return runner.tally


def _told(runner: _Runner, history: list[Step], differs: Differs) -> AssertionError:
    shortest, difference = _shortest(runner, history, differs)
    lines = "".join(f"    {shown(step)},\n" for step in shortest)
    without = f"without={dict(runner.left_out.reasons)}, " if runner.left_out.reasons else ""
    return AssertionError(
        f"{difference}\n\nTo do it again, with the same factory and brick:\n\n"
        f"testing.like_a_directory(factory, brick=brick, {without}replay=[\n{lines}])"
    )


def _shortest(runner: _Runner, history: list[Step], differs: Differs) -> tuple[list[Step], Differs]:
    """Remove steps, first in large chunks and then one by one, as long as a difference remains."""
    shortest, size, left = history, len(history) // 2, REPLAYS_MAX
    while size and left:
        at, shorter = len(shortest) - size, False
        while at > -size and left:
            left -= 1
            rest = shortest[: max(at, 0)] + shortest[at + size :]
            try:
                done, again = runner.run(_these(rest))
            except StopIteration:  # `directory` has run out of directories
                return shortest, differs
            if again is not None:
                shortest, differs, shorter = done, again, True
                at = min(at, len(shortest))
            at -= size
        if not (shorter and size == 1):
            size //= 2
    return shortest, differs


def _these(steps: list[Step]) -> Callable[[Machine], Iterator[Step]]:
    return lambda machine: iter(steps)


@attrs.define
class _Runner:
    """Creates a new stack and a new directory, and runs steps on both."""

    make: Callable[[], Translator]
    backend: str
    directory: Callable[[], str | os.PathLike[str]]
    left_out: LeftOut
    tally: Tally

    def run(self, source: Callable[[Machine], Iterator[Step]]) -> tuple[list[Step], Differs | None]:
        """Return the steps that ran, and the difference that stopped them, if any."""
        with _removed(self.directory()) as root, _umask(0o022):
            return anyio.run(self._run, os.fsencode(root), source, backend=self.backend)

    async def _run(self, root: bytes, source: Callable[[Machine], Iterator[Step]]) -> tuple[list[Step], Differs | None]:
        plain = PlainDirectory(root)
        differs: Differs | None = None
        async with open_volume(self.make()) as volume:
            machine = Machine(plain, StackedDirectory(volume), self.tally, self.left_out)
            try:
                with anyio.fail_after(SECONDS_MAX):
                    await machine.get_ready()
                    for step in source(machine):
                        await machine.make(step)
                    await machine.compare_all()
            except Differs as error:  # not propagated, because a graph wraps exceptions from its body
                differs = error
            except TimeoutError:
                differs = Differs(f"no end after {SECONDS_MAX:g} s")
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
                with suppress(OSError):
                    os.chmod(os.path.join(above, name), 0o700)
        shutil.rmtree(root, ignore_errors=True)


@contextmanager
def _umask(mask: int) -> Iterator[None]:
    before = os.umask(mask)
    try:
        yield
    finally:
        os.umask(before)
