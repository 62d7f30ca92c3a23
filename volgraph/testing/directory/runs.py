"""Checks that a stack answers like a plain directory, with random steps.

    testing.like_a_directory(lambda child: Meter("meter", [child]))

Each step is made on a volume over the stack and, by the same user, on a real directory. Results, errnos, contents,
attributes, listings and extended attributes must be equal after each step; `rules` declares every exception. An error
shows the shortest list of steps that leads to the difference, as Python code that replays it.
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
"""One list of steps may take so long."""
REPLAYS_MAX = 400
"""At most so many shorter lists are tried."""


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
    """Make about `steps` random steps on `factory(brick())` and on a directory. Both are new after about sixty steps.

    `brick` returns an empty brick each time, and `directory` an empty directory; or both with equal contents. Without
    `directory` one is made in `folder`. With `seed` None, Hypothesis's profile chooses. `replay` makes only these
    steps. AssertionError tells the first difference and the steps that lead to it.

    `without` leaves something out, and says why: a kind of step, such as `unlink`; `nlink`, the number of an object's
    names; or `/name`, which the translator keeps in the root.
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
        """Record a difference without failing the example: `_shortest` shrinks the steps, and not Hypothesis."""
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
    """Leave steps out, many at once and then one by one, as long as a difference remains."""
    shortest, size, left = history, len(history) // 2, REPLAYS_MAX
    while size and left:
        at, shorter = len(shortest) - size, False
        while at > -size and left:
            left -= 1
            rest = shortest[: max(at, 0)] + shortest[at + size :]
            try:
                done, again = runner.run(_these(rest))
            except StopIteration:  # `directory` has no other directory to give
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
    """Makes a new stack and a new directory, and runs steps on both."""

    make: Callable[[], Translator]
    backend: str
    directory: Callable[[], str | os.PathLike[str]]
    left_out: LeftOut
    tally: Tally

    def run(self, source: Callable[[Machine], Iterator[Step]]) -> tuple[list[Step], Differs | None]:
        """The steps that were made, and the difference that ended them, if any."""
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
            except Differs as error:  # kept aside: a graph wraps what its body raises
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
        for above, directories, _ in os.walk(root):  # from the top: each gets its permissions before it is entered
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
