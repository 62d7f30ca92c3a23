"""Sharing one local volume between several processes.

The first process to open the volume owns its bricks and listens on a control socket (the "door") beside each one. A
later process finds the bricks locked, connects to that socket, and becomes a client of the owner's volume, with the
permissions of its own user.

    taking          acquire the bricks at startup, or attach to their owner
    description     fingerprints that show whether two processes have the same volume
                    (`plugin_code` and `plugin_settings` for third-party classes)
    door            the owner's control sockets
    attached        the client node, which replaces the whole graph
    outliving       failover: calls wait for the next owner
    next_owner      starting a successor, `volgraph keep`
    owners_volume   control requests of an attached process: status, heal and so on
    asking          the RPC client for those requests
    answers         the owner's handlers for them
    report_json     JSON encoding of heal and migration reports
"""

from .remote_admin import owner_of, state_of

__all__ = ["owner_of", "state_of"]
