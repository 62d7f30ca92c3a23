"""The garbage collector waits while a command starts, and works again in one that takes long."""

import subprocess
import sys
from pathlib import Path

PROGRAM = """
import gc, sys
import anyio
from volgraph import command
from volgraph.commands import collector, files

async def look(args, volume, where):
    print(gc.isenabled())
    await anyio.sleep(0.2)
    print(gc.isenabled(), gc.get_freeze_count() > 0)

files.ls = look
collector.SHORT_SECONDS = 0.1
sys.argv = ["volgraph", "ls", "m.vol"]
sys.exit(command.main())
"""


def test_it_is_paused_for_a_short_command_only(tmp_path: Path) -> None:
    (tmp_path / "m.vol").write_text("volume m\n  type storage/memory\nend-volume\n")
    done = subprocess.run([sys.executable, "-c", PROGRAM], cwd=tmp_path, capture_output=True, text=True, check=True)

    assert done.stdout == "False\nTrue True\n"
    assert done.stderr == ""
