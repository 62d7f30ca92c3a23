"""`volgraph mount`: exposes a volume as a directory through Linux FUSE.

Suggested reading order:

    mount                   mounts and unmounts a volume
    usable_directory, mount_points, mount_calls, signs_of_life   helpers for mounting
    background, users       helpers for the commands only
    health                  `volgraph status DIR`: the mount process reports the volume's health
    device                  reads the kernel's requests and writes the replies
    lingering               busy polling for the next request
    kernel                  the FUSE message layouts
    requests                the handler table
    names, attributes, files, directories, locks   the handlers, which call the volume's fops
    shared_memory           files that only one mount at a time may open for writing
    outdated                invalidation of the kernel's caches after changes by other clients
    session, nodes, callers shared state: the volume, the inode table and the callers' credentials
"""

CACHE_SECONDS = 1.0
"""Default time for which the kernel may cache directory entries and attributes."""
