"""Draw the headline ratios from the JSON of `make bench`, as an SVG bar chart with a logarithmic axis."""

import argparse
import json
import math
from collections.abc import Iterator, Mapping, Sequence
from html import escape
from pathlib import Path

CREATE = "create + 4 KiB write + close"
HEADLINES = {
    "put, against GlusterFS": {
        "three disks": ("put", "disks: replace"),
        "three disks, 16 callers": ("put", "disks: 16 callers, one directory"),
        "three servers": ("put", "servers: replace"),
        "three servers, 16 callers": ("put", "servers: 16 callers, one directory"),
        "three servers, 64 MiB": ("put", "servers: large, warm"),
    },
    "put, against one MinIO server": {
        "three disks": ("put", "disks: replace, against MinIO"),
        "three servers": ("put", "servers: replace, against MinIO"),
    },
    "The strict mirror, local, against GlusterFS": {
        "stat": ("local", "memory: stat"),
        "read a small file": ("local", "memory: read_bytes"),
        "read 4 KiB of an open file": ("local", "memory: pread, warm"),
        "create a small file": ("local", "memory: write_bytes, new"),
        "overwrite it": ("local", "memory: write_bytes, existing"),
        "rename": ("local", "memory: rename"),
        "unlink": ("local", "memory: unlink"),
        "move between directories": ("local", "memory: move between directories"),
    },
    "The same, on servers": {
        "create a small file": ("deployed", "write_bytes, new"),
        "write and replace": ("deployed", "write and replace"),
        "unlink": ("deployed", "unlink"),
        "read a small file": ("deployed", "read_bytes"),
        "stat": ("deployed", "stat"),
        "write 1 MiB": ("deployed", "write 1 MiB"),
        "read 1 MiB": ("deployed", "read 1 MiB, warm"),
        "four clients fill one directory": ("deployed", "4 clients fill one directory"),
    },
    "The same, in a mount": {
        "cp -r": ("deployed", "mount: cp -r"),
        "git clone": ("deployed", "mount: git clone"),
        "ls -lR": ("deployed", "mount: ls -lR"),
        "grep -r": ("deployed", "mount: grep -r"),
    },
    "Blame rules, against GlusterFS": {
        "two servers: heal 2,000 small files": ("served heal", "against GlusterFS"),
    },
    "A GlusterFS cluster, against libgfapi": {
        "read 1 MiB": ("cluster paths", "1 MiB read"),
        "create a small file": ("cluster paths", CREATE),
    },
    "Blame rules, against rsync -a": {
        "heal a local replica": ("trees", "heal of 2000 files"),
        "heal a server": ("served heal", "against rsync -a"),
    },
}
"""The table and row of each bar, by group and label."""

WIDTH, LINE = 760, 22
PARITY, REACH = 505, 215  # the x of ratio 1, and the longest bar
FASTER, SLOWER = "#2b7bba", "#d9822b"

type Ratios = Mapping[str, Mapping[str, float]]


def read_ratios(path: Path) -> dict[tuple[str, str], float]:
    """Return the ratios that a run measured, by table and row."""
    try:
        rows = [(table["name"], row) for table in json.loads(path.read_text()) for row in table["rows"]]
        return {(name, row["name"]): row["paired_ratio"] for name, row in rows if row["paired_ratio"]}
    except KeyError, TypeError, ValueError:
        raise ValueError(f"{path} was not written by make bench") from None


def headline_ratios(measured: Mapping[tuple[str, str], float]) -> Ratios:
    """Raise ValueError if a headline was not measured, so that a chart never omits one."""
    if missing := [": ".join(row) for bars in HEADLINES.values() for row in bars.values() if row not in measured]:
        hint = "run these tables as root, with GlusterFS, MinIO and rsync"
        raise ValueError(f"not measured: {'; '.join(missing)}\nhint: {hint}")
    return {group: {label: measured[row] for label, row in bars.items()} for group, bars in HEADLINES.items()}


def text(x: float, y: float, content: str, anchor: str = "start", weight: str = "normal") -> str:
    return f'<text x="{x:.0f}" y="{y}" text-anchor="{anchor}" font-weight="{weight}">{escape(content)}</text>'


def svg_lines(ratios: Ratios) -> Iterator[str]:
    doublings = max(1, *(math.ceil(abs(math.log2(ratio))) for bars in ratios.values() for ratio in bars.values()))
    step, y = REACH / doublings, 2.5 * LINE
    bottom = y + LINE * sum(len(bars) + 1.5 for bars in ratios.values())
    size = f'width="{WIDTH}" viewBox="0 0 {WIDTH} {bottom + 1.5 * LINE}"'
    yield f'<svg xmlns="http://www.w3.org/2000/svg" {size} font-family="sans-serif" font-size="13" fill="#222">'
    yield '<rect width="100%" height="100%" fill="#fff"/>'
    yield text(PARITY, LINE, "volgraph's time divided by the peer's", "middle", "bold")
    yield text(PARITY - 10, 2 * LINE, "← faster", "end")
    yield text(PARITY + 10, 2 * LINE, "slower →")
    for power in range(-doublings, doublings + 1):
        x = PARITY + power * step
        yield f'<path d="M{x:.0f} {y}V{bottom}" stroke="{"#e8e8e8" if power else "#666"}"/>'
        yield text(x, bottom + LINE, f"1/{2**-power}" if power < 0 else str(2**power), "middle")
    for group, bars in ratios.items():
        y += LINE
        yield text(10, y, group, weight="bold")
        for label, ratio in bars.items():
            y += LINE
            end = PARITY + math.log2(ratio) * step
            colour, gap, anchor = (FASTER, -5, "end") if ratio < 1 else (SLOWER, 5, "start")
            yield text(24, y, label)
            yield f'<path d="M{PARITY} {y - 4}H{end:.0f}" stroke="{colour}" stroke-width="14"/>'
            yield text(end + gap, y, f"{ratio:.2f}" if ratio < 1 else f"{ratio:.1f}", anchor)
        y += LINE / 2
    yield "</svg>"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m benchmarks.chart", description=__doc__)
    about = "files from make bench ARGS='--json FILE'; a row that several have measured is taken from the last"
    parser.add_argument("json", type=Path, nargs="+", help=about)
    parser.add_argument("svg", type=Path, help="the chart to write")
    options = parser.parse_args(arguments)
    if options.svg.suffix != ".svg":  # if the chart is left out, the last measurements would be overwritten
        parser.error(f"the last argument must be the chart's .svg file, not {options.svg}")
    try:
        ratios = headline_ratios({row: ratio for path in options.json for row, ratio in read_ratios(path).items()})
        options.svg.write_text("\n".join(svg_lines(ratios)) + "\n", "utf-8")
    except (OSError, ValueError) as error:
        parser.exit(1, f"{error}\n")


if __name__ == "__main__":
    main()
