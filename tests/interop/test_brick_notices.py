"""Real bricks that cannot keep owners, or that run out of space or inodes, are named."""

import json
import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph as library
from tests.support.commands import command
from tests.support.gluster.mounts import VOLGRAPH, bricks, errno_of, mounted, prepare_workdir, volume
from volgraph.admin.bricks import BrickLog
from volgraph.graph.status import SpecWords

pytestmark = pytest.mark.skipif(os.geteuid() != 0, reason="NOT RUN: needs root, to switch users and mount disks")

NOBODY = ("setpriv", "--reuid=65534", "--regid=65534", "--clear-groups")
READS_PYTHON = ("--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search")


@contextmanager
def serving(spec, *prefix):
    words = [*prefix, *VOLGRAPH, "serve", spec]
    with subprocess.Popen(words, stdout=subprocess.PIPE, env={**os.environ, "HOME": "/"}) as server:
        try:
            assert server.stdout.readline()
            yield
        finally:
            server.terminate()


def owners_in_status():
    status = json.loads(command("status", "--format", "json", "v.vol").stdout)
    brick = status["children"][1]["behind"]
    return (
        brick["uid"],
        brick["keeps_owners"],
        [each["node"] for each in status["findings"] if each["code"] == "no-owners"],
    )


@pytest.mark.nightly
def test_server_that_cannot_keep_owners_is_named_and_the_remedy_works(public_path, free_tcp_port, monkeypatch):
    monkeypatch.chdir(public_path)
    os.mkdir("b")
    os.chown("b", 65534, 65534)
    assert command("init", "v.vol", "a", f"127.0.0.1:{free_tcp_port}:{public_path}/b").returncode == 0
    (spec,) = set(Path().glob("*.vol")) - {Path("v.vol")}
    os.chown(spec, 65534, 65534)

    with serving(spec, *NOBODY, *READS_PYTHON):
        done = command("init", "--resume", "v.vol")
        assert (done.returncode, "uid 65534" in done.stderr) == (0, True)
        assert owners_in_status() == (65534, False, ["b"])
        with mounted(public_path, "--allow-other", spec=Path("v.vol").read_text()) as mount:
            assert mount.log.count("uid 65534") == 1
    with serving(spec):
        with library.open_sync("v.vol") as vol:
            vol.chown("/", 0, 0)
        assert command("scrub", "v.vol").returncode == 0
        assert owners_in_status() == (0, True, [])
    with serving(spec, "setpriv", "--bounding-set=-fsetid"):
        assert owners_in_status() == (0, False, ["b"])


@pytest.fixture
def small_disk(tmp_path):
    disk = prepare_workdir(tmp_path) / "b"
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=16m,nr_inodes=600", "none", disk], check=True)
    yield disk
    subprocess.run(["umount", "-l", disk], check=True)


@pytest.mark.anyio
@pytest.mark.parametrize("strict", ["off", "on"])
@pytest.mark.parametrize("lacks_inodes", [False, True])
async def test_full_replica_is_logged_once_and_again_when_it_has_space(small_disk, strict, lacks_inodes, caplog):
    (small_disk / "brick").mkdir()
    spec = bricks("abc").replace("/b\n", "/b/brick\n") + volume("m", "cluster/afr", {"strict-writes": strict}, *"abc")
    fillers = [small_disk / str(number) for number in range(600 if lacks_inodes else 1)]
    log = BrickLog(SpecWords("v.vol"), shared=False)

    async def logged():
        caplog.clear()
        await log.check(vol.graph)
        return [record.getMessage().split()[0] for record in caplog.records if record.module == "bricks"]

    async with library.open(spec.format(workdir=small_disk.parent)) as vol:
        assert await logged() == []
        for path in fillers:
            errno_of(path.write_bytes, bytes(0 if lacks_inodes else 16 << 20))

        assert [await logged(), await logged()] == [["b"], []]
        brick = (await vol.health()).tree.children[1]
        assert (brick.out_of_inodes, "inodes" in str(brick)) == (lacks_inodes, lacks_inodes)

        for path in fillers:
            path.unlink(missing_ok=True)
        assert [await logged(), await logged()] == [["b"], []]
