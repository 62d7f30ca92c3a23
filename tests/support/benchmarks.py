"""Run the benchmarks in their quick mode."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from benchmarks.chart import HEADLINES
from benchmarks.measure import FULL, QUICK
from benchmarks.trees import file_counts
from tests.support.paths import ROOT

type Tables = dict[str, dict[str, Any]]


def quick_run(directory: Path, *tables: str, path: str | None = None) -> tuple[str, Tables]:
    """Return what a quick run of these tables prints, and its rows by table and name. `path` replaces `$PATH`."""
    figures = directory / "figures.json"
    done = subprocess.run(
        [sys.executable, "-m", "benchmarks", "--quick", "--json", figures, *(f"--only={table}" for table in tables)],
        cwd=ROOT,
        env=os.environ if path is None else {**os.environ, "PATH": path},
        capture_output=True,
        text=True,
    )
    assert done.returncode == 0, done.stderr
    found = json.loads(figures.read_text())
    rows = {table["name"]: {row["name"]: row for row in table["rows"]} for table in found}
    check_headlines(rows, tables)
    return done.stdout, rows


def check_headlines(rows: Tables, requested: tuple[str, ...]) -> None:
    """Assert that the requested tables have the rows that the chart draws."""
    for table, name in (row for bars in HEADLINES.values() for row in bars.values()):
        if table in requested and "all" not in rows[table]:  # a table that cannot run has only that row
            quick_name = name
            for full, quick in zip(file_counts(FULL), file_counts(QUICK), strict=True):
                quick_name = quick_name.replace(f" {full} files", f" {quick} files")
            assert quick_name in rows[table], f"benchmarks/chart.py draws a missing row: {table}: {name}"
