"""The start-up time of commands, against that of a bare interpreter."""

import os
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

import attrs

from benchmarks.measure import Case, Scale, interleave
from benchmarks.tables import Row, Table
from tests.support.gluster.mounts import bricks, prepare_workdir
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR


async def start(scale: Scale) -> Table:
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        workdir = Path(name)
        prepare_workdir(workdir, bricks("ab") + volume("mirror", "cluster/afr", BLAME_PAIR, *"ab"))
        commands = [
            [sys.executable, "-m", "volgraph", "--help"],
            [sys.executable, "-m", "volgraph", "ls", f"{workdir}/mirror.vol:/"],
            [sys.executable, "-c", "pass"],
        ]
        once = attrs.evolve(scale, calls=1)
        # Cache bytecode as an installation does, even if the environment disables that.
        environment = {**os.environ, "PYTHONDONTWRITEBYTECODE": "", "PYTHONPYCACHEPREFIX": str(workdir / "compiled")}
        cases = [command_case(command, environment) for command in commands]
        for case in cases:
            await case.run(1)
        help_times, ls_times, baseline = await interleave(once, cases)
    rows: list[Row] = [
        Row("volgraph --help", help_times, "python -c pass", baseline),
        Row("volgraph ls of a mirror", ls_times, "python -c pass", baseline),
    ]
    return Table("start", "start-up of commands, against a bare interpreter (wall time)", "wall", rows)


def command_case(command: list[str], environment: dict[str, str]) -> Case:
    """Return a case that runs the command in a subprocess."""

    async def run(count: int) -> None:
        for _ in range(count):
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL, env=environment)  # noqa: ASYNC221 (nothing else may run)

    return Case(run)
