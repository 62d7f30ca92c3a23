"""The timeline of a played scene, as a text table or an SVG image. Each client and each disk has a lane."""

import textwrap
from collections.abc import Collection, Iterator, Sequence
from html import escape
from typing import NamedTuple

from .outcomes import Done
from .scene import CLIENTS, LAST, WRITES, Line
from .stage import Played

EVENT_LABELS = {
    "power": "POWER LOST",
    "dies": "DIES",
    "destroyed": "DESTROYED",
    "full": "FULL",
    "sick": "SICK",
    "short": "SHORT",
    "room": "has space",
    "well": "recovers",
}


class Faults(NamedTuple):
    """The faults that are active at one moment."""

    down: frozenset[str] = frozenset()
    full: frozenset[str] = frozenset()
    failing: frozenset[str] = frozenset()
    cut: frozenset[tuple[str, str]] = frozenset()
    """Pairs of a client and a disk."""

    def after(self, line: Line) -> Faults:
        match line.does:
            case "power" | "dies" | "destroyed" if line.who not in CLIENTS:
                return self._replace(down=self.down | {line.who})
            case "back":
                return self._replace(down=self.down - {line.who})
            case "full":
                return self._replace(full=self.full | {line.who})
            case "room":
                return self._replace(full=self.full - {line.who})
            case "sick" | "short" if line.trigger:  # only one call
                return self
            case "sick" | "short" | "fails" | "hangs" | "exhausted":
                return self._replace(failing=self.failing | {line.who})
            case "rollback":
                return self._replace(down=self.down - {line.who}, failing=self.failing - {line.who})
            case "well":
                return self._replace(failing=self.failing - {line.who})
            case "loses" | "silent":
                return self._replace(cut=self.cut | {(line.who, line.what)})
            case "finds":
                return self._replace(cut=self.cut - {(line.who, line.what)})
        return self


class Row(NamedTuple):
    seconds: float
    lane: str
    label: str
    event: Done | Line
    faults: Faults = Faults()
    """Those after the event."""


def lanes_of(scene: Sequence[Line], played: Played) -> list[str]:
    used = {done.client for done in played.done} | {line.who for line in scene}
    return [*(name for name in CLIENTS if name in used), LAST, *played.disks]


def rows_of(scene: Sequence[Line], played: Played) -> Iterator[Row]:
    rows = [Row(done.called, done.client, str(done), done) for done in played.done]
    rows += [Row(line.seconds, line.who, _label(line), line) for line in played.faults]
    lanes, faults = lanes_of(scene, played), Faults()
    finally_down = Faults(frozenset(line.who for line in scene if line.does == "destroyed"))
    # Simultaneous events are ordered by lane, because the order in which their tasks ran is arbitrary.
    for row in sorted(rows, key=lambda row: (round(row.seconds, 3), lanes.index(row.lane))):
        if isinstance(row.event, Line):
            faults = faults.after(row.event)
        yield row._replace(faults=finally_down if row.lane == LAST else faults)


def _label(line: Line) -> str:
    words = EVENT_LABELS.get(line.does, line.does), line.what, line.trigger
    return " ".join(str(word) for word in words if word)


def table(scene: Sequence[Line], played: Played) -> str:
    """Return the timeline as text. A running disk is drawn as a vertical line."""
    lanes = lanes_of(scene, played)
    lines = [["seconds", *lanes]]
    for row in rows_of(scene, played):
        cells = dict.fromkeys(played.disks.keys() - row.faults.down, "|") | {row.lane: row.label}
        lines.append([f"{row.seconds:.3f}", *(cells.get(lane, "") for lane in lanes)])
    lines.append(["finally", *(played.disks.get(lane, "") for lane in lanes)])
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join([line[0].rjust(widths[0]), *map(str.ljust, line[1:], widths[1:], strict=False)]).rstrip()
        for line in lines
    )


# --- the image --------------------------------------------------------------------------------------------------------

MARGIN, ROW, LINE, CHARACTER, FIRST_LANE, WIDTH_MIN = 12, 36, 18, 7.3, 90, 680
"""In pixels."""
RED, BLUE, PURPLE, GRAY, INK = "#b3261e", "#1a5fb4", "#8e44ad", "#666", "#222"
STYLES = {
    "client": 'stroke="#bbb"',
    "put": f'stroke="{BLUE}"',
    "running": 'stroke="#3a9d5d" stroke-width="4"',
    "faulty": 'stroke="#e69500" stroke-width="7"',
    "down": 'stroke="#888" stroke-width="2" stroke-dasharray="2 4"',
    "partition": f'stroke="{PURPLE}" stroke-width="2" stroke-dasharray="6 3"',
    "written": f'fill="{BLUE}" stroke="{BLUE}" stroke-width="2"',
    "not written": f'fill="#fff" stroke="{BLUE}" stroke-width="2"',
}


