"""cluster/afr: synchronous replication with quorum and self-heal.

    afr            the translator: it chooses a protocol, and passes each fop to it
    mirror         what both protocols share, and the interface that they implement
    blame          the blame rules: pending counters, and heals that merge histories
    strict         the strict protocol: terms, and every change on a majority
    conversion     switching a volume from one protocol to the other
    forecast       the mode and the quorum that a mirror will have, before it starts

Neither protocol imports the other, and the mirror imports neither.
"""

from volgraph.graph.healing import HealItem, HealReport

from .afr import Afr
from .mirror.mode import Obstacle, Reason, obstacle_on, weakness
from .mirror.quorum import Quorum
from .mirror.scan import blamed_replicas
from .mirror.superblock import mirror_labels
lazy from .conversion import (
    HEAL_FIRST,
    Converter,
    as_stored,
    have_equal_roots,
    inner_mirrors,
    leaves_of,
    mirrors_of_bricks,
)
lazy from .forecast import Forecast, with_modes

__all__ = [
    "HEAL_FIRST",
    "Afr",
    "Converter",
    "Forecast",
    "HealItem",
    "HealReport",
    "Obstacle",
    "Quorum",
    "Reason",
    "as_stored",
    "blamed_replicas",
    "have_equal_roots",
    "inner_mirrors",
    "leaves_of",
    "mirror_labels",
    "mirrors_of_bricks",
    "obstacle_on",
    "weakness",
    "with_modes",
]
