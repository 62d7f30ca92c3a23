"""Power losses of a real posix brick in a strict mirror, after random system calls.

Each copy that the brick then reports as verified must equal the one that a killed process would have left. To search:

    python -m tests.proofs.power_loss.marks FIRST LAST
"""

import random
import sys
import tempfile
from collections import Counter
from contextlib import suppress
from unittest import mock

from tests.proofs.power_loss.session import BOOT, seams_on
from tests.proofs.power_loss.states import NEXT_BOOT, scratch_directory
from tests.support.cluster.marks import release
from tests.support.storage.crash_states import crash_states, rebuild
from tests.support.storage.recording_disk import RecordingDisk, recording
from volgraph import Volume
from volgraph.graph import ROOT_GFID, Call, Graph, Loc
from volgraph.graph.helpers import entries_of
from volgraph.graph.runtime import seams
from volgraph.graph.xdata import CONTENT_KEY, STRICT_KEY
from volgraph.testing import run
from volgraph.testing._common import quiet
from volgraph.testing.crash.model import Log
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.storage.posix.disk.recovery import sweep
from volgraph.translators.storage.strict.parking import CopyState

INSPECT = Call(pid=-1, xdata={"list-xattr": 1, STRICT_KEY: 0, CONTENT_KEY: 1 << 20})
PATHS = [f"/{directory}/{name}" for directory in "xyz" for name in "123"]
STEPS = 40
DAMAGED_AND_VERIFIED = "verified, damaged"


def posix(directory, mode):
    return Posix("c", directory=directory, metadata=mode, reserve="0", health_check_interval=0)


async def workload(vol, brick, rng):
    """Checkpoints come at random moments, also while a file or directory is dirty."""
    for directory in "xyz":
        await vol.mkdir(f"/{directory}")
    for path in PATHS[::2]:
        await vol.write_bytes(path, rng.randbytes(9))
    async with await vol.open("/x/open", "w+b") as file:
        changes = [
            lambda one, other: vol.put(one, rng.randbytes(9)),
            lambda one, other: write_in_place(vol, one, rng.randbytes(9)),
            vol.rename,
            vol.link,
            lambda one, other: vol.unlink(one),
            lambda one, other: vol.chmod(one, rng.choice((0o600, 0o644))),
            lambda one, other: vol.graph.top.protocol.sweeper.sweep(),
            *[lambda one, other: vol.graph.top.rest()] * 2,
            *[lambda one, other: file.write(rng.randbytes(5))] * 2,
        ]
        for _ in range(STEPS):
            for _ in range(rng.choice((0, 0, 2))):
                release(brick.brick.recent)
                await brick._checkpoint()
            with suppress(FileNotFoundError, FileExistsError):
                await rng.choice(changes)(*rng.sample(PATHS, 2))


async def read_copies(image, boot, mode, gfids=None):
    """Return whether each copy is verified, and its state. Without `gfids`, read all that have a name."""
    with tempfile.TemporaryDirectory(dir=scratch_directory()) as directory:
        disk = RecordingDisk(Log(image), rebuild(image, directory), boot)
        async with Graph(brick := posix(directory, mode), seams_on(disk)):
            list(sweep(brick.brick))
            copies, waiting = {}, [ROOT_GFID] if gfids is None else [*gfids]
            for gfid in waiting:
                with suppress(FileNotFoundError):
                    reply = await brick.lookup(INSPECT, Loc(gfid))
                    entries = await entries_of(brick, Call(pid=-1), gfid, True) if reply.iatt.is_dir else ()
                    names, xdata = {entry.name: entry.gfid for entry in entries}, dict(reply.xdata)
                    waiting += filter(any, names.values()) if gfids is None else ()
                    is_verified = not CopyState.unpack(xdata.pop(STRICT_KEY)).unverified
                    copies[gfid] = is_verified, (xdata, names, reply.iatt.mode)
            return copies


async def record(rng, mode):
    """Run the workload. Return the log of the disk, and the numbers of its system calls."""
    with tempfile.TemporaryDirectory(dir=scratch_directory()) as directory:
        disk, brick = recording(directory, BOOT), posix(directory, mode)
        async with Graph(Afr.recommended("m", [Memory("a"), Memory("b"), brick]), seams_on(disk)) as graph:
            first = disk.log.calls
            await workload(Volume(graph), brick, rng)
            return disk.log, range(first, disk.log.calls)


def lose_power(seed, moments=12):
    """Count the copies by whether they are verified and damaged. Odd seeds use a sidecar."""
    rng, mode, counts = random.Random(seed), ("xattr", "sidecar")[seed % 2], Counter()

    async def main():
        log, numbers = await record(rng, mode)
        for calls in rng.sample(numbers, moments):
            before = await read_copies(log.image(range(log.made(calls))), BOOT, mode)
            states = [*crash_states(log, calls, rng, 3, 0)]
            for kept, torn in [states[1], *rng.sample(states, 2)]:
                counts["power losses"] += 1
                after = await read_copies(log.image(kept, torn), NEXT_BOOT, mode, before)
                for gfid, (is_verified, copy) in after.items():
                    damage = "intact" if copy == before[gfid][1] else "damaged"
                    counts[f"{'verified' if is_verified else 'unverified'}, {damage}"] += 1

    with mock.patch.object(seams, "GFIDS_PER_PREFIX", 2), quiet():  # otherwise one creation marks every file
        run(main, seed)
    return counts


if __name__ == "__main__":
    print(dict(sum(map(lose_power, range(int(sys.argv[1]), int(sys.argv[2]) + 1)), Counter())))
