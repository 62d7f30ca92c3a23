"""storage/posix: a brick on a local file system, in GlusterFS's on-disk format.

`Posix` declares every fop and delegates it to a component. Each component takes its dependencies in its constructor.

    names                       lookup, creation, rename and removal of directory entries
    glancing                    fast path resolution
    contents, space             reads and writes; truncation, preallocation and holes
    attributes, xattrs          attributes and xattrs, including the changelog counters
    listing, locking            directory listings; locks
    objects, open_files         shared helpers: resolving a loc or an fd; the state of open files
    xdata                       replies to xdata requests
    settings, life              options; lifecycle (start, disk failure, recovery, stop)
    client_times                timestamps from GlusterFS clients, on a brick that stores them
    on_worker                   `io-mode worker`: every fop runs on the brick's worker thread

The components operate on a `Brick`: an open brick directory that resolves objects by name and by gfid.

    opening, owner              opening and locking a brick directory
    owners_disk, copied_brick   root using another user's brick; a brick copied from another disk
    places, handles             object locations, and the mapping from gfid to object
    watched_paths, move_watch   a cache of directory paths, invalidated by inotify
    moved_directories           the search for directories that were moved out of band
    metadata, sidecar, times    per-object metadata, in xattrs or in a database
    marks, disk_index           changelog counters and the heal index
    mark_changes                the effect of an xattr update on both
    missed_record               the journal of changes that other replicas missed
    emptied                     a brick whose contents were deleted out of band
    making, trash               crash-safe object creation and tree removal
    stored_files                direct brick-to-brick copies of small files, for the healer
    failed_calls                system calls that take effect but report an error
    gathered_syncs              batching of many fsyncs into one syncfs
    unsynced_handles, sweeping  durability of handles; crash recovery
    access_checks, owner_access permission checks; temporary permissions for healers
    worker, health, mounts      disks that hang or fail
    unmounted                   disks that are not mounted
    reserve, spare_room         full disks
    read_only_disk              read-only disks
    listed_names, buffers, lazy_replies     memory and CPU optimizations
"""

from .posix import Posix

__all__ = ["Posix"]
