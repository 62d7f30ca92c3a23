"""Concurrent callers on a sole owner's posix bricks, which alone take the shortcuts of rule 60.

    python -m tests.support.simulation.steady FIRST LAST

Disks fail, leave and return, reads miss the page cache, and heals run. Twice in each run the owner exits or dies, and
another takes over. The history of each file's data, of its mode and of each name must be linearizable.
"""

import asyncio
import errno
import logging
import os
import random
import sys
from collections import Counter, defaultdict
from contextlib import asynccontextmanager, contextmanager, suppress
from functools import partial
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory
from unittest import mock

import anyio

import volgraph
from tests.proofs.power_loss.states import scratch_directory
from volgraph import testing
from volgraph.graph import ReplyFuture
from volgraph.testing.runtime.network import Inline
from volgraph.testing.simulation import linearizability
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.strict.steady import SteadyReader

NAMES = "abc"
CHANGING_CALLS = ("pwrite", "ftruncate", "rename", "link", "unlink", "setxattr", "chmod", "fchmod", "fsync")
SLOW_FOPS = ("writev", "setattr", "rename", "unlink", "mknod")
OWNERS, CALLERS, CALLS = 3, 4, 24
WRITTEN, PUT = ["/x/d/written", "/y/written"], ["/x/d/put"]
ONCE = 4
"""The number of files that are removed once, and of directories that are moved once."""
FIRST = b"%08d" % 0


class SlowThreads(Inline):
    """Calls that a brick would give to a thread take virtual time, so other calls run meanwhile."""

    def __init__(self, rng):
        super().__init__()
        self.rng = rng

    def run(self, call, *args):
        def finish():
            try:
                reply.resolve(call(*args))
            except Exception as error:
                reply.reject(error)

        reply = ReplyFuture()
        asyncio.get_running_loop().call_later(self.rng.uniform(0.001, 0.005), finish)
        return reply


class Disks:
    """Three brick directories. `failing` has, for each brick that is about to fail, the changes that still succeed."""

    def __init__(self, top, seed=0):
        self.top, self.rng, self.counts = Path(top).resolve(), random.Random(seed), Counter()
        self.failing, self.cold_share = {}, 0
        for name in NAMES:
            (self.top / name).mkdir()

    def seams(self):
        seams = testing.simulated(self.rng.getrandbits(32))
        seams.blocking = SlowThreads(self.rng)
        disk = seams.blocking.disk
        for name in CHANGING_CALLS:
            setattr(disk, name, partial(self._change, getattr(disk, name)))
        disk.preadv = partial(self._read, disk.preadv)
        disk.syncfs = lambda fd: None  # it would wait for the files of other tests
        return seams

    def _change(self, real, *args, **options):
        if self.failing and (brick := self._brick_of(args[0], options)) in self.failing:
            self.failing[brick] -= 1
            if self.failing[brick] < 0:
                self.counts["disk errors"] += 1
                raise OSError(errno.EIO, "injected")
        return real(*args, **options)

    def _brick_of(self, first, options):
        where = options.get("dir_fd", options.get("src_dir_fd", first))
        path = os.path.realpath(f"/proc/self/fd/{where}" if isinstance(where, int) else os.fsdecode(where))
        return path.removeprefix(str(self.top))[1:2]

    def _read(self, real, fd, buffers, offset, flags=0):
        if self.cold_share and self.rng.random() < self.cold_share and sys._getframe(1).f_code.co_name == "readv":
            raise BlockingIOError
        return real(fd, buffers, offset, flags)

    @asynccontextmanager
    async def owner(self, **options):
        self.bricks = {name: Posix(name, directory=self.top / name) for name in NAMES}
        mirror = Afr.recommended("mirror", self.bricks.values(), self_heal_daemon=False, **options)
        async with volgraph.open(mirror, seams=self.seams()) as vol:
            yield vol

    async def check(self):
        """Let the bricks notice which disks are there."""
        await anyio.sleep(1.1)
        for brick in self.bricks.values():
            await brick.check_now()
        await anyio.sleep(0.1)

    @asynccontextmanager
    async def without(self, name):
        (self.top / name).rename(self.top / "unplugged")
        await self.check()
        yield
        (self.top / "unplugged").rename(self.top / name)
        await self.check()


