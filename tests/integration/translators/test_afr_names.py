"""One set of bricks is one mirror, whatever names and order its specs have. Served, in virtual time."""

import errno
import itertools
import random
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from unittest import mock

import anyio
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.cluster.identity_bench import rejected
from tests.support.cluster.served_tree import PORT, empty_tree
from tests.support.rules import blame_mirror
from volgraph.graph import Graph, State
from volgraph.graph.status.diagnosis import diagnose
from volgraph.testing import SimNetwork, simulated
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Client, Memory, Server
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.membership import monitor

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]
both_kinds = pytest.mark.parametrize("kind", [Afr.recommended, blame_mirror], ids=["recommended", "blame"])


class Site:
    """Served bricks, each on a host with a one-letter name."""

    def __init__(self, tree, seed):
        self.tree, self.seeds = tree, itertools.count(100 * seed + 2)

    def store(self, host):
        return self.tree.nodes[host].store

    def mirrors(self):
        return {name for host in self.tree.nodes for name in superblock.identities(self.store(host).root.xattrs)}

    def files(self, host):
        return {path: each.content for path, each in self.store(host).image().items() if path != "/"}

    def graph(self, top, offline=""):
        seed = next(self.seeds)
        for host in offline:
            self.tree.network.partition(f"client-{seed}", host)
        return Graph(top, simulated(seed, f"client-{seed}", self.tree.network))

    @asynccontextmanager
    async def running(self, top, offline=""):
        async with self.graph(top, offline) as graph:
            await graph.heard_from_all(60)
            yield volgraph.Volume(graph)

    def open(self, *args, offline="", **options):
        return self.running(mirror(*args, **options), offline)


def client(name, host):
    return Client(name, remote_host=host, remote_port=PORT, remote_subvolume=host)


def mirror(name, hosts, replicas=None, kind=blame_mirror, **options):
    return kind(name, [*map(client, replicas or hosts, hosts, strict=False)], **{"self_heal_daemon": False, **options})


@asynccontextmanager
async def servers(hosts="abc", seed=1):
    async with empty_tree() as tree:
        tree.network = SimNetwork(seed)
        for host in hosts:
            await tree.serve(Memory(host))
        yield Site(tree, seed)


@asynccontextmanager
async def after_outage(hosts="abc", spare="", **options):
    """The mirror `old`, whose replica `a` has missed an overwrite and a removal."""
    async with servers(hosts + spare) as site:
        async with site.open("old", hosts, **options) as vol:
            await vol.write_bytes("/file", b"stale")
            await vol.write_bytes("/removed", b"stale")
        async with site.open("old", hosts, offline="a", **options) as vol:
            await write_in_place(vol, "/file", b"fresh")
            await vol.unlink("/removed")
        yield site


async def assert_heals(site, vol, hosts):
    assert (await vol.listdir("/"), await vol.read_bytes("/file")) == (["file"], b"fresh")
    assert (await vol.heal()).clean
    assert [site.files(host) for host in hosts] == [{"/file": b"fresh"}] * len(hosts)


async def reconnect(site):
    site.tree.network.mend()
    await anyio.sleep(60)


def hints(problems, code):
    return " ".join(remedy.purpose for each in problems if each.code == code for remedy in each.remedies)


async def assert_appends_are_kept(volumes, count=10):
    async def append(vol, lines):
        for line in lines:
            async with vol.open("/log", "ab") as file:
                await file.write(line)

    lines = [b"%03d\n" % number for number in range(count * len(volumes))]
    await volumes[0].write_bytes("/log", b"")
    with anyio.fail_after(60):
        async with anyio.create_task_group() as tasks:
            for number, vol in enumerate(volumes):
                tasks.start_soon(append, vol, lines[number :: len(volumes)])
    assert sorted((await volumes[0].read_bytes("/log")).splitlines(keepends=True)) == lines


# --- locks, counters and order ---------------------------------------------------------------------------------------

SPECS = pytest.mark.parametrize(("hosts", "replicas"), [("abc", "abc"), ("cba", "xyz"), ("bca", "abc")])


