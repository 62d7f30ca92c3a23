"""A mirror of servers keeps a directory locked for a second after a change, and lets go when another client asks. It
cannot while its event loop stands still. So a coroutine that writes a file, and then lets pandas write one beside it,
would wait for itself for ever. A call that is about to block an event loop gives such locks back first."""

from __future__ import annotations

from asyncio import AbstractEventLoop
from weakref import WeakKeyDictionary, WeakSet

from volgraph.graph import Graph
from volgraph.graph.futures import running_loop

_graphs: WeakKeyDictionary[AbstractEventLoop, WeakSet[Graph]] = WeakKeyDictionary()


def may_keep_locks(graph: Graph) -> None:
    """This graph has servers, and runs on the present event loop."""
    if (loop := running_loop()) is not None:
        _graphs.setdefault(loop, WeakSet()).add(graph)


def give_back_kept_locks(loop: AbstractEventLoop) -> None:
    """The event loop of this thread is about to stand still."""
    from volgraph.translators import Afr, Client  # here: a program may use neither

    for graph in [each for each in _graphs.get(loop, ()) if not each.tasks.closed]:
        for mirror in graph.find(Afr):
            if mirror.servers:
                mirror.transactions.close_all_soon()
        for client in graph.find(Client):
            client.send_now()
