"""Temporary fault injection into all bricks of a graph, regardless of the translators above them."""

from __future__ import annotations

import errno
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

import anyio
import anyio.lowlevel
import attrs

from volgraph.graph import Call, Fd, Translator, children_first, fail
from volgraph.graph.types import Buffer

Fop = Callable[..., Awaitable[Any]]
Fault = Callable[..., Awaitable[Any]]
"""A replacement for a brick's fop. It is called with the original fop, followed by that fop's arguments."""

FOPS_THAT_FAIL = ("readv", "writev", "fsync", "readdir", "readdirp")
PATIENCE_SECONDS = 0.5
"""How long a fault lasts at most. The limit is for translators that retry or wait for their bricks to recover."""
AT_ONCE = 1024
"""Writes of up to this many bytes are never shortened."""


@attrs.define
class Refusal:
    """A fault that fails the fop with the errno `code`. `met` records whether it was triggered."""

    code: int
    met: bool = False

    def __str__(self) -> str:
        return errno.errorcode[self.code]

    async def __call__(self, *_: Any, **__: Any) -> None:
        self.met = True
        await anyio.lowlevel.checkpoint()  # or a translator that retries in a tight loop would block the timeout
        raise fail(self.code, "a fault that the contract has planted")


def half_written(writev: Fop, call: Call, fd: Fd, data: Buffer, *args: Any, **kwargs: Any) -> Awaitable[Any]:
    """A fault that turns a large write into a short write, which returns the correct count."""
    return writev(call, fd, data[: max(AT_ONCE, len(data) // 2)], *args, **kwargs)


class FailingDisks:
    """Injects faults into the leaves of a graph. All fail alike, so a mirror has no healthy replica to fall back on."""

    def __init__(self) -> None:
        self._faults: Mapping[str, Fault] = {}
        self._patience: anyio.CancelScope | None = None

    def plant_below(self, top: Translator) -> None:
        """Install the fault hooks. Call this before entering the graph, when nodes bind their children's fops."""
        for node in children_first(top):
            if not node.below:
                vars(node)["detours"] = partial(self._detours, node, node.detours)

    @contextmanager
    def failing(self, **faults: Fault) -> Iterator[None]:
        """Inject the given faults, keyed by fop name, for the duration of the block.

        The block ends silently on an `OSError` or after `PATIENCE_SECONDS`, since neither is a wrong result. Assertions
        about its results must therefore be inside the block.
        """
        with anyio.move_on_after(PATIENCE_SECONDS) as patience, suppress(OSError):
            self._faults, self._patience = faults, patience
            try:
                yield
            finally:
                self._patience = None

    @property
    def still_failing(self) -> bool:
        """Whether faults are active. False after the timeout, so that a shielded retry loop terminates."""
        return self._patience is not None and not self._patience.cancel_called

    def _detours(self, disk: Translator, own_detours: Callable[[], Mapping[str, Fop]]) -> Mapping[str, Fop]:
        own = dict(own_detours())
        return own | {name: partial(self._answer, name, own.get(name, getattr(disk, name))) for name in FOPS_THAT_FAIL}

    def _answer(self, name: str, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self.still_failing and name in self._faults:
            return self._faults[name](fop, *args, **kwargs)
        return fop(*args, **kwargs)
