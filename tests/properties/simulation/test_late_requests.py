"""A wrapper below a mirror cannot deliver a request after the lock that covered it is gone."""

import errno
import random
from contextlib import AsyncExitStack, contextmanager
from functools import partial

import anyio
import attrs
import pytest

import volgraph
from tests.support.late_wrappers import Delay, Queue, Retry, RetryAnything, RetryInTask, RetryWhenUp, Timeout
from tests.support.rules import blame_mirror
from volgraph import Translator, testing
from volgraph.graph import FOPS, FopKind, State
from volgraph.graph.plugins.draining import _is_unlock
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.base import Files
from volgraph.translators.debug.delay_gen import DelayGen

MEMBERSHIP_PID = -1
"""These calls share one lock owner, and most of them need no lock."""

both_mirrors = pytest.mark.parametrize("mirror", [Afr.recommended, blame_mirror], ids=["strict", "blame"])


@attrs.define(eq=False, slots=False)
class Brick(Memory):
    """Records its writes, and the changes by an owner whose locks belonged to an earlier session."""

    written: list = attrs.field(init=False, factory=list)
    late: list = attrs.field(init=False, factory=list)
    sessions: dict = attrs.field(init=False, factory=dict)

    def wrap_fops(self, fops):
        def checked(name, fop):
            def call_fop(call, *args, **kwargs):
                if FOPS[name] is FopKind.LOCK:
                    if call.pid != MEMBERSHIP_PID and not any(map(_is_unlock, args)):
                        self.sessions.setdefault(call.lk_owner, set()).add(call.client)
                elif call.client not in self.sessions.get(call.lk_owner, {call.client}) and name != "fsync":
                    self.late.append((name, call.pid, args))
                answer = fop(call, *args, **kwargs)
                if name == "writev":
                    self.written.append(bytes(args[1]))
                return answer

            return call_fop

        kinds = FopKind.LOCK, FopKind.DATA, FopKind.METADATA, FopKind.ENTRY
        return {name: checked(name, fop) for name, fop in fops.items() if FOPS[name] in kinds}


def stack(name, node, wrappers):
    for number, wrapper in enumerate(reversed(wrappers), 1):
        node = wrapper(name if number == len(wrappers) else f"{name}-{number}", [node])
    return node


class Cluster(AsyncExitStack):
    def __init__(self, mirror, seed=1):
        super().__init__()
        self.mirror, self.seed, self.network = mirror, seed, testing.SimNetwork(seed)
        self.bricks = {name: Brick(f"{name}-disk") for name in "abc"}

    async def serve(self, **wrappers):
        for name, brick in self.bricks.items():
            top = stack(name, brick, wrappers.get(name, [Translator]))
            server = Server("server", [top], listen_port=1, auth={name: "*"})
            await self.enter_async_context(volgraph.Graph(server, testing.simulated(self.seed, name, self.network)))

    async def open(self, host, **wrappers):
        links = {name: Client(f"to-{name}", remote_host=name, remote_port=1, remote_subvolume=name) for name in "abc"}
        top = self.mirror("mirror", [stack(name, links[name], wrappers.get(name, [Translator])) for name in links])
        seams = testing.simulated(self.seed, host, self.network)
        return await self.enter_async_context(volgraph.open(top, seams=seams))

    async def assert_converges(self, *volumes):
        await anyio.sleep(40)
        assert all(child.state is State.UP for volume in volumes for child in volume.graph.top.children)
        await volumes[-1].heal()
        assert [brick.late for brick in self.bricks.values()] == [[]] * 3
        assert len({await Files(brick).read_bytes("/f") for brick in self.bricks.values()}) == 1


@contextmanager
def outage(*others):
    try:
        yield
    except OSError as error:
        if error.errno not in (errno.ENOTCONN, errno.EROFS, errno.EIO, *others):
            raise


async def overwrite(volume, data):
    async with volume.open("/f", "r+b") as file:
        await file.write(data)


async def race(cluster, one, two, fault):
    """Run a fault while client one writes, and then let client two overwrite the same bytes."""

    async def write():
        with outage():
            await file.pwrite(b"old", 0)

    await two.write_bytes("/f", b"000")
    await anyio.sleep(5)
    file = await one.open("/f", "r+b")
    await file.pwrite(b"111", 0)
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            await anyio.sleep(0.0001)
            await fault()
            await anyio.sleep(1)
            await overwrite(two, b"new")
    with outage():
        await file.close()
    await cluster.assert_converges(one, two)
    for brick in cluster.bricks.values():
        assert b"old" not in brick.written[brick.written.index(b"new") :]


def names(wrappers):
    return "-".join(each.__name__ for each in wrappers) or "bare"


