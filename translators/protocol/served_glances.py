"""Server-side batched path resolution, for `glances` messages and for checked creates."""

from __future__ import annotations

import errno
import logging
from collections.abc import Callable, Sequence
from typing import Protocol

from volgraph.graph import Buffer, Call, Loc, ProtocolError, ReadyReply, Translator, children_first, fail
from volgraph.graph.faults import fault_in_words
from volgraph.graph.free_paths import FREE_PATH_KEY
from volgraph.graph.glances import NO_OBJECT, Paths, Seen

from .wire import rpc
from .wire.glances import encode_seen, is_path, read_paths
from .wire.rpc import Accept, CallHeader
from .wire.xdr import Reader

log = logging.getLogger("volgraph.server")


class Owner(Protocol):
    """The part of `Serving` that path resolution needs."""

    volume: Translator
    send: Callable[[Sequence[Buffer]], None]
    answers_glances: bool

    def caller(self, header: CallHeader) -> Call | None: ...


def answers_glances(volume: Translator) -> bool:
    """Return whether the volume supports batched path resolution.

    Only a single local brick does. It replies synchronously, so such a call is never in flight on the server.
    """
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


def require_free_path(serving: Owner, call: Call, loc: Loc) -> None:
    """Check the path of a checked create, and remove `FREE_PATH_KEY` from the call (see `graph/free_paths.py`).

    Raise EOPNOTSUPP unless the path leads to the call's directory and the name is free.
    """
    call.xdata = xdata = dict(call.xdata or {})
    path = xdata.pop(FREE_PATH_KEY)
    if not isinstance(path, bytes) or not is_path(path) or path.rpartition(b"/")[2] != loc.name:
        raise ProtocolError("a path that does not lead to the new name")
    if _seen(serving, call.with_xdata(None), [(loc.parent, path)])[0] is not NO_OBJECT:
        raise fail(errno.EOPNOTSUPP, FREE_PATH_KEY)


def _seen(serving: Owner, call: Call, paths: Paths) -> Seen:
    """Resolve `paths`. On error return None for each, so that the client looks them up and gets the error then."""
    try:
        if serving.answers_glances and isinstance(answer := serving.volume.glances(call, paths), ReadyReply):
            seen: Seen = answer.value
            return seen
    except OSError:
        pass
    except Exception as error:
        log.error("%s: glances: %s", serving.volume.name, fault_in_words(error), exc_info=error)
    return [None] * len(paths)
