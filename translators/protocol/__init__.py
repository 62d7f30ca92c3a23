"""protocol/client and protocol/server: access to a volume in another process over the GlusterFS 4.x protocol.

Suggested reading order:

    wire/                message encoding, without I/O; `wire/table.py` lists the fops

The client sends each fop to a server:

    client               the fops, and the reconnect loop
    attach               connection setup: connect, query the port map, attach to a volume
    calls                one connection: in-flight calls and their timeouts
    opened               the fds open on the server, which are reopened after a reconnect
    lock_owners          the lock owner that is sent to the server
    forwarded_locks      locks taken on behalf of the clients that this graph serves

The server executes the fops that its clients send:

    server               listens and admits clients
    auth                 access rules for attaching to a volume
    session              one connection: handshake, flow control, callbacks
    serving              one call: decode the request, run the fop, encode the reply
    served_chain         compound requests
    served_glances       batched path resolution
    served_fds           the fd table of one client

Adapters for GlusterFS peers and for stacked mirrors:

    glusterfs_healers    fops to which GlusterFS healers give a special meaning
    appending            appends on GlusterFS bricks, which need an fd opened with O_APPEND
    shared_lookups       path lookups on GlusterFS bricks, one per component
    bricks_keys          the internal xattrs that GlusterFS bricks expose through fgetxattr
    changed_names        the directory entries that a replica missed
    mirror_keys          a GlusterFS volume as one replica of a mirror
    nested_mirrors       a served mirror as one replica of a client's mirror
"""
