"""Encoding and decoding of GlusterFS 4.x protocol messages. This package uses no sockets, clocks or tasks.

Suggested reading order:

    table         one row per fop, with the fields of its request and reply
    procedures    a compiled row, which encodes and decodes a fop's arguments and reply
    layout        code generation that packs a row's fields in few steps
    kinds         the field types: numbers, names, flags, locks
    records       message framing in a byte stream
    rpc           RPC headers: program, credentials and accept status
    chain         compound requests (a volgraph extension)
    glances       batched path resolution (a volgraph extension)
    handshake     the messages other than fops: attach, ping, spec fetch, callbacks
    xdr           the underlying XDR encoding
    dicts         dictionaries: xdata and xattrs
    iatt          file attributes
    listing       directory listings
"""
