"""Bricks: the leaf translators that store files.

`posix` stores them in a directory of a file system, and `memory` in memory, for tests. Both behave the same way,
because they share these modules:

    base            the base class, which owns the lock table; validation of fop arguments
    locks           inodelk, entrylk and fcntl locks
    permissions     permission checks and POSIX ACLs
    changelog       xattrop arithmetic, the heal indexes and baselines
    missed_changes  the journal of changes that other replicas missed, by name
    drift           stamps that reveal out-of-band edits
    strict          what a strict mirror needs from a brick

`fd_locks` tracks fcntl locks on the client side, for protocol/client and cluster/afr. `direct_copy` is
an optional interface of bricks that speeds up heals.
"""
