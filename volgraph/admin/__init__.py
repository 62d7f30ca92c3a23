"""Administration of a running graph: health, heals and membership changes.

health      the verdict on a status tree, with suggested next steps
report      pending heals and the versions of each conflict
heal        healing every mirror (`cluster/afr`) of a graph
subtrees    healing the mirrors behind servers
membership  operator decisions: resolve conflicts; accept, forget or eject a replica
pools       pools such as `cluster/unify`: consistency checks, drain and balance
"""

from .heal import (
    OldDiskEntries,
    Progress,
    add_restored_entries,
    entries_only_on,
    heal,
    parse_resolution,
    without_self_heal,
)
from .membership import accept, children_of_mirrors, children_of_unifies, eject, forget
from .pools import balance, drain, look_over, undo_drain, unknown_to_unify
from .report import (
    latest_change,
    mirrors_up,
    narrowed,
    pending,
    with_paths,
)

__all__ = [
    "OldDiskEntries",
    "Progress",
    "accept",
    "add_restored_entries",
    "balance",
    "children_of_mirrors",
    "children_of_unifies",
    "drain",
    "eject",
    "entries_only_on",
    "forget",
    "heal",
    "latest_change",
    "look_over",
    "mirrors_up",
    "narrowed",
    "parse_resolution",
    "pending",
    "undo_drain",
    "unknown_to_unify",
    "with_paths",
    "without_self_heal",
]
