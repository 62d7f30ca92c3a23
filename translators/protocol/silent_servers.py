"""A list of servers that timed out and have not replied since, shared by all processes of one user.

A user who runs several commands in a row waits the full timeout for a hung server only once. Each later process gives
that server one second, continues without it and retries in the background.

Each entry is an empty file that expires after a minute. A long-running process such as `volgraph keep` keeps retrying
and renews the entry. Without the expiry, a server that is merely slow would never get more than that one second.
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
    """The part of protocol/client that this module needs."""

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
    """Record that the server has replied, or that it was silent for the full timeout.

    Errors are ignored. Without the list's directory, each process waits the full timeout.
    """
    if _is_simulated(client):
        return
    with suppress(OSError):
        if silent:
            own_folder()
            with open(_note_of(client), "w"):  # updates the mtime if the file exists
                pass
        else:
            os.unlink(_note_of(client))


def _is_simulated(client: Client) -> bool:
    """Return whether the network is simulated. Simulated servers may have the same names as real ones."""
    return not isinstance(client.seams.network, Sockets)


def _note_of(client: Client) -> str:
    endpoint = client.endpoint
    return f"{folder_of(os.geteuid())}/{endpoint.host.replace('/', '%')}:{endpoint.port or ''}.silent"
