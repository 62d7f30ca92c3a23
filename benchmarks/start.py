"""How long a command takes that has little to do, against a Python that has nothing to do."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from benchmarks.measure import Case, Scale, by_turns
from benchmarks.tables import Row, Table, at_most
from tests.support.gluster.mounts import prepare_workdir

HELP_BOUND = 2.2


async def start(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        folder = Path(name)
        prepare_workdir(folder)
        commands = [
            [sys.executable, "-m", "volgraph", "--help"],
            [sys.executable, "-m", "volgraph", "ls", f"{folder}/mirror.vol:/"],
            [sys.executable, "-c", "pass"],
        ]
        once = attrs.evolve(scale, calls=1)
        # As after an install: the modules are compiled, also where this Python is told to keep no compiled ones.
        kept = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(folder / "compiled")}
        cases = [running(command, kept) for command in commands]
        for case in cases:
            await case.run(1)
        shown, listed, nothing = await by_turns(once, cases)
    rows: list[Row] = [
        at_most(HELP_BOUND, "wall", "volgraph --help", shown, "python -c pass", nothing),
        Row("volgraph ls of a mirror", listed, "python -c pass", nothing),
    ]
    return Table("start", "commands from the shell, against a Python that does nothing (wall time)", "wall", rows)


def running(command: list[str], environment: dict[str, str]) -> Case:
    """The command as a process of its own, which may take the whole machine."""

    async def run(count: int) -> None:
        for _ in range(count):
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environment)  # noqa: ASYNC221 (nothing else may run)

    return Case(run)
