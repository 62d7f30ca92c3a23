"""Membership: which replicas may serve, given wrong or rolled-back disks and unclean shutdowns.

It drives the state machine in `mirror.members`.

    naming         which stored mirror a spec means, whatever it calls it
    histories      other mirrors that were started on the same bricks
    admission      the rules that decide which disks belong, as pure functions
    markers        agreement between the mirror's mode and the one that its bricks store
    monitor        probes each child's superblock and applies that decision
    generations    generation numbers, which detect rolled-back replicas
    handover       the marks that a brick needs from its peers, in case it was reverted to a snapshot
    resync         the resync marker and the suspect flag
    last_use       when a replica was last in use
    clients        coordination with other clients of the same servers
    reconfigure    the shared steps of accepting and removing replicas
"""
