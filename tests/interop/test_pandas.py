"""pandas on a real GlusterFS volume, while a brick is killed and restarted."""

import subprocess
import sys
from pathlib import Path

from tests.support.gluster.real_gluster import Gluster
from tests.support.gluster.volfiles import replicate_volfile
from tests.support.paths import ROOT

EXAMPLE = ROOT / "examples/pandas_glusterfs.py"


def test_pandas_example_survives_brick_outage(gluster: Gluster, tmp_path: Path) -> None:
    one, two = gluster.brick("one"), gluster.brick("two")
    spec = tmp_path / "client.vol"
    spec.write_text(replicate_volfile([one.remote, two.remote], more={"quorum-type": "auto"}))
    with subprocess.Popen(
        [sys.executable, EXAMPLE, spec], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as process:
        assert process.stdin is not None
        assert process.stdout is not None

        def check_iteration(number: int) -> None:
            """Check the output of one iteration."""
            for _ in range(3):
                line = process.stdout.readline()  # type: ignore[union-attr]
            assert line.split()[-4:] == ["1", "Rome", "14", str(number)]

        check_iteration(0)
        two.kill()
        print(file=process.stdin, flush=True)
        check_iteration(1)
        two.start()
        print(file=process.stdin, flush=True)
        check_iteration(2)
        process.communicate("\n")

    assert process.returncode == 0
    assert (one.directory / "weather/monday.parquet").is_file()
