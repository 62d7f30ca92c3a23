"""cluster/unify: the files of many children in one tree. To be read in this order:

    unify                every fop, the options, and when a unify is up
    members              the namespace and the children: which are up, and which answers for an object
    dead_disks           a disk that has just died counts as away at once
    own_keys             the extended attributes that a unify keeps for itself
    one_place            the fops that one member answers alone: contents, xattrs, locks
    using                how such a fop finds the member, also while files move
    holders              which child holds a file
    glancing             what stands at a path, told at once
    verdict              what the answers of several members mean, as pure functions
    attributes, listing  the fops that join the answers of the namespace and a holder
    access_lists         access control lists: on the holder and in the namespace

how names change
    names                make and remove them: the order of the steps
    new_files            the steps of a new file
    at_once              the same steps, and those of a flush, where no member waits
    schedulers, policies which child gets a new file
    strays               what is in the way on a child is renamed
    moving               rename
    locking, transaction the locks around the steps, and what happens where two clients meet
    own_locks            the same locks, where one program has the disks to itself
    intents, journal     what is written down before the first step
    hidden               what the namespace has for that, and callers do not see
    finishing            how a change is completed after a step failed, or its client died

how files move to another disk while programs use them
    leases               what clients know of places counts only while they hold a lease
    relocating, copying  one file moves
    emptying, moved      `volgraph drain` and `volgraph balance`, and how far they are
    rescuing             the drain of a disk that can only be read
    mirrors_below        what a child that is a mirror is asked before a step that cannot be taken back

when a child is away
    labels               which disk has a file, and how long it is
    debts                what a child has missed is written down
    paying               and done when the child is back

when a child or the namespace was replaced
    looking              the disks are looked at before names are read or changed
    known_disks          each child is known by an id: an empty mount point is a disk that is away
    milestones           a disk or a namespace that is an older state of itself is not used
    mirror_copies        nor is a second copy of one mirror
    twins                a disk that becomes a copy of a mirror keeps its id
    lost_namespace       an empty namespace is refused
    directory_heal       directories are made again where they are missing
    looking_over         `volgraph heal` compares the namespace with the children
    misplaced_directories  and moves directories that a child has under an old path
    found_by_fsck        and those that fsck has put into lost+found
    adopting             what only a child has is entered into the namespace
    saved_anew           and so is a file that a person has saved anew on its disk
    decided_below        and one that a person has chosen in a mirror below

what an afr above a unify asks for
    missed               the record of what other copies missed
    suspicion            whether a node has lost its power, and perhaps data
"""

from .unify import Unify

__all__ = ["Unify"]