@both_mirrors
@pytest.mark.parametrize(
    "wrappers",
    [[Retry], [RetryAnything], [RetryInTask], [RetryWhenUp], [Delay], [Queue], [Retry, Translator, Queue]],
    ids=names,
)
def test_request_in_a_client_does_not_use_the_next_connection(mirror, wrappers):
    async def main():
        async def reset():
            for name in "abc":
                cluster.network.cut("one", name)

        async with Cluster(mirror) as cluster:
            await cluster.serve()
            await race(cluster, await cluster.open("one", a=wrappers), await cluster.open("two"), reset)

    testing.run(main, 1)


@both_mirrors
@pytest.mark.parametrize("fault", ["restart", "reset", "silence"])
def test_request_in_a_server_does_not_outlive_its_lock(mirror, fault):
    async def main():
        async def inject():
            await anyio.sleep(0.1)
            if fault == "restart":
                cluster.bricks["a"].crash()
                cluster.bricks["a"].restart()
            for name in "abc":
                if fault == "silence":  # the lease expires
                    cluster.network.partition("one", name)
                elif (fault, name) != ("restart", "a"):
                    cluster.network.cut("one", name)

        async def reconnect():
            await anyio.sleep(35)
            cluster.network.mend()

        async with anyio.create_task_group() as tasks, Cluster(mirror) as cluster:
            await cluster.serve(a=[Queue])
            tasks.start_soon(reconnect)
            await race(cluster, await cluster.open("one"), await cluster.open("two"), inject)

    testing.run(main, 1)


@both_mirrors
def test_request_in_transit_does_not_reach_a_restarted_brick(mirror):
    async def main():
        async def restart():
            cluster.bricks["a"].crash()
            cluster.bricks["a"].restart()
            await anyio.sleep(0.002)
            assert b"old" in cluster.bricks["b"].written
            assert b"old" not in cluster.bricks["a"].written

        async with Cluster(mirror) as cluster:
            await cluster.serve()
            await race(cluster, await cluster.open("one"), await cluster.open("two"), restart)

    testing.run(main, 1)


@both_mirrors
@pytest.mark.parametrize("is_served", [False, True])
def test_unlock_does_not_overtake_a_request_that_has_timed_out(mirror, is_served):
    async def main():
        async with Cluster(mirror) as cluster:
            await cluster.serve(a=[Queue if is_served else Translator])
            one = await cluster.open("one", a=[Timeout, Translator if is_served else Queue])
            await race(cluster, one, await cluster.open("two"), anyio.lowlevel.checkpoint)

    testing.run(main, 1)


@both_mirrors
@pytest.mark.parametrize("size", [10, 300_000], ids=["batch", "single"])
@pytest.mark.parametrize(
    "step", [63, *(pytest.param(each, marks=pytest.mark.nightly) for each in range(0, 75, 3) if each != 63)]
)
def test_heal_that_waits_for_its_source_does_not_continue_on_a_reconnected_sink(mirror, size, step):
    steps = []

    class SlowSource(Translator):
        async def relay(self, fop, *args, **kwargs):
            if steps and steps.pop():
                await anyio.sleep(4)
                cluster.network.cut("one", "c")
                await anyio.sleep(4)
            return await super().relay(fop, *args, **kwargs)

    async def main():
        async with cluster:
            await cluster.serve()
            volume = await cluster.open("one", a=[SlowSource])
            await write_in_place(volume, "/f", b"000")
            await anyio.sleep(5)
            cluster.bricks["c"].crash()
            await write_in_place(volume, "/f", b"1" * size)
            await volume.mkdir("/d")
            cluster.bricks["c"].restart()
            await anyio.sleep(10)
            steps.extend([True] + [False] * step)
            await volume.heal()
            await cluster.assert_converges(volume)

    cluster = Cluster(partial(mirror, self_heal_daemon=False))
    testing.run(main, 1)


@both_mirrors
@pytest.mark.nightly
@pytest.mark.parametrize("seed", range(10))
def test_no_change_or_heal_is_late_under_random_resets(mirror, seed):
    rng = random.Random(seed)
    lacks_file = [errno.ESTALE] if mirror is blame_mirror else []  # from a replica that has missed the creation

    def delay(name, children):
        return DelayGen(name, children, delay_percentage=4, delay_duration=2_000_000)

    async def work(volume, until):
        while anyio.current_time() < until:
            with outage(*lacks_file):
                await overwrite(volume, rng.randbytes(3))
                await volume.write_bytes(f"/{rng.randrange(3)}", b"data")
            await anyio.sleep(rng.uniform(0, 3))

    async def main():
        async with Cluster(mirror, seed) as cluster:
            await cluster.serve(c=[delay])
            volumes = [await cluster.open(host, a=[Retry, delay], b=[delay]) for host in ("one", "two")]
            await write_in_place(volumes[0], "/f", b"000")
            until = anyio.current_time() + 90
            async with anyio.create_task_group() as tasks:
                for volume in volumes:
                    tasks.start_soon(work, volume, until)
                while anyio.current_time() < until:
                    await anyio.sleep(rng.uniform(0, 5))
                    cluster.network.cut(rng.choice(["one", "two"]), rng.choice("abc"))
            await cluster.assert_converges(*volumes)

    testing.run(main, seed)
