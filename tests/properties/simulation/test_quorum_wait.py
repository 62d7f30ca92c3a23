"""`quorum-wait` on a simulated network. All durations are in virtual time."""

import errno
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial

import anyio
import pytest

import volgraph
from tests.support.cases import soak
from tests.support.partitions.cluster import volume_block
from tests.support.simulation.silence import briefly, servers
from volgraph import testing
from volgraph.graph import link
from volgraph.testing.in_place import write_in_place
from volgraph.translators.base import Files
from volgraph.translators.common.encryption import new_key_file
from volgraph.volspec import parse

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

SECONDS, OUTAGE = 30, 5
WAIT = f"quorum-wait {SECONDS}"
BLAME, STRICT = ["strict-writes off"], ["strict-writes on"]
both_protocols = pytest.mark.parametrize("rules", [BLAME, STRICT], ids=["blame", "strict"])


def mirror(*options, name="mirror", hosts="abc"):
    clients = (
        volume_block(each, "protocol/client", [f"remote-host {each}", f"remote-subvolume {each}"]) for each in hosts
    )
    return "".join(clients) + volume_block(name, "cluster/afr", options, hosts)


class Site:
    def __init__(self, cluster, stack):
        self.network, self.bricks, self._stack = cluster.network, cluster.bricks, stack

    def opening(self, spec, host="x", **options):
        return volgraph.open(spec, seams=testing.simulated(1, host, self.network), **options)

    async def open(self, spec, **options):
        return await self._stack.enter_async_context(self.opening(spec, **options))

    async def stop(self, hosts=None):
        for host in hosts or self.bricks:
            self.network.refuse(host)
            self.network.cut("x", host)
        await anyio.sleep(0.1)

    async def reconnect(self, after=0):
        await anyio.sleep(after)
        self.network.mend()
        await anyio.sleep(5)

    async def during_outage(self, call, hosts=None):
        await self.stop(hosts)
        async with anyio.create_task_group() as group:
            group.start_soon(self.reconnect, OUTAGE)
            return await briefly(call, OUTAGE + 5)

    async def interrupted(self, call, packets):
        """Begin an outage after a call has exchanged some packets. Return its errno, or 0."""

        async def outage():
            await self.network.wait_for_packets(packets, 0.1)
            await self.stop()
            await self.reconnect(1)

        async with anyio.create_task_group() as group:
            group.start_soon(outage)
            return await errno_of(call)


@asynccontextmanager
async def running(hosts="abc"):
    async with servers(hosts) as cluster, AsyncExitStack() as stack:
        yield Site(cluster, stack)


async def errno_of(call):
    try:
        await call
    except OSError as error:
        return error.errno
    return 0


async def exercise(site, volume):
    await site.during_outage(volume.write_bytes("/f", b"1"))
    file = await site.during_outage(volume.open("/f", "a+"))
    await site.during_outage(file.write(b"2"))
    await site.during_outage(file.fsync())
    assert await site.during_outage(file.pread(9, 0)) == b"12"
    await site.during_outage(file.close())
    await site.during_outage(volume.rename("/f", "/g"))
    assert "g" in await site.during_outage(volume.listdir("/"))
    await site.during_outage(volume.unlink("/g"))


@both_protocols
async def test_calls_wait_and_open_files_work_afterwards(rules):
    async with running() as site:
        await exercise(site, await site.open(mirror(WAIT, *rules)))


FILTERS = {
    "features/trash": [],
    "features/cipher": ["key-file {key}"],
    "features/shard": ["shard-block-size 4KB"],
    "features/follow": ["target other"],
    "features/utime": [],
    "features/locks": [],
    "features/read-only": ["read-only off"],
    "performance/write-behind": ["active on"],
    "performance/read-ahead": ["active on"],
    "performance/io-threads": [],
    "debug/io-stats": [],
    "debug/trace": [],
    "debug/delay-gen": ["delay-percentage 0"],
    "debug/error-gen": ["failure 0"],
}
MIRRORS = {"recommended": mirror(WAIT, *STRICT), "pair": mirror(WAIT, hosts="ab")}
OTHER = volume_block("other", "storage/memory", [])


def each_filter(*in_ci):
    cases = [(kind, below) for kind in FILTERS for below in MIRRORS]
    marked = [pytest.param(*each, marks=() if each in in_ci else pytest.mark.nightly) for each in cases]
    return pytest.mark.parametrize(("kind", "below"), marked)


