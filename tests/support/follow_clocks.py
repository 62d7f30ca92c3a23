"""Scenarios for an off-site copy whose clocks are wrong. They run on the real code, and with planted bugs."""

import errno
import random
from contextlib import AsyncExitStack, asynccontextmanager
from datetime import datetime
from itertools import pairwise

import anyio

import volgraph
from tests.support.clock import backend_options
from tests.support.follow import NEVER, Site
from volgraph import Graph
from volgraph.graph.status import remedies_of
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Follow, Memory, Server

HOUR, DAY, YEAR = 3600, 86400, 365 * 86400
KEEP = 7 * DAY


def run(scenario, kind, *args):
    anyio.run(scenario, Hosts(kind), *args, backend_options=backend_options("asyncio"))


def now():
    return simulated(0).clock.time_ns() / 1e9


class Hosts:
    """A sender and its target. A `bucket` and a `server` have their own clock, and a `disk` has none."""

    def __init__(self, kind):
        self.kind, self.site, self._runs = kind, Site("bucket" if kind == "bucket" else "volume"), 0
        self.target_clock = self.site.bucket.clock = simulated(0).clock

    @asynccontextmanager
    async def process(self, error=0, disk=None, **options):
        """Open the volume with a clock that is `error` seconds ahead."""
        self._runs += 1
        network, disk = SimNetwork(self._runs), disk or Memory("m", store=self.site.disks[0])
        async with AsyncExitStack() as stack:
            if self.kind == "server":
                seams = simulated(self._runs, "far", network, self.target_clock.skew_seconds)
                export = Memory("far", store=self.site.target_store)
                await stack.enter_async_context(
                    Graph(Server("s", [export], listen_port=7000, auth={"far": "*"}), seams)
                )
                client = Client("far", remote_host="far", remote_port=7000, remote_subvolume="far")
                top = Follow("offsite", [disk], target=client, delay=NEVER, **options)
            else:
                top = self.site.follow(disk, **options)
            yield await stack.enter_async_context(
                volgraph.open(top, seams=simulated(self._runs, "near", network, error))
            )

    async def send(self, data=None, error=0, pause=60, **options):
        async with self.process(error, **options) as volume:
            time = await send(volume, data)
        await anyio.sleep(pause)
        return time

    async def notices(self, error=0):
        async with self.process(error) as volume:
            return {each.code for each in (await volume.health()).findings}

    async def restored(self, as_of):
        async with self.process(disk=Memory("new")) as volume:
            assert (await volume.restore_offsite("/f", as_of=as_of)).is_whole
            return await volume.read_bytes("/f")

    async def offered(self, as_of):
        """Return the version that a time restores, or those that the hints of its refusal restore."""
        try:
            return [await self.restored(as_of)]
        except OSError as error:
            if error.errno != errno.EINVAL:
                raise
            dates = [each.argv[3] for each in remedies_of(error) if "--as-of" in each.argv]
        return [await self.restored(datetime.fromisoformat(date)) for date in dates]

    async def versions(self):
        async with self.process() as volume:
            points = await volume.list_offsite("/f")
        return [await self.restored(point.time) for point in points]


async def send(volume, data=None):
    """Run a round, and return a true time at which the target has its state."""
    if data is not None:
        await volume.write_bytes("/f", data)
    assert (await volume.heal()).clean
    await anyio.sleep(10.3)
    return now()


async def wrong_round_never_selects_another_state(hosts, error):
    plan = {b"first": 0, b"second": 0, b"wrong": error, b"wrong too": error, b"work": 0, b"damaged": 0}
    times = {data: await hosts.send(data, off_by, pause=1200) for data, off_by in plan.items()}
    await hosts.send(pause=DAY)
    await hosts.send()  # thins, but each version has lasted long enough

    assert await hosts.versions() == list(plan)
    for data, time in times.items():
        assert data in await hosts.offered(time)


async def target_clock_reveals_error_that_leaves_labels_in_order(hosts):
    await hosts.send(b"first", pause=DAY)
    during = await hosts.send(b"wrong", 2 * HOUR, pause=DAY)
    assert await hosts.notices() == {"target-clock"}
    after = await hosts.send(b"last")

    assert await hosts.offered(during) == [b"first", b"wrong"]
    assert (await hosts.restored(after), await hosts.notices()) == (b"last", set())


async def running_process_records_that_its_clock_was_set_back(hosts):
    await hosts.send(b"first", pause=DAY)
    async with hosts.process(2 * HOUR) as volume:
        during = await send(volume, b"wrong")
        await anyio.sleep(3 * HOUR)
        volume.graph.seams.clock.skew_seconds = 0
        await send(volume)

    assert b"wrong" in await hosts.offered(during)


