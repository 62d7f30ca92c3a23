"""Advice for the operator about mirrors and GlusterFS volumes."""

from __future__ import annotations

import errno
from contextlib import suppress
from typing import TYPE_CHECKING

import anyio

from volgraph.graph import ROOT_LOC, Call, Graph, State, Translator, children_first

from .attaching import owner_of

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr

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
    from volgraph.translators.cluster.afr.children.advice import advice
    from volgraph.translators.cluster.afr.children.strangers import which_to_keep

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
