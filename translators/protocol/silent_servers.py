"""Servers that did not answer in time, and have not answered since. All programs of one user share the list.

Whoever types one command after the other waits the full time for a hanging server once. Each further program gives that
server one second, works without it, and goes on asking in the background.

Each server on the list is an empty file, and counts for a minute. A program that stays, such as `volgraph keep`, asks
again and again, and renews it. Without an end, a server that is only slow would never get more than that second.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Protocol

from volgraph.graph.own_folder import folder_of, own_folder
from volgraph.graph.seams import Seams
from volgraph.graph.sockets import Sockets

from .endpoints import Endpoint

QUICK_SECONDS = 1.0
NOTED_SECONDS = 60.0


class Client(Protocol):
    """The part of protocol/client that counts here."""

    @property
    def endpoint(self) -> Endpoint: ...
    @property
    def seams(self) -> Seams: ...


def is_silent(client: Client) -> bool:
    if _is_simulated(client):
        return False
    try:
        found = os.stat(_note_of(client))
    except OSError:
        return False
    age = client.seams.clock.time_ns() / 1e9 - found.st_mtime
    return found.st_uid == os.geteuid() and 0 <= age < NOTED_SECONDS


def note(client: Client, silent: bool) -> None:
    """The server has just answered, or not in the full time. Without the folder, each program waits for itself."""
    if _is_simulated(client):
        return
    with suppress(OSError):
        if silent:
            own_folder()
            with open(_note_of(client), "w"):  # sets the time of a file that is there
                pass
        else:
            os.unlink(_note_of(client))


def _is_simulated(client: Client) -> bool:
    """Simulated servers have the names of others."""
    return not isinstance(client.seams.network, Sockets)


def _note_of(client: Client) -> str:
    endpoint = client.endpoint
    return f"{folder_of(os.geteuid())}/{endpoint.host.replace('/', '%')}:{endpoint.port or ''}.silent"