@both_kinds
@SPECS
async def test_clients_with_other_names_share_locks(kind, hosts, replicas, caplog):
    async with (
        servers() as site,
        site.open("old", "abc", kind=kind) as one,
        site.open("new", hosts, replicas, kind=kind) as two,
    ):
        await assert_appends_are_kept([one, two])
        assert site.mirrors() == {"old"}
        assert "subvolumes a b c" in hints(diagnose(two.graph.top), "adopted-name")
        assert sum(each.levelname == "WARNING" and "old" in each.args for each in caplog.records) == 1


@both_kinds
async def test_file_locks_are_awaited_in_stored_order(kind):
    async def take_turns(vol):
        for _ in range(5):
            async with vol.open("/file", "ab") as file, file.lock():
                await file.write(b"x")

    async with (
        servers() as site,
        site.open("old", "abc", kind=kind) as one,
        site.open("new", "cba", kind=kind) as two,
    ):
        await write_in_place(one, "/file", b"")
        with anyio.fail_after(60):
            async with anyio.create_task_group() as tasks:
                for vol in (one, two) * 2:
                    tasks.start_soon(take_turns, vol)
        assert await one.read_bytes("/file") == b"x" * 20


@both_kinds
@SPECS
@pytest.mark.parametrize("offline", ["", "a"])
async def test_rename_after_outage_keeps_blame(kind, hosts, replicas, offline):
    async with after_outage(kind=kind) as site, site.open("new", hosts, replicas, kind, offline=offline) as vol:
        assert await vol.read_bytes("/file") == b"fresh"
        await reconnect(site)
        await assert_heals(site, vol, "abc")
        assert (await vol.health()).verdict == "healthy"
        assert site.mirrors() == {"old"}


@both_kinds
async def test_two_offline_replicas_are_told_apart_when_they_return(kind):
    async with (
        after_outage("abcde", kind=kind) as site,
        site.open("new", "edcba", "vwxyz", kind, offline="ab") as vol,
    ):
        await write_in_place(vol, "/file", b"fresh")
        await reconnect(site)
        assert vol.graph.top.replicas.all_online
        await assert_heals(site, vol, "abcde")


@pytest.mark.parametrize(("offline", "state"), [("ab", State.DOWN), ("cd", State.UP)])
async def test_stored_first_replica_breaks_tie(offline, state):
    async with after_outage("abcd") as site, site.open("new", "dcba", offline=offline) as vol:
        assert vol.graph.top.state is state


async def test_stored_order_chooses_arbiters():
    async with after_outage(replicate="*:2") as site, site.open("new", "cba", "xyz", replicate="*:2") as vol:
        await vol.write_bytes("/more", b"data")
        assert (await vol.heal(verify=True)).clean
        assert [b"".join(sorted(site.files(host).values())) for host in "abc"] == [b"datafresh", b"datafresh", b""]
        async with site.open("old", "abc", replicate="*:2") as original:
            assert (await original.health()).verdict == "healthy"


async def test_stored_name_keeps_order_of_its_spec_with_a_notice():
    async with after_outage() as site, site.open("old", "cba") as vol:
        assert vol.graph.top.replicas.order == (0, 1, 2)
        assert hints(diagnose(vol.graph.top), "replica-order")


@both_kinds
async def test_disk_accepted_under_other_names_joins_stored_mirror(kind):
    async with after_outage(spare="d", kind=kind) as site:
        async with site.open("new", "cdb", "xyz", kind) as vol:
            assert rejected(vol.graph.top) == {"y": "blank"}
            await vol.graph.top.accept("y")
        assert sorted(superblock.decode("old", site.store("d").root.xattrs).resync.sources) == ["b", "c"]
        async with site.open("old", "dbc", "abc", kind) as vol:
            await assert_heals(site, vol, "bcd")


# --- too few roots ---------------------------------------------------------------------------------------------------


