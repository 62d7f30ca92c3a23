"""Write transactions: lock, pre-op, change, post-op with blame for replicas that missed it, and unlock.

Modules:

    runner         runs the phases, and completes them if the caller is cancelled
    participants   the role of each replica in a transaction, with its invariants
    transaction    the five phases, in `Transaction.phases`; start here
    change         one fop within a transaction, and its verdict
    eager_lock     transactions that stay open for further changes
    inode_write    data writes, metadata changes and xattrops
    dir_write      entry operations
    dir_sync       blame for a missed `fsyncdir`
"""
