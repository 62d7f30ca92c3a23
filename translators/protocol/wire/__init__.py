"""The messages of the GlusterFS 4.x protocol: values to bytes, and back. No socket, clock or task here.

To be read in this order:

    table         the file operations: one row for each, with the fields of its request and its reply
    procedures    a row, compiled: the arguments of a fop to bytes, and back
    layout        how the fields of a row are packed in few steps
    kinds         the kinds of field: numbers, names, flags, locks

    records       how messages are marked off in a stream
    rpc           their headers: the program, the caller, and whether the call was carried out
    chain         several file operations in one message, between clients and servers of volgraph
    glances       what stands at several paths, between the same
    handshake     the messages that are no file operations: attach, ping, fetch a spec, callbacks

    xdr           the encoding below all of them
    dicts         dictionaries: xdata and xattrs
    iatt          attributes
    listing       directory listings
"""
