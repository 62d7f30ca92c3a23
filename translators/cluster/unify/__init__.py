"""cluster/unify: present the files of many children as one tree.

Terms used in this package:

- member: a child, or the namespace.
- namespace entry: the empty placeholder that the namespace keeps for each file, under the same name and gfid.
- holder: the child that stores a file's data.
- label: an xattr on the namespace entry with the holder's disk id and the file's size and mtime.
- intent: a write-ahead record of a multi-step operation.
- backlog (`Debt`): the operations that a child missed, to be replayed later.
- orphan (`stray`): an object on a child that the namespace does not list.
- quarantined (`kept_out`): up, but not used, for example because the wrong disk is mounted.
- offline (`away`): down or quarantined.
- exclusive access (`Members.is_alone`): every change to the members goes through this unify.
- generation number (`milestone`): an on-disk counter that detects a rolled-back member.
- epoch (`Members.generation`): an in-memory counter that invalidates what is cached about the members.

Modules, in reading order:

    unify                the translator: fops, options and up/down state
    members              member state, and the cache of object locations
    dead_disks           treats a disk that has just failed as offline
    own_keys             internal xattr keys
    one_place            fops that a single member serves: data, xattrs, locks
    using                routes those fops, also during migration
    holders              finds the holder of a file
    glancing             synchronous path resolution
    verdict              pure functions that combine the members' replies
    attributes, listing  fops that merge the replies of the namespace and a holder
    access_lists         ACLs, stored on the holder and in the namespace

Entry operations:

    names                link, unlink, mkdir and rmdir, and the order of their steps
    new_files            file creation
    at_once              synchronous fast path for create and flush
    schedulers, policies placement of new files
    strays               renames orphans that block a name
    moving               rename
    locking, transaction entry locks, and retry after meeting an intent
    own_locks            in-process entry locks for exclusive access
    intents, journal     write-ahead records
    hidden               reserved entries in the roots
    finishing            recovery after a failed step or a client crash

Online migration:

    leases               placement leases, which keep cached locations valid
    relocating, copying  migration of one file
    emptying, moved      `volgraph drain` and `volgraph balance`, and their progress
    rescuing             drain of a read-only disk
    mirrors_below        checks on a mirror child before an irreversible step

Offline children:

    labels               the holder, size and mtime of each file
    debts                writes the backlog
    paying               replays the backlog

Replaced members, and repair:

    looking              verifies the members before entries are read or changed
    known_disks          disk ids, which tell an empty mount point from a disk
    milestones           generation numbers, which detect a rolled-back member
    mirror_copies        rejects replicas of a mirror that are used as plain disks
    twins                keeps the id of a disk that becomes a replica of a mirror
    lost_namespace       rejects an empty namespace
    directory_heal       recreates missing directories
    looking_over         `volgraph heal`: compares the namespace with the children
    misplaced_directories  moves directories that a child has at an old path
    found_by_fsck        finds objects that fsck moved to lost+found
    adopting             adds orphans to the namespace
    saved_anew           adopts files that were replaced out of band
    decided_below        adopts the file chosen in a conflict on a mirror child

Support for an afr above the unify:

    missed               the journal of changes that other replicas missed
    suspicion            reports members that may have lost data in a power failure
"""

from .unify import Unify

__all__ = ["Unify"]
