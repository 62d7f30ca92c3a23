"""How long a silent client of a strict mirror stops other writers. Durations are in virtual time."""

import anyio
import pytest

import volgraph
from tests.support.simulation.file_locks import PATH, locking_clients
from tests.support.simulation.silence import briefly
from volgraph.graph import children_first
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server, Shard, Trash, Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

SECONDS_MAX = 5


async def seconds_of(call):
    start = anyio.current_time()
    await call
    return anyio.current_time() - start


@pytest.mark.parametrize("names", ["abc", "abcde"])
@pytest.mark.parametrize("how", ["suspended", "cut off"])
async def test_silent_client_stops_other_writers_for_at_most_five_seconds(names, how):
    async with locking_clients("xy", names) as (cluster, (x, y)):
        for phase in range(4):  # of the servers' timers
            async with x.open(PATH, "r+b") as file:
                await file.pwrite(b"x", 0)
                await x.write_bytes(f"/x{phase}", b"")
                await anyio.sleep(phase / 5)
                if how == "suspended":
                    cluster.network.freeze("x", 8)
                for server in names if how == "cut off" else ():
                    cluster.network.partition("x", server)
                assert 2 < await seconds_of(write_in_place(y, PATH, b"y")) <= SECONDS_MAX
                await briefly(y.write_bytes(f"/y{phase}", b""))
                cluster.network.mend()
                await anyio.sleep(15)


@pytest.mark.parametrize(
    ("options", "lease"),
    [
        ({"link_options": {"ping_timeout": 10}}, 10),
        ({"link_options": {"ping_timeout": 20}}, 20),
        ({"link_options": {"ping_timeout": 0}}, 10),
        ({"strict_writes": False, "laggard_timeout": 0}, 10),
    ],
)
async def test_explicit_timeout_and_blame_rules_keep_their_lease(options, lease):
    async with locking_clients("xy", **options) as (cluster, (x, y)), x.open(PATH, "r+b") as file:
        await file.pwrite(b"x", 0)
        cluster.network.freeze("x", 40)
        assert lease <= await seconds_of(write_in_place(y, PATH, b"y")) < 1.6 * lease
        file.drop()


@pytest.mark.parametrize(
    ("option", "lease"), [("", 3), ("option ping-timeout 10", 10), ("option transport-timeout 10", 10)]
)
def test_timeout_in_a_spec_is_the_lease_even_if_it_is_the_default(option, lease):
    link = "volume {0}\ntype protocol/client\noption remote-host {0}\noption remote-subvolume {0}\n{1}\nend-volume\n"
    mirror = "volume mirror\ntype cluster/afr\noption strict-writes on\nsubvolumes a b c\nend-volume\n"
    graph = volgraph.link(volgraph.parse("".join(link.format(name, option) for name in "abc") + mirror))
    assert [node._lease for node in graph.nodes if isinstance(node, Client)] == [lease] * 3


def remote_mirror(**options):
    return Afr.recommended(
        "mirror", [Client(name, remote_host=name, remote_subvolume=name, **options) for name in "abc"]
    )


def leases_below(top):
    return {node._lease for node in children_first(top) if isinstance(node, Client)}


@pytest.mark.parametrize(("options", "lease"), [({}, 3), ({"ping_timeout": 10}, 10)])
def test_lease_survives_the_export_of_a_spec(options, lease):
    assert leases_below(volgraph.link(volgraph.to_spec(remote_mirror(**options))).top) == {lease}


@pytest.mark.parametrize(
    ("above", "lease"),
    [
        (lambda mirror: Trash("trash", [mirror]), 3),
        (lambda mirror: Trash("trash", [Shard("shard", [mirror])]), 10),
        (lambda mirror: Unify("pool", [mirror], namespace=Memory("names")), 10),
        (lambda mirror: Server("server", [mirror]), 10),
    ],
)
def test_mirror_keeps_the_long_lease_for_those_that_lock_through_it(above, lease):
    assert leases_below(volgraph.Graph(above(remote_mirror())).top) == {lease}


async def test_holder_of_a_file_lock_keeps_its_grace():
    async with (
        locking_clients("xy") as (cluster, (x, y)),
        x.open(PATH, "r+b") as ours,
        y.open(PATH, "r+b") as theirs,
        ours.lock(),
    ):
        await anyio.sleep(3)  # the timers of a frozen host keep running, so no request may be in flight
        cluster.network.freeze("x", 88)
        with anyio.move_on_after(89) as waiting:
            await theirs.lock().__aenter__()
        assert waiting.cancelled_caught
        await ours.pwrite(b"x", 0)


CALLS = {
    "write": lambda _, file: file.pwrite(b"x", 0),
    "read": lambda _, file: file.pread(1, 0),
    "fsync": lambda _, file: file.fsync(),
    "put": lambda volume, _: volume.put("/other", b"x"),
    "list": lambda volume, _: volume.listdir("/"),
    "mkdir": lambda volume, _: volume.makedirs("/d", exist_ok=True),
}


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("seconds", [3.6, 4.4, 6, 12])
async def test_client_that_loses_its_lease_between_calls_sees_no_error(seconds, call):
    async with locking_clients("xy") as (cluster, (x, y)), x.open(PATH, "r+b") as file:
        await file.pwrite(b"x", 0)
        async with anyio.create_task_group() as tasks:
            cluster.network.freeze("x", seconds)
            tasks.start_soon(write_in_place, y, PATH, b"y")
            await anyio.sleep(seconds + 1)
            await CALLS[call](x, file)
        await file.fsync()


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(("quorum_wait", "pause"), [(60, 0), (0, 0.1)])
async def test_client_behind_silent_links_sees_no_error_once_it_reconnects(quorum_wait, pause, call):
    async with locking_clients("xy", quorum_wait=quorum_wait) as (cluster, (x, y)), x.open(PATH, "r+b") as file:
        await file.pwrite(b"x", 0)
        for server in "abc":
            cluster.network.partition("x", server)
        await write_in_place(y, PATH, b"y")
        cluster.network.mend()
        await anyio.sleep(pause)
        await CALLS[call](x, file)
