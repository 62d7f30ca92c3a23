"""Virtual xattrs of the volume root that the server answers itself.

They report the volume's status (so that a client can see the replicas behind the server), the number of other clients,
which replicas those clients know, and the clocks of the volume's disks. One of them requests a heal.
"""

from __future__ import annotations

import json
from collections.abc import Awaitable, Sequence
from typing import Any
from weakref import WeakKeyDictionary

import attrs

from volgraph.graph import ROOT_GFID, Call, ReadyReply, ReplyFuture, Translator, Xattrs
from volgraph.graph.disk_clocks import times_below
from volgraph.graph.graph import children_first, exported_volume
from volgraph.graph.keys import CLIENTS_KEY, CLOCKS_KEY, HEAL_KEY, KNOWING_KEY, NOT_KNOWING_KEY, STATUS_KEY

FRESH_SECONDS = 1.0
"""How long a status is cached for all clients, because querying every node is expensive."""

KNOWN_MAX = 256
"""Maximum number of known replicas recorded per client."""

attached: WeakKeyDictionary[Translator, dict[str, set[str]]] = WeakKeyDictionary()
"""The clients of each volume, each with the replicas that it has declared it knows."""
_told: WeakKeyDictionary[Translator, tuple[float, ReplyFuture[bytes]]] = WeakKeyDictionary()


def tell_status(volume: Translator, call: Call, args: Sequence[Any]) -> Awaitable[Xattrs] | None:
    """Answer a getxattr of a virtual xattr. Return None for any other getxattr."""
    if args[0].gfid != ROOT_GFID:
        return None
    if args[1] == CLIENTS_KEY:
        return ReadyReply(Xattrs({CLIENTS_KEY: b"%d" % len(attached[volume].keys() - {call.client})}))
    for question, count in ((NOT_KNOWING_KEY, _not_knowing), (KNOWING_KEY, _knowing)):
        if str(args[1]).startswith(question):
            copies = set(args[1].removeprefix(question).split(" "))
            return ReadyReply(Xattrs({args[1]: b"%d" % count(attached[volume], call.client, copies)}))
    if args[1] == HEAL_KEY and heals_on_request(volume):
        return _heal(volume, call)
    if args[1] == CLOCKS_KEY:
        return _tell_time(volume)
    return _tell(volume) if args[1] == STATUS_KEY else None


def heals_on_request(volume: Translator) -> bool:
    """True if the volume contains a mirror, or a client that may lead to one."""
    return any(node.exclusive or node.remote for node in children_first(volume))


async def _heal(volume: Translator, call: Call) -> Xattrs:
    from volgraph.healing.subtrees import serve_heal  # imported late: few servers are asked

    reply = await serve_heal(volume, call)
    _told.pop(volume, None)  # the cached status is out of date
    return reply


def _not_knowing(clients: dict[str, set[str]], client: str, copies: set[str]) -> int:
    """Record that `client` knows these replicas, and return how many other clients do not know all of them."""
    known = clients.get(client)
    if known is not None and len(known | copies) <= KNOWN_MAX:
        known |= copies
    return sum(not known >= copies for other, known in clients.items() if other != client)


def _knowing(clients: dict[str, set[str]], client: str, copies: set[str]) -> int:
    return sum(not known.isdisjoint(copies) for other, known in clients.items() if other != client)


async def _tell_time(volume: Translator) -> Xattrs:
    return Xattrs({CLOCKS_KEY: await times_below(volume)})


async def _tell(volume: Translator) -> Xattrs:
    now = volume.seams.clock.monotonic()
    asked_at, answer = _told.get(volume, (0.0, None))
    if answer is None or now - asked_at > FRESH_SECONDS:
        answer = volume.tasks.coming(_status(volume))
        _told[volume] = now, answer
    return Xattrs({STATUS_KEY: await answer})


async def _status(volume: Translator) -> bytes:
    from volgraph.probing import asked  # imported late: few servers are asked
    from volgraph.status_json import node_as_json

    return json.dumps(node_as_json(attrs.evolve(await asked(volume), spec=_spec_words(volume)))).encode()


def _spec_words(volume: Translator) -> tuple[str, ...]:
    """Return the command-line arguments that open the volume on this machine, or () if it has no spec file."""
    server = volume.exported_by
    words: tuple[str, ...] = getattr(server, "spec_words", ())
    if server is None or not words or exported_volume(server) is volume:
        return words
    return (*words, "--top", volume.name)
