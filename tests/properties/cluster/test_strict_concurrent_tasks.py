"""Many tasks of each client share holds, while calls are cancelled and replicas fail in different ways."""

import errno
import random
from contextlib import contextmanager
from functools import partial

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.cluster.served_tree import empty_tree
from tests.support.cluster.shared_mirror import Link
from volgraph.testing import LATE, REQUEST_LOST, FaultInjector, failing, run, short
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory

TASKS, STEPS = 4, 12
FAULTS = errno.EIO, errno.ENOSPC, errno.ENOTCONN


class Workload:
    """Each task owns one byte of /shared and its own directory entries. All append to /log."""

    def __init__(self, seed, faulty, replicas):
        self.random, self.faulty = random.Random(seed), faulty
        self.may_fail = 2 * len(faulty) >= len(replicas)
        self.values, self.appended = {}, []

    async def disturb(self, link):
        def decide(moment):
            if link.name in self.faulty and moment.phase.value != "unlock" and self.random.random() < 0.02:
                fate = self.random.choice([REQUEST_LOST, failing(errno.EIO), failing(errno.ENOSPC), short(2)])
                if fate is REQUEST_LOST:
                    link.go_down()
                    FaultInjector.lose_locks(link)
                if fate != failing(errno.ENOSPC) or moment.fop in ("writev", "xattrop", "create", "mkdir", "rename"):
                    return fate
            return LATE

        link.watch(decide)
        while True:
            await anyio.sleep(self.random.random() * 0.02)
            link.catch_up()
            if not link.reachable and self.random.random() < 0.1:
                link.come_up()

    @contextmanager
    def attempt(self):
        try:
            with anyio.move_on_after(self.random.random() * 0.2 if self.random.random() < 0.2 else None):
                yield
        except OSError as error:
            if not self.may_fail or error.errno not in FAULTS:
                raise

    async def work(self, vol, shared, log, task):
        values = self.values[task] = {0}
        for step in range(1, STEPS):
            token, choice = bytes([255, task, step, 254]), self.random.randrange(7)
            name = f"{task}-{step}"
            with self.attempt():
                if choice < 2:
                    values.add(step)
                    await shared.pwrite(bytes([step]), task)
                    values &= {step}
                    if choice:
                        await shared.fsync()
                    assert await shared.pread(1, task) == bytes([step])
                elif choice == 2:
                    await log.write(token)
                    self.appended.append(token)
                elif choice == 3:
                    assert (await shared.pread(1, task))[0] in values
                elif choice == 4:
                    await vol.write_bytes(f"/d/{name}", token)
                    await vol.rename(f"/d/{name}", f"/e/{task}")
                    assert await vol.read_bytes(f"/e/{task}") == token
                elif choice == 5:
                    await vol.mkdir(f"/d/{name}")
                    assert name in await vol.listdir("/d")
                    await vol.rmdir(f"/d/{name}")
                    assert not await vol.exists(f"/d/{name}")
                else:
                    await write_in_place(vol, f"/d/{name}", token)
                    await vol.link(f"/d/{name}", f"/d/{name}-link")
                    await vol.unlink(f"/d/{name}")
                    assert (await vol.stat(f"/d/{name}-link")).st_size == len(token)


async def exercise(seed, replicas, faulty, clients):
    workload, bricks = Workload(seed, faulty, replicas), [Memory(f"disk-{name}") for name in replicas]
    async with empty_tree() as tree:
        for brick in bricks:
            await tree.serve(brick)
        mirrors, files = [], []
        for host in "xy"[:clients]:
            links = [
                Link(brick.name[-1], [tree.client(brick.name)], reset=partial(tree.network.cut, host, brick.name))
                for brick in bricks
            ]
            mirrors.append(Afr("top", links, strict_writes=True) if seed % 2 else Afr.recommended("top", links))
            await tree.open(mirrors[-1], host)
            await anyio.sleep(5)
            vol = tree.vol
            for path in "/d", "/e":
                await vol.makedirs(path, exist_ok=True)
            await write_in_place(vol, "/shared", bytes(clients * TASKS))
            files.append((vol, await vol.open("/shared", "r+"), await vol.open("/log", "a")))
        links = [link for mirror in mirrors for link in mirror.children]
        with anyio.fail_after(300):
            async with anyio.create_task_group() as network:
                for link in links:
                    network.start_soon(workload.disturb, link)
                async with anyio.create_task_group() as group:
                    for task in range(clients * TASKS):
                        group.start_soon(workload.work, *files[task % clients], task)
                network.cancel_scope.cancel()
            for link in links:
                link.watch(None)
                link.catch_up()
                link.come_up()
            await anyio.sleep(30)
            for _, shared, log in files:
                await shared.close()
                await log.close()
            assert (await vol.heal()).clean

        for task, value in enumerate(await vol.read_bytes("/shared")):
            assert value in workload.values[task]
        log = await vol.read_bytes("/log")
        assert all(log.count(token) == 1 for token in workload.appended)
        await anyio.sleep(30)
        trees = [{path: each.content for path, each in brick.image().items()} for brick in bricks]
        assert trees == trees[:1] * len(bricks)
        assert not await mirrors[0].healer.outstanding()
        assert not any(mirror.eager_locks.any_open or mirror.finishing for mirror in mirrors)
        assert not any(brick.store.unlinked for brick in bricks)


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.soak) for seed in range(1, 8))])
@pytest.mark.parametrize(
    ("replicas", "faulty", "clients"), [("abc", "a", 2), ("abc", "abc", 1), nightly("abcd", "ab", 2)]
)
def test_acknowledged_changes_survive_and_nothing_leaks(replicas, faulty, clients, seed):
    run(partial(exercise, seed, replicas, faulty, clients), seed)
