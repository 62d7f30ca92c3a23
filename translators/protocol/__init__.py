"""protocol/client and protocol/server: a volume in another process, over the protocol of GlusterFS 4.x and later.

To be read in this order:

    wire/                the messages, without I/O: `wire/table.py` lists the file operations

the client: sends each fop to a server
    client               every fop; connects, and connects again
    attach               the way to a volume: connect, find the port, attach
    calls                one connection: calls on their way, and their time limits
    opened               the fds that are open at the server, and are opened again after a reconnect
    lock_owners          the lock owner that the server sees
    forwarded_locks      locks for clients that the client's own graph serves

the server: calls the fops that its clients send
    server               listens, and admits clients
    auth                 which clients may attach to a volume
    session              one connection: handshake, calls in their turn, callbacks
    serving              one call: from its bytes to the fop, and back to the reply
    served_chain         several calls in one message
    served_glances       what stands at several paths
    served_fds           the fds that a client has open

where GlusterFS or a stack of mirrors needs a translation
    glusterfs_healers    fops to which healers of GlusterFS give a meaning of their own
    appending            its bricks append only through an fd that was opened for it
    shared_lookups       its bricks get a lookup for each directory of a path
    bricks_keys          the xattrs of its bricks, which they show for an open file alone
    changed_names        which names of a directory a copy has missed
    mirror_keys          a GlusterFS volume that is one copy of a mirror
    nested_mirrors       a served mirror that is one copy of a client's own mirror
"""
