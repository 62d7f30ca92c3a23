"""A zarr writer that is killed while it updates one row of a shard leaves the other rows intact."""

import signal
import subprocess
import sys
from contextlib import ExitStack, closing

import fsspec
import pytest
import zarr

import volgraph
from tests.support.mirror_kinds import RECOMMENDED
from tests.support.mirrors import recommended_lines
from tests.support.partitions.cluster import Cluster, mirror_spec
from tests.support.paths import ROOT

ROWS, COLUMNS = 4, 64
UNTOUCHED = -7

WRITERS = """
import itertools, os, signal, sys
import volgraph.fsspec, zarr
from tests.support.forked.zygote import preload
from volgraph.translators import Client, Posix

def counted(fop, replies, last):
    async def call(*args, **kwargs):
        reply = await fop(*args, **kwargs)
        if next(replies) == last:
            os.kill(os.getpid(), signal.SIGKILL)
        return reply
    return call

def update(step):
    replies = itertools.count(1)
    for replica in (Client, Posix):
        for name in ("create", "truncate", "ftruncate", "writev", "fsync", "link", "rename", "unlink"):
            setattr(replica, name, counted(getattr(replica, name), replies, step))
    zarr.open_array(sys.argv[1], mode="r+")[0] = step

preload()
for line in sys.stdin:
    if not (writer := os.fork()):
        update(int(line))
        os._exit(0)
    print(os.waitstatus_to_exitcode(os.waitpid(writer, 0)[1]), flush=True)
"""
"""For each number N on stdin, fork a writer that sets row 0 to N, and print its exit status.

The writer gets SIGKILL when a replica has completed the Nth modifying fop. Timed kills would rarely hit those moments.
"""


@pytest.fixture(params=["disks", "servers"])
def spec(request, tmp_path):
    path = tmp_path / "data.vol"
    with ExitStack() as stack:
        if request.param == "disks":
            volgraph.to_spec(RECOMMENDED.on_disks(tmp_path)).save(path)
        else:
            cluster = stack.enter_context(Cluster(tmp_path))
            path.write_text(mirror_spec(cluster.ports, *recommended_lines()))
        yield path


def test_writer_killed_at_each_step_of_an_update_keeps_the_other_rows(spec):
    url, fs = f"volgraph://{spec}:/array", fsspec.filesystem("volgraph", spec=str(spec))
    with closing(fs):  # so that each writer owns the local bricks
        array = zarr.create_array(url, shape=(ROWS, COLUMNS), shards=(ROWS, COLUMNS), chunks=(1, COLUMNS), dtype="i4")
        array[:] = UNTOUCHED

    step, value, status, kills_after_storing = 0, UNTOUCHED, None, 0
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", WRITERS, url], cwd=ROOT, text=True, **pipes) as writers:
        while status != 0:
            step += 1
            print(step, file=writers.stdin, flush=True)
            status = int(writers.stdout.readline())
            with closing(fs):
                first, *others = zarr.open_array(url, mode="r")[:].tolist()

            assert status in (0, -signal.SIGKILL)
            assert others == [[UNTOUCHED] * COLUMNS] * (ROWS - 1), f"step {step}"
            assert first in ([value] * COLUMNS, [step] * COLUMNS), f"step {step}"
            value = first[0]
            kills_after_storing += status != 0 and value == step

    assert value == step
    assert 0 < kills_after_storing < step - 1, "the kills must fall on both sides of the replacement"
