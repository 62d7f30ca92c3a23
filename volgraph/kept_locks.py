"""Releasing eager locks before an event loop blocks.

A mirror of servers keeps a directory locked for a second after a change, and unlocks when another client asks. It
cannot do so while its event loop is blocked. A coroutine that writes a file and then lets pandas write one beside it
would therefore deadlock, so a blocking call releases these locks first.
"""

from __future__ import annotations

from asyncio import AbstractEventLoop
from weakref import WeakKeyDictionary, WeakSet

from volgraph.graph import Graph
from volgraph.graph.futures import running_loop

_graphs: WeakKeyDictionary[AbstractEventLoop, WeakSet[Graph]] = WeakKeyDictionary()


def may_keep_locks(graph: Graph) -> None:
    """Register a graph that has servers and runs on the current event loop."""
    if (loop := running_loop()) is not None:
        _graphs.setdefault(loop, WeakSet()).add(graph)


def give_back_kept_locks(loop: AbstractEventLoop) -> None:
    """Release the eager locks of all graphs on this thread's event loop, which is about to block."""
    from volgraph.translators import Afr, Client  # imported late: many clients use neither

    for graph in [each for each in _graphs.get(loop, ()) if not each.tasks.closed]:
        for mirror in graph.find(Afr):
            if mirror.servers:
                mirror.transactions.close_all_soon()
        for client in graph.find(Client):
            client.send_now()
