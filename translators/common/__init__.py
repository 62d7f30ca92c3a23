"""Record formats and helpers that several translators share.

baseline         the state of a file when its replicas were last known to be equal
data_loss        what a volume knows about data that it may have lost
descriptors      the process's reserve of file descriptors
disk_list        the disk ids and the disk list of a pool
encryption       the format of encrypted contents, and its keys
gfid_set         a compact set of gfids
missed_changes   the journal of changes that a replica missed
mountpoints      diagnosis of missing directories and unmounted disks
nameless         files whose last name was removed out of band
protocol_number  the number by which releases that must not mix refuse each other
cluster          helpers for afr, unify and distribute
"""
