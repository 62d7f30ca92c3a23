"""The control requests that an attached process sends to the owner of the bricks."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from volgraph.graph import Graph
from volgraph.graph.admin import Remaining
from volgraph.graph.status import Code, Problem
from volgraph.graph.status.diagnosis import needs_decision

if TYPE_CHECKING:
    from volgraph.graph.admin import Finding, MigrationReport
    from volgraph.graph.healing import HealReport
    from volgraph.graph.status.tree import NodeStatus

    from ..errors import StrPath
    from .client import OwnerClient
    from .rpc import Progress

ATTACHED = "attached"
"""The type name of the node that stands for another process's whole graph."""


def owner_of(graph: Graph) -> OwnerProxy | None:
    """Return a proxy for the owner's volume, or None if the graph is not attached to another process."""
    if graph.top.type_name != ATTACHED:
        return None
    from .client import FailoverClient

    assert isinstance(graph.top, FailoverClient)
    return OwnerProxy(graph.top.client)


async def state_of(graph: Graph) -> NodeStatus:
    """Return the status of every node, from the owner if the graph is attached."""
    from volgraph.graph.status.probe import query

    if (owner := owner_of(graph)) is not None:
        return await owner.status()
    return await query(graph.top)


async def current_state(graph: Graph) -> NodeStatus:
    """Like `state_of`, but do not probe the nodes of a local graph."""
    from volgraph.graph.status.probe import status_of

    owner = owner_of(graph)
    return status_of(graph.top, {}, {}) if owner is None else await owner.status()


async def decisions_of(graph: Graph) -> list[Problem]:
    """Return the problems that no heal resolves without the operator, from the owner if the graph is attached."""
    owner = owner_of(graph)
    return await (needs_decision(graph.nodes) if owner is None else owner.needs_decision())


class OwnerProxy:
    """A proxy for the owner's volume.

    Its methods mirror those of `Volume` and the functions of `admin`, which delegate here when the volume is
    attached.
    """

    def __init__(self, node: OwnerClient) -> None:
        self._node, self._ask = node, node.ask

    async def status(self) -> NodeStatus:
        from volgraph.graph.status.tree import node_from_json

        return node_from_json(await self._ask("status", {"volume": self._node.remote_subvolume}))

    async def absences(self) -> list[Problem]:
        """Describe the inactive members. Errors are ignored, since the volume is usable without this report."""
        with suppress(OSError):
            return await self._problems("missing")
        return []

    async def needs_decision(self) -> list[Problem]:
        return await self._problems("advice")

    async def _problems(self, request: str) -> list[Problem]:
        """Request a list of problems. An older owner replies with sentences, as a list or by node name."""
        reply = await self._ask(request, {"problems": True})
        if isinstance(reply, dict):
            return [Problem(Code.UNKNOWN, str(node), f"{node}: {text}") for node, text in reply.items()]
        if not reply:
            return []
        from volgraph.graph.status.tree import problem_from_json

        return [Problem(Code.UNKNOWN, "", each) if isinstance(each, str) else problem_from_json(each) for each in reply]

    async def pending(self, path: StrPath) -> HealReport:
        return await self._report("pending", {"path": os.fsdecode(path)})

    async def heal(self, path: StrPath, progress: Callable[[HealReport], object] | None, **how: Any) -> HealReport:
        from .rpc import report_from_json

        def step(told: Any) -> None:
            if progress is not None:
                progress(report_from_json(told))

        return await self._report("heal", {"path": os.fsdecode(path), **how}, step)

    async def accept(self, name: str, join: bool, anyway: bool = True) -> HealReport:
        return await self._report("accept", {"name": name, "join": join, "anyway": anyway})

    async def _report(self, question: str, how: Mapping[str, Any], step: Progress | None = None) -> HealReport:
        from .rpc import report_from_json

        report = report_from_json(await self._ask(question, how, step))
        self._node.copies = await self._ask("copies")
        return report

    async def forget(self, name: str, anyway: bool) -> Remaining:
        told = await self._ask("forget", {"name": name, "anyway": anyway})
        self._node.copies = await self._ask("copies")
        incomplete = {str(copy): [os.fsencode(path) for path in paths] for copy, paths in told["incomplete"].items()}
        return Remaining(tuple(map(str, told["empty"])), incomplete)

    async def eject(self, name: str, undo: bool) -> list[str]:
        return [str(point) for point in await self._ask("eject", {"name": name, "undo": undo})]

    async def look_over(self, path: StrPath, adopt: bool, keep: str, change: bool, discard: bool) -> list[Finding]:
        from volgraph.graph.admin import Finding

        how: dict[str, Any] = {"path": os.fsdecode(path), "adopt": adopt, "keep": keep, "change": change}
        how |= {"discard": True} if discard else {}  # older owners reject this key
        told = await self._ask("look_over", how)
        return [Finding(kind, os.fsencode(at), tuple(names), note) for kind, at, names, note in told]

    async def drain(self, name: str, progress: Callable[[MigrationReport], object]) -> MigrationReport:
        return await self._moved("drain", {"name": name}, progress)

    async def undo_drain(self, name: str) -> None:
        await self._ask("undo_drain", {"name": name})

    async def balance(self, progress: Callable[[MigrationReport], object], fewer_copies: bool) -> MigrationReport:
        return await self._moved("balance", {"fewer_copies": fewer_copies}, progress)

    async def _moved(
        self, question: str, how: Mapping[str, Any], progress: Callable[[MigrationReport], object]
    ) -> MigrationReport:
        from .rpc import moved_from_json

        return moved_from_json(await self._ask(question, how, lambda told: progress(moved_from_json(told))))

    @property
    def why_read_only(self) -> str:
        """The reason why this client is read-only, or "".

        The owner serves subvolumes read-only, because writing to one replica would make the replicas diverge.
        """
        part, whole, pid = self._node.remote_subvolume, self._node.whole, self._node.pid
        if part == whole:
            return ""
        who = f"pid {pid}" if pid else "another program"
        return f"{part} is a part of {whole}, which {who} has open: write to {whole}, with its own spec"

    @property
    def bricks(self) -> dict[str, str]:
        """Brick directories, by their names in this process's spec."""
        return self._node.bricks

    @property
    def away(self) -> list[str]:
        """The members of `names` that are offline."""
        return list(self._node.copies.get("away", []))

    @property
    def names(self) -> list[str]:
        """The replicas of the owner's mirrors, as it last reported them."""
        return list(self._node.copies.get("names", []))
