"""`volgraph top` and the status page of a mount."""

import json
import os
from urllib.parse import urlsplit

import pytest

from tests.support.commands import command
from tests.support.daemon.profiles import fetch, page_url, samples, top_frames
from tests.support.gluster.mounts import abort, prepare_workdir, require_fuse, volgraph
from tests.support.reloading import service
from tests.support.waiting import wait_until


@pytest.fixture
def base(tmp_path):
    require_fuse()
    yield prepare_workdir(tmp_path)
    abort(tmp_path / "mnt")


def test_background_mount_serves_metrics_and_top(base):
    spec, directory = base / "mirror.vol", base / "mnt"
    url = page_url(volgraph("mount", "--background", "-o", "defaults,http=127.0.0.1:0", spec, directory).stdout)
    (directory / "f").write_bytes(b"x" * 1000)
    assert samples(fetch(url + "metrics"))['volgraph_fop_bytes_total{node="b",fop="writev"}'] == 1000
    (frame,) = top_frames(directory)
    assert (frame["attached"], frame["nodes"][0]["children"]) == (False, ["a", "b"])
    assert command("unmount", str(directory)).returncode == 0


@pytest.mark.nightly
def test_mount_beside_a_keeper_needs_its_own_port_and_reports_the_owners_health(base):
    spec, directory = base / "mirror.vol", base / "mnt"
    with service("keep", spec, "--http", "0", cwd=base) as keeper:
        keeper.stdout.readline()
        refused = volgraph("mount", "--background", "--http", urlsplit(page_url(keeper.line)).netloc, spec, directory)
        assert (refused.returncode, "Traceback" in refused.stderr, os.path.ismount(directory)) == (1, False, False)
        with service("mount", "--http", "0", spec, directory, cwd=base) as mount:
            url = page_url(mount.stdout.readline().decode())
            assert {each["pid"]: each["attached"] for each in top_frames(spec)} == {keeper.pid: False, mount.pid: True}
            wait_until(lambda: json.loads(fetch(url + "health.json"))["verdict"] == "healthy")
            assert command("eject", str(spec), "b").returncode == 0
            wait_until(lambda: samples(fetch(url + "metrics")).get("volgraph_good_replicas") == 1)
