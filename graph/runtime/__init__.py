"""What translators need from their environment.

futures      the awaitables that fops return
tasks        the background tasks of a graph
concurrency  bounded concurrency, for jobs that handle many objects or blocks
seams        the clock, randomness, the thread pool and the network, replaceable in simulations
syscalls     the system calls of bricks
local_files  a client's files on its own host: the runtime directory, markers, fsync
processes    whether another process is stopped
mounts       queries of the mount table
"""
