"""fcntl locks follow the majority. Durations are in virtual time."""

import errno
from contextlib import AsyncExitStack, suppress
from unittest import mock

import anyio
import pytest

from tests.support.cases import nightly
from tests.support.simulation.file_locks import (
    PATH,
    READ,
    UNLOCK,
    WRITE,
    fuzz_locks,
    holders,
    locking_clients,
    locks_of,
    restart,
    set_lock,
)
from tests.support.simulation.silence import briefly
from volgraph.graph import Flock, LockCommand
from volgraph.graph.xdata import WITHDRAW_KEY
from volgraph.testing import run
from volgraph.translators.cluster.afr.mirror.locks import leftovers
from volgraph.translators.cluster.afr.mirror.locks.forwarded import FileLockAcquisition
from volgraph.translators.cluster.afr.mirror.locks.posix import ApplicationLocks

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLAME_RULES = {"strict_writes": False, "laggard_timeout": 0}


@pytest.fixture
async def stack():
    async with AsyncExitStack() as stack:
        yield stack


async def open_files(stack, hosts, names="abc", **options):
    """Return a cluster, and the counter's file as each host has opened it."""
    cluster, volumes = await stack.enter_async_context(locking_clients(sorted(set(hosts)), names, **options))
    by_host = dict(zip(sorted(set(hosts)), volumes, strict=True))
    files = [await stack.enter_async_context(by_host[host].open(PATH, "r+b")) for host in hosts]
    stack.callback(cluster.network.mend)
    return cluster, files


def start(file, type=WRITE):
    return file._caller.graph.tasks.start(set_lock(file, type))


async def later(seconds, work):
    await anyio.sleep(seconds)
    await work


async def reset(cluster, host, server):
    cluster.network.cut(host, server)


async def leave_leftover(cluster, file, servers, type=WRITE):
    """x takes a lock and releases it, but its links to these servers have gone silent."""
    await set_lock(file, type)
    for server in servers:
        cluster.network.partition("x", server)
    await set_lock(file, UNLOCK)


async def retry(file, type=WRITE, pause=0.3):
    while True:
        with suppress(BlockingIOError):
            return await set_lock(file, type, wait=False)
        await anyio.sleep(pause)


# --- a waiter keeps no replica from the holder ------------------------------------------------------------------------


@pytest.mark.parametrize("options", [{}, BLAME_RULES], ids=["strict", "blame"])
@pytest.mark.parametrize("standbys", [1, 6])
async def test_holder_keeps_lock_through_resets_and_restarts_while_others_wait(stack, standbys, options):
    cluster, (ours, *theirs) = await open_files(stack, "x" + "yz" * 3, **options)
    await set_lock(ours, WRITE)
    waits = [start(file) for file in theirs[:standbys]]
    for was_reset, restarted in "ab", "bc", "ca", "ac":
        await anyio.sleep(8)
        cluster.network.cut("x", was_reset)
        await anyio.sleep(3)
        assert holders(cluster, ours) == "abc"
        await restart(cluster, restarted)
    await ours.pwrite(b"1", 0)
    assert not any(each.settled for each in waits)

    await set_lock(ours, UNLOCK)
    await anyio.sleep(3)
    assert sum(each.settled for each in waits) == 1


