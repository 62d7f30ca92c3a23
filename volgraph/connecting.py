"""`volgraph.connect`, and its twins for programs without an event loop."""

from __future__ import annotations

import atexit
import logging
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, NoReturn
from weakref import WeakSet

from .keeper import Keeper, graph_in_use, stop_threads
from .loop_thread import LoopThread
from .opening import Source, Types, linked, seconds
from .volume import Volume
from .volume_sync import VolumeSync

if TYPE_CHECKING:
    from volgraph.graph import Seams
    from volgraph.volspec import Dialect, Params


log = logging.getLogger("volgraph")


async def connect(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> Volume:
    """`open` without a `with`: `vol = await volgraph.connect("mirror.vol")`, and at the end `await vol.aclose()`.

    For notebooks, web servers and REPLs: any task of the loop may close the volume. If none does, it is closed when the
    loop ends. A second `connect` to the same local disks shares them with the first.
    """
    unused = None  # a graph that has waited for another one to close: its translators cannot be linked again
    while True:
        graph = unused or graph_in_use(source) or await linked(source, top, wait, params, types, dialect, seams)
        keeper = Keeper.of(graph, seconds(wait), shared=seams is None)
        volume = await keeper.volume()
        if volume is not None:
            return volume
        unused = None if keeper.graph is graph else graph


def connect_sync(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> VolumeSync:
    """`connect` for programs without an event loop: `vol = volgraph.connect_sync("mirror.vol")`, and `vol.close()`.

    The loop runs in a thread of its own. What is not closed is closed when the process ends.
    """
    unused = None
    while True:
        thread, keeper = LoopThread(), None
        try:
            graph = unused or graph_in_use(source)
            graph = graph or thread.wait(linked, source, top, wait, params, types, dialect, seams)
            keeper = Keeper.of(graph, seconds(wait), shared=seams is None, thread=thread)
            assert keeper.thread is not None
            volume = keeper.thread.wait(keeper.volume)
            if volume is not None:
                blocking = VolumeSync(volume, keeper.thread, keeper.stop_thread)
                _volumes.add(blocking)
                return blocking
            unused = None if keeper.graph is graph else graph
        finally:
            if keeper is None or keeper.thread is not thread or keeper.over:
                thread.stop()


class OpenedSync(AbstractContextManager[VolumeSync]):
    """What `open_sync` returns. A program that takes it for the volume is told what to write."""

    def __init__(self, opening: Callable[[], VolumeSync]) -> None:
        self._opening = opening

    def __enter__(self) -> VolumeSync:
        self._volume = self._opening()
        return self._volume

    def __exit__(self, *ignored: object) -> None:
        self._volume.close()

    def __getattr__(self, name: str) -> NoReturn:
        raise AttributeError(
            f"no {name!r} here: write `with volgraph.open_sync(...) as vol:`, or `vol = volgraph.connect_sync(...)`"
        )


def open_sync(
    source: Source,
    top: str | None = None,
    wait: float | None = None,
    params: Params | None = None,
    types: Types | None = None,
    dialect: Dialect = "modern",
    seams: Seams | None = None,
) -> OpenedSync:
    """`open` for programs without an event loop. The loop runs in a thread of its own."""
    return OpenedSync(lambda: connect_sync(source, top, wait, params, types, dialect, seams))


_volumes: WeakSet[VolumeSync] = WeakSet()


@atexit.register
def _close_all() -> None:
    """Close what the program has left open. Buffers are written, and bricks know that their owner ended cleanly."""
    for volume in list(_volumes):
        try:
            volume.close()
        except Exception as error:
            log.warning("a volume was left open, and its last writes may be lost: %s", error)
    stop_threads()
