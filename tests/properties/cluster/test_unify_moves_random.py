"""A client changes random files while another drains the disks. A dictionary is the model."""

from collections.abc import Awaitable, Callable
from random import Random

import anyio
import attrs
import pytest

from tests.support.cases import soak
from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import Bench, Disks, clients, placement_violations, unified
from volgraph.graph import Fd, Loc
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import SimClock, simulated

STEPS = 60
DIRECTORIES = ("", "x/", "y/")
NAMES = "abcdefg"


@attrs.define(eq=False)
class Content:
    """The bytes of one file, whatever its names are."""

    data: bytes


@attrs.define
class Workload:
    """Changes files sequentially, and tracks their expected contents."""

    bench: Bench
    rng: Random
    files: dict[str, Content] = attrs.field(factory=dict)
    fds: dict[Fd, Content] = attrs.field(factory=dict)

    async def work(self) -> None:
        for directory in DIRECTORIES[1:]:
            await self.bench.mkdir(directory[:-1])
        for _ in range(STEPS):
            path = self.rng.choice(DIRECTORIES) + self.rng.choice(NAMES)
            old = self.rng.choice(sorted(self.files)) if self.files else path
            action = self.rng.choice(ACTIONS) if self.files else Workload.write
            await action(self, old, path)

    async def write(self, old: str, path: str) -> None:
        data = self.rng.randbytes(self.rng.randrange(3000))
        await self.bench.write(path, data)
        self.files.setdefault(path, Content(b"")).data = data

    async def rename(self, old: str, path: str) -> None:
        await self.bench.rename(old, path)
        if self.files.get(path) is not self.files[old]:
            self.files[path] = self.files.pop(old)

    async def link(self, old: str, path: str) -> None:
        if path not in self.files:
            await self.bench.link(old, path)
            self.files[path] = self.files[old]

    async def unlink(self, old: str, path: str) -> None:
        await self.bench.unlink(old)
        del self.files[old]

    async def read(self, old: str, path: str) -> None:
        assert await self.bench.read(old) == self.files[old].data

    async def truncate(self, old: str, path: str) -> None:
        size = self.rng.randrange(100)
        await self.bench.top.truncate(self.bench.call, Loc((await self.bench.find(old)).gfid), size)
        self.files[old].data = self.files[old].data[:size].ljust(size, b"\0")

    async def open(self, old: str, path: str) -> None:
        self.fds[await self.bench.open(old)] = self.files[old]

    async def write_open_file(self, old: str, path: str) -> None:
        """Write to an open file, which may be unlinked."""
        if self.fds:
            fd = self.rng.choice(list(self.fds))
            content = self.fds[fd]
            await self.bench.top.writev(self.bench.call, fd, b"new", 0)
            content.data = b"new" + content.data[3:]
            assert bytes((await self.bench.top.readv(self.bench.call, fd, 5000, 0)).data) == content.data


ACTIONS: list[Callable[[Workload, str, str], Awaitable[None]]] = [
    *(
        Workload.write,
        Workload.write,
        Workload.rename,
        Workload.link,
        Workload.unlink,
        Workload.read,
        Workload.truncate,
    ),
    *(Workload.open, Workload.write_open_file, Workload.write_open_file),
]


class TickingClock(SimClock):
    """Gives each change a distinct timestamp, like a disk. A drain uses it to detect concurrent renames."""

    ticks = 0

    def time_ns(self) -> int:
        self.ticks += 1
        return super().time_ns() + self.ticks


async def play(seed: int) -> int:
    """Return the number of files that were moved."""
    disks, moved = Disks.blank(3), 0
    async with clients(2, seed, disks, attrs.evolve(simulated(seed), clock=TickingClock())) as (user, mover):
        workload, finished = Workload(user, Random(seed)), anyio.Event()

        async def work() -> None:
            await workload.work()
            finished.set()

        async with anyio.create_task_group() as group:
            group.start_soon(work)
            while not finished.is_set():
                for number, store in enumerate(disks.children):
                    drained = await pool_admin.drain(mover.top, f"c{number}")
                    left = [path for path, item in store.image().items() if item.kind != "directory"]
                    assert drained.left or not left, "a drained disk must hold no files"
                    moved += drained.files
                    await pool_admin.undo_drain(mover.top, f"c{number}")
        seen = {path: data for path, data in (await mover.tree()).items() if isinstance(data, bytes)}
        assert seen == {path: content.data for path, content in workload.files.items()}
        for fd in workload.fds:
            user.top.release(fd)
    async with unified(disks=disks) as bench:  # the next start replays the backlog
        await bench.refresh_members()
    assert placement_violations(disks) == []
    return moved


@pytest.mark.parametrize("seeds", [5, soak(1000)])
def test_drain_preserves_files_under_concurrent_changes(seeds: int) -> None:
    assert sum(run(lambda seed=seed: play(seed), seed).value for seed in range(seeds)) > 30  # type: ignore[misc]
