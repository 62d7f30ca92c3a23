"""`volgraph mount`: a volume as a directory that every program can use, through Linux's FUSE.

To be read in this order:

    mount                   mounts a volume, and takes it away again
    usable_directory, mount_points, mount_calls, signs_of_life   what it needs for that
    background, users       what only the commands need
    health                  `volgraph status DIR`: the program that serves a mount tells how the volume is
    device                  reads what the kernel asks, and answers
    lingering               waits a moment for the next request
    kernel                  the layout of its messages
    requests                the function for each request
    names, attributes, files, directories, locks   these functions: they call the fops of the volume
    shared_memory           files that only one mount at a time may have open for writing
    outdated                what other clients change, the kernel forgets
    session, nodes, callers what they share: the volume, what the kernel knows of it, who calls
"""

CACHE_SECONDS = 1.0
"""For how long the kernel may use names and attributes without asking again, if the caller does not say."""