async def test_one_root_suffices_if_replica_names_match():
    async with after_outage("ab") as site, site.open("new", "ba", offline="a") as vol:
        assert await vol.read_bytes("/file") == b"fresh"


async def test_one_root_with_unknown_names_waits_for_its_peer():
    async with after_outage("ab") as site, site.open("new", "ba", "xy", offline="a") as vol:
        assert rejected(vol.graph.top) == {"x": "unknown-name"}
        assert "new to old, x to b, y to a" in hints(diagnose(vol.graph.top), "unknown-name")
        await reconnect(site)
        await assert_heals(site, vol, "ab")


async def test_empty_disk_that_replies_first_starts_no_mirror():
    async with after_outage(spare="d") as site, site.open("new", "dbc", "xyz", offline="bc") as vol:
        await reconnect(site)
        assert (rejected(vol.graph.top), site.mirrors()) == ({"x": "blank"}, {"old"})


async def test_foreign_disk_that_replies_first_does_not_name_the_mirror():
    async with after_outage(spare="def") as site:
        async with site.open("foreign", "def", "abc"):
            pass
        async with site.open("old", "dbc", "abc", offline="bc") as vol:
            await reconnect(site)
            assert await vol.read_bytes("/file") == b"fresh"
            assert [*rejected(vol.graph.top)] == ["a"]


async def test_used_and_empty_disk_become_new_mirror_only_on_request():
    async with after_outage("ab", spare="d") as site, site.open("new", "bd", "xy") as vol:
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENODATA):
            await vol.admin.accept("y", anyway=False)
        assert (vol.graph.top.state, site.mirrors()) == (State.DOWN, {"old"})
        await vol.admin.accept("y", anyway=True)
        await assert_heals(site, vol, "bd")


# --- nested mirrors --------------------------------------------------------------------------------------------------


async def test_nested_mirrors_each_adopt_their_own_level():
    async with servers("abcd") as site:
        for offline, data in (("", b"stale"), ("ab", b"fresh")):
            async with site.running(blame_mirror("top", [mirror("left", "ab"), mirror("right", "cd")]), offline) as vol:
                await write_in_place(vol, "/file", data)
        async with site.running(blame_mirror("root", [mirror("one", "dc", "wx"), mirror("two", "ba", "yz")])) as vol:
            await assert_heals(site, vol, "abcd")
            assert (await vol.health()).verdict == "healthy"
        async with site.open("flat", "abcd") as vol:
            assert set(rejected(vol.graph.top).values()) == {"unknown-name"}
        assert site.mirrors() == {"top", "left", "right"}


async def test_replica_may_become_a_mirror():
    async with after_outage("ab", spare="d") as site:
        inner = mirror("inner", "bd")
        async with site.running(blame_mirror("old", [client("a", "a"), inner])):
            assert (inner.state, inner.stored_name) == (State.UP, "inner")


async def test_server_maps_keys_of_mirror_that_adopts_after_handshake():
    async with after_outage("ab", spare="c") as site:
        for host in "ab":
            site.tree.network.partition("inner", host)
        await site.tree.serve(mirror("inner", "ab", "xy"))
        async with site.open("old", ["inner", "c"], "ab") as vol:
            await reconnect(site)
            await vol.write_bytes("/more", b"data")
        assert site.files("b")["/more"] == site.files("c")["/more"] == b"data"


# --- two histories ---------------------------------------------------------------------------------------------------


async def start_second_history(site, hosts, replicas):
    """Do what earlier releases did under another name."""
    with mock.patch.object(monitor, "choose_names", lambda spec, *_: spec):
        async with site.open("new", hosts, replicas):
            pass


