"""What a mirror that has not started will need and promise, for the commands that only read specs."""

from collections.abc import Iterable, Sequence

from attrs import frozen

from volgraph.graph import Translator
from volgraph.graph.graph import written_children

from .afr import Afr
from .mirror.mode import MirrorMode, Obstacle, is_cluster, mode_of
from .mirror.quorum import Quorum, quorum_of


def with_modes(nodes: Iterable[Translator]) -> dict[Translator, Afr]:
    """Return the mirrors among the nodes whose mode can be forecast. The replicators of plugins have none."""
    return {node: node for node in nodes if isinstance(node, Afr)}


@frozen
class Forecast:
    mode: MirrorMode
    replicas: Sequence[Translator]
    """The leaves of a strict mirror. Otherwise the children as written."""
    quorum: Quorum
    """Over `replicas`. With a tie-breaker, it is the quorum after a failover."""
    with_data: int
    """How many of the first replicas hold the data of every file."""

    @classmethod
    def of(
        cls, afr: Afr, obstacle: Obstacle | None, served: Sequence[Translator] = (), is_site: bool = False
    ) -> Forecast:
        """`obstacle` is what its bricks are known to have, and `served` what its servers are known to export."""
        written = written_children(afr)
        is_stacked = is_site or afr._is_stacked or any(map(is_cluster, (*written, *served)))
        mode = mode_of(afr, afr.mode.obstacle or obstacle, is_stacked)
        replicas, quorum = afr.children if mode.is_strict else written, mode.quorum
        if replicas != afr.children:  # rule M9: a flattened tree falls back to its sites
            quorum = quorum_of(afr.quorum_type or "auto", afr.quorum_count, len(replicas))
        elif mode.has_tiebreaker:  # rule P1
            quorum = Quorum(len(replicas), 1)
        return cls(mode, replicas, quorum, min(afr.wanted_copies.numbers) - afr.arbiter_count)

    @property
    def may_read_stale(self) -> bool:
        mode = self.mode
        return not (mode.is_strict or mode.needs_both or (mode.is_guarded and mode.strict_reads))
