"""Result tables. A row has either times and their ratio, or a count, which may have a bound."""

import json
import statistics
from collections.abc import Iterable
from pathlib import Path
from typing import Any

import attrs

from benchmarks.measure import Series

HEADINGS = ("", "", "best", "median", "{other}", "peer", "best", "median", "{other}", "ratio", "(pairs)", "bound", "")
TEXT_COLUMNS = (0, 1, 5, 11, 12)


@attrs.frozen
class Row:
    """One result: times for volgraph and its peer, or a preformatted `figure`.

    Only a figure that is independent of the machine has a `bound`, which is display text; `met` is None without one.
    `not_run` is the reason for a skipped measurement, and `failure` that for a failed one. `columns` are further
    figures, by heading.
    """

    name: str
    ours: Series | None = None
    peer_name: str = ""
    peer: Series | None = None
    bound: str = ""
    met: bool | None = None
    not_run: str = ""
    figure: str = ""
    columns: dict[str, float] = attrs.field(factory=dict)
    failure: str = ""

    def __attrs_post_init__(self) -> None:
        assert self.ours is None or self.met is None, "times depend on the machine, so they get no verdict"


@attrs.frozen
class Table:
    """The rows of one subject. Ratios use `clock`, which is "cpu" or "wall"."""

    name: str
    about: str
    clock: str
    rows: list[Row]

    def ratio(self, row: Row) -> float | None:
        """Return the ratio of the best turns."""
        if row.ours is None or row.peer is None:
            return None
        return row.ours.best(self.clock) / row.peer.best(self.clock)

    def paired_ratio(self, row: Row) -> float | None:
        """Return the median ratio of each turn to the peer's adjacent turn."""
        if row.ours is None or row.peer is None:
            return None
        pairs = zip(row.ours.times(self.clock), row.peer.times(self.clock), strict=False)
        return statistics.median(ours / peer for ours, peer in pairs)


# --- as text ---------------------------------------------------------------------------------------------------------


def as_text(table: Table) -> str:
    other = "wall" if table.clock == "cpu" else "cpu"
    further = dict.fromkeys(heading for row in table.rows for heading in row.columns)
    cells = [(*(heading.format(other=other) for heading in HEADINGS), *further)]
    cells += [(*_cells(table, row), *(_number(row.columns.get(each)) for each in further)) for row in table.rows]
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    shown = [column for column in range(len(widths)) if any(line[column] for line in cells[1:])]
    lines = [f"{table.name}: {table.about}", ""]
    for line, row in zip(cells, [None, *table.rows], strict=True):
        if row is not None and row.not_run and row.ours is None and not row.figure:
            lines.append(f"  {row.name.ljust(widths[0])}  NOT RUN: {row.not_run}")
            continue
        padded = (
            line[column].ljust(widths[column]) if column in TEXT_COLUMNS else line[column].rjust(widths[column])
            for column in shown
        )
        lines.append(("  " + "  ".join(padded)).rstrip())
    return "\n".join(lines) + "\n"


def _cells(table: Table, row: Row) -> tuple[str, ...]:
    peer_name = f"NOT RUN: {row.not_run}" if row.not_run else row.peer_name
    ratio, paired = table.ratio(row), table.paired_ratio(row)
    return (
        row.name,
        row.figure,
        *_times(table, row.ours),
        peer_name,
        *_times(table, row.peer),
        "" if ratio is None else f"{ratio:.2f}",
        "" if paired is None else f"({paired:.2f})",
        row.bound,
        "FAILED" if row.failure else {None: "", True: "met", False: "MISSED"}[row.met],
    )


def _number(value: float | None) -> str:
    if value is None:
        return ""
    return f"{value:,.0f}" if isinstance(value, int) or value >= 100 else f"{value:.2f}"


def _times(table: Table, series: Series | None) -> tuple[str, str, str]:
    if series is None:
        return "", "", ""
    other = "wall" if table.clock == "cpu" else "cpu"
    return duration(series.best(table.clock)), duration(series.median(table.clock)), duration(series.best(other))


def duration(seconds: float) -> str:
    """Format a time with three significant digits, in ns, us, ms or s."""
    for factor, unit in ((1e9, "ns"), (1e6, "us"), (1e3, "ms")):
        if seconds * factor < 999.5:
            return f"{seconds * factor:.3g} {unit}"
    return f"{seconds:.3g} s"


# --- as JSON ---------------------------------------------------------------------------------------------------------


def write_json(tables: Iterable[Table], path: Path) -> None:
    path.write_text(json.dumps(as_json(tables), indent=1) + "\n")


def as_json(tables: Iterable[Table]) -> list[dict[str, Any]]:
    """Return the tables as JSON data, including the seconds per call of every turn."""
    return [
        {
            **attrs.asdict(table, filter=lambda field, _: field.name != "rows"),
            "rows": [_row(table, r) for r in table.rows],
        }
        for table in tables
    ]


def _row(table: Table, row: Row) -> dict[str, Any]:
    return {**attrs.asdict(row), "ratio": table.ratio(row), "paired_ratio": table.paired_ratio(row)}
