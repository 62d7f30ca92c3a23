"""The output of `volgraph heal --format json`."""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

import attrs

if TYPE_CHECKING:
    from volgraph.translators.cluster.afr.healing.report import Conflict, HealItem, HealReport

    from ..status import NodeStatus


def report_as_json(
    report: HealReport,
    kept_out: Mapping[str, str],
    advice: Mapping[str, str],
    missing: Iterable[tuple[NodeStatus, NodeStatus]],
) -> dict[str, Any]:
    """Return the report as a JSON value. Undecodable bytes in names become U+DC80 to U+DCFF, as in `os.fsdecode`."""
    return {
        "healed": list(map(_item, report.healed)),
        "pending": list(map(_item, report.pending)),
        "conflicts": list(map(_item, report.split_brain)),
        "failed": list(map(_item, report.failed)),
        "kept_out": dict(kept_out),
        "advice": dict(advice),
        "away": {child.name: child.reason for _, child in missing},
    }


def _item(item: HealItem) -> dict[str, Any]:
    return {
        "path": None if item.path is None else os.fsdecode(item.path),
        "gfid": item.gfid.text,
        "blamed": list(item.blamed),
        "sources": list(item.sources),
        "reason": item.reason,
        "conflicts": list(map(_conflict, item.conflicts)),
        "removed": [{"copy": each.copy, "name": os.fsdecode(each.path)} for each in item.removed],
        "came_back": [{"copy": each.copy, "name": os.fsdecode(each.path)} for each in item.came_back],
    }


def _conflict(conflict: Conflict) -> dict[str, Any]:
    versions = [attrs.asdict(version) for version in conflict.versions]
    return {"reason": conflict.reason, "name": os.fsdecode(conflict.name), "versions": versions}