@contextmanager
def counting_shortcuts(counts):
    """Count the stats, reads and listings that rule 60 has answered."""
    resolve, read, page = SteadyReader.resolve, SteadyReader.read, SteadyReader.page

    def counted_resolve(*args):
        found = resolve(*args)
        counts["steady stats"] += found is not None
        return found

    async def counted_read(*args):
        found = await read(*args)
        counts["steady reads"] += found is not None
        return found

    async def counted_page(*args):
        if (found := await page(*args)) is not None:
            counts["steady listings"] += 1
        return found

    with mock.patch.multiple(SteadyReader, resolve=counted_resolve, read=counted_read, page=counted_page):
        yield


@contextmanager
def python_calls():
    counts = Counter()
    sys.setprofile(lambda frame, event, argument: counts.update([event]))
    try:
        yield counts
    finally:
        sys.setprofile(None)


class Run:
    def __init__(self, disks):
        self.disks, self.rng, self.counts = disks, disks.rng, disks.counts
        self.clock, self.numbers = count(1), count(1)
        self.histories, self.initial = defaultdict(list), {}
        self.unused_modes = {path: list(range(0o601, 0o700)) for path in WRITTEN}
        self.unmoved, self.unremoved = list(range(ONCE)), list(range(ONCE))

    async def fill(self, vol):
        for path in ("/x/d", "/y"):
            await vol.makedirs(path)
        for path in WRITTEN + PUT:
            await vol.write_bytes(path, FIRST)
            await vol.chmod(path, 0o600)
            self.initial |= {(path, "data"): FIRST, (path, "mode"): 0o600}
        for number in range(ONCE):
            await vol.mkdir(f"/x/{number}")
            for path in (f"/x/{number}/file", f"/y/removed{number}"):
                await vol.write_bytes(path, FIRST)
                self.initial[path, "name"] = True
            self.initial[f"/y/{number}/file", "name"] = False

    # --- calls --------------------------------------------------------------------------------------------------------

    async def change(self, call, values):
        called, returned = next(self.clock), linearizability.NEVER
        with suppress(OSError):
            await call
            returned = next(self.clock)
        self.counts["failed changes" if returned == linearizability.NEVER else "changes"] += 1
        for key, value in values.items():
            self.histories[key].append(linearizability.write(value, called, returned))

    async def change_something(self, vol):
        rng, data = self.rng, b"%08d" % next(self.numbers)
        kind, path = rng.choice(["pwrite", "pwrite", "pwrite", "chmod", "put", "move", "unlink"]), rng.choice(WRITTEN)
        if kind == "chmod":
            mode = self.unused_modes[path].pop()
            await self.change(vol.chmod(path, mode), {(path, "mode"): mode})
        elif kind == "put":
            await self.change(vol.put(PUT[0], data), {(PUT[0], "data"): data})
        elif kind == "move" and self.unmoved:
            number = self.unmoved.pop()
            names = {(f"/x/{number}/file", "name"): False, (f"/y/{number}/file", "name"): True}
            await self.change(vol.rename(f"/x/{number}", f"/y/{number}"), names)
        elif kind == "unlink" and self.unremoved:
            path = f"/y/removed{self.unremoved.pop()}"
            await self.change(vol.unlink(path), {(path, "name"): False})
        else:
            await self.change(write_in_place(vol, path, data), {(path, "data"): data})

    async def read(self, vol, key):
        (path, kind), called = key, next(self.clock)
        try:
            if kind == "data":
                value = await vol.read_bytes(path)
            elif kind == "name" and self.rng.random() < 0.5:
                directory, name = os.path.split(path)
                value = name in await vol.listdir(directory)
            else:
                mode = (await vol.stat(path)).st_mode & 0o777
                value = mode if kind == "mode" else True
        except FileNotFoundError:
            value = False
        except OSError:
            return False
        self.histories[key].append(linearizability.read(value, called, next(self.clock)))
        return True

    async def caller(self, vol):
        keys = list(self.initial)
        for _ in range(CALLS):
            await anyio.sleep(self.rng.choice([0, 0.001, 0.003, 0.01, 0.5]))
            if self.rng.random() < 0.4:
                await self.change_something(vol)
            else:
                await self.read_some(vol, keys)

    async def read_some(self, vol, keys):
        for key in [*keys[:4], *self.rng.sample(keys[4:], 2)]:
            await self.read(vol, key)

    async def watcher(self, vol):
        """Read while the changes of the callers are between two replicas."""
        while True:
            await self.has_change.wait()
            self.has_change = anyio.Event()
            await self.read_some(vol, list(self.initial))

    # --- faults -------------------------------------------------------------------------------------------------------

    async def slowly(self, fop, *args):
        await anyio.sleep(self.rng.uniform(0, 0.004))
        try:
            return await fop(*args)
        finally:
            self.has_change.set()

    async def disturb(self, vol):
        rng, disks = self.rng, self.disks
        for _ in range(4):
            await anyio.sleep(rng.uniform(0, 0.5))
            if rng.random() < 0.3:
                self.counts["outages"] += 1
                async with disks.without(rng.choice(NAMES)):
                    await anyio.sleep(rng.uniform(0, 0.5))
            else:
                disks.failing = {name: rng.randrange(8) for name in rng.sample(NAMES, rng.choice([1, 2, 2]))}
                await anyio.sleep(rng.uniform(0, 0.5))
                disks.failing = {}
                await disks.check()
            if rng.random() < 0.6:
                with suppress(OSError):
                    self.counts["healed"] += len((await vol.heal()).healed)

    async def own(self, is_first):
        disks = self.disks
        async with disks.owner() as vol:
            if is_first:
                await self.fill(vol)
            self.has_change = anyio.Event()
            for brick in disks.bricks.values():
                for name in SLOW_FOPS:
                    setattr(brick, name, partial(self.slowly, getattr(brick, name)))
            async with anyio.create_task_group() as watching:
                watching.start_soon(self.watcher, vol)
                async with anyio.create_task_group() as group:
                    group.start_soon(self.disturb, vol)
                    for _ in range(CALLERS):
                        group.start_soon(self.caller, vol)
                watching.cancel_scope.cancel()
            if self.rng.random() < 0.5:  # it dies in the middle of a change, and stores nothing more
                self.counts["deaths"] += 1
                disks.failing = {name: self.rng.randrange(3) for name in NAMES}
                await self.change_something(vol)
                disks.failing = dict.fromkeys(NAMES, 0)

    async def run(self):
        self.disks.cold_share = 0.2
        for number in range(OWNERS):
            try:
                await self.own(is_first=number == 0)
            except OSError:
                if not self.disks.failing:  # a dead owner cannot record a clean stop
                    raise
            self.disks.failing = {}
        async with self.disks.owner() as vol:
            await vol.heal()
            for key in self.initial:
                assert await self.read(vol, key), f"{key} cannot be read after the last heal"

    def violations(self):
        found = {key: linearizability.zones(history, self.initial[key]) for key, history in self.histories.items()}
        return [f"the {kind} of {path}: {why}" for (path, kind), why in found.items() if why]


async def write_in_place(vol, path, data):
    async with vol.open(path, "r+b") as file:
        await file.pwrite(data, 0)


def simulate(seed):
    """Return the violations of one run, and what has happened in it."""
    with TemporaryDirectory(dir=scratch_directory()) as top:
        run = Run(Disks(top, seed))
        with counting_shortcuts(run.counts):
            testing.run(run.run, seed)
    return run.violations(), run.counts


def main():
    logging.disable(logging.CRITICAL)
    total = Counter()
    for seed in range(int(sys.argv[1]), int(sys.argv[2]) + 1):
        violations, counts = simulate(seed)
        total.update(counts, violations=len(violations))
        for each in violations:
            print(f"seed {seed}: {each}", flush=True)
    print(dict(total))
    raise SystemExit(total["violations"] > 0)


if __name__ == "__main__":
    main()
