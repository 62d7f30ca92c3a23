"""protocol/client and protocol/server: access to a volume in another process over the GlusterFS 4.x protocol.

Modules, in reading order:

    wire/             message encoding, without I/O; `wire.procedures` lists the fops
    client/           protocol/client, which sends each fop to a server
    server/           protocol/server, which executes the fops that its clients send
    auth              access rules for attaching to a volume, and TLS configuration
    gluster_compat    translates heal-related requests for GlusterFS peers and nested mirrors
    spec_watch        protocol/spec-watch, which switches to a volume's new spec when glusterd changes it
"""
