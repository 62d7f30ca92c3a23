"""Record formats and helpers that several translators share.

baseline         the state of a file when its replicas were last known to be equal
descriptors      the process's reserve of file descriptors
disk_list        the disk ids and the disk list of a pool
encryption       the format of encrypted contents, and its keys
gfid_set         a compact set of gfids
missed_changes   the journal of changes that a replica missed
mountpoints      diagnosis of missing directories and unmounted disks
parking          what a strict mirror needs from a brick
protocol_number  the number by which releases that must not mix refuse each other
terms            the term of a copy, and the conditions of a read without a lock
watches          polls for the changed ranges of a file
cluster          helpers for afr, unify and distribute
"""
