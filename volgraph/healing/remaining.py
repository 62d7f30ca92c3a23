"""What a mirror has left without one of its copies.

A person who gives up the only whole copy loses what the others lack. So `heal --forget` looks at these first.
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
    """What the copies lack that remain. All is well if both fields are empty."""

    empty: tuple[str, ...] = ()
    """The copies, if all of them are empty and nobody has emptied them through the volume."""
    incomplete: Mapping[str, list[bytes]] = field(factory=dict)
    """By the name of a copy, the paths that may not be complete there, nor on any other copy that remains."""

    @property
    def is_whole(self) -> bool:
        return not self.empty and not self.incomplete


async def remaining(graph: Graph, afr: Afr, name: str) -> Remaining:
    """What is left of a mirror without the copy of this name. Nothing is missing as long as that copy is up.

    A mirror that is down is looked at, too: most likely it is down because the others miss what this copy has.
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
