"""Bricks: the leaf translators that store files.

`posix` stores them in a directory of a file system, and `memory` in memory, for tests. Both behave the same way,
because they share these modules:

    leaf                                        the base class, which owns the lock table
    lock_table, lock_queue, lock_requests       inodelk, entrylk and fcntl locks
    fd_locks                                    client-side tracking of fcntl locks, for protocol/client and cluster/afr
    permission, acl                             permission checks
    xattrop, heal_index                         changelog counters, and the indexes of objects that need healing
    missed_record                               the journal of changes that other replicas missed, by name
    name_rules, ranges                          validation of names and numeric arguments
"""