@pytest.mark.parametrize(("hosts", "replicas"), [("ab", "ab"), ("ab", "xy"), ("ba", "ab")])
async def test_two_histories_are_reported_until_healed_and_forgotten(hosts, replicas):
    async with after_outage("ab") as site:
        await start_second_history(site, hosts, replicas)
        async with site.open("third", "ab") as vol:
            assert all(f"to {name}" in hints(diagnose(vol.graph.top), "unknown-name") for name in ("old", "new"))
        async with site.open("new", hosts, replicas) as vol:
            health = await vol.health()
            assert health.verdict != "healthy"
            assert ("new to old" in hints(health.findings, "two-histories")) == (hosts != replicas)
            if hosts != replicas:
                with pytest.raises(OSError, check=lambda error: error.errno == errno.EBUSY):
                    await vol.admin.forget("old")
                async with site.open("old", "ab") as copy:
                    await copy.heal()
            await vol.admin.forget("old")
            assert (await vol.health()).verdict == "healthy"
        async with site.open("old", "ab") as vol:
            await assert_heals(site, vol, "ab")
        assert site.mirrors() == {"new"}


def busy(match):
    return pytest.raises(OSError, match=match, check=lambda error: error.errno == errno.EBUSY)


other_names = pytest.mark.parametrize(
    ("hosts", "replicas"), [("ab", "xy"), ("ab", "ba"), ("ab", "xa"), ("abc", "xyz"), ("abc", "bac"), ("abc", "bca")]
)


@other_names
async def test_unhealed_changes_of_other_history_survive_use_heal_and_scrub(hosts, replicas):
    async with after_outage(hosts) as site:
        await start_second_history(site, hosts, replicas)
        before = [*map(site.files, hosts)]
        async with site.open("new", hosts, replicas, self_heal_daemon=True) as vol:
            with suppress(OSError):  # it may notice that the copies differ
                await vol.read_bytes("/file")
            await vol.heal()
            with busy("cannot be scrubbed"):
                await vol.heal(verify=True)
            assert [each.code for each in (await vol.health()).findings] == ["two-histories"]
        assert [*map(site.files, hosts)] == before
        async with site.open("old", hosts) as vol:
            await vol.heal()
            await vol.admin.forget("new")
            await assert_heals(site, vol, hosts)


@other_names
@pytest.mark.parametrize("path", nightly_except(["/file", "/another"], ci=["/file"]))
@pytest.mark.parametrize("step", nightly_except([1, -1], ci=[-1]))
async def test_remedy_keeps_changes_of_two_unhealed_histories(hosts, replicas, path, step):
    async with after_outage(hosts) as site:
        await start_second_history(site, hosts, replicas)
        async with site.open("new", hosts, replicas, offline=hosts[1:], quorum_type="none") as vol:
            await write_in_place(vol, path, b"different")
        for spec in [("old", hosts), ("new", hosts, replicas)][::step]:
            async with site.open(*spec) as vol:
                await vol.heal()
        async with site.open("new", hosts, replicas) as vol:
            await vol.admin.forget("old")
        assert {b"fresh", b"different"} <= {data for host in hosts for data in site.files(host).values()}


async def test_history_with_another_disk_is_not_forgotten():
    async with after_outage("abc") as site:
        await start_second_history(site, "ab", "xy")
        async with site.open("new", "ab", "xy") as vol:
            assert "keep old, which also has c" in hints((await vol.health()).findings, "two-histories")
            with busy("it also has c"):
                await vol.admin.forget("old")
        async with site.open("old", "abc") as vol:
            await vol.admin.forget("new")
            await assert_heals(site, vol, "abc")


async def test_forget_finds_differences_that_no_history_has_recorded():
    async with servers("ab") as site:
        async with site.open("old", "ab") as vol:
            await write_in_place(vol, "/file", b"one")
        await start_second_history(site, "ab", "ab")
        async with site.running(client("b", "b")) as brick:
            await write_in_place(brick, "/file", b"two")
        async with site.open("old", "ab") as vol:
            with busy("has conflicts"):
                await vol.admin.forget("new")
        assert site.mirrors() == {"old", "new"}


@pytest.mark.parametrize("replicas", ["ab", "xy"])
async def test_history_is_not_forgotten_while_its_client_runs(replicas):
    async with after_outage("ab") as site:
        await start_second_history(site, "ab", replicas)
        async with site.open("old", "ab") as vol:
            async with site.open("new", "ab", replicas):
                with busy("another client"):
                    await vol.admin.forget("new")
            await vol.admin.forget("new")


