"""`volgraph demo --gluster` passes its checks, and leaves no process or log file behind."""

import subprocess
from pathlib import Path

import pytest

from tests.support.gluster.glusterd import LOGS
from tests.support.gluster.mounts import volgraph
from tests.support.gluster.real_gluster import require_gluster


@pytest.mark.nightly
def test_gluster_demo_passes_and_cleans_up(tmp_path: Path) -> None:
    require_gluster(tmp_path)
    done = volgraph("demo", "--gluster", seconds=240)

    assert (done.returncode, done.stderr) == (0, "")
    assert "pandas has written 1000 lines" in done.stdout
    assert "ok     every file is there, byte for byte" in done.stdout
    left = subprocess.run(["pgrep", "-af", "volgraph-demo"], capture_output=True, text=True).stdout
    assert left == ""
    assert not list(LOGS.glob("*volgraph-demo*"))
