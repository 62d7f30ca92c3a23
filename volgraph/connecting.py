"""`volgraph.connect`, and the blocking variants `connect_sync` and `open_sync`."""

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
    """Open a volume without a context manager: `vol = await volgraph.connect("mirror.vol")`.

    This suits notebooks, web servers and REPLs, because any task on the loop may close the volume with `await
    vol.aclose()`. Otherwise it is closed when the loop ends. A second `connect` on the same loop with the same spec
    shares the first one's local bricks, unless `seams` is given.

    The arguments and errors are those of `open`.
    """
    unused = None  # kept while another graph closes, since translators cannot be linked twice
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
    """Open a volume for blocking use: `vol = volgraph.connect_sync("mirror.vol")`.

    The event loop runs in its own thread. Close the volume with `vol.close()`; otherwise it is closed when the process
    exits. A second `connect_sync` from any thread with the same spec shares the first one's local bricks, unless
    `seams` is given.

    The arguments and errors are those of `open`.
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
    """The context manager that `open_sync` returns. Using it as the volume raises an error with a hint."""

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
    """Open a volume for blocking use, as a context manager: `with volgraph.open_sync("mirror.vol") as vol`.

    The event loop runs in its own thread. The arguments and errors are those of `open`.
    """
    return OpenedSync(lambda: connect_sync(source, top, wait, params, types, dialect, seams))


_volumes: WeakSet[VolumeSync] = WeakSet()


@atexit.register
def _close_all() -> None:
    """Close the volumes still open at exit, so that buffers are flushed and bricks record a clean shutdown."""
    for volume in list(_volumes):
        try:
            volume.close()
        except Exception as error:
            log.warning("a volume was left open, and its last writes may be lost: %s", error)
    stop_threads()
