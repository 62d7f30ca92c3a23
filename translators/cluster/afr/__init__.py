"""cluster/afr: synchronous replication with quorum and self-heal.

Modules, in reading order:

    afr            the fop table
    options        the options and their validation; per-file replica counts
    replica_set    state and interfaces shared by all components; read replica selection
    replicas       the online replicas, cached object state, suspect replicas, clock skew
    assembly       construction, child events and operator commands
    changelog      on-disk pending counters and dirty flags, and their keys
    journal        the change journal: missed entries and their pre-images
    superblock     the records on each brick root
    quorum         quorum, blame and heal direction, as pure functions
    listing        directory listings of one replica
    scan           heal indices and gfid-to-path search
    status         problems and remedies for the operator
    report         the result of a heal

Packages:

    membership     which replicas may serve
    txn            write transactions
    locks          locks on all replicas, and open fds
    read           lookups, listings and reads from a good replica
    reconcile      which version is right when replicas differ
    heal           self-heal
    strict         the protocol of `strict-writes`, in place of txn, read, reconcile and most of heal
"""

from volgraph.graph.healing import HealItem, HealReport

from .afr import Afr
from .conversion import HEAL_FIRST, Converter, mirrors_of_bricks
from .mirror.scan import blamed_replicas
from .mirror.superblock import mirror_labels

__all__ = [
    "HEAL_FIRST",
    "Afr",
    "Converter",
    "HealItem",
    "HealReport",
    "blamed_replicas",
    "mirror_labels",
    "mirrors_of_bricks",
]
