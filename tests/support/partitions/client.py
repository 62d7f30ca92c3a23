"""A client process: `python -m tests.support.partitions.client SPEC HISTORY_FILE PLAN_AS_JSON`.

It reads commands from stdin, records each in its history, and exits at EOF:

- `run` waits until the mirror uses all replicas, and starts the workloads unless they are running.
- `pause` lets each workload finish its step. Files stay open. Its result is the number of lock-free reads by kind.

Each period in which the mirror does not use a replica is recorded as `offline`.
"""

import errno
import json
import logging
import math
import os
import pkgutil
import random
import sys
import time
from contextlib import nullcontext
from pathlib import Path

import anyio

import volgraph
from tests.support.lock_free_reads import counting_lock_free_reads
from tests.support.partitions.history import Recorder
from tests.support.partitions.mounted import mounted_workloads
from tests.support.partitions.replicas import MIRROR, active_replicas
from tests.support.partitions.workloads import INITIAL_FILES, RELAYED_REPEATS, Workloads
from tests.support.waiting import HANG_SECONDS, until

THINK_SECONDS = 0.6  # the longest pause between two steps of a workload, unless it backs off
BACK_OFF_SECONDS = 4
TREE_STEPS_MAX = 2  # concurrent steps of one client; a tree's many servers would otherwise overload a small machine
USUAL_ERRNOS = errno.ENOTCONN, errno.EBADFD, errno.EEXIST, errno.ENOENT


class Client:
    def __init__(self, vol, leaves, workloads, lock_free_reads):
        self.replicas = [child.name for child in vol.graph.node(MIRROR).children]
        self.slots = anyio.CapacityLimiter(TREE_STEPS_MAX if leaves else math.inf)
        self.vol, self.workloads, self.lock_free_reads, self.running = vol, workloads, lock_free_reads, False
        self.busy = {}  # when each running step began

    async def back_off(self):
        """Let slow steps finish. On an overloaded machine, the short workloads would starve the maildir."""
        slow = {(step, began) for step, began in self.busy.items() if time.monotonic() - began > THINK_SECONDS}
        with anyio.move_on_after(BACK_OFF_SECONDS):
            while slow & self.busy.items():  # noqa: ASYNC110
                await anyio.sleep(self.workloads.rng.uniform(0, THINK_SECONDS))

    async def repeat(self, step):
        while True:
            await anyio.sleep(self.workloads.rng.uniform(0, THINK_SECONDS))
            await self.back_off()
            async with self.slots:
                if self.running:
                    self.busy[step] = time.monotonic()
                    try:
                        await step()
                    except OSError as error:  # the checks judge errors from the history
                        if error.errno not in USUAL_ERRNOS:
                            logging.exception("%s failed", step.__name__)
                    del self.busy[step]

    async def watch(self, replica):
        vol = self.vol
        while True:
            while replica in active_replicas(vol):
                await vol.graph.next_change()
            with self.workloads.record("offline", replica):
                while replica not in active_replicas(vol):
                    await vol.graph.next_change()

    async def run(self):
        await until(lambda: active_replicas(self.vol) == set(self.replicas), "all replicas")
        if not self.running:
            for path in INITIAL_FILES:  # caches that all copies are good, which the next fault makes untrue
                await self.vol.stat(path)
        self.running = True

    async def pause(self):
        self.running = False
        await until(lambda: not self.busy, "the workloads to finish their steps", math.inf)  # the runner has a limit
        return dict(self.lock_free_reads)


def counting_reads(plan):
    if not plan["strict_writes"]:
        return nullcontext({})
    return counting_lock_free_reads()


async def next_command():
    await anyio.wait_readable(0)
    return os.read(0, 64).decode()  # the runner awaits each command before it sends the next


async def main(spec, history, plan, lock_free_reads):
    record, rng = Recorder(history, history.stem), random.Random(f"{plan['seed']} {history.stem}")

    def workloads_on(vol):
        if plan["mount"] is None:
            return nullcontext(Workloads(vol, record, rng, RELAYED_REPEATS if plan["leaves"] else 1))
        return mounted_workloads(vol, spec.with_name(history.stem), plan["mount"], record, rng)

    async with (
        volgraph.open(spec, wait=HANG_SECONDS) as vol,
        workloads_on(vol) as workloads,
        anyio.create_task_group() as tasks,
    ):
        client = Client(vol, plan["leaves"], workloads, lock_free_reads)
        for name in client.replicas:
            tasks.start_soon(client.watch, name)
        for name in plan["workloads"]:
            tasks.start_soon(client.repeat, getattr(client.workloads, name))
        while command := await next_command():
            with record(command) as op:
                op.result = await getattr(client, command)()
        tasks.cancel_scope.cancel()


class MonotonicFormatter(logging.Formatter):
    """Gives log records the same clock as the history."""

    def format(self, record):
        return f"{time.monotonic():.3f} {super().format(record)}"


if __name__ == "__main__":
    spec, history, plan = Path(sys.argv[1]), Path(sys.argv[2]), json.loads(sys.argv[3])
    logging.basicConfig(level=logging.INFO)
    logging.root.handlers[0].setFormatter(MonotonicFormatter(logging.BASIC_FORMAT))
    planted = pkgutil.resolve_name(plan["planted_bug"]) if plan["planted_bug"] else nullcontext
    with planted(), counting_reads(plan) as counts:
        anyio.run(main, spec, history, plan, counts)
