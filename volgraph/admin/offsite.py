"""Restoring from an off-site copy, and its report as JSON."""

from __future__ import annotations

import errno
import os
from typing import Any

from volgraph.graph import Graph
from volgraph.graph.admin import Following, find_all
from volgraph.graph.following import RestoreNote, RestoreOutcome, RestoreProgress, RestoreReport, RestoreRequest
from volgraph.graph.status import SPEC, Remedy, refusal


async def restore(
    graph: Graph, path: str, source: str, progress: RestoreProgress | None, **options: bool
) -> RestoreReport:
    """See `Admin.restore`. The path need not exist in the volume, so it is normalized as text."""
    request = RestoreRequest(os.path.normpath(b"/" + os.fsencode(path)).strip(b"/"), **options)
    return await _follower(graph, source).restore(request, progress or (lambda report: None))


def _follower(graph: Graph, source: str) -> Following:
    followers = {node.name: each for node, each in find_all(graph.nodes, Following).items()}
    if not followers:
        raise refusal(errno.EINVAL, "the volume has no off-site copy", Remedy("see: volgraph explain features/follow"))
    chosen = [each for name, each in followers.items() if source in ("", name, each.lag().target)]
    if len(chosen) != 1:
        fact = f"the volume has no off-site copy {source}" if source else "the volume has several off-site copies"
        commands = (Remedy(f"to use {name}", ("volgraph", "restore", "--from", name, SPEC)) for name in followers)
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
        "notes": [{"outcome": each.outcome, "path": os.fsdecode(each.path), "reason": each.reason} for each in notes],
    }


def restore_from_json(value: Any) -> RestoreReport:
    restored, size, unchanged, missed = (int(value[key]) for key in ("restored", "bytes", "unchanged", "missed"))
    notes = [
        RestoreNote(RestoreOutcome(each["outcome"]), os.fsencode(each["path"]), str(each["reason"]))
        for each in value["notes"]
    ]
    return RestoreReport(restored, size, unchanged, missed, bool(value["is_owner"]), bool(value["took_over"]), notes)
