"""The brick's half of the strict protocol. The mirror's half is `cluster.afr.strict`.

Both bricks use these modules, and the mirror imports the formats of its requests from them. In reading order:

    terms          the term of a copy, and the conditions of a read without a lock
    parking        the requests of a strict mirror: parking, durable xattrops, and the state of a copy
    mode           the marker of a strict mirror, and the stacks that can be its replicas
    marks          the copies that a power loss or a snapshot may have changed
    failed_syncs   the files whose sync has failed
    watches        a healer's polls for what has changed since it released its lock
    watch_table    the state behind those polls

A posix brick stores them with `parking`, `marks` and `failed_syncs` of `storage.posix.disk`.
"""
