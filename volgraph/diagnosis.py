"""Explain why a volume is down, and suggest what to do. Every command loads this module, so it imports little."""

from __future__ import annotations

import errno
from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio

from volgraph.graph import ROOT_LOC, Call, Graph, State, Translator, children_first
from volgraph.graph._attrs import frozen

from .sharing import owner_of

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr

# --- advice about mirrors and GlusterFS volumes -----------------------------------------------------------------------

ADVICE_SECONDS = 5.0
NO_SUCH_KEY = "user.volgraph-nothing"


async def advice(graph: Graph) -> dict[str, str]:
    """Collect advice by node name. Nodes that have none, or do not reply in time, are omitted."""
    if (owner := owner_of(graph)) is not None:
        return await owner.advice()
    from volgraph.translators.cluster.afr import Afr

    found: dict[str, str] = {}

    async def ask(node: Translator) -> None:
        with suppress(OSError):
            found[node.name] = await (advice_of_mirror(node) if isinstance(node, Afr) else advice_of_cluster(node))

    with anyio.move_on_after(ADVICE_SECONDS):
        async with anyio.create_task_group() as tasks:
            for node in graph.nodes:
                if isinstance(node, Afr) or node.exchanges_child:
                    tasks.start_soon(ask, node)
    return {name: what for name, what in found.items() if what}


async def advice_of_mirror(afr: Afr) -> str:
    """Return advice about a mirror's children, or ""."""
    from volgraph.translators.cluster.afr.membership.reconfigure import advice, which_to_keep

    return await which_to_keep(afr, afr.known) or (await advice(afr) if afr.state is State.UP else "")


async def advice_of_cluster(watch: Translator) -> str:
    """Return advice if an administrator has made the GlusterFS volume read-only, otherwise "".

    GlusterFS bricks reveal this only by refusing a change, so this removes an xattr that does not exist.
    """
    from volgraph.translators.protocol.spec_watch import SpecWatch

    assert isinstance(watch, SpecWatch)
    bricks = [node for node in children_first(watch) if node.name in watch.bricks and node.state is State.UP]
    for brick in bricks:
        try:
            await brick.removexattr(Call(), ROOT_LOC, NO_SUCH_KEY)
        except OSError as error:
            if error.errno != errno.EROFS:
                return ""
    option = f"gluster volume set {watch.volfile_id} features.read-only off"
    return f"read-only (to allow changes: {option}; or features.worm, if that is on)" if bricks else ""


# --- why a volume is down ---------------------------------------------------------------------------------------------
# The explanation is one line, and does not repeat a reason that many nodes share.


@frozen
class DownNode:
    """A node that is not up. `reason` often starts with a location: `nas:/bricks/b: Connection refused`."""

    name: str
    reason: str
    way_back: str = ""


def why_down(nodes: Iterable[DownNode]) -> str:
    """Summarise the down nodes, which are given lowest first.

    A reason that repeats a lower node's is omitted. Nodes that differ only in location, and have the same remedy, are
    listed together.
    """
    said, groups = list[str](), dict[tuple[str, str], list[DownNode]]()
    for node in nodes:
        if any(node.reason in known and node.way_back in known for known in said):
            continue
        said.append(f"{node.name}: {node.reason}{_in_brackets(node.way_back)}")
        what = node.reason.partition(": ")[2] if node.way_back else ""
        groups.setdefault((what, node.way_back) if what else (node.name, node.reason), []).append(node)
    return "; ".join(map(_sentence, groups.values()))


def _sentence(group: list[DownNode]) -> str:
    """Format one node as `b: nas: Connection refused`, or several as `b (nas:/b), c (nas:/c): Connection refused`."""
    first = group[0]
    if len(group) == 1:
        return f"{first.name}: {first.reason}{_in_brackets(first.way_back)}"
    names = ", ".join(f"{node.name} ({node.reason.partition(': ')[0]})" for node in group)
    return f"{names}: {first.reason.partition(': ')[2]}{_in_brackets(first.way_back)}"


def _in_brackets(way_back: str) -> str:
    return f" ({way_back})" if way_back else ""
