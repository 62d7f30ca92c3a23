"""What stands at paths, at the server: for a `glances` message, and before a file is made."""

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


def require_free_path(serving: Owner, call: Call, loc: Loc) -> None:
    """See `graph/free_paths.py`. The call loses the key. EOPNOTSUPP."""
    call.xdata = xdata = dict(call.xdata or {})
    path = xdata.pop(FREE_PATH_KEY)
    if not isinstance(path, bytes) or not is_path(path) or path.rpartition(b"/")[2] != loc.name:
        raise ProtocolError("a path that does not lead to the new name")
    if _seen(serving, call.with_xdata(None), [(loc.parent, path)])[0] is not NO_OBJECT:
        raise fail(errno.EOPNOTSUPP, FREE_PATH_KEY)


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
