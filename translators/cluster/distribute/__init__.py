"""cluster/distribute: store each file on one child, chosen by the hash of its name.

Terms used in this package:

- hashed child: the child whose range in the parent directory's layout contains the hash of a name.
- link file: an empty file on the hashed child that points to the child with the data.
- copy of a directory: its instance on one child. Every directory exists on all children.
- MDS child (`counts`): the child whose copy of a directory is authoritative for attributes and locks.
- migration: GlusterFS's rebalance moving a file to another child. This translator follows it, but never starts one.

Modules, in reading order:

    distribute           the translator: fops, options and up/down state
    name_hash            the hash of a name
    layouts              the hash range of each child, per directory
    link_files           how link files and migrating files are encoded
    children             child state, and the per-object cache
    room                 size and free space of the children

Lookup:

    finding              finds the object at a name, and its child
    along_a_way          looks up a whole path in one round trip
    copies, directories  combine the copies of a directory
    mending              heals missing or differing copies of a directory
    half_renamed         recovers an interrupted directory rename
    hidden_files         resolves different files with one name

Access:

    using                routes fops to a file, following migrations
    inner_locks          releases each inode lock on the child that granted it
    everywhere           directory attributes
    listing              merges the children's listings

Entry operations:

    names, moving        create and remove; rename
    linking              creates and removes link files
    emptiness            checks that a directory is empty
    locking              the locks that are shared with GlusterFS clients
"""

from .distribute import Distribute

__all__ = ["Distribute"]
