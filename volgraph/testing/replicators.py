"""What the checks may assume about the replication in a stack.

Only afr is known to store equal files and a changelog on its bricks. Any other replicator is *custom*: it is judged by
what its callers observe, and healed only if it is `Healable`. A check lists what it omits in its result's `left_out`.
"""

from collections.abc import Iterable

import attrs

from volgraph.graph import Assumption, Translator, children_first
from volgraph.graph.admin import Healable, Replicating
from volgraph.graph.healing import HealCode, HealReport
from volgraph.graph.linking.placement import placement_of
from volgraph.graph.translator import implementation_of
from volgraph.translators.cluster.afr import with_modes

AFR_INVARIANTS = (
    "quorum-in-every-phase",
    "sound-blame",
    "differences-recorded",
    "split-brain-not-read",
    "stragglers-fenced",
)
"""The invariants of afr's transactions and changelog."""


def is_afr(node: Translator) -> bool:
    """Return whether the node declares that it keeps afr's pending counters."""
    return implementation_of(node, Replicating) is not None


def is_strict(node: Translator) -> bool:
    """Return whether the node is a strict mirror. Before it has been up, that is what its spec proposes."""
    return any(mirror.is_strict for mirror in with_modes([node]).values())


def has_tiebreaker(node: Translator) -> bool:
    """Return whether the node is a strict pair that fails over."""
    return any(mirror.mode.has_tiebreaker for mirror in with_modes([node]).values())


def is_guarded(node: Translator) -> bool:
    return any(mirror.mode.is_guarded for mirror in with_modes([node]).values())


def reads_strictly(nodes: Iterable[Translator]) -> bool:
    """Return whether every afr among the nodes has strict reads, as a strict or guarded one does."""
    return all(mirror.mode.strict_reads for mirror in with_modes(nodes).values())


def is_custom_replicator(node: Translator) -> bool:
    return len(node.children) > 1 and Assumption.NO_MIRROR in placement_of(node).breaks and not is_afr(node)


@attrs.frozen
class Replicators:
    """The names of the replicating nodes of a stack."""

    afr: tuple[str, ...]
    custom: tuple[str, ...]
    without_healer: tuple[str, ...]

    @classmethod
    def of(cls, *tops: Translator) -> Replicators:
        """Classify the nodes of these stacks, which need not be started."""
        nodes = [node for top in tops for node in children_first(top)]
        custom = [*filter(is_custom_replicator, nodes)]
        return cls(
            tuple(node.name for node in nodes if is_afr(node)),
            tuple(node.name for node in custom),
            tuple(node.name for node in custom if implementation_of(node, Healable) is None),
        )

    @property
    def only_afr(self) -> bool:
        return bool(self.afr) and not self.custom

    def left_out(self, invariants: Iterable[str]) -> dict[str, str]:
        """Return those of a check's invariants that do not apply to the whole stack, with the reasons."""
        reasons: dict[str, str] = {}
        if not self.only_afr:
            reason = f"{self.custom[0]} is not cluster/afr" if self.custom else "the stack has no cluster/afr"
            reasons = dict.fromkeys(AFR_INVARIANTS, reason)
        if self.without_healer:
            reasons["heal-converges"] = f"{self.without_healer[0]} does not implement Healable"
        return {name: reasons[name] for name in invariants if name in reasons}

    def of_healers(self, report: HealReport) -> HealReport:
        """Return the report of a volume's heal, without the items that only state that a node has no healer."""
        if not self.without_healer:
            return report
        return attrs.evolve(report, failed=[item for item in report.failed if item.code is not HealCode.UNSUPPORTED])