def svg(scene: Sequence[Line], played: Played, violation: str, evidence: Collection[Done]) -> str:
    """Return the timeline as an image. The operations in `evidence` show the `violation`, and are highlighted."""
    rows = list(rows_of(scene, played))
    xs, width = dict[str, int](), FIRST_LANE
    for lane in lanes_of(scene, played):
        labels = [played.disks.get(lane, ""), *(row.label for row in rows if row.lane == lane)]
        xs[lane] = width
        width += round(CHARACTER * max(5, *map(len, labels))) + 3 * MARGIN
    width = max(width, WIDTH_MIN)

    title = f"violation: {violation}" if violation else "no violation"
    heading = textwrap.wrap(title, int((width - 2 * MARGIN) / CHARACTER))
    shapes = [_text(MARGIN, 6 + LINE * n, line, RED if violation else GRAY) for n, line in enumerate(heading, 1)]
    y = LINE * len(heading) + ROW
    shapes += [_text(x - 4, y, f"disk {lane}" if lane in played.disks else lane) for lane, x in xs.items()]
    shapes.append(_text(MARGIN, y, "seconds", GRAY))
    shapes += _lanes(xs, played.disks, Faults(), y + 8)
    y += 8 + ROW
    for row in rows:
        if row.event in evidence:
            shapes.insert(0, f'<rect class="violation" y="{y - 24}" width="{width}" height="{ROW}" fill="#fde3e1"/>')
        shapes += [*_lanes(xs, played.disks, row.faults, y), *_event(xs, played, row, y, row.event in evidence)]
        y += ROW
    shapes.append(_text(MARGIN, y + LINE, "finally", GRAY))
    shapes += [_text(xs[disk] - 4, y + LINE, contents) for disk, contents in played.disks.items()]
    shapes += _legend(y + LINE + ROW)
    height = y + 2 * ROW
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" viewBox="0 0 {width} {height}"'
        f' font-family="monospace" font-size="12"><rect width="100%" height="100%" fill="#fff"/>{"".join(shapes)}</svg>'
    )


def _lanes(xs: dict[str, int], disks: Collection[str], faults: Faults, y: int) -> Iterator[str]:
    """Draw each lane down to the next row. A partition runs beside its disk."""
    for lane, x in xs.items():
        state = "down" if lane in faults.down else "faulty" if lane in faults.full | faults.failing else "running"
        yield _path(state if lane in disks else "client", x, y, f"v{ROW}")
    for client, disk in sorted(faults.cut):
        yield _path("partition", _beside(xs[disk], client), y, f"v{ROW}")


def _beside(x: int, client: str) -> int:
    return x - 11 - 4 * CLIENTS.index(client)


def _event(xs: dict[str, int], played: Played, row: Row, y: int, is_evidence: bool) -> Iterator[str]:
    x, event, color = xs[row.lane], row.event, RED if is_evidence or row.label[0].isupper() else INK
    if isinstance(event, Done) and event.does != "get":
        yield _path("put", x, y, f"H{max(xs.values())}")
    if isinstance(event, Done) and event.does in WRITES:
        reached = played.reached(event)
        yield from (_dot("written" if disk in reached else "not written", xs[disk], y) for disk in played.disks)
    elif isinstance(event, Line) and event.does in ("loses", "silent", "finds"):
        color = PURPLE
        yield _path("partition", x, y, f"H{_beside(xs[event.what], event.who)}")
    yield f'<rect x="{x - 4}" y="{y - 4}" width="8" height="8" fill="{color}"/>'
    yield _text(x + 8, y - 7, row.label, color)
    yield _text(MARGIN, y, f"{row.seconds:.3f}", GRAY)


def _legend(y: int) -> Iterator[str]:
    x = MARGIN
    for kind in "written", "not written", "running", "faulty", "down", "partition":
        yield _dot(kind, x + 14, y - 4) if "written" in kind else _path(kind, x, y - 4, "h20")
        yield _text(x + 26, y, kind, GRAY)
        x += 50 + round(CHARACTER * len(kind))


def _path(kind: str, x: int, y: int, to: str) -> str:
    return f'<path class="{kind}" d="M{x} {y}{to}" {STYLES[kind]}/>'


def _dot(kind: str, x: int, y: int) -> str:
    return f'<circle cx="{x}" cy="{y}" r="6" {STYLES[kind]}/>'


def _text(x: int, y: int, text: str, color: str = INK) -> str:
    printable = "".join(each if each.isprintable() else " " for each in text)  # XML forbids control characters
    return f'<text x="{x}" y="{y}" fill="{color}">{escape(printable)}</text>'
