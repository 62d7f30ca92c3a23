"""Render the timeline of a scene as text or SVG, with a column for each client and disk."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from html import escape
from typing import NamedTuple

from .register import LAST
from .scene import CLIENTS, OPERATIONS, Line
from .stage import Played

TOLD = {"power": "POWER LOST", "dies": "DIES", "full": "FULL", "sick": "SICK", "room": "has room", "well": "is well"}
LANE, ROW = 150, 24
"""The spacing of columns and rows, in pixels."""


class Row(NamedTuple):
    when: str
    cells: Mapping[str, str]
    runs: frozenset[str]
    """The disks that are running at that time."""


def columns(scene: Sequence[Line], played: Played) -> list[str]:
    used = {done.client for done in played.done} | {line.who for line in scene}
    return [*(name for name in CLIENTS if name in used), LAST, *played.disks]


def rows(scene: Sequence[Line], played: Played) -> list[Row]:
    events = [(done.called, done.client, str(done)) for done in played.done]
    events += [
        (line.seconds, line.who, TOLD.get(line.does, f"{line.does} {line.what}".strip()))
        for line in scene
        if line.does not in OPERATIONS
    ]
    every = runs = frozenset(played.disks)
    lanes = columns(scene, played)
    found = []
    # Simultaneous events are ordered by column, because the order in which their tasks ran is arbitrary.
    for seconds, who, what in sorted(events, key=lambda event: (round(event[0], 3), lanes.index(event[1]))):
        if who == LAST:
            runs = every
        found.append(Row(f"{seconds:.3f}", {who: what}, runs))
        if who in every and what in ("POWER LOST", "DIES"):
            runs -= {who}
        elif who in every and what == "back":
            runs |= {who}
    return [*found, Row("at last", played.disks, frozenset())]


def table(scene: Sequence[Line], played: Played) -> str:
    """Return the timeline as a text table. A running disk is drawn as a vertical line."""
    names = columns(scene, played)
    lines = [["seconds", *names]]
    for row in rows(scene, played):
        lines.append([row.when, *(row.cells.get(name, "|" if name in row.runs else "") for name in names)])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join([line[0].rjust(widths[0]), *map(str.ljust, line[1:], widths[1:])]).rstrip() for line in lines
    )


def svg(scene: Sequence[Line], played: Played, wrong: str) -> str:
    names = columns(scene, played)
    at = {name: LANE * number + 90 for number, name in enumerate(names)}
    shapes = [_text(10, 20, wrong, "#b00")] if wrong else []
    shapes += [_text(at[name], 48, name, "#000") for name in names]
    for number, row in enumerate(rows(scene, played)):
        y = 72 + ROW * number
        shapes.append(_text(10, y, row.when, "#777"))
        shapes += [
            f'<path d="M{at[name] - 8} {y - 17}v{ROW}" stroke="#4a4" stroke-width="3"/>' for name in sorted(row.runs)
        ]
        shapes += [_text(at[name], y, what, "#b00" if what.isupper() else "#000") for name, what in row.cells.items()]
    width, height = max(LANE * len(names) + 100, 8 * len(wrong)), 72 + ROW * len(rows(scene, played))
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif"'
        f' font-size="13"><rect width="100%" height="100%" fill="#fff"/>{"".join(shapes)}</svg>'
    )


def _text(x: int, y: int, text: str, color: str) -> str:
    return f'<text x="{x}" y="{y}" fill="{color}">{escape(text)}</text>'
