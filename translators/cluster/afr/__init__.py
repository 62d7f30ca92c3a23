"""cluster/afr: synchronous replication with quorum and self-heal.

    afr            the translator: it chooses a protocol, and passes each fop to it
    mirror         what both protocols share, and the interface that they implement
    default        the default protocol: blame, and heals that merge histories
    strict         the protocol of `strict-writes`: terms, and every change on a majority
    conversion     switching a volume from one protocol to the other

Neither protocol imports the other, and the mirror imports neither.
"""

from volgraph.graph.healing import HealItem, HealReport

from .afr import Afr
from .mirror.options import STRICT_REPLICAS_MIN, recommended_options
from .mirror.scan import blamed_replicas
from .mirror.superblock import mirror_labels
lazy from .conversion import HEAL_FIRST, Converter, have_equal_roots, mirrors_of_bricks

__all__ = [
    "HEAL_FIRST",
    "STRICT_REPLICAS_MIN",
    "Afr",
    "Converter",
    "HealItem",
    "HealReport",
    "blamed_replicas",
    "have_equal_roots",
    "mirror_labels",
    "mirrors_of_bricks",
    "recommended_options",
]
