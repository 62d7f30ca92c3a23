"""What both replication protocols share.

Start here:

    protocol       the interface that each protocol implements
    mode           which protocol a mirror follows, and the options that derive from that
    assembly       construction, child events and operator commands
    replica_set    the state that all components share; read replica selection
    query          asking the replicas: found, absent or unknown

Replicas:

    members        the record and the state machine of each replica
    replicas       the online replicas, cached object state, suspect replicas, clock skew
    fencing        fencing of stragglers
    tiebreaker     the interface to the tie-breaker of a strict pair
    membership     which disks belong, and which of them may serve
    resizing       the states through which a strict mirror adds or removes a replica
    quorum         quorum and readable copies, as pure functions

What a brick stores:

    superblock     the records on its root
    changelog      pending counters and dirty flags, and their keys
    journal        the pages of its change journal
    listing        its directories
    scan           its heal indices, tree walks and gfid-to-path search

Services:

    lock_types     inode, entry and fcntl locks
    locks          locks on all replicas, and open fds
    unsynced       writes that no fsync has covered, and whether they were lost
    features       the mirror's `Features`
    absence        lookups of free names under a directory's eager lock
    lazy_close     closes that do not wait for the unlock; batched releases
    heal           the heal service and its log, comparison and conflict copies
    trigger        polling for what other clients have left unhealed

For the operator:

    options        the options; per-file replica counts
    settings       their validation, and the flattening of trees
    policy         the policies that choose between versions
    status         problems and remedies
    report         wording and errors in heal reports
    admin          the control protocols
"""
