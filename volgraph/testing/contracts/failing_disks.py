"""Lets all disks of a graph fail for a while, whichever translators stand above them."""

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
"""Answers in place of a disk. It is called with the disk's own fop, and then the arguments."""

FOPS_THAT_FAIL = ("readv", "writev", "fsync", "readdir", "readdirp")
PATIENCE_SECONDS = 0.5
"""A translator may try again, or wait until its disks are well. After so long it is not waited for any more."""
AT_ONCE = 1024
"""So many bytes every disk writes at once."""


@attrs.define
class Refusal:
    """The fault of a disk that answers with an error."""

    code: int
    met: bool = False

    def __str__(self) -> str:
        return errno.errorcode[self.code]

    async def __call__(self, *_: Any, **__: Any) -> None:
        self.met = True
        await anyio.lowlevel.checkpoint()  # else a translator that tries again without a pause would stop the clock
        raise fail(self.code, "a fault that the contract has planted")


def half_written(writev: Fop, call: Call, fd: Fd, data: Buffer, *args: Any, **kwargs: Any) -> Awaitable[Any]:
    """The fault of a disk that takes a part of a large write, and says so."""
    return writev(call, fd, data[: max(AT_ONCE, len(data) // 2)], *args, **kwargs)


class FailingDisks:
    """The disks are the leaves of the graph. All fail alike, so that no mirror has a copy left to answer from."""

    def __init__(self) -> None:
        self._faults: Mapping[str, Fault] = {}
        self._patience: anyio.CancelScope | None = None

    def plant_below(self, top: Translator) -> None:
        """Call this before the graph is entered: a node binds the fops of its child then."""
        for node in children_first(top):
            if not node.below:
                vars(node)["detours"] = partial(self._detours, node, node.detours)

    @contextmanager
    def failing(self, **faults: Fault) -> Iterator[None]:
        """The fops that are named have these faults. An OSError ends the block, as does the end of patience: neither
        is a wrong answer. So what the block has found is judged within it."""
        with anyio.move_on_after(PATIENCE_SECONDS) as patience, suppress(OSError):
            self._faults, self._patience = faults, patience
            try:
                yield
            finally:
                self._patience = None

    @property
    def still_failing(self) -> bool:
        """False at the end of patience, too: so a translator that tries again behind a shield comes to an end."""
        return self._patience is not None and not self._patience.cancel_called

    def _detours(self, disk: Translator, own_detours: Callable[[], Mapping[str, Fop]]) -> Mapping[str, Fop]:
        own = dict(own_detours())
        return own | {name: partial(self._answer, name, own.get(name, getattr(disk, name))) for name in FOPS_THAT_FAIL}

    def _answer(self, name: str, fop: Fop, /, *args: Any, **kwargs: Any) -> Awaitable[Any]:
        if self.still_failing and name in self._faults:
            return self._faults[name](fop, *args, **kwargs)
        return fop(*args, **kwargs)
