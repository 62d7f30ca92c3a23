"""protocol/client and protocol/server: access to a volume in another process over the GlusterFS 4.x protocol.

Modules, in reading order:

    wire/             message encoding, without I/O; `wire.procedures` lists the fops
    client/           protocol/client, which sends each fop to a server
    server/           protocol/server, which executes the fops that its clients send
    payloads          sends data once for several connections to the same server
    direct            a client and a server for simulations, which skip the encoding of most calls
    auth              access rules for attaching to a volume, and TLS configuration
    certificates      the TLS files as one secret, and warnings before they expire
    gluster_compat    translates heal-related requests for GlusterFS peers and nested mirrors
    spec_watch        protocol/spec-watch, which switches to a volume's new spec when glusterd changes it

Other packages import only the names below, which are lazy, so that a client does not load the server.
To manage a node, use the protocols `Remote` and `Listening` of `volgraph.graph.admin`.
"""

lazy from .client.client import Client
lazy from .client.connection import Calls, found_no_server, never_ran, parse_endpoints
lazy from .client.fds import ONE_TIME_FLAGS, REOPENING
lazy from .client.handshake import fetch_spec, reason_of
lazy from .direct import DirectClient, DirectServer
lazy from .server.server import Server
lazy from .server.session import Session
lazy from .spec_watch import SpecWatch, add_watch, refuse_local_types
lazy from .wire.codecs import old_text
lazy from .wire.rpc import CallHeader
lazy from .wire.xdr import Reader

__all__ = [
    "ONE_TIME_FLAGS",
    "REOPENING",
    "CallHeader",
    "Calls",
    "Client",
    "DirectClient",
    "DirectServer",
    "Reader",
    "Server",
    "Session",
    "SpecWatch",
    "add_watch",
    "fetch_spec",
    "found_no_server",
    "never_ran",
    "old_text",
    "parse_endpoints",
    "reason_of",
    "refuse_local_types",
]