@pytest.fixture
def filtered(kind, below, tmp_path):
    (tmp_path / "key").write_bytes(new_key_file())
    options = [each.format(key=tmp_path / "key") for each in FILTERS[kind]]
    return OTHER * ("target other" in options) + MIRRORS[below] + volume_block("top", kind, options, ["mirror"])


@each_filter(("features/cipher", "pair"))
async def test_calls_wait_above_a_filter(filtered):
    async with running() as site:
        await exercise(site, await site.open(filtered))


@each_filter(("features/trash", "recommended"), ("features/shard", "recommended"), ("features/follow", "pair"))
async def test_calls_that_discover_a_silent_outage_wait_above_a_filter(filtered):
    async with running() as site, (await site.open(filtered)).open("/f", "a+") as file:
        await file.write(b"1")
        for call in (lambda: file.write(b"23"), file.fsync, lambda: file.truncate(2)):
            await anyio.sleep(5)
            for host in site.bricks:
                site.network.partition("x", host)
            async with anyio.create_task_group() as group:
                group.start_soon(site.reconnect, 20)
                await call()
        assert await file.pread(9, 0) == b"12"


@each_filter(("features/trash", "pair"))
async def test_outage_at_any_point_of_an_append_applies_it_at_most_once(filtered):
    start, data, results = bytes(4095), b"xy", []  # the append spans two blocks

    async def append():
        try:
            await file.write(data)
        except OSError as error:
            results.append("refused" if volgraph.nothing_changed(error) else "unknown")
        else:
            results.append("waited" if anyio.current_time() - began > 1 else "undisturbed")

    async with running() as site:
        volume = await site.open(filtered)
        while "undisturbed" not in results:
            await volume.write_bytes(path := f"/{len(results)}", start)
            file = await volume.open(path, "a")
            await anyio.sleep(5)
            began = anyio.current_time()
            await site.interrupted(append(), len(results) + 1)
            with suppress(OSError):
                await file.close()
            allowed = {"refused": [b""], "unknown": [b"", data[:1], data]}.get(results[-1], [data])
            assert (await volume.read_bytes(path)).removeprefix(start) in allowed, results
        assert results[0] == "waited", results
        assert "unknown" in results


@pytest.mark.soak
async def test_calls_wait_above_a_pool():
    pool = volume_block("top", "cluster/unify", ["namespace other", "scheduler rr"], ["mirror"])
    async with running() as site:
        await exercise(site, await site.open(OTHER + mirror(WAIT) + pool))


async def test_own_calls_of_a_translator_do_not_wait():
    async with running() as site:
        files = Files((await site.open(mirror(WAIT))).graph.top)
        await site.stop()
        assert await briefly(errno_of(files.mkdir("/d"))) == errno.ENOTCONN


@pytest.mark.soak
async def test_pool_waits_for_a_lost_mirror_unless_it_was_opened_without_it():
    spec = mirror(WAIT) + mirror(WAIT, name="second", hosts="de") + mirror(WAIT, name="names", hosts="fg")
    spec += volume_block("top", "cluster/unify", ["namespace names", "scheduler rr"], ["mirror", "second"])
    async with running("abcdefg") as site:
        volume = await site.open(spec)
        for name in "12":
            await volume.write_bytes(name, b"data")
        for name in "12":
            assert await site.during_outage(volume.read_bytes(name), "de") == b"data"
            assert await site.during_outage(volume.read_bytes(name)) == b"data"
        await site.stop("de")
        await briefly((await site.open(spec, host="y")).stat("/"))


@both_protocols
async def test_calls_share_one_deadline_and_log_once_per_outage(rules, caplog):
    async with running() as site:
        volume = await site.open(mirror(WAIT, *rules))
        await site.stop("ab")
        began = anyio.current_time()
        for _ in range(3):
            with pytest.raises(OSError, match="not connected") as raised:
                await volume.makedirs("/a/b/c")
            assert volgraph.nothing_changed(raised.value)
        assert anyio.current_time() - began == pytest.approx(SECONDS, abs=0.1)
        await site.reconnect()
        assert len([each for each in caplog.records if each.module == "front"]) == 2
        await site.during_outage(volume.mkdir("/a"))


