"""The owner's handlers for the control requests that `OwnersVolume` sends. Each returns a JSON value."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from typing import TYPE_CHECKING, Any

from volgraph.graph import State
from volgraph.graph.graph import exported_volume

from ..advice import advice
from ..caller import what_is_down
from ..healing import accept, balance, children_of_mirrors, drain, eject, forget, kept_out, look_over, undo_drain
from ..opening import missing_copies
from ..probing import asked
from ..status_json import node_as_json
from ..volume import Volume
from .asking import Progress
from .description import described
from .report_json import moved_as_json, report_as_json

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr import Afr
    from volgraph.translators.cluster.unify.moved import Moved

PROGRESS_SECONDS = 0.5


async def _volume(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return described(exported_volume(volume.graph.top))


async def _status(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Return the status of the subvolume that the client opened. For the whole volume, include servers above it."""
    top = volume.graph.top
    part = arguments["volume"]
    return node_as_json(await asked(top if part == exported_volume(top).name else volume.graph.node(part)))


async def _pending(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return report_as_json(await volume.pending(arguments["path"]))


async def _heal(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return report_as_json(await volume.heal(**arguments, progress=lambda step: progress(report_as_json(step))))


async def _accept(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    anyway = arguments.get("anyway", True)  # older clients omit it
    return report_as_json(await accept(volume.graph, arguments["name"], arguments["join"], anyway))


async def _forget(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    left = await forget(volume.graph, arguments["name"], arguments["anyway"])
    incomplete = {copy: [os.fsdecode(path) for path in paths] for copy, paths in left.incomplete.items()}
    return {"empty": left.empty, "incomplete": incomplete}


async def _eject(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return await eject(volume.graph, arguments["name"], arguments["undo"])


async def _look_over(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    found = await look_over(volume.graph, **arguments)
    return [[each.kind, os.fsdecode(each.path), list(each.children), each.note] for each in found]


async def _drain(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return moved_as_json(await drain(volume.graph, arguments["name"], _at_intervals(volume, progress)))


async def _undo_drain(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    await undo_drain(volume.graph, arguments["name"])


async def _balance(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    knows_copies = "fewer_copies" in arguments  # older clients omit it and cannot parse a count of copies
    moved = await balance(volume.graph, _at_intervals(volume, progress), arguments.get("fewer_copies", False))
    return moved_as_json(moved, with_copies=knows_copies)


def _at_intervals(volume: Volume, progress: Progress) -> Callable[[Moved], None]:
    """Return a callback that forwards progress at most every `PROGRESS_SECONDS`, not for every chunk copied."""
    next_at = 0.0

    def step(moved: Moved) -> None:
        nonlocal next_at
        now = volume.graph.seams.clock.monotonic()
        if now >= next_at:
            next_at = now + PROGRESS_SECONDS
            progress(moved_as_json(moved, with_left=False))

    return step


async def _copies(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    names = children_of_mirrors(volume.graph)
    away = [node.name for node in volume.graph.nodes if node.name in names and node.state is State.DOWN]
    return {"kept_out": kept_out(volume.graph), "names": names, "away": away}


async def _missing(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return await missing_copies(volume.graph)


async def _down(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return what_is_down(volume.graph)


async def _advice(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    return await advice(volume.graph)


def stale_replicas(mirrors: Iterable[Afr]) -> dict[str, dict[str, list[str]]]:
    """Map each mirror and stale replica to the replicas that have the changes it missed.

    Only those replicas journal that fact. If they are offline when the next owner starts, only the clients of this
    owner can pass it on.
    """
    return {afr.name: stale for afr in mirrors if (stale := afr.stale_replicas)}


async def _inherit_stale(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Take over `stale_replicas` of the previous owner."""
    from volgraph.translators.cluster.afr import Afr

    for afr in volume.graph.find(Afr):
        afr.inherit_stale_replicas(arguments.get(afr.name, {}))


async def _make_way(volume: Volume, arguments: Mapping[str, Any], progress: Progress) -> Any:
    """Release the bricks to a long-running process, if this one was only started as a successor."""
    from ..keeping.idle import make_way

    make_way(volume.graph)


QUESTIONS: Mapping[str, Callable[[Volume, Mapping[str, Any], Progress], Awaitable[Any]]] = {
    "volume": _volume,
    "status": _status,
    "pending": _pending,
    "heal": _heal,
    "accept": _accept,
    "forget": _forget,
    "eject": _eject,
    "look_over": _look_over,
    "drain": _drain,
    "undo_drain": _undo_drain,
    "balance": _balance,
    "copies": _copies,
    "missing": _missing,
    "down": _down,
    "advice": _advice,
    "inherit_stale": _inherit_stale,
    "make_way": _make_way,
}
