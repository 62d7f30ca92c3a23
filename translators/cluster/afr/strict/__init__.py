"""The strict protocol: every acknowledged change is on a majority. `docs/design/strict-writes.md` has the rules.

Modules, in reading order:

    fops             the fops
    rules            the decisions, as pure functions
    silence          fencing of silent replicas, for `laggard-timeout`
    holds            the lock, dirty flag and terms of one object
    series           when calls in quick succession keep a hold
    transaction      changes under several holds; this client's table of holds
    recovery         making copies equal before they are used; unfinished moves
    changes          the outcome of a change that has lost its majority
    unstorable       entries that the file system of one replica refuses
    copying          comparing and overwriting one copy
    slices           healing and scrubbing an object beside its writers
    block_slices     that for the data of a file
    name_slices      that for the entries of a directory
    reads            reads of one object
    steady           reads by the sole owner of the bricks
    lookups          lookups of names and paths
    listings         pages of a directory, and the attributes of their entries
    names            changes to directory entries
    sweep            destroying parked objects
    batches          healing small files together
    screening        finding small objects healthy without a lock
    survey           what an object needs from the healer
    heal_run         the order and the results of one heal
    healer           heals and scrubs of the volume
    conflict_record  the list of conflicts on each root
    conflicts        choosing a source where terms do not decide
    tiebreaker       letting one replica of a pair serve alone
    reconfigure      replacing, adding and removing a replica
    protocol         the implementation of `ReplicationProtocol`
"""
