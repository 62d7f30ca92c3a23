"""Garbage collection is paused while a command starts, and resumes if the command runs for long."""

import subprocess
import sys
from pathlib import Path

import pytest

PROGRAM = """
import gc, sys
import anyio
from volgraph.cli.main import main
from volgraph.cli import files, startup as collector

async def report_gc(args, volume, where):
    await anyio.sleep(0.01)  # a timer that is due sooner runs first
    print(gc.isenabled(), gc.isenabled() and gc.get_freeze_count() > 0)

files.ls = report_gc
collector.SHORT_SECONDS = float(sys.argv[1])
sys.argv = ["volgraph", "ls", "m.vol"]
sys.exit(main())
"""


@pytest.mark.parametrize(("short_seconds", "printed"), [("3600", "False False\n"), ("0", "True True\n")])
def test_garbage_collection_stays_paused_only_for_short_commands(
    tmp_path: Path, short_seconds: str, printed: str
) -> None:
    (tmp_path / "m.vol").write_text("volume m\n  type storage/memory\nend-volume\n")
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM, short_seconds], cwd=tmp_path, capture_output=True, text=True, check=True
    )

    assert done.stdout == printed
    assert done.stderr == ""
