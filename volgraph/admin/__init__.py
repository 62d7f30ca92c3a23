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

from .heal import OldNames, Progress, add_those_that_came_back, heal, names_only_on
from .membership import accept, children_of_mirrors, children_of_unifies, decisions, eject, forget, without_self_heal
from .pools import balance, drain, look_over, not_entered, undo_drain
from .report import (
    explained,
    kept_out,
    latest_change,
    mirrors_up,
    narrowed,
    pending,
    require_path,
    versions_kept,
    waiting,
    with_paths,
)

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
