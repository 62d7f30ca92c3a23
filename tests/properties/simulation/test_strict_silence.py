"""`laggard-timeout` of a strict mirror (rules 25 to 27). All durations are in virtual time."""

import errno
import os

import anyio
import pytest

import volgraph
from tests.proofs.mutants.clients import mirror_clients
from tests.support.rules import blame_mirror
from tests.support.simulation import silence
from tests.support.simulation.silence import TIMEOUT, briefly, servers
from volgraph.admin import LocalAdmin
from volgraph.graph import ROOT_GFID, Call, Fd, Flock, Loc, LockCommand, State
from volgraph.testing import simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.strict.holds import DOMAIN, Hold

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def write_locked(file):
    async with file.lock():
        await file.write(b"locked")


CALLS = {
    "stat": lambda volume, _: volume.stat("/d/f"),
    "read": lambda _, file: file.pread(4, 0),
    "open": lambda volume, _: volume.read_bytes("/d/f"),
    "list": lambda volume, _: volume.listdir("/d"),
    "statfs": lambda volume, _: volume.statvfs("/"),
    "write": lambda _, file: file.pwrite(b"more", 4),
    "fsync": lambda _, file: file.fsync(),
    "lock": lambda _, file: write_locked(file),
    "create": lambda volume, _: volume.write_bytes("/d/new", b"new"),
    "mkdir": lambda volume, _: volume.mkdir("/d/new"),
    "link": lambda volume, _: volume.link("/d/f", "/g"),
    "move": lambda volume, _: volume.rename("/d/f", "/g"),
    "unlink": lambda volume, _: volume.unlink("/d/f"),
    "heal": lambda volume, _: volume.heal(),
}


@pytest.mark.parametrize("has_eager_lock", [False, True])
@pytest.mark.parametrize("call", CALLS)
async def test_first_call_after_server_goes_silent_waits_briefly(call, has_eager_lock):
    async with servers() as cluster:
        volume = await cluster.client()
        await volume.mkdir("/d")
        async with volume.open("/d/f", "w+") as file:
            await file.write(b"text")
            await anyio.sleep(0 if has_eager_lock else 5)
            cluster.network.partition("x", "a")
            await briefly(CALLS[call](volume, file))
            await briefly(file.close())
        await cluster.converge()


@pytest.mark.both_loops
@pytest.mark.parametrize(("silent", "seconds"), [("b", 20), ("c", 4)])
async def test_only_first_call_waits_whether_server_resumes_or_is_disconnected(silent, seconds):
    async with servers() as cluster:
        volume = await cluster.client()
        async with volume.open("/log", "a") as log:
            cluster.network.partition("x", silent)
            await briefly(log.write(b"-"))
            for number in range(5):
                await briefly(log.write(b"%d" % number), TIMEOUT / 2)
                await briefly(write_in_place(volume, "/new", b"%d" % number), TIMEOUT / 2)
                await briefly(volume.rename("/new", "/latest"), TIMEOUT / 2)
                await anyio.sleep(seconds / 5)
        await cluster.converge()
        assert (await volume.read_bytes("/log"), await volume.read_bytes("/latest")) == (b"-01234", b"4")


@pytest.mark.parametrize(("distant", "hosts"), [("c", "x"), ("a", "xyz"), ("c", "xyz")])
async def test_distant_replica_causes_no_term(distant, hosts):
    await silence.distant_replica_causes_no_term(distant, hosts)


@pytest.mark.parametrize(("silent", "names"), [("a", "abc"), ("b", "abc"), ("c", "abc"), ("bd", "abcde")])
async def test_kept_lock_is_bypassed(silent, names):
    await silence.kept_lock_is_bypassed(silent, names)


async def test_late_write_runs_under_its_lock():
    await silence.late_write_runs_under_its_lock()


async def test_stall_of_all_servers_fences_none_and_is_not_taken_for_distance():
    async with servers() as cluster, (await cluster.client()).open("/f", "a") as file:
        for name in "abc":
            cluster.network.freeze(name, 4)
        await file.write(b"1")
        assert cluster.term("/f") == 0
        await anyio.sleep(0.1)
        cluster.network.freeze("a", 4)
        await briefly(file.write(b"2"))


async def test_repeated_short_stalls_stop_causing_terms():
    async with servers() as cluster, (await cluster.client()).open("/f", "a") as file:
        terms = []
        for _ in range(8):
            cluster.network.freeze("c", 1)
            await file.write(b"-")
            await anyio.sleep(3)
            terms.append(cluster.term("/f"))
        assert 0 < terms[3] == terms[-1]


