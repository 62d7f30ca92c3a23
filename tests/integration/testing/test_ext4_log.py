"""The ext4 crash model on a recorded brick."""

from tests.support.kit.inline import opened_inline
from tests.support.storage.recording_disk import recording
from volgraph.testing import simulated
from volgraph.testing.conformance.harness import FopBench
from volgraph.testing.crash.images import contents_of_image
from volgraph.testing.crash.model import Ext4Log
from volgraph.testing.sweeps.harness import run_inline
from volgraph.translators import Posix


async def write_and_fsync(bench):
    fd = await bench.created(b"file")
    await bench.top.writev(bench.call(), fd, b"data", 0)
    await bench.top.fsync(bench.call(), fd, 0)
    bench.close(fd)


def test_fsync_on_sidecar_brick_persists_file_and_database(tmp_path):
    seams = simulated(0)
    disk = seams.blocking.disk = recording(str(tmp_path), "boot")
    log = disk.log = Ext4Log(disk.log.base)
    brick = Posix("brick", directory=str(tmp_path), metadata="sidecar", reserve="0")

    with opened_inline(brick, seams):
        run_inline(write_and_fsync(FopBench(brick)))
        durable = log.image(log.pinned(log.calls))

    assert contents_of_image(durable)["file"].data == b"data"
    assert durable.database is not None
