"""Administration of a running graph, through the protocols of `volgraph.graph.admin` alone.

interface    `Admin`: what the commands can do
local        `LocalAdmin`, and the choice between it and the `RemoteAdmin` of `volgraph.sharing`
health       the verdict on a status tree, with suggested next steps
bricks       bricks that cannot keep owners or are full
dry_run      starting a graph without changing its bricks
report       pending heals and the versions of each conflict
heal         healing every mirror of a graph, in rounds
subtrees     asking servers to heal the mirrors behind them
heal_server  a server's side of that request
membership   accepting, forgetting and ejecting a member of a cluster
pools        consistency checks, drain and balance of pools such as `cluster/unify`
encoding     heal reports as JSON, for other processes
"""

from .heal import without_self_heal
from .interface import Admin
from .local import LocalAdmin, admin_of

__all__ = ["Admin", "LocalAdmin", "admin_of", "without_self_heal"]
