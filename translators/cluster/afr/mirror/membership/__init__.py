"""Membership: which replicas may serve, given wrong or rolled-back disks, stragglers and unclean shutdowns.

Modules:

    state          the record and the state machine of each replica; start here
    admission      the rules that decide which disks belong, as pure functions
    mode           agreement between the spec and the stored mode, `strict-writes` or default
    monitor        probes each child's superblock and applies that decision
    generations    generation numbers, which detect rolled-back replicas
    outdated       the resync marker, and the files on a disk with an earlier state
    clients        coordination with other clients of the same servers
    fencing        fencing of stragglers
    reconfigure    accepting and removing replicas
"""
