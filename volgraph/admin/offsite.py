"""Restoring from an off-site copy, and its report as JSON."""

import errno
import posixpath
from collections.abc import Mapping
from typing import Any

import attrs

from volgraph.graph import Graph, Translator, host
from volgraph.graph.admin import Extractable, Following, LocalDisk, find_all
from volgraph.graph.following import (
    RestoreNote,
    RestoreOutcome,
    RestorePoint,
    RestoreProgress,
    RestoreReport,
    RestoreRequest,
)
from volgraph.graph.link import used_nodes
from volgraph.graph.status import SPEC, Remedy, refusal

SECONDS_MAX = (1 << 63) // 10**9


async def restore(
    graph: Graph, path: str, source: str, progress: RestoreProgress | None, to: str | None = None, **options: Any
) -> RestoreReport:
    """See `Admin.restore`."""
    request = _request(path, to, **options)
    return await _follower(graph, source).restore(request, progress or (lambda report: None))


async def extract(
    graph: Graph, path: str, source: str, progress: RestoreProgress, directory: str, **options: Any
) -> RestoreReport:
    """Restore into a local directory. The graph is not started."""
    host.require_linux("restore --out", "restore into the volume with --to DIR, and copy DIR out with volgraph cp -r")
    bricks = [disk.directory for disk in find_all(used_nodes(graph.nodes), LocalDisk).values()]
    return await _extractable(graph, source).extract(_request(path, None, **options), directory, bricks, progress)


async def extraction_points(graph: Graph, path: str, source: str) -> list[RestorePoint]:
    """Like `restore_points`, for a graph that is not started."""
    return await _extractable(graph, source).extraction_points(_relative(path))


def _request(path: str, to: str | None, **options: Any) -> RestoreRequest:
    request = RestoreRequest(_relative(path), to=None if to is None else _relative(to), **options)
    if request.as_of is not None and not abs(request.as_of) < SECONDS_MAX:
        raise OSError(errno.EINVAL, "the time is out of range")
    if request.check and (request.as_of, request.to) != (None, None):
        raise OSError(errno.EINVAL, "a check takes neither as_of nor to")
    return request


async def restore_points(graph: Graph, path: str, source: str) -> list[RestorePoint]:
    return await _follower(graph, source).restore_points(_relative(path))


def _relative(path: str) -> bytes:
    """The path need not exist in the volume, so it is normalized as text."""
    return posixpath.normpath(b"/" + host.fsencode(path)).strip(b"/")


def _follower(graph: Graph, source: str) -> Following:
    followers = find_all(graph.nodes, Following)
    return followers[_select({node: each.lag().target for node, each in followers.items()}, source)]


def _extractable(graph: Graph, source: str) -> Extractable:
    copies = find_all(graph.nodes, Extractable)
    return copies[_select({node: each.copy_location() for node, each in copies.items()}, source)]


def _select(locations: Mapping[Translator, str], source: str) -> Translator:
    """Return the node that has `source` as its name or as the location of its copy, or the only one."""
    names = [node.name for node in locations]
    if not names:
        raise refusal(errno.EINVAL, "the volume has no off-site copy", Remedy("see: volgraph explain features/follow"))
    chosen = [node for node, location in locations.items() if source in ("", node.name, location)]
    if len(chosen) != 1:
        fact = f"the volume has no off-site copy {source}" if source else "the volume has several off-site copies"
        commands = (Remedy(f"to use {name}", ("volgraph", "restore", "--from", name, SPEC)) for name in names)
        raise refusal(errno.EINVAL, fact, *commands)
    return chosen[0]


def restore_as_json(report: RestoreReport, with_notes: bool = True) -> dict[str, Any]:
    notes = report.notes if with_notes else ()
    return {
        "restored": report.restored,
        "bytes": report.bytes,
        "unchanged": report.unchanged,
        "missed": report.missed,
        "is_owner": report.is_owner,
        "took_over": report.took_over,
        "is_whole": report.is_whole,
        "checked": report.checked,
        "time": report.time,
        "pending": report.pending,
        "last_complete": report.last_complete,
        "lacks_pending": report.lacks_pending,
        "saved": report.saved,
        "notes": [{"outcome": each.outcome, "path": host.fsdecode(each.path), "reason": each.reason} for each in notes],
    }


def restore_from_json(value: Any) -> RestoreReport:
    restored, size, unchanged, missed = (int(value[key]) for key in ("restored", "bytes", "unchanged", "missed"))
    notes = [
        RestoreNote(RestoreOutcome(each["outcome"]), host.fsencode(each["path"]), str(each["reason"]))
        for each in value["notes"]
    ]
    report = RestoreReport(restored, size, unchanged, missed, bool(value["is_owner"]), bool(value["took_over"]), notes)
    report.checked, report.pending, report.saved = (int(value.get(key, 0)) for key in ("checked", "pending", "saved"))
    report.time, report.last_complete = (_time(value.get(key)) for key in ("time", "last_complete"))
    report.lacks_pending = bool(value.get("lacks_pending"))
    return report


def points_as_json(points: list[RestorePoint]) -> list[dict[str, Any]]:
    return [attrs.asdict(each) for each in points]


def points_from_json(value: Any) -> list[RestorePoint]:
    counts = ("files", "bytes", "changed", "pending")
    return [
        RestorePoint(float(each["time"]), until=_time(each["until"]), **{key: int(each[key]) for key in counts})
        for each in value
    ]


def _time(value: Any) -> float | None:
    return None if value is None else float(value)
