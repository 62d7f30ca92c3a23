"""JSON encoding and decoding of `HealReport` and `Moved`."""

from __future__ import annotations

import os
from typing import Any

import attrs

from volgraph.graph import Gfid
from volgraph.translators.cluster.afr.healing.report import (
    Conflict,
    HealItem,
    HealReport,
    NameChange,
    NamedPath,
    Version,
)
from volgraph.translators.cluster.unify.moved import Left, Moved

from .asking import read


def report_as_json(report: HealReport) -> Any:
    parts = (report.healed, report.pending, report.split_brain, report.failed)
    return [[_item_as_json(item) for item in items] for items in parts]


def _item_as_json(item: HealItem) -> Any:
    path = None if item.path is None else os.fsdecode(item.path)
    conflicts = [
        [each.reason, os.fsdecode(each.name), [attrs.astuple(version) for version in each.versions]]
        for each in item.conflicts
    ]
    names = [[[each.copy, os.fsdecode(each.path)] for each in part] for part in (item.removed, item.came_back)]
    return [item.gfid.hex(), item.blamed, item.sources, item.reason, path, conflicts, *names]


def report_from_json(told: Any) -> HealReport:
    """Decode a heal report. Raise EPROTO if it is malformed."""
    return read(_report, told)


def _report(told: Any) -> HealReport:
    healed, pending, split_brain, failed = ([_item_from_json(item) for item in items] for items in told)
    return HealReport(healed, pending, split_brain, failed)


def _item_from_json(told: Any) -> HealItem:
    gfid, blamed, sources, reason, path, conflicts, *names = told  # older versions send no name changes
    removed, came_back = (
        tuple(NameChange(str(copy), os.fsencode(name)) for copy, name in part) for part in names or ((), ())
    )
    return HealItem(
        Gfid(bytes.fromhex(gfid)),
        tuple(map(str, blamed)),
        tuple(map(str, sources)),
        str(reason),
        None if path is None else NamedPath(os.fsencode(path)),
        tuple(
            Conflict(str(why), tuple(Version(*version) for version in versions), os.fsencode(name))
            for why, name, versions in conflicts
        ),
        removed,
        came_back,
    )


def moved_as_json(moved: Moved, with_left: bool = True, with_copies: bool = False) -> Any:
    left = [[os.fsdecode(each.path), each.why] for each in moved.left] if with_left else []
    numbers = [moved.files, moved.bytes, moved.total, moved.total_bytes]
    return [*numbers, *([moved.more_copies] if with_copies else []), left]


def moved_from_json(told: Any) -> Moved:
    """Decode a migration report. Raise EPROTO if it is malformed."""
    return read(_moved, told)


def _moved(told: Any) -> Moved:
    *numbers, left = told
    files, size, total, total_size, *copies = map(int, numbers)
    stay = [Left(os.fsencode(path), str(why)) for path, why in left]
    return Moved(files, size, total, total_size, stay, sum(copies[:1]))
