"""The stacks that are compared with a plain directory."""

import errno
import itertools
from collections.abc import Awaitable, Callable
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import attrs
import pytest

from tests.support.models.directory_mutants import (
    KeepsOldBytes,
)
from tests.support.protocol.wired import wired
from tests.support.storage.bricks import MODES
from tests.support.storage.ordinary_user import in_a_process_of_its_own
from tests.support.strict_stacks import strict_volume
from volgraph import testing
from volgraph.graph import ChildDown, Translator, fail
from volgraph.testing.model.runner import Tally
from volgraph.translators import Afr, Index, Locks, Memory, Posix, Trace, Unify

on_both = pytest.mark.parametrize("backend", ["asyncio", "trio"])


@attrs.define(eq=False, repr=False)
class Falling(Translator):
    """A child that goes down after so many fops, and stays down."""

    fops_left: int = 60

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self.fops_left == 1:
            self.rise(ChildDown(self, "fallen"))
        self.fops_left = max(0, self.fops_left - 1)
        if not self.fops_left:
            raise fail(errno.ENOTCONN, self.name)
        return super().relay(fop, *args, **kwargs)


class Bricks:
    """Creates posix bricks, each in a new directory."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self._numbers = itertools.count()

    def posix(self, **options: Any) -> Posix:
        number = next(self._numbers)
        directory = self.folder / f"brick-{number}"
        directory.mkdir()
        return Posix(f"brick-{number}", directory=str(directory), **options)


Stack = Callable[[Bricks], Translator]
STACKS: dict[str, Stack] = {
    "memory": lambda bricks: Memory("brick"),
    **{f"posix, {mode}": (lambda bricks, mode=mode: bricks.posix(metadata=mode)) for mode in MODES},  # type: ignore[misc]
    "posix, threads": lambda bricks: bricks.posix(io_mode="worker"),
    "posix below locks, index and trace": lambda bricks: Trace("t", [Locks("l", [Index("i", [bricks.posix()])])]),
    "posix behind client and server": lambda bricks: wired(bricks.posix()),
    "afr of two": lambda bricks: Afr("mirror", [bricks.posix(), bricks.posix()]),
    "afr of three with two copies": lambda bricks: Afr(
        "mirror", [bricks.posix(), Memory("b"), bricks.posix()], replicate="*:2"
    ),
    "afr of two behind clients and servers": lambda bricks: Afr("mirror", [wired(bricks.posix(), n) for n in "12"]),
    "afr of three, one falls": lambda bricks: Afr(
        "m", [bricks.posix(), Falling("fall", [Memory("b")]), bricks.posix()]
    ),
    "unify": lambda bricks: Unify("all", [bricks.posix(), bricks.posix()], namespace=bricks.posix()),
    "strict": lambda bricks: strict_volume([bricks.posix(), bricks.posix(metadata="sidecar"), Memory("c")]),
    "strict, served and degraded": lambda bricks: strict_volume(
        [Memory("a"), Memory("b"), bricks.posix()], "degraded", served=True, strict_reads=True
    ),
}


def play(stack: Stack, folder: Path, backend: str, steps: int, seed: int | None, **more: Any) -> Tally:
    bricks = Bricks(folder)
    given = dict(backend=backend, seed=seed, folder=folder, **more)
    return testing.like_a_directory(lambda brick: brick, brick=lambda: stack(bricks), steps=steps, **given)


@cache
def _preload_modules(backend: str) -> None:
    """Import the modules that the unprivileged process needs but may be unable to read."""
    with TemporaryDirectory() as folder:
        play(lambda bricks: bricks.posix(metadata="sidecar"), Path(folder), backend, 100, 1)
        with pytest.raises(AssertionError):
            play(lambda _: KeepsOldBytes("m"), Path(folder), backend, 20_000, 7)


def as_user(stack: Stack, folder: Path, backend: str, steps: int, seed: int | None, **more: Any) -> str:
    """Run the comparison as the unprivileged user, and return the tally as text."""
    _preload_modules(backend)
    return in_a_process_of_its_own(lambda: str(play(stack, folder, backend, steps, seed, **more)))
