"""What translators need from their environment.

futures       the awaitables that fops return
tasks         the background tasks of a graph
concurrency   bounded concurrency, for jobs that handle many objects or blocks
running       changes in progress, which locks must outlast
stalls        holding calls back after the process was suspended
log_queue     keeping log handlers off the event loop of a blocking volume
seams         the clock, randomness, the thread pool and the network, replaceable in simulations
syscalls      the system calls of bricks
markers       the records that the processes of a host share, in files or in memory
tickets       the single-use votes that decide which replica of a pair may serve alone
brick_record  the directories that have been bricks of a saved spec
local_files   a client's files on its own host: the runtime and state directories, locked files
local_names   which names a copy may give to local files
linux_errnos  the errnos of the wire
processes     whether another process is stopped
mounts        queries of the mount table
"""