@both_protocols
@pytest.mark.parametrize("step", [4, soak(1)])  # the append is in doubt for about six packets
async def test_interrupted_read_succeeds_and_append_is_never_doubled(rules, step):
    async with running() as site:
        volume, failures = await site.open(mirror(WAIT, *rules)), []
        for packets in range(1, 24, step):
            file = await volume.open(f"/{packets}", "a")
            await anyio.sleep(5)
            if failed := await site.interrupted(file.write(b"x"), packets):
                failures.append(packets)
            with suppress(OSError):
                await file.close()
            assert await site.interrupted(volume.read_bytes(file.name), packets) == 0
            assert await volume.read_bytes(file.name) in ((b"", b"x") if failed else (b"x",))
        assert failures
        assert 1 not in failures, "it had only asked for its lock"


@both_protocols
@pytest.mark.parametrize("step", [20, soak(2)])
async def test_fsync_is_repeated_and_entry_changes_are_applied_once(rules, step):
    async with running() as site:
        volume = await site.open(mirror(WAIT, *rules))
        for packets in range(1, 40, step):
            async with volume.open("/f", "w") as file:
                await file.write(b"x")
                assert await site.interrupted(file.fsync(), packets) == 0
            assert await site.interrupted(volume.mkdir(f"/{packets}"), packets) in (0, errno.ENOTCONN)
            await volume.makedirs(f"/{packets}", exist_ok=True)
            assert await site.interrupted(volume.rename("/f", f"/{packets}/f"), packets) in (0, errno.ENOTCONN)


@both_protocols
async def test_silent_servers_are_waited_for(rules):
    async with running() as site:
        volume = await site.open(mirror(WAIT, *rules))
        await write_in_place(volume, "/f", b"data")
        for host in "ab":
            site.network.partition("x", host)
        async with anyio.create_task_group() as group:
            group.start_soon(site.reconnect, 25)
            assert await volume.read_bytes("/f") == b"data"


@pytest.mark.both_loops
async def test_cancelled_calls_are_never_sent(tmp_path):
    (tmp_path / "large").write_bytes(bytes(1 << 20))
    async with running() as site:
        volume = await site.open(mirror(WAIT))
        await write_in_place(volume, "/f", b"old")
        async with volume.open("/f", "r+") as file:
            async with file.lock():  # from now on, changes outlive their callers
                pass
            await site.stop()
            for call in (file.write(b"new"), volume.open("/f", "w"), volume.copy_in(tmp_path / "large", "/f")):
                with anyio.move_on_after(1) as limit:
                    await call
                assert limit.cancelled_caught
            await site.reconnect()
        assert await volume.read_bytes("/f") == b"old"


@both_protocols
async def test_unlock_does_not_wait_and_lost_lock_is_reported(rules):
    async with running() as site:
        file = await (await site.open(mirror(WAIT, *rules))).open("/f", "w")
        lock = file.lock()
        await lock.__aenter__()
        await site.stop()
        assert await briefly(errno_of(lock.__aexit__(None, None, None))) == errno.EBADFD
        assert await site.during_outage(errno_of(file.write(b"x"))) == errno.EBADFD


@each_filter(("features/cipher", "recommended"), ("features/trash", "pair"))
async def test_change_that_has_waited_does_not_outlive_the_lock_of_its_block(filtered):
    async with running() as site:
        volume = await site.open(filtered)
        guard = await volume.open("/lock", "w")
        await guard.lock().__aenter__()
        file = await volume.open("/f", "a")
        await anyio.sleep(5)
        assert await site.interrupted(file.write(b"x"), 1) == errno.EBADFD
        assert await errno_of(volume.unlink("/f")) == errno.EBADFD
        assert await volume.read_bytes("/f") == b""


async def test_held_call_is_refused_after_the_block_of_its_lost_lock_has_ended():
    async def write():
        assert await errno_of(write_in_place(volume, "/f", b"late")) == errno.EBADFD
        await volume.mkdir("/next")

    async with running() as site, site.opening(MIRRORS["recommended"]) as volume, anyio.create_task_group() as group:
        guard = await volume.open("/lock", "w")
        with suppress(OSError):
            async with guard.lock():
                await site.stop()
                group.start_soon(write)
                await anyio.sleep(1)
        await site.reconnect()
        assert sorted(await volume.listdir("/")) == ["lock", "next"]


@pytest.mark.parametrize("below", MIRRORS)
@pytest.mark.parametrize("loses_power", [False, True])
async def test_close_of_an_overwritten_file_waits_and_hides_no_loss_from_fsync(below, loses_power):
    async with running() as site:
        volume = await site.open(MIRRORS[below])
        file = await volume.open("/f", "w")
        await file.write(b"old")
        await file.fsync()
        await volume.fsync("/")
        await file.pwrite(b"new", 0)
        await site.stop()
        for brick in site.bricks.values() if loses_power else ():
            brick.crash("synced")
            brick.restart()
        await site.during_outage(file.close())
        result = await errno_of(volume.fsync("/f")), await volume.read_bytes("/f")
        assert result == ((errno.EIO, b"old") if loses_power else (0, b"new"))


