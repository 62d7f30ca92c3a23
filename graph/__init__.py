"""The graph: translators, their fops, and how they are linked, started and stopped.

To be read in this order:

    fops, translator            the fop table; a node, which has these fops, and the events between nodes
    types, replies, errors      the arguments, results and errors of fops
    futures, tasks, answers     how a reply is awaited, and how one fop is wound to many children
    chains                      several fops for one child in one message
    options, capabilities       what a type declares of itself
    class_mistakes              what a type must not declare
    misspelt_fops               a method that was meant as a fop
    missing_replies             a fop whose author forgot a `return`, an `await` or an `async`, or gave a wrong type
    faults                      a bug in a translator, in words that name its class
    stray_locks                 a lock that such a bug would leave behind
    origins                     which classes are plugins, and the text that they were made from
    built_in, registry          the class of each type name
    link, checks, graph         from a spec to nodes that are started and stopped together
    branch                      a part of a graph that can be taken out while the rest goes on
    seams                       time, randomness, disk and network: a graph reaches them only here
    disk, pool, network, sockets, trio_sockets, keepalive   the seams in production
    ways                        a whole path in one lookup
    glances                     what stands at several paths, if nothing is unusual
    disk_clocks                 how far the clocks of the disks below a node differ
    keys, missed                xdata keys that several translators use; the record of changes that a copy missed
    hearing                     what a client hears of the changes of others
    inodes                      the state that a translator keeps for each object
    render                      pictures of a graph
    lazy_attrs, first_objects   classes of plain fields, which cost little to import
"""

import errno
import sys

# Everything that opens a volume imports this package first. The modules below need Linux's errnos and system calls.
if sys.platform not in ("linux", "android") or not hasattr(errno, "EUCLEAN"):
    raise OSError(errno.ENOSYS, "volgraph requires Linux")

from .errors import ProtocolError, fail, is_outcome_unknown, outcome_unknown
from .fanout import Answers, Fop, Outcome, fan_out, wind
from .fops import FOPS, FopKind, fop
from .graph import Graph, children_first, copies_below
from .helpers import Inodes
from .link import all_capabilities, all_that_is_wrong, link
from .options import Option, Share, option, options_of
from .registry import Types, load_class
from .replies import (
    Acknowledged,
    Attributes,
    Changed,
    Checksums,
    Copied,
    Data,
    Entries,
    Entry,
    Locked,
    LookedUp,
    Made,
    Removed,
    Renamed,
    Sought,
    Space,
    Target,
    Volfile,
    Written,
    Xattrs,
)
from .runtime.futures import ReadyReply, ReplyFuture
from .runtime.seams import Seams
from .runtime.tasks import started
from .translator import (
    EVERYTHING,
    Capability,
    ChangesWanted,
    ChildChanged,
    ChildDown,
    ChildUp,
    Contention,
    Event,
    ObjectsChanged,
    ParentDown,
    ParentUp,
    State,
    Translator,
)
from .types import (
    NOW_NS,
    NULL_GFID,
    ROOT_GFID,
    ROOT_LOC,
    SEEK_DATA,
    SEEK_HOLE,
    Buffer,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Iatt,
    Loc,
    LockCommand,
    LockType,
    NewAttributes,
    Stat,
    XattropKind,
    Xdata,
)

# Older names of the same, for programs that use them.
Coming = ReplyFuture
Done = ReadyReply
in_doubt = outcome_unknown
is_in_doubt = is_outcome_unknown

__all__ = [
    "EVERYTHING",
    "FOPS",
    "NOW_NS",
    "NULL_GFID",
    "ROOT_GFID",
    "ROOT_LOC",
    "SEEK_DATA",
    "SEEK_HOLE",
    "Acknowledged",
    "Answers",
    "Attributes",
    "Buffer",
    "Call",
    "Capability",
    "Changed",
    "ChangesWanted",
    "Checksums",
    "ChildChanged",
    "ChildDown",
    "ChildUp",
    "Coming",
    "Contention",
    "Copied",
    "Data",
    "Done",
    "Entries",
    "Entry",
    "EntryLockCommand",
    "Event",
    "Fd",
    "Flock",
    "Fop",
    "FopKind",
    "Gfid",
    "Graph",
    "Iatt",
    "Inodes",
    "Loc",
    "LockCommand",
    "LockType",
    "Locked",
    "LookedUp",
    "Made",
    "NewAttributes",
    "ObjectsChanged",
    "Option",
    "Outcome",
    "ParentDown",
    "ParentUp",
    "ProtocolError",
    "ReadyReply",
    "Removed",
    "Renamed",
    "ReplyFuture",
    "Seams",
    "Share",
    "Sought",
    "Space",
    "Stat",
    "State",
    "Target",
    "Translator",
    "Types",
    "Volfile",
    "Written",
    "XattropKind",
    "Xattrs",
    "Xdata",
    "all_capabilities",
    "all_that_is_wrong",
    "children_first",
    "copies_below",
    "fail",
    "fan_out",
    "fop",
    "in_doubt",
    "is_in_doubt",
    "is_outcome_unknown",
    "link",
    "load_class",
    "option",
    "options_of",
    "outcome_unknown",
    "started",
    "wind",
]
