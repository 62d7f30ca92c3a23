"""protocol/client and protocol/server: access to a volume in another process over the GlusterFS 4.x protocol.

Modules, in reading order:

    wire/             message encoding, without I/O; `wire.procedures` lists the fops
    client/           protocol/client, which sends each fop to a server
    server/           protocol/server, which executes the fops that its clients send
    payloads          sends data once for several connections to the same server
    auth              access rules for attaching to a volume, and TLS configuration
    certificates      the TLS files as one secret, and warnings before they expire
    gluster_compat    translates heal-related requests for GlusterFS peers and nested mirrors
    spec_watch        protocol/spec-watch, which switches to a volume's new spec when glusterd changes it

Other packages import only the names below. Each module is loaded on first use, so that a client does not load the
server. To manage a node, use the protocols `Remote` and `Listening` of `volgraph.graph.admin`.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .client.client import Client
    from .client.connection import Calls, found_no_server
    from .client.handshake import fetch_spec, reason_of
    from .server.server import Server
    from .server.session import Session
    from .spec_watch import SpecWatch, add_watch, refuse_local_types
    from .wire.codecs import old_text
    from .wire.rpc import CallHeader
    from .wire.xdr import Reader

_HOMES = {
    "Client": ".client",
    "Server": ".server",
    "SpecWatch": ".spec_watch",
    # for opening a `gluster://` URL
    "fetch_spec": ".client.handshake",
    "found_no_server": ".client.connection",
    "add_watch": ".spec_watch",
    "refuse_local_types": ".spec_watch",
    # for clients and servers with further calls, such as those of the control socket
    "CallHeader": ".wire.rpc",
    "Calls": ".client.connection",
    "Reader": ".wire.xdr",
    "Session": ".server.session",
    "old_text": ".wire.codecs",
    "reason_of": ".client.handshake",
}

__all__ = [
    "CallHeader",
    "Calls",
    "Client",
    "Reader",
    "Server",
    "Session",
    "SpecWatch",
    "add_watch",
    "fetch_spec",
    "found_no_server",
    "old_text",
    "reason_of",
    "refuse_local_types",
]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
        return getattr(import_module(_HOMES[name], __name__), name)