async def test_waiter_outlasts_any_number_of_resets(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await set_lock(ours, WRITE)
    waiting = start(theirs)
    for server in "abc" * 25:
        await anyio.sleep(4)
        cluster.network.cut("x", server)
    await anyio.sleep(4)
    assert holders(cluster, ours) == "abc"
    await set_lock(ours, UNLOCK)
    await briefly(waiting)
    assert holders(cluster, theirs) == "abc"


@pytest.mark.parametrize("latency", [0, 0.3])
async def test_waiters_get_all_replicas_in_order_of_arrival(stack, latency):
    """With a latency, the last replica takes longer to grant a free lock than a waiter stays blocked on it."""
    cluster, (first, *others) = await open_files(stack, "xyzxyz")
    for host in "xyz":
        cluster.network.set_latency(host, "c", latency)
    await set_lock(first, WRITE)
    served = []

    async def take_turn(file):
        async with file.lock():
            served.append((file, holders(cluster, file)))
            await anyio.sleep(1)

    async with anyio.create_task_group() as tasks:
        for file in others:
            tasks.start_soon(take_turn, file)
            await anyio.sleep(2)
        await set_lock(first, UNLOCK)
    assert served == [(file, "abc") for file in others]


async def test_traffic_of_waiting_does_not_grow_with_the_waiters(stack):
    _, (ours, *theirs) = await open_files(stack, "x" + "y" * 40)
    await set_lock(ours, WRITE)
    for file in theirs:
        start(file)
        await anyio.sleep(0.07)
    with mock.patch.object(leftovers.Survey, "record", autospec=True, side_effect=leftovers.Survey.record) as surveys:
        await anyio.sleep(10)
    assert 10 <= surveys.call_count <= 10 / leftovers.CONFIRM_SECONDS + 1


# --- a lock that a majority has released ------------------------------------------------------------------------------


@pytest.mark.parametrize("take", [set_lock, retry], ids=["waiting", "retrying"])
@pytest.mark.parametrize(("names", "silent"), [("abc", "a"), ("abc", "b"), ("abc", "c"), ("abcde", "ad")])
async def test_lock_that_a_majority_has_released_is_taken_within_three_seconds(stack, names, silent, take):
    cluster, (ours, theirs) = await open_files(stack, "xy", names)
    await set_lock(ours, WRITE)
    await ours.pwrite(b"1", 0)
    taking = theirs._caller.graph.tasks.start(take(theirs, WRITE))
    await anyio.sleep(1.3)
    await ours.pwrite(b"2", 0)
    for server in silent:
        cluster.network.partition("x", server)
    start(ours, UNLOCK)

    await briefly(taking, 3)
    assert await theirs.pread(1, 0) == b"2"
    await set_lock(theirs, UNLOCK)
    await briefly(set_lock(theirs, WRITE, wait=False), 0.1)  # the leftover is known by now

    cluster.network.mend()
    await anyio.sleep(3)
    assert holders(cluster, theirs) == names


async def test_rare_retries_pass_a_leftover(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await leave_leftover(cluster, ours, "a")
    await briefly(retry(theirs, pause=20), 21)


async def test_waiter_behind_a_leftover_joins_the_queue_of_the_next_holder(stack):
    cluster, (ours, busy, patient) = await open_files(stack, "xyz")
    await leave_leftover(cluster, ours, "a")
    await set_lock(busy, WRITE)
    waiting = start(patient)
    await anyio.sleep(2)
    await set_lock(busy, UNLOCK)
    with pytest.raises(BlockingIOError):
        await set_lock(busy, WRITE, wait=False)
    await briefly(waiting)


async def test_lock_is_not_passed_without_a_free_majority(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy", "abcde")
    await set_lock(ours, WRITE)
    for server in "ab":
        cluster.network.cut("x", server)
        cluster.network.partition("x", server)
    with anyio.move_on_after(10) as waiting:
        await set_lock(theirs, WRITE)
    with anyio.move_on_after(10) as retrying:
        await retry(theirs)
    assert waiting.cancelled_caught
    assert retrying.cancelled_caught
    await ours.pwrite(b"1", 0)


async def test_getlk_ignores_a_leftover(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await leave_leftover(cluster, ours, "a")
    reply = await cluster.mirrors["y"].lk(theirs._call, theirs._fd, LockCommand.GET, Flock())
    assert reply.flock.type == UNLOCK


# --- upgrades and downgrades ------------------------------------------------------------------------------------------


async def test_downgrade_beside_a_leftover_never_fails(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await leave_leftover(cluster, ours, "a")
    await set_lock(theirs, WRITE)
    await set_lock(theirs, READ, wait=False)
    assert holders(cluster, theirs) == "bc"


async def test_two_upgrades_beside_a_leftover_end_in_edeadlk(stack):
    cluster, (ours, *readers) = await open_files(stack, "xyz")
    await leave_leftover(cluster, ours, "a")
    for file in readers:
        await set_lock(file, READ)
    upgrades = [start(file) for file in readers]
    await anyio.sleep(3)
    assert [each.error.errno for each in upgrades if each.settled] == [errno.EDEADLK]


async def test_deadlock_is_detected_although_a_reset_has_split_the_queue(stack):
    cluster, (first, second) = await open_files(stack, "xy")
    for file in first, second:
        await set_lock(file, READ)
    upgrades = [start(second)]
    await anyio.sleep(1)
    cluster.network.cut("x", "a")  # y gets a, and then waits on b
    await anyio.sleep(5)
    upgrades.append(start(first))
    await anyio.sleep(3)
    assert [each.error.errno for each in upgrades if each.settled] == [errno.EDEADLK]


async def test_withdrawal_that_crosses_the_grant_of_an_upgrade_counts_as_losing_that_replica(stack):
    """The withdrawal unlocks the shared lock on a, and z takes that replica. If b then drops it too, z may write."""
    cluster, (ours, upgrading, rival) = await open_files(stack, "xyz")
    await set_lock(ours, READ)
    await set_lock(upgrading, READ)
    table = cluster.bricks["a"].locks
    (shared,) = locks_of(ours, cluster.bricks["a"])
    upgrade = cluster.mirrors["y"].lk(upgrading._call, upgrading._fd, LockCommand.WAIT, Flock(WRITE))
    lk = table.lk

    def crossing(call, gfid, command, flock):
        if call.asked(WITHDRAW_KEY) is not None:
            table.abandon(shared.client, shared.owner, gfid)
            reply = lk(call, gfid, command, flock)
            lk(rival._call, gfid, LockCommand.SET, Flock(WRITE))
            return reply
        return lk(call, gfid, command, flock)

    with mock.patch.object(table, "lk", crossing):
        with anyio.move_on_after(1):
            await upgrade
        await anyio.sleep(1)
    assert holders(cluster, upgrading) == "bc"
    cluster.network.cut("y", "b")
    await anyio.sleep(1)
    with pytest.raises(OSError, match="lost"):
        await upgrading.pread(1, 0)
    with suppress(OSError):
        await upgrading.close()


async def test_failed_request_that_has_weakened_a_lock_does_not_hide_its_loss(stack):
    """x asks for a shared lock over its exclusive one and that of y. Where y has none, a waiting reader moves in."""
    cluster, (ours, neighbour, reader) = await open_files(stack, "xyz")
    await set_lock(ours, WRITE, length=1)
    await set_lock(neighbour, WRITE, start=1, length=1)
    gfid, table = ours._fd.gfid, cluster.bricks["a"].locks
    (lock,) = locks_of(neighbour, cluster.bricks["a"])
    table.abandon(lock.client, lock.owner, gfid)
    table.lk(reader._call, gfid, LockCommand.WAIT, Flock(READ, 0, 1))

    with pytest.raises(BlockingIOError):
        await set_lock(ours, READ, wait=False, length=2)
    assert cluster.mirrors["x"].application_locks.unrecovered() == {0}


async def test_cancelled_upgrade_keeps_the_shared_lock_although_its_withdrawal_crosses_the_grant(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    cluster.disconnect("c")
    cluster.network.set_latency("x", "a", 0.1)
    for file in ours, theirs:
        await set_lock(file, READ)
    with anyio.move_on_after(1.05) as upgrade:
        theirs._caller.graph.tasks.start(later(1, set_lock(theirs, UNLOCK)))
        await set_lock(ours, WRITE)
    await anyio.sleep(2)
    assert (upgrade.cancelled_caught, holders(cluster, ours)) == (True, "ab")
    await set_lock(theirs, READ, wait=False)
    await ours.pread(1, 0)


async def test_cancelled_downgrade_keeps_the_shared_lock(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await set_lock(ours, WRITE)
    reading = start(theirs, READ)
    await anyio.sleep(1)
    cluster.network.set_latency("x", "c", 0.1)
    with anyio.move_on_after(0.15) as downgrade:
        await set_lock(ours, READ)
    await briefly(reading)
    await anyio.sleep(2)
    assert (downgrade.cancelled_caught, holders(cluster, ours), holders(cluster, theirs)) == (True, "abc", "abc")
    await ours.pread(1, 0)


# --- several threads of one owner -------------------------------------------------------------------------------------


async def test_second_wait_of_an_owner_outlasts_the_cancellation_of_the_first(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await set_lock(ours, WRITE)
    second = theirs._caller.graph.tasks.start(later(0.3, set_lock(theirs, WRITE)))
    with anyio.move_on_after(2):
        await set_lock(theirs, WRITE)
    await anyio.sleep(2)
    await set_lock(ours, UNLOCK)
    await briefly(second)
    await anyio.sleep(1)
    assert holders(cluster, theirs) == "abc"


async def test_both_waits_of_an_owner_pass_a_leftover(stack):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    await set_lock(ours, WRITE)
    waits = [start(theirs), start(theirs)]
    await anyio.sleep(2)
    cluster.network.partition("x", "a")
    start(ours, UNLOCK)
    await anyio.sleep(3)
    assert [each.settled and each.error is None for each in waits] == [True, True]


@pytest.mark.parametrize("delay", [0.28, 0.3, 0.32, 0.34, 0.36, 0.38])
async def test_waiter_that_releases_a_replica_leaves_its_owner_the_lock_of_another_thread(stack, delay):
    cluster, (ours, theirs) = await open_files(stack, "xy")
    for server in "abc":
        cluster.network.set_latency("y", server, 0.02)
    await set_lock(ours, WRITE, length=1)
    with anyio.move_on_after(10):
        second = theirs._caller.graph.tasks.start(later(2 + delay, set_lock(theirs, WRITE, start=1, length=1)))
        ours._caller.graph.tasks.start(later(2, reset(cluster, "x", "a")))
        await set_lock(theirs, WRITE, length=2)
    await second
    assert holders(cluster, theirs) == "abc"


async def test_unlock_by_another_thread_leaves_no_hole_in_a_lock_that_is_being_acquired(stack):
    cluster, (ours,) = await open_files(stack, "x")
    cluster.network.set_latency("x", "c", 0.1)
    locking = ours._caller.graph.tasks.start(set_lock(ours, WRITE, length=2))
    await anyio.sleep(0.05)
    await set_lock(ours, UNLOCK, length=1)
    await locking
    assert [(each.start, each.end) for brick in cluster.bricks.values() for each in locks_of(ours, brick)] == [
        (0, 2)
    ] * 3


# --- fuzzing ----------------------------------------------------------------------------------------------------------


def fuzzed(seed, *args, **options):
    results = []

    async def main():
        results.append(await fuzz_locks(seed, *args, **options))

    run(main, seed)
    return results[0]


SEEDS = [0, *map(nightly, range(1, 6))]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_fuzzed_faults_of_a_minority_lose_no_lock_and_no_update(names, seed):
    fuzz = fuzzed(seed, names)
    assert (fuzz.unsafe, fuzz.losses) == ([], [])
    assert fuzz.counts["increments"] > fuzz.counts["faults"] > 8
    assert fuzz.counts["upgrades"]


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("names", ["abc", "abcde"])
def test_fuzzed_faults_of_a_majority_never_leave_two_holders(names, seed):
    fuzz = fuzzed(seed, names, overlap=True)
    assert fuzz.unsafe == []
    assert fuzz.losses
    assert fuzz.counts["increments"] > 8


def passes_for_ever(self, replicas):
    """Remembers a leftover although the replica has granted the lock or reported another holder."""


def passes_without_a_survey(take):
    """Remembers a leftover until the replica grants the lock, and so takes the next holder there for the old one."""

    async def skipped(self, call, lock):
        if not self.latest(call, lock).leftovers:
            await take(self, call, lock)

    return skipped


async def keeps_replicas(self, child):
    await self._take([child], wait=True)


@pytest.mark.parametrize(
    ("owner", "name", "planted"),
    [
        pytest.param(leftovers.Survey, "forget", passes_for_ever, id="leftover is remembered for ever"),
        pytest.param(leftovers.Surveys, "take", passes_without_a_survey(leftovers.Surveys.take), id="no new survey"),
        pytest.param(FileLockAcquisition, "_block", keeps_replicas, id="waiter keeps its replicas"),
    ],
)
def test_fuzzer_detects_planted_bug(owner, name, planted):
    with mock.patch.object(owner, name, planted):
        assert any(fuzzed(seed).losses for seed in range(7, 47))


def test_fuzzer_detects_two_holders():
    with mock.patch.object(ApplicationLocks, "_lost", return_value=None):
        assert any(fuzzed(seed, overlap=True).unsafe for seed in range(40))
