"""What a mirror would lack without one of its replicas.

Forgetting the only complete replica loses whatever the others lack, so `heal --forget` checks them first.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from volgraph.graph import Graph
from volgraph.graph.lazy_attrs import field, frozen

from .copies import changed_since
from .reports import with_paths

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr


@frozen
class Remaining:
    """What the remaining replicas lack. They lack nothing if both fields are empty."""

    empty: tuple[str, ...] = ()
    """The remaining replicas, if all are empty and were not emptied through the volume."""
    incomplete: Mapping[str, list[bytes]] = field(factory=dict)
    """By replica name, the paths that may be incomplete there and on every other remaining replica."""

    @property
    def is_whole(self) -> bool:
        return not self.empty and not self.incomplete


async def remaining(graph: Graph, afr: Afr, name: str) -> Remaining:
    """Return what a mirror would lack without replica `name`. Nothing is reported while that replica is up.

    A mirror that is down is checked too: it is probably down because the others lack changes that this replica has.
    """
    from volgraph.translators.cluster.afr.children.advice import were_never_filled

    if name in [child.name for child in afr.copies.children_up()]:
        return Remaining()
    left = afr.known.admitted - afr.laggards.fenced - {afr.copies.names.index(name)}
    others = sorted(left or afr.known.unfilled)
    if others and await were_never_filled(afr, others):
        return Remaining(empty=tuple(map(afr.copies.name_of, others)))
    incomplete = dict[str, list[bytes]]()
    behind = set(filter(afr.known.filling.is_behind, afr.known.unfilled))
    for child in sorted(afr.known.unfilled - behind):
        began_ns = afr.known.filling.marks[child].began_ns
        incomplete[afr.copies.name_of(child)] = await changed_since(afr.children[child], began_ns)
    if not afr.behind.may_serve(left):
        behind |= left
    incomplete |= {afr.copies.name_of(child): [] for child in sorted(behind)}
    left |= behind
    if left:
        report = await afr.pending(on=left)
        report.pending = [item for item in report.pending if item.blamed and not item.sources]
        for item in (await with_paths(graph, report)).pending:
            for copy in item.blamed if item.path is not None else ():
                incomplete.setdefault(copy, []).append(bytes(item.path or b""))
    return Remaining(incomplete={copy: sorted(paths) for copy, paths in incomplete.items()})
