"""cluster/unify: present the files of many children as one tree.

Terms used in this package:

- member: a child, or the namespace.
- namespace entry: the empty placeholder that the namespace keeps for each file, under the same name and gfid.
- data child: the child that stores a file's data.
- location record: an xattr on the namespace entry with the data child's disk id and the file's size and mtime.
- intent: a write-ahead record of a multi-step operation.
- backlog (`BacklogEntry`): the operations that a child missed, to be replayed later.
- orphan: an object on a child that the namespace does not list.
- quarantined: up, but not used, for example because the wrong disk is mounted.
- offline: down or quarantined.
- exclusive access (`Members.is_exclusive`): every change to the members goes through this unify.
- generation number: an on-disk counter that detects a rolled-back member.
- epoch (`Members.epoch`): an in-memory counter that invalidates what is cached about the members.

Modules, in reading order:

    unify          the translator: fops, options and up/down state
    members        member state, and the cache of object locations
    ondisk         internal xattr keys, reserved root entries and the intent journal
    locate         finds the data child of a file and routes fops to it, also during migration
    attrs          merges the members' replies; ACLs
    file_ops       data, xattr, lock and attribute fops
    readdir        directory listings
    entry_ops      create, link, unlink, mkdir, rmdir and rename, and the order of their steps
    scheduler      placement of new files
    overflow       moves a file that has outgrown its disk
    intents        write-ahead records and entry locks
    transaction    runs entry operations, and recovers them after a failed step or a client crash
    leases         placement leases, which keep cached locations valid
    backlog        location records, and the operations that offline children missed
    membership     disk ids, and verification of the members before they are used
    generation     generation numbers, which detect a rolled-back member
    dir_heal       repairs missing and misplaced directories
    mirrors        what the unify asks of the mirrors above and below it
    under_afr      support for an afr above the unify
    problems       quarantine causes, and every problem that `status` shows, with its remedies
    admin          the control protocols: status, heal, check, accept, forget, drain and balance
    maintenance/   operator tasks: check, adopt, migrate, drain and balance
"""

from .unify import Unify

__all__ = ["Unify"]