@pytest.mark.parametrize("call", ["stat", "read", "open", "statfs", "write", "lock", "mkdir"])
async def test_call_waits_for_fenced_replica_if_others_are_too_few(call):
    async with servers() as cluster:
        volume = await cluster.client()
        await volume.mkdir("/d")
        async with volume.open("/d/f", "w+") as file:
            cluster.network.freeze("a", 4)
            await briefly(file.write(b"text"))
            cluster.disconnect("b")
            await anyio.sleep(0.1)
            assert cluster.mirrors["x"].state is State.UP
            await CALLS[call](volume, file)
        await cluster.converge()


async def test_call_fails_when_awaited_replica_disconnects():
    async with servers() as cluster:
        volume = await cluster.client()
        cluster.network.partition("x", "a")
        await briefly(volume.mkdir("/d"))
        cluster.disconnect("b")
        with anyio.fail_after(60), pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
            await volume.mkdir("/e")
        assert cluster.mirrors["x"].state is State.DOWN


async def test_returning_replica_replaces_silent_one():
    async with servers() as cluster, (await cluster.client()).open("/f", "a") as file:
        cluster.disconnect("a")
        await file.write(b"1")
        cluster.network.freeze("b", 9)
        cluster.network.accept_again("a")
        await briefly(file.write(b"2"), 5)  # that includes the reconnection
        await cluster.converge()
        assert cluster.bricks["b"].image()["/f"].content == b"12"


async def test_move_waits_if_its_directories_have_no_common_majority():
    async with servers() as cluster:
        x, y, z = [await cluster.client(host) for host in "xyz"]
        for path in "/d", "/e":
            await z.mkdir(path)
        await x.write_bytes("/d/f", b"text")
        await y.write_bytes("/e/g", b"")
        cluster.network.partition("x", "a")
        cluster.network.partition("y", "c")
        await z.rename("/d/f", "/e/f")
        await cluster.converge()
        assert (await x.listdir("/d"), await y.read_bytes("/e/f")) == ([], b"text")


async def test_client_that_needs_kept_lock_does_not_block_its_owner():
    async with servers() as cluster:
        x, y = await cluster.client("x"), await cluster.client("y")
        async with x.open("/f", "a") as ours, y.open("/f", "a") as theirs:
            await ours.write(b"1")
            cluster.network.partition("x", "c")
            cluster.network.partition("y", "a")
            await y.statvfs("/")
            waiting = y.graph.tasks.start(theirs.write(b"3"))
            for _ in range(4):
                await anyio.sleep(0.7)
                await briefly(ours.write(b"2"))
            await waiting
        await cluster.converge()
        assert await x.read_bytes("/f") == b"122223"


@pytest.mark.parametrize("directory", ["/", "/d/e/"])
async def test_kept_lock_of_idle_hold_does_not_block_reader_that_needs_its_replica(directory):
    async with servers() as cluster:
        x, y = await cluster.clients("xy")
        await x.makedirs(directory, exist_ok=True)
        await x.write_bytes(directory + "f", b"text")
        cluster.network.partition("x", "c")
        cluster.network.partition("y", "a")
        assert await briefly(y.read_bytes(directory + "f"), 2) == b"text"
        assert await briefly(y.listdir(directory), 2) == ["f"]
        assert not await briefly(y.exists(directory + "g"), 2)
        await cluster.converge()


async def test_clean_copy_of_removed_directory_is_not_read_beside_kept_lock():
    await silence.removed_directory_is_not_read_beside_kept_lock()


async def test_unlock_follows_requests_of_cancelled_caller():
    async with servers() as cluster:
        await cluster.client()
        hold, locks = Hold(cluster.mirrors["x"], ROOT_GFID), []

        async def two_requests(node):
            for _ in range(2):
                await node.stat(hold.call, hold.loc)
                locks.append(cluster.bricks["a"].locks.inodelk_count(ROOT_GFID, DOMAIN))
                await anyio.sleep(1)

        await hold.acquire()
        with anyio.move_on_after(0.1):
            await hold.ask(0, two_requests)
        await hold.release()
        await cluster.converge()
        assert locks == [1, 1]


@pytest.mark.parametrize("strict_writes", [False, True])
async def test_flush_releases_fcntl_lock_on_fenced_replica(strict_writes):
    async with mirror_clients(3, clients=1, strict_writes=strict_writes, laggard_timeout=TIMEOUT) as (one,):
        fd = await one.make(b"f", b"text")
        await one.afr.lk(one.call, fd, LockCommand.SET, Flock())
        one.connections[2].before.update(writev=3, stat=3)
        await briefly(one.write_and_flush(fd, b"more"))
        one.connections[2].before.clear()
        await anyio.sleep(10)
        assert one.locks == 0


