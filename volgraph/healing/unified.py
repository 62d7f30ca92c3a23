"""Checking a `cluster/unify` for entries on which its namespace and its children disagree."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from typing import TYPE_CHECKING

from volgraph.graph import Graph, State, children_first

from ..attaching import owner_of
from ..errors import StrPath
from ..paths import as_bytes, components
from .mirrored_pools import make_way_for_copies
from .reports import mirrors_up

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import HealItem
    from volgraph.translators.cluster.unify.looking_over import Finding


async def not_entered(graph: Graph, mirror: str, healed: Iterable[HealItem]) -> list[HealItem]:
    """Return the healed objects that the unify above a mirror does not know. They were put on a disk out of band."""
    from volgraph.translators.cluster.unify import Unify

    found = []
    for unify in graph.find(Unify):
        if any(node.name == mirror for child in unify.children for node in children_first(child)):
            found += [item for item in healed if not await unify.has_entered(item.gfid)]
    return found


async def look_over(
    graph: Graph,
    path: StrPath = "/",
    adopt: bool = False,
    keep: str = "",
    change: bool = True,
    discard: bool = False,
) -> list[Finding]:
    """Check every unify at or below a path, and return the findings. Nothing is repaired unless `change` is set.

    - `adopt`: add the files that only a child has to the namespace. Raise ENOTCONN if a child is offline.
    - `keep`: the child whose version wins for a file that is on several. Raise EINVAL if there is no such child.
    - `discard`: remove the entries of lost files. Raise ENOTCONN if a disk that may have them is offline.

    `adopt` and `keep` raise EINVAL if the graph has no unify.
    """
    from volgraph.translators.cluster.unify import Unify

    if (owner := owner_of(graph)) is not None:
        return await owner.look_over(path, adopt, keep, change, discard)
    unifies = graph.find(Unify)
    if (adopt or keep) and not unifies:
        raise OSError(errno.EINVAL, "there is nothing to adopt or keep: the volume has no cluster/unify")
    names = [child.name for unify in unifies for child in unify.children]
    if keep and keep not in names:
        raise OSError(errno.EINVAL, f"no cluster/unify has a child '{keep}': write one of {', '.join(sorted(names))}")
    for unify in unifies if discard else ():  # check all before any removes an entry
        await unify.require_every_disk()
    if discard and await make_way_for_copies(graph, look=True):
        for afr in mirrors_up(graph):
            await afr.heal(full=True)
    below = b"/" + b"/".join(components(as_bytes(path)))
    return [
        finding
        for unify in unifies
        if unify.state is State.UP or adopt or discard
        for finding in await unify.look_over(adopt, below, keep, change, discard)
    ]
