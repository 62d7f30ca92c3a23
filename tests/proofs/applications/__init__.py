"""Small applications for `check_application`, each with a scenario and an ordinary bug to plant.

The job queue is examples/job_queue.py.
"""

from contextlib import suppress

from volgraph.testing import WorkerKilled


async def supervise(cluster, function, volume, *args):
    """Restart a worker until it finishes."""
    while True:
        with suppress(WorkerKilled):
            return await cluster.worker(function, volume, *args)
