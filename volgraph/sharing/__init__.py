"""Sharing one local volume between several processes, or several event loops of one.

The first process to open the volume owns its bricks and listens on a control socket beside each one. A later process
finds the bricks locked, connects to that socket, and becomes a client of the owner's volume, with the permissions of
its own user. So does another event loop in the owner's process.

    acquire               acquiring the bricks, or attaching to their owner
    owners                the owners in this process, and the waits for them that would deadlock
    successor             starting the next owner
    export                the spec of a stack of objects, for the next owner and for commands
    fingerprint, plugins  checking that two processes have the same volume
    address               where an owner listens
    control_socket        the owner's listeners
    server                the owner's server, for fops and control requests
    client                the client nodes that replace the whole graph, with failover between owners
    repeats               which calls are sent again after their owner has exited
    requests              the table of control requests
    rpc, remote_admin     sending one request; the `Admin` that does so for each call
"""