async def test_write_fails_if_its_fcntl_lock_depends_on_fenced_replica():
    async with mirror_clients(3, clients=2, strict_writes=True, laggard_timeout=TIMEOUT) as (one, two):
        ours, theirs = await one.make(b"f", b"text"), await two.open(b"f")
        one.connections[2].go_down()
        await one.afr.lk(one.call, ours, LockCommand.SET, Flock())
        one.connections[1].lose_locks()
        two.connections[0].go_down()
        await two.afr.lk(two.call, theirs, LockCommand.SET, Flock())
        one.connections[2].come_up()
        await anyio.sleep(0.1)
        one.connections[1].before.update(inodelk=20, stat=20)
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOTCONN):
            await one.write(ours, b"mine")


async def test_late_open_leaks_no_descriptor():
    async with servers() as cluster:
        volume = await cluster.client()
        await volume.write_bytes("/f", b"text")
        mirror, fd = cluster.mirrors["x"], Fd(cluster.bricks["a"].image()["/f"].gfid)
        await anyio.sleep(5)
        await volume.stat("/f")
        cluster.network.freeze("a", 2)
        await briefly(mirror.open(Call(), Loc(fd.gfid), os.O_RDONLY, fd))
        await anyio.sleep(5)
        await mirror.readv(Call(), fd, 4, 0)
        mirror.release(fd)
        await volume.unlink("/f")
        await cluster.converge()
        assert fd.gfid not in cluster.bricks["a"].store.inodes


async def test_blocked_fcntl_lock_fences_nothing_until_its_server_goes_silent():
    async with servers() as cluster:
        x, y = await cluster.client("x"), await cluster.client("y")
        async with x.open("/f", "w") as ours, y.open("/f", "w") as theirs:
            async with ours.lock():
                waiting = y.graph.tasks.start(write_locked(theirs))
                await anyio.sleep(3)
                assert cluster.mirrors["y"].replicas.all_online
                cluster.network.freeze("a", 6)
                await anyio.sleep(1)
                assert not waiting.settled
                start = anyio.current_time()
            await waiting
            assert anyio.current_time() - start < silence.BRIEFLY
            await cluster.converge()


async def test_status_reports_silent_replica_as_fenced():
    async with servers() as cluster:
        volume = await cluster.client()
        cluster.network.partition("x", "a")
        status = await LocalAdmin(volume.graph).status()
        assert "fenced" in [each.code for each in status.problems]


async def test_graph_closes_briefly_while_replica_is_fenced():
    async with servers() as cluster:
        async with cluster.opening("x") as volume:
            await anyio.sleep(6)
            await volume.write_bytes("/f", b"old")
            cluster.network.partition("x", "a")
            await write_in_place(volume, "/f", b"new")
            start = anyio.current_time()
        assert anyio.current_time() - start < 2
        del cluster.mirrors["x"]
        assert await briefly((await cluster.client("y")).read_bytes("/f"), 2) == b"new"
        await cluster.converge()


async def test_mirror_above_stays_complete_while_inner_replica_is_fenced():
    async with servers() as cluster:
        outer = blame_mirror("outer", [cluster.mirror("x"), Memory("local")])
        async with volgraph.open(outer, wait=60, seams=simulated(1, "x", cluster.network)) as volume:
            await anyio.sleep(6)
            await volume.write_bytes("/f", b"old")
            cluster.network.freeze("a", 4)
            await briefly(write_in_place(volume, "/f", b"new"))
            assert (await outer.pending()).clean
            await cluster.converge()
        assert cluster.bricks["a"].image()["/f"].content == b"new"


async def test_client_that_needs_a_kept_lock_gives_way_and_retries():
    """The busy replica is in the middle of those that the client reaches, which takes more than three."""

    async def release_later():
        await anyio.sleep(4 * TIMEOUT)
        await hold.release()

    async with servers("abcde") as cluster:
        x, _ = await cluster.clients("xy", self_heal_daemon=False)
        for host, server in "xd", "xe", "ya", "yc":
            cluster.network.cut(host, server)
            cluster.network.partition(host, server)
        await anyio.sleep(5)
        await (hold := Hold(cluster.mirrors["y"], ROOT_GFID)).acquire()
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(release_later)
            await x.mkdir("/d")
        assert await x.listdir("/") == ["d"]
