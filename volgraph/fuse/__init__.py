"""`volgraph mount`: exposes a volume as a directory through Linux FUSE.

Suggested reading order:

    mount       mounts a volume, invalidates the kernel's caches, daemonizes
    mountpoint  the mount table, mount and unmount calls, validation of mount points
    channel     the request loop on `/dev/fuse`, and the handler table
    abi         the FUSE opcodes and message layouts
    session     the state that all requests share
    inodes      the inode table
    credentials the callers' users and groups
    groups      callers whose groups do not all reach the bricks
    entry_ops   handlers for directory entries and attributes
    readdir     handlers for open directories
    file_ops    handlers for open files and locks
    readahead   small files that are read together with their open
    retries     system calls that the kernel repeats after ESTALE
    siblings    batched revalidation of expired entries
    xattr_cache absent ACLs and labels, for `ls -l`
    nocto       cached absent names and listings, and deferred opens
    status      `volgraph status DIR`, and liveness sockets
    watchdog    the child process that disconnects a killed mount
"""

from volgraph.graph.host import require_linux

CACHE_SECONDS = 1.0
"""Default time for which the kernel may cache directory entries and attributes."""


def require_fuse() -> None:
    require_linux("a mount", "use volgraph ls, cat and cp, the Python API, or an fsspec URL")