async def short_runs_do_not_add_up_a_jump(hosts, errors):
    await hosts.send(b"old", pause=10 * DAY)
    await hosts.send(b"new", min(errors))
    for error in errors * 9:
        await hosts.send(error=error)

    assert await hosts.versions() == [b"old", b"new"]


async def jump_holds_expiry_back_until_keep_is_lowered(hosts):
    await hosts.send(b"old")
    await hosts.send(b"new", pause=2 * HOUR)
    for _ in range(9):
        await hosts.send(error=YEAR)
    assert await hosts.versions() == [b"old", b"new"]
    assert "expiry-held-back" in await hosts.notices(YEAR)

    await hosts.send(error=YEAR, keep="1h")
    assert await hosts.versions() == [b"new"]
    assert "expiry-held-back" not in await hosts.notices(YEAR)


async def short_runs_with_a_steady_skew_age_the_history(hosts, error):
    for drift, data in enumerate([b"first", b"second", b"third"]):
        await hosts.send(data, error + 20 * drift, pause=2 * HOUR)
    await hosts.send(error=error + 60, keep="3h")

    assert await hosts.versions() == [b"second", b"third"]


async def skewed_clocks_that_jump_together_cost_one_day(hosts):
    await hosts.send(b"old", -YEAR)
    await hosts.send(b"new", -YEAR)
    for jump in [YEAR, 0] * 3:
        hosts.target_clock.skew_seconds = jump
        await hosts.send(error=jump - YEAR, keep="25h")

    assert await hosts.versions() == [b"old", b"new"]


async def long_shutdown_counts_only_if_the_target_confirms_it(hosts):
    await hosts.send(b"old")
    await hosts.send(b"new", pause=30 * DAY)
    await hosts.send()

    assert await hosts.versions() == ([b"old", b"new"] if hosts.kind == "disk" else [b"new"])


async def clocks_that_reset_together_neither_hasten_nor_stop_expiry(hosts):
    await hosts.send(b"old")
    await hosts.send(b"new")
    for ours, theirs in (-YEAR, -YEAR), (0, 0), (-YEAR, -YEAR), (0, -YEAR), (0, 0):
        hosts.target_clock.skew_seconds = theirs
        await hosts.send(error=ours)
    assert await hosts.versions() == [b"old", b"new"]

    await anyio.sleep(KEEP + 2 * DAY)
    await hosts.send()
    assert await hosts.versions() == [b"new"]


async def future_state_is_reported_until_idle_runs_expire_it(hosts):
    await hosts.send(b"first")
    await hosts.send(b"wrong", YEAR)
    await hosts.send(b"last")
    assert await hosts.notices() == {"clock-behind"}
    for _ in range(10):
        await hosts.send(pause=DAY)

    assert (await hosts.versions(), await hosts.notices()) == ([b"last"], set())


async def stray_survives_a_jump(hosts):
    await hosts.send(b"first", pause=30 * DAY)
    hosts.site.bucket.write(key := ".volgraph/other/00/" + "0" * 30, b"the last copy")
    for error in (0, YEAR, 0):
        await hosts.send(error=error)

    assert key in hosts.site.bucket.objects


async def change_after_a_fast_clock_is_sent(hosts):
    await hosts.send(b"data", YEAR)
    async with hosts.process() as volume:
        await volume.setxattr("/f", "user.color", b"blue")
    await hosts.send()

    assert (await hosts.site.restored())[0]["/f"]["xattrs"] == {"user.color": b"blue"}


async def random_clocks(hosts, seed):
    """Every time offers its true state, and versions stay for `keep`.

    With two clocks, either may be wrong in any round. A single one is wrong once, by enough to disorder the labels.
    """
    rng, times = random.Random(seed), {}
    first, length, jump = rng.randrange(1, 4), rng.randrange(1, 4), rng.choice([-20 * YEAR, -9 * DAY, 9 * DAY, YEAR])
    for number in range(8):
        if hosts.kind == "disk":
            error = jump if first <= number < first + length else 0
        else:
            errors = [0, rng.choice([0, 90, 2 * HOUR, 3 * DAY, 20 * YEAR]) * rng.choice([-1, 1])]
            error, hosts.target_clock.skew_seconds = rng.sample(errors, 2)
        data = b"version %d" % number
        times[data] = await hosts.send(data, error, pause=rng.choice([700, 5 * HOUR, DAY, 3 * DAY]))

    kept = await hosts.versions()
    assert kept == list(times)[-len(kept) :]
    for old, new in pairwise(times):
        assert old in kept or times[data] - times[new] > KEEP - DAY * (hosts.kind == "disk") - 60
    for data in kept:
        assert data in await hosts.offered(times[data] + rng.uniform(0, 600))
