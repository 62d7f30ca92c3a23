"""cluster/distribute: store each file on one child, chosen by the hash of its name.

Terms used in this package:

- hashed child: the child whose range in the parent directory's layout contains the hash of a name.
- link file: an empty file on the hashed child that points to the child with the data.
- copy of a directory: its instance on one child. Every directory exists on all children.
- MDS child (`mds`): the child whose copy of a directory is authoritative for attributes and locks.
- migration: GlusterFS's rebalance moving a file to another child. This translator follows it, but never starts one.

Modules, in reading order:

    distribute    the translator: fops, options and up/down state
    layout        hash ranges, the name hash, free space, and the encoding of link files
    members       child state, the per-object cache, and the copies of a directory
    lookup        finds the object at a name; maintains link files and resolves name collisions
    dir_heal      looks up and heals directories, and recovers interrupted renames
    file_ops      routes fops to a file, following migrations
    dir_ops       directory attributes
    readdir       merges the children's listings
    entry_ops     create, remove and rename
    locks         the locks that are shared with GlusterFS clients, and the inode locks of callers
    admin         what `volgraph heal` does across the children
"""

from .admin import link_file_target
from .distribute import Distribute

__all__ = ["Distribute", "link_file_target"]
