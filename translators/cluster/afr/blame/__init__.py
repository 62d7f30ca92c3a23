"""The blame rules: a quorum applies a change, and blames the replicas that missed it.

`docs/design/replication.md` and `docs/design/healing.md` have the rules. Modules and packages, in reading order:

    fops           the fops
    rules          the result of a fop, blame and heal direction, as pure functions
    txn            write transactions
    inspection     which copies of an object are good
    tombstones     objects that are left only on replicas that missed their removal
    read           lookups, listings and reads from a good replica
    journal        the entries that a replica missed, and their pre-images
    reconcile      which object belongs at a name when replicas differ
    heal           self-heal
    reconfigure    accepting and removing replicas
    admin          a requested heal, and the checks before a removal
    state          the state that these share
    protocol       the implementation of `ReplicationProtocol`
"""