@both_protocols
async def test_sync_that_a_disk_has_failed_is_not_repeated(rules):
    async with running() as site:
        file = await (await site.open(mirror(WAIT, *rules))).open("/f", "w")
        await file.write(b"x")

        async def fsync(name, *args):
            del site.bricks[name].fsync
            if name != "a":
                await anyio.sleep(0.05)
                await site.stop()
            raise OSError(errno.EIO, "writeback failed")

        for name, brick in site.bricks.items():
            brick.fsync = partial(fsync, name)
        async with anyio.create_task_group() as group:
            group.start_soon(site.reconnect, 1)
            assert await errno_of(file.fsync()) in (errno.EIO, errno.ENOTCONN)


@both_protocols
async def test_fsync_reports_writes_lost_during_the_wait(rules):
    async with running() as site:
        volume = await site.open(mirror(WAIT, *rules))
        file = await volume.open("/f", "w")
        await file.fsync()
        await volume.fsync("/")
        await file.write(b"unsynced")
        await site.stop()
        for brick in site.bricks.values():
            brick.crash("synced")
            brick.restart()
        assert await site.during_outage(errno_of(file.fsync())) in (errno.EIO, errno.ENOTCONN)


async def test_commands_and_closing_do_not_wait():
    async def stat():
        assert await errno_of(volume.stat("/")) == errno.ENOTCONN

    async with running() as site:
        async with anyio.create_task_group() as group, site.opening(mirror(WAIT)) as volume:
            await site.stop()
            began = anyio.current_time()
            group.start_soon(stat)
            await anyio.sleep(0.1)
            for call in (volume.health(), volume.probe(), volume.pending("/d"), volume.heal(), volume.heal("/d")):
                await errno_of(call)
        assert anyio.current_time() - began < 2


async def test_inner_mirror_stalls_no_parent_that_has_a_quorum():
    spec = mirror(WAIT, *BLAME) + mirror(*BLAME, name="second", hosts="de")
    async with running("abcde") as site:
        volume = await site.open(spec + volume_block("top", "cluster/afr", BLAME, ["mirror", "second"]))
        await site.during_outage(volume.mkdir("/d"))
        await site.stop("abc")
        await briefly(write_in_place(volume, "/f", b"data"))


async def test_calls_wait_while_an_outdated_replica_waits_for_its_peer():
    async with running("ab") as site:
        volume = await site.open(mirror(WAIT, hosts="ab"))
        await write_in_place(volume, "/f", b"old")
        await site.stop("a")
        await write_in_place(volume, "/f", b"new")
        await site.stop("b")
        site.network.accept_again("a")
        assert await site.during_outage(volume.read_bytes("/f"), "b") == b"new"


async def test_served_mirror_stalls_no_client():
    server = volume_block("server", "protocol/server", ["listen-port 24007", "auth.addr.mirror.allow *"], ["mirror"])
    client = volume_block("far", "protocol/client", ["remote-host x", "remote-subvolume mirror"])
    async with running() as site:
        graph = link(parse(mirror(WAIT) + server), seams=testing.simulated(1, "x", site.network))
        assert any("quorum-wait" in each for each in graph.option_warnings)
        async with graph, site.opening(client, host="y", wait=10) as volume:
            await site.stop()
            assert await briefly(errno_of(volume.stat("/"))) == errno.ENOTCONN


async def test_reload_switches_the_option_and_does_not_wait_for_calls():
    async with running() as site:
        volume = await site.open(mirror(), reloadable=True)
        assert not volume._caller.front.waits
        await volume.reconfigure(mirror(WAIT))
        await site.stop()
        async with anyio.create_task_group() as group:
            group.start_soon(volume.mkdir, "/d")
            await anyio.sleep(1)
            assert await errno_of(volume.reconfigure(mirror(WAIT, "read-hash-mode 0"))) == errno.ENOTCONN  # not EBUSY
            await site.reconnect(1)
        assert await volume.isdir("/d")
        await volume.reconfigure(mirror())
        await site.stop()
        assert await briefly(errno_of(volume.stat("/"))) == errno.ENOTCONN
