"""A job queue by rename, with a test that kills its workers. Run it with: pytest job_queue.py

A job is a file in /todo. A worker claims it by moving it to its own directory, and removes it once the result is in
/done. A job can run twice, but is never lost.
"""

import asyncio
import errno
import time
from contextlib import suppress

from volgraph import testing


def retry(call, *args):
    """Repeat a call until an outage is over. Repeating it must be harmless."""
    while True:
        try:
            return call(*args)
        except OSError as error:
            if error.errno not in (errno.ENOTCONN, errno.EIO, errno.ESTALE):
                raise
        time.sleep(2)


def work(vol, claims):
    """Run jobs until none is waiting. `claims` is this worker's directory."""
    resume(vol, claims)
    while waiting := retry(vol.listdir, "/todo"):
        job = min(waiting)
        with suppress(FileNotFoundError):  # another worker has it, or only the reply to our first attempt was lost
            retry(vol.rename, f"/todo/{job}", f"{claims}/{job}")
        run(vol, claims, job)


def resume(vol, claims):
    """Run the jobs that this worker had claimed when it died."""
    for job in sorted(retry(vol.listdir, claims)):
        run(vol, claims, job)


def run(vol, claims, job):
    """Run a job if this worker has claimed it."""
    with suppress(FileNotFoundError):
        text = retry(vol.read_bytes, f"{claims}/{job}")
        retry(vol.put, f"/done/{job}", text.upper())
        retry(vol.unlink, f"{claims}/{job}")


# --- the test ---

JOBS = {"1": b"apples", "2": b"pears", "3": b"plums"}


async def supervise(cluster, volume, claims):
    """Restart a worker until it finishes."""
    while True:
        with suppress(testing.WorkerKilled):
            return await cluster.worker(work, volume, claims)


async def scenario(cluster):
    one, two = cluster.volumes
    for directory in ("/todo", "/one", "/two", "/done"):
        await one.mkdir(directory)
    await one.fsync("/")
    for job, text in JOBS.items():
        await one.put(f"/todo/{job}", text)

    async with cluster.faults():
        await asyncio.gather(supervise(cluster, one, "/one"), supervise(cluster, two, "/two"))

    for job, text in JOBS.items():
        assert await one.exists(f"/done/{job}"), f"job {job} was lost"
        assert await one.read_bytes(f"/done/{job}") == text.upper()


def test_every_job_is_done():
    testing.check_application(scenario)
