"""Forbid worker threads in a simulation.

Virtual time does not wait for a thread, so its result would arrive in time only by chance.

This uses one private name of anyio and one of trio (see `_STARTERS`). A test fails if a release lacks either.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pkgutil import resolve_name
from threading import get_ident
from typing import Any

NO_THREADS = "no threads in a simulation: call the function itself, as time stands still meanwhile"

_STARTERS = {
    "asyncio": ("anyio._backends._asyncio:AsyncIOBackend", "run_sync_in_worker_thread"),
    "trio": ("trio._threads:", "start_thread_soon"),
}
"""For each backend, the function through which `anyio.to_thread` gets a thread. It bypasses the loop's executor."""


@contextmanager
def no_threads(backend: str) -> Iterator[None]:
    """Raise `RuntimeError` whenever this thread offloads a call to a worker. Loops in other threads are unaffected."""
    home, name = _STARTERS[backend]
    owner = resolve_name(home)
    declared, start, simulating = vars(owner)[name], getattr(owner, name), get_ident()

    def refuse(*args: Any, **kwargs: Any) -> Any:
        if get_ident() == simulating:
            raise RuntimeError(NO_THREADS)
        return start(*args, **kwargs)

    setattr(owner, name, refuse)
    try:
        yield
    finally:
        setattr(owner, name, declared)
