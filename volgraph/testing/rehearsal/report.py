"""The results of a rehearsal, as data, text and JSON."""

from collections.abc import Iterator, Mapping, Sequence
from itertools import starmap
from typing import Any

import attrs

from volgraph.volspec.problem import printable

from ..simulation.consistency import Story
from ..simulation.stage import GIVE_UP_SECONDS
from .stage import REFUSED, SAFETY, Column

NO_PROOF = "Finding nothing is no proof."
READABLE = "readable"
COSTS = {READABLE: "more reads fail", "writable": "more writes fail", "stall": "calls stall"}
NOT_SILENT = (
    f"{REFUSED}: the only replica with a write was destroyed, and the mirror then refuses instead of serving old data;"
    " to store every write twice, and never fail over, give a pair `quorum-type fixed` and `quorum-count 2`"
)


@attrs.define(eq=False)
class Finding:
    """A bad cell of the table."""

    cases: Sequence[str]
    """A description of each run that showed it."""
    story: Story
    """The timeline of the first of them. Print it, or call its `svg()`."""
    remedy: Mapping[str, Mapping[str, str]] | None = None
    """The options, by volume, with which a rerun of the row cleared it. Empty if none did; None if not searched.

    An empty value stands for the removal of that option.
    """
    costs: Sequence[str] = ()
    """What the remedy made worse, in this row or in the row `fails`: `readable`, `writable` or `stall`."""


@attrs.define(eq=False)
class Row:
    """The results of one situation."""

    title: str
    runs: int
    planned: int
    """More than `runs` if the time ran out."""
    stall: float
    """The duration of the slowest read or write, in simulated seconds."""
    failed_reads: int
    """The number of reads that returned an error, and so could not be stale."""
    findings: Mapping[str, Finding]
    """The bad cells, by column: `writable`, `stall`, `stale_reads`, `lost_writes` or `conflicts`."""
    refused_writes: Finding | None = None
    """The runs in which the only replica with a write was destroyed, and the mirror then refused to serve.

    Unlike `lost_writes`, no client reads old data until the operator gives the write up.
    """


@attrs.define(eq=False, repr=False)
class Rehearsal:
    """The result of `rehearse`. It prints as a table."""

    rows: Mapping[str, Row]
    """By the name of the situation."""
    reruns: int
    """The number of further runs, with other options."""
    not_simulated: Sequence[str]
    weaker_rules: Sequence[str] = ()
    """For each mirror that is not strict: the reason, and a remedy that was not rehearsed, such as a third replica."""

    @property
    def runs(self) -> int:
        """The number of runs behind the table."""
        return sum(row.runs for row in self.rows.values())

    def timelines(self, situation: str) -> str:
        """Return the timeline of each bad cell of a row."""
        lines, row = list[str](), self.rows[situation]
        refused = {"refused_writes": row.refused_writes} if row.refused_writes else {}
        for column, finding in {**row.findings, **refused}.items():
            lines += ["", f"{_label(column)}: {finding.cases[0]}", *str(finding.story).splitlines()]
            lines += [f"also when {case}" for case in finding.cases[1:]]
        return "\n".join(map(printable, lines[1:]))

    def to_json(self) -> dict[str, Any]:
        """Return the results as JSON values."""
        rows = {name: _row_json(row) for name, row in self.rows.items()}
        counts = {"runs": self.runs, "reruns": self.reruns}
        notes = {"not_simulated": list(self.not_simulated), "weaker_rules": list(self.weaker_rules)}
        return {"situations": rows, **counts, "caveat": NO_PROOF, **notes}

    def __repr__(self) -> str:
        table = [["situation", "runs", *map(_label, Column)]]
        notes = dict[str, int]()
        for name, row in self.rows.items():
            cells = _cells(row)
            for column, finding in row.findings.items():
                if finding.remedy is not None:
                    cells[column] += f" [{notes.setdefault(_advice(finding), len(notes) + 1)}]"
            runs = str(row.runs) if row.runs == row.planned else f"{row.runs} of {row.planned}"
            table.append([f"{name}: {row.title}", runs, *cells.values()])
        widths = [max(map(len, column)) for column in zip(*table, strict=True)]
        lines = ["  ".join(map(str.ljust, line, widths, strict=False)).rstrip() for line in table]
        lines += ["", *(f"[{number}] {text}" for text, number in notes.items()), *self._footer()]
        return "\n".join(map(printable, lines))

    def _footer(self) -> Iterator[str]:
        if any(_cells(row)[Column.LOST_WRITES] == REFUSED for row in self.rows.values()):
            yield NOT_SILENT
        if any(column in row.findings for row in self.rows.values() for column in SAFETY):
            yield from (f"note: {text}" for text in self.weaker_rules)
        yield f"{self.runs} simulated runs, and {self.reruns} with other options. {NO_PROOF}"
        yield from (f"not simulated: {text}" for text in self.not_simulated)


def _label(column: str) -> str:
    return column.replace("_", " ")


def _cells(row: Row) -> dict[str, str]:
    refused = len(row.findings[Column.WRITABLE].cases) if Column.WRITABLE in row.findings else 0
    return {
        Column.WRITABLE: {0: "yes", row.runs: "NO"}.get(refused, f"{row.runs - refused} of {row.runs}"),
        Column.STALL: f"{row.stall:.1f} s" if row.stall < GIVE_UP_SECONDS else f"over {GIVE_UP_SECONDS:g} s",
        **{column: _safety_cell(row, column) for column in SAFETY},
    }


def _safety_cell(row: Row, column: Column) -> str:
    if column in row.findings:
        return "FOUND"
    return REFUSED if column is Column.LOST_WRITES and row.refused_writes else "none"


def _edit(key: str, value: str) -> str:
    return f"`option {key} {value}`" if value else f"no `option {key}`"


def _advice(finding: Finding) -> str:
    if not finding.remedy:
        return "no option was found that clears this"
    volumes = dict[str, list[str]]()
    for name, options in finding.remedy.items():
        volumes.setdefault(" and ".join(starmap(_edit, options.items())), []).append(name)
    parts = ["cleared by " + " with ".join(f"{options} in {', '.join(names)}" for options, names in volumes.items())]
    if finding.costs:
        parts.append("then " + " and ".join(COSTS[cost] for cost in finding.costs))
    if any("strict-writes" in options for options in finding.remedy.values()):
        parts.append("an existing volume needs `volgraph convert`")
    return "; ".join(parts)


def _row_json(row: Row) -> dict[str, Any]:
    return {
        "title": row.title,
        "runs": row.runs,
        "planned": row.planned,
        "writable": Column.WRITABLE not in row.findings,
        "failed_reads": row.failed_reads,
        "stall": round(row.stall, 3),
        **{column.value: column in row.findings for column in SAFETY},
        "refused_writes": row.refused_writes is not None,
        "findings": {
            column: {"cases": each.cases, "timeline": str(each.story), "remedy": each.remedy, "costs": list(each.costs)}
            for column, each in row.findings.items()
        },
    }
