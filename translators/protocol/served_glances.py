"""One `glances` message at the server."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from volgraph.graph import Buffer, Call, ProtocolError, ReadyReply, Translator, children_first
from volgraph.graph.faults import fault_in_words
from volgraph.graph.glances import Paths, Seen

from .wire import rpc
from .wire.glances import encode_seen, read_paths
from .wire.rpc import Accept, CallHeader
from .wire.xdr import Reader

log = logging.getLogger("volgraph.server")


class Owner(Protocol):
    """What is needed of `Serving`."""

    volume: Translator
    send: Callable[[Sequence[Buffer]], None]
    answers_glances: bool

    def caller(self, header: CallHeader) -> Call | None: ...


def answers_glances(volume: Translator) -> bool:
    """Only a single brick does. It answers at once, so no such call is ever under way here."""
    return volume.takes_glances and all(len(node.below) < 2 and not node.remote for node in children_first(volume))


def serve_glances(serving: Owner, header: CallHeader, reader: Reader) -> None:
    try:
        call = serving.caller(header)
        xdata, paths = read_paths(reader)
    except ProtocolError:
        serving.send((rpc.reply(header.xid, 0, Accept.GARBAGE_ARGUMENTS),))
        return
    if call is None:
        serving.send((rpc.denied(header.xid),))
        return
    call.xdata = xdata
    body = encode_seen(_seen(serving, call, paths))
    serving.send((rpc.reply(header.xid, len(body)), body))


def _seen(serving: Owner, call: Call, paths: Paths) -> Seen:
    """After an error there are no answers. The client then looks the paths up, and is told the error."""
    try:
        if serving.answers_glances and isinstance(answer := serving.volume.glances(call, paths), ReadyReply):
            seen: Seen = answer.value
            return seen
    except OSError:
        pass
    except Exception as error:
        log.error("%s: glances: %s", serving.volume.name, fault_in_words(error), exc_info=error)
    return [None] * len(paths)
