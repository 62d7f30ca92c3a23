"""pandas on a volume of a real GlusterFS, by its URL, while a brick goes away and comes back."""

import subprocess
import sys
from pathlib import Path

from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import replicate_volfile
from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples/pandas_glusterfs.py"


def test_a_table_goes_on_while_a_brick_is_down(gluster: Gluster, tmp_path: Path) -> None:
    one, two = gluster.brick("one"), gluster.brick("two")
    spec = tmp_path / "client.vol"
    spec.write_text(replicate_volfile([one.remote, two.remote]))
    with subprocess.Popen(
        [sys.executable, EXAMPLE, spec], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as program:
        assert program.stdin is not None
        assert program.stdout is not None

        def turn(number: int) -> None:
            """Read what it prints of one turn."""
            for _ in range(3):
                line = program.stdout.readline()  # type: ignore[union-attr]
            assert line.split()[-4:] == ["1", "Rome", "14", str(number)]

        turn(0)
        two.kill()
        print(file=program.stdin, flush=True)
        turn(1)
        two.start()
        print(file=program.stdin, flush=True)
        turn(2)
        program.communicate("\n")

    assert program.returncode == 0
    assert (one.directory / "weather/monday.parquet").is_file()