@pytest.mark.parametrize("replicas", ["ab", "xy"])
async def test_adopted_spec_that_needs_both_disks_is_advised_to_rename(replicas):
    async with after_outage("ab") as site:
        async with site.open("new", "ab", replicas) as vol:
            hint = hints(diagnose(vol.graph.top), "adopted-name")
        async with site.open("new", "ab", replicas, offline="a") as vol:
            assert ("no change is needed" in hint) == (vol.graph.top.state is State.UP)


# --- first use -------------------------------------------------------------------------------------------------------


@both_kinds
@pytest.mark.parametrize("is_named_alike", [False, True])
@pytest.mark.parametrize("seed", nightly_except(range(25), ci=[0, 1, 2]))
async def test_simultaneous_first_start_ends_with_one_mirror(kind, is_named_alike, seed):
    rng = random.Random(seed)
    async with servers(seed=seed) as site, AsyncExitStack() as stack:
        graphs = []
        for hosts in ("abc", "bca", "cba"):
            top = mirror("same", hosts, kind=kind) if is_named_alike else mirror(hosts, hosts, "xyz", kind)
            graphs.append(await stack.enter_async_context(site.graph(top)))
            await anyio.sleep(rng.uniform(0, (0, 0.005, 0.1)[seed % 3]))
        for graph in graphs:
            await graph.heard_from_all(60)
            assert graph.top.replicas.all_online
        assert len(site.mirrors()) == 1
        if not is_named_alike:
            await assert_appends_are_kept([*map(volgraph.Volume, graphs)], count=2)


@both_kinds
@pytest.mark.parametrize("written", [1, 2, 3])
async def test_interrupted_first_use_is_completed_under_other_names(kind, written):
    async with servers() as site:
        async with site.open("old", "abc", kind=kind):
            pass
        key, first = superblock.IDENTITY.key("old"), site.store("a").root.xattrs
        first[key] = superblock.NO_ID + first[key][superblock.ID_BYTES :]
        for host, key in itertools.product("abc"[written:], superblock.keys("old")):
            site.store(host).root.xattrs.pop(key, None)
        for spec in (("new", "bca", "xyz"), ("old", "abc")):
            async with site.open(*spec, kind=kind) as vol:
                assert vol.graph.top.replicas.all_online
        assert site.mirrors() == {"old"}


async def test_brick_listed_twice_does_not_block_first_use():
    async with servers("a") as site:
        await site.tree.serve(client("b", "a"))
        async with site.open("mirror", "ab") as vol:
            assert set(rejected(vol.graph.top).values()) == {"same-brick"}


@pytest.mark.parametrize("names", [("mirror", "mirror"), ("mirror", "second")])
async def test_servers_from_one_template_work_or_get_the_hint_to_rename(names):
    network, mirrors = SimNetwork(1), []
    async with AsyncExitStack() as stack:
        for seed, (name, host, peer) in enumerate(zip(names, "ab", "ba", strict=True)):
            disk, far = Memory("local"), Client("remote", remote_host=peer, remote_port=PORT, remote_subvolume="local")
            mirrors.append(blame_mirror(name, [disk, far]))
            server = Server("server", [disk, mirrors[-1]], listen_port=PORT, auth={"local": "*", name: "*"})
            await stack.enter_async_context(Graph(server, simulated(seed, host, network)))
        await anyio.sleep(30)
        if len(set(names)) == 1:
            (down,) = [each for each in mirrors if each.state is not State.UP]
            assert "another name" in hints(diagnose(down), "misplaced")
            return
        volumes = []
        for seed, (name, host) in enumerate(zip(names, "ab", strict=True), 5):
            top = Client("top", remote_host=host, remote_port=PORT, remote_subvolume=name)
            volumes.append(await stack.enter_async_context(volgraph.open(top, seams=simulated(seed, name, network))))
        await assert_appends_are_kept(volumes)
