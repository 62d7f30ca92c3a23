"""Healing all mirrors (`cluster/afr`) of a graph.

- `rounds` heals, and `subtrees` asks servers to heal the mirrors behind them.
- `decisions` applies the operator's decisions.
- `reports` lists pending heals, with the versions of each conflict from `conflicts`.
- `copies` reads replicas individually.
- `came_back` lists the entries that an old disk restores.
- `mirrored_pools` lets a mirror restore files that a pool has lost.
- `ejecting` releases a disk.
- `distributed` handles what the mirrors below a distribute cannot see.
"""

from .came_back import OldNames, add_those_that_came_back, names_only_on
from .copies import latest_change, require_path
from .decisions import accept, children_of_mirrors, children_of_unifies, decisions, forget, without_self_heal
from .ejecting import eject
from .moves import balance, drain, undo_drain
from .reports import explained, kept_out, mirrors_up, narrowed, pending, versions_kept, waiting, with_paths
from .rounds import Progress, heal
from .unified import look_over, not_entered

__all__ = [
    "OldNames",
    "Progress",
    "accept",
    "add_those_that_came_back",
    "balance",
    "children_of_mirrors",
    "children_of_unifies",
    "decisions",
    "drain",
    "eject",
    "explained",
    "forget",
    "heal",
    "kept_out",
    "latest_change",
    "look_over",
    "mirrors_up",
    "names_only_on",
    "narrowed",
    "not_entered",
    "pending",
    "require_path",
    "undo_drain",
    "versions_kept",
    "waiting",
    "with_paths",
    "without_self_heal",
]
