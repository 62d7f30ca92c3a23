"""cluster/distribute: each file on one child, found by the hash of its name. To be read in this order:

    distribute           every fop, the options, and when a distribute is up
    name_hash            the hash of a name
    layouts              which child has which hashes, in one directory
    link_files           how a file is found that is elsewhere, or on the move
    children             which are up, and what is known of objects
    room                 how large and how full they are

how objects are found
    finding              what stands at a name, and on which child
    along_a_way          a whole path at once
    copies, directories  a directory is on all children
    mending              copies of a directory that are missing, or differ
    half_renamed         a directory with two names
    hidden_files         a name with two files

how they are used
    using                a call follows a file that moves
    inner_locks          a lock is given back where it was taken
    everywhere           attributes of directories
    listing              the names of all children

how names change
    names, moving        make and remove them; rename
    linking              link files are made and removed
    emptiness            which directories can be removed
    locking              the locks that GlusterFS's clients take, too
"""

from .distribute import Distribute

__all__ = ["Distribute"]
