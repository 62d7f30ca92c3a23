"""Sharing one local volume between several processes.

The first process to open the volume owns its bricks and listens on a control socket beside each one. A later process
finds the bricks locked, connects to that socket, and becomes a client of the owner's volume, with the permissions of
its own user.

    acquire               acquiring the bricks or attaching to their owner; starting a successor
    fingerprint, plugins  checking that two processes have the same volume
    control_socket        the owner's listeners
    rpc                   the RPC client and the JSON encoding of reports
    server                the owner's server and its handlers for control requests
    client                the client nodes that replace the whole graph, with failover between owners
    remote_admin          control requests of an attached process: status, heal and so on
"""

from .remote_admin import current_state, decisions_of, owner_of, state_of

__all__ = ["current_state", "decisions_of", "owner_of", "state_of"]
