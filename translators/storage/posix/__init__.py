"""storage/posix: a brick on a local file system, in the format of GlusterFS.

`Posix` (posix.py) lists all fops, and holds the parts that do them. Each part says in its constructor what it needs.

    names                       finding, making, moving and removing names
    glancing                    what stands at a path, told at once
    contents, space             reading and writing; sizes, reserved space, holes
    attributes, xattrs          and the counters of replication, which are extended attributes
    listing, locking            directories; locks

    objects, open_files         what the parts share: the object of a loc or an fd, and open files
    xdata                       the answers to keys of xdata
    settings, life              the options; start, going down when the disk fails, coming up again, stop
    client_times                the times of GlusterFS's clients, on a brick that has them
    on_worker                   `io-mode worker`: each fop on a thread of the brick's own

They work on a `Brick` (brick.py): an open directory, in which objects are found by name and by gfid.

    opening, owner              opening a brick directory, and holding it
    owners_disk, copied_brick   root in a user's brick; a brick that was copied from another disk
    places, handles             where an object is, and the way there from its gfid
    watched_paths, move_watch   knows that a directory is still at its path
    moved_directories           finds directories again that a person has moved
    metadata, sidecar, times    what is kept of each object, on the file or in a database
    marks, disk_index           the objects that replication has to heal
    mark_changes                what a change of attributes means for these
    missed_record               the names that changed while another copy was away
    emptied                     a brick whose files were removed by hand
    making, trash               making objects, and removing directory trees, so that a crash does no harm
    stored_files                small files that a healer copies from one brick to another
    failed_calls                system calls that take effect although they report an error
    gathered_syncs              one sync of the disk for many files
    unsynced_handles, sweeping  what a power loss could lose, and repairs after a crash
    access_checks, owner_access the rights of callers, and of healers
    worker, health, mounts      disks that hang or fail
    unmounted                   disks that are not mounted
    reserve, spare_room         disks that are full
    read_only_disk              disks that cannot be written
    listed_names, buffers, lazy_replies     these save memory and time
"""

from .posix import Posix

__all__ = ["Posix"]
