"""Run the benchmarks in their quick mode."""

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

from tests.support.paths import ROOT

Tables = dict[str, dict[str, Any]]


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
    return done.stdout, {table["name"]: {row["name"]: row for row in table["rows"]} for table in found}
