"""Encoding and decoding of GlusterFS 4.x protocol messages. This package uses no sockets, clocks or tasks.

Modules, in reading order:

    procedures    one row per fop, and the codecs that are compiled from the rows
    fields        the field types, and the code generation that packs them
    codecs        file attributes and dictionaries
    rpc           RPC headers: program, credentials and accept status
    handshake     the messages other than fops: attach, ping, spec fetch, callbacks
    extensions    volgraph's extensions: compound requests, batched path resolution, path hints
    xdr           the underlying XDR encoding, and message framing
"""
