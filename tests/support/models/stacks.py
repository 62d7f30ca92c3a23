"""The stacks that are compared with a plain directory."""

import itertools
from collections.abc import Callable, Iterable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory, mkdtemp
from typing import Any

import pytest

from tests.support.models.directory_mutants import (
    TruncateKeepsData,
)
from tests.support.protocol.wired import wired
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES
from tests.support.storage.unprivileged import run_unprivileged
from tests.support.strict_stacks import strict_volume
from volgraph.graph import Translator
from volgraph.testing.model.rules import LeftOut, shown
from volgraph.testing.model.runner import Runner, Tally, find_difference
from volgraph.testing.model.steps import ModelStep
from volgraph.testing.sweeps.injection import OK, REQUEST_LOST, Fate, FaultInjector, Moment
from volgraph.translators import Afr, Index, Locks, Memory, Posix, Trace, Unify


def going_offline(name: str, children: list[Translator], fops_left: int = 60) -> FaultInjector:
    """Return a fault injector that goes down instead of forwarding fop number `fops_left`, and stays down."""
    numbers = itertools.count(1)

    def decide(_: Moment) -> Fate:
        if next(numbers) < fops_left:
            return OK
        injector.go_down()
        return REQUEST_LOST

    injector = FaultInjector(name, children, decide=decide)
    return injector


class Bricks:
    """Creates posix bricks, each in a new directory."""

    def __init__(self, workdir: Path) -> None:
        self.workdir = workdir
        self._numbers = itertools.count()

    def posix(self, **options: Any) -> Posix:
        number = next(self._numbers)
        directory = self.workdir / f"brick-{number}"
        directory.mkdir()
        return Posix(f"brick-{number}", directory=str(directory), **options)


type Stack = Callable[[Bricks], Translator]
STACKS: dict[str, Stack] = {
    "memory": lambda bricks: Memory("brick"),
    **{f"posix, {mode}": (lambda bricks, mode=mode: bricks.posix(metadata=mode)) for mode in MODES},  # type: ignore[misc]
    "posix, threads": lambda bricks: bricks.posix(io_mode="worker"),
    "posix below locks, index and trace": lambda bricks: Trace("t", [Locks("l", [Index("i", [bricks.posix()])])]),
    "posix behind client and server": lambda bricks: wired(bricks.posix()),
    "afr of two": lambda bricks: blame_mirror("mirror", [bricks.posix(), bricks.posix()]),
    "afr of three with two copies": lambda bricks: blame_mirror(
        "mirror", [bricks.posix(), Memory("b"), bricks.posix()], replicate="*:2"
    ),
    "afr of two behind clients and servers": lambda bricks: blame_mirror(
        "mirror", [wired(bricks.posix(), n) for n in "12"]
    ),
    "afr of three, one goes offline": lambda bricks: blame_mirror(
        "m", [bricks.posix(), going_offline("fall", [Memory("b")]), bricks.posix()]
    ),
    "unify": lambda bricks: Unify("all", [bricks.posix(), bricks.posix()], namespace=bricks.posix()),
    "recommended": lambda bricks: Afr.recommended(
        "mirror", [bricks.posix(), bricks.posix(metadata="sidecar"), Memory("c")]
    ),
    "strict, served and degraded": lambda bricks: strict_volume(
        [Memory("a"), Memory("b"), bricks.posix()], "degraded", served=True
    ),
}


def compare_stack(
    stack: Stack,
    workdir: Path,
    backend: str,
    steps: int,
    seed: int | None,
    directory: Callable[[], Path] | None = None,
    replay: Iterable[ModelStep] | None = None,
) -> Tally:
    """Run about `steps` random steps, or those of `replay`, on a stack and a directory. Assert that they agree.

    Unlike `check_against_directory`, this can start from a populated `directory()`, and draws a seed if it is None.
    """
    bricks = Bricks(workdir)
    runner = Runner(lambda: stack(bricks), backend, directory or (lambda: mkdtemp(dir=workdir)), LeftOut({}))
    history, difference = find_difference(runner, steps, seed) if replay is None else runner.run_steps(replay)
    if difference is not None:
        difference.add_note(f"replay=[{', '.join(map(shown, history))}]")
        raise difference
    return runner.tally


@cache
def _preload_modules(backend: str) -> None:
    """Import the modules that the unprivileged process needs but may be unable to read."""
    with TemporaryDirectory() as workdir:
        compare_stack(lambda bricks: bricks.posix(metadata="sidecar"), Path(workdir), backend, 100, 1)
        regrow = [("write_bytes", b"f", b"data"), ("truncate", b"f", 1), ("truncate", b"f", 4)]
        with pytest.raises(AssertionError):
            compare_stack(lambda _: TruncateKeepsData("m"), Path(workdir), backend, 0, 0, replay=regrow)


def compare_as_user(stack: Stack, workdir: Path, backend: str, steps: int, seed: int | None, **more: Any) -> str:
    """Run the comparison as the unprivileged user, and return the tally as text."""
    _preload_modules(backend)
    return run_unprivileged(lambda: str(compare_stack(stack, workdir, backend, steps, seed, **more)))
