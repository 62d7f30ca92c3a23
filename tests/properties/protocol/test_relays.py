"""A strict mirror whose leaves are behind relays. All durations are in virtual time."""

import errno
from collections import Counter

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.cluster.lost_syncs import errno_of
from tests.support.cluster.mode_specs import mirror_volume
from tests.support.gluster.volfiles import volume
from tests.support.protocol import relays
from tests.support.protocol.relays import (
    FIVE,
    NEW,
    NINE,
    OLD,
    PORT,
    TIMEOUT,
    binary_tree,
    link,
    links,
    overwrite,
    strict_link,
    timed,
    tree_of,
    unless_failed,
)
from tests.support.protocol.simulated import fails
from tests.support.simulation.slices import small_slices
from volgraph import testing
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Graph, Loc, State, host
from volgraph.graph.features import features_of
from volgraph.graph.xdata import CLIENTS_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.mirror.heal.turns import HealTurns
from volgraph.translators.cluster.afr.mirror.membership.clients import missing_clients
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.protocol.server.dispatch import Dispatcher
from volgraph.translators.storage.memory import PAGE
from volgraph.translators.storage.strict.watch_table import WatchTable

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

MIB = 1 << 20
NESTED = {"north": {"a": ("a1", "a2"), "b": ("b1",)}, "c": ("c1", "c2")}
other_client = pytest.mark.parametrize("flat", [False, True], ids=["relayed", "direct"])
other_client_slow = pytest.mark.parametrize("flat", [pytest.param(False, id="relayed"), nightly(True, id="direct")])


# --- copies -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("sites", "local", "most"),
    [(NINE, (), 3.3), (NINE, ("a1", "b1", "b2", "b3"), 3.3), (binary_tree(4), (), 2.2)],
    ids=["3x3", "3x3-with-local-bricks", "binary"],
)
async def test_data_crosses_each_link_once(sites, local, most):
    async with tree_of(sites, local) as tree:
        x, sent = await tree.client(), tree.network.bytes_sent
        for size, files in (MIB, 1), (64 << 10, 4):
            sent.clear()
            for number in range(files):
                await x.write_bytes(f"/{size}-{number}", data := testing.payload(size, number))
                assert tree.contents(f"/{size}-{number}") == data
            copies = {host: count / (size * files) for host, count in sent.items()}
            assert len(sites) <= copies.pop("x") <= most
            assert all(count <= len(tree.relays.get(host, ())) + 0.3 for host, count in copies.items()), copies


async def test_concurrent_writes_of_equal_data_are_each_sent_once():
    async with tree_of(binary_tree(3)) as tree:
        x, data = await tree.client(), testing.payload(256 << 10, 1) * 2
        tree.network.bytes_sent.clear()
        async with anyio.create_task_group() as tasks:
            for number in range(4):
                tasks.start_soon(x.write_bytes, f"/{number}", data)
        assert all(tree.contents(f"/{number}") == data for number in range(4))
        assert all(2 <= tree.network.bytes_sent[host] / (4 * len(data)) <= 2.2 for host in ("x", *tree.relays))


async def test_flat_mirror_shares_nothing():
    async with tree_of() as tree:
        await tree.client(flat=True)
        assert not any(tree.calls("x", leaf).limits.payloads for leaf in tree.bricks)
        assert not any(list(server._receivers) for server in tree.servers.values())


# --- the transport rules ----------------------------------------------------------------------------------------------


async def test_session_ends_with_its_link():
    await relays.session_ends_with_its_link()


@pytest.mark.parametrize("local", [(), ("a2",)], ids=["remote", "local"])
async def test_waiting_request_ends_with_its_session(local):
    await relays.waiting_request_ends_with_its_session(local)


@pytest.mark.both_loops
async def test_missing_data_is_supplied_on_the_same_connection_and_in_order():
    await relays.data_is_supplied_in_place()


async def test_each_leaf_replies_for_itself():
    await relays.each_leaf_replies_for_itself()


async def test_inner_relay_gets_missing_data_from_the_outer_one():
    async with tree_of(NESTED) as tree:
        x = await tree.client()
        async with x.open("/f", "w+b") as file:
            await file.pwrite(OLD, 0)
            carrier = next(each._link for each in tree.servers["north"]._sessions if each._link.name == "a1")
            carrier._connection.far.stop_reading()
            tree.network.bytes_sent.clear()
            await file.pwrite(data := testing.payload(MIB, 3), 0)
            assert tree.copies("/f")["a2"] == data
            assert tree.network.bytes_sent["x"] < 2.1 * MIB
            carrier._connection.far.read_on()
        await tree.converge(x)


# --- silent leaves ----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("sites", "silent"), [nightly(FIVE, "a1"), (FIVE, "a2"), (NESTED, "a1")])
async def test_only_the_silent_leaf_is_fenced(sites, silent):
    async with tree_of(sites) as tree:
        x, mirror = await tree.client(), tree.mirrors["x"]
        async with x.open("/f", "w+b") as file:
            await file.pwrite(OLD, 0)
            tree.network.freeze(silent, 30)
            assert await timed(file.pwrite(NEW, 0)) < 2 * TIMEOUT
            assert [mirror.children[each].name for each in mirror.fencing.fenced] == [silent]
            assert await timed(file.pwrite(OLD, 0)) < 0.1
            await anyio.sleep(20)
            assert [node.name for node in mirror.children if node.state is not State.UP] == [silent]
        await tree.converge(x)
        assert tree.contents("/f") == OLD


@pytest.mark.parametrize("fop", ["writev", "mknod"])
async def test_full_window_of_a_silent_carrier_delays_no_sibling(fop, monkeypatch):
    for name in "client.connection.IN_FLIGHT_BYTES_MAX", "server.session.HELD_BYTES_MAX":
        monkeypatch.setattr(f"volgraph.translators.protocol.{name}", (64 << 10) * (1 + ("HELD" in name)))
    async with tree_of(NESTED) as tree:
        x = await tree.client(laggard_timeout=0)
        await x.write_bytes("/f", b"")
        silent, sibling = tree.mirrors["x"].children[:2]
        fd = Fd(tree.bricks["a1"].image()["/f"].gfid)

        def send(node, number):
            data, call = testing.payload(16 << 10, number), Call(pid=-1)
            if fop == "writev":
                return node.writev(call, fd, data, 0)
            call.xdata = {"volgraph.contents": data, "gfid-req": bytes([number + 1]) * 16}
            return node.mknod(call, Loc(parent=ROOT_GFID, name=b"%d" % number), 0o100644, 0, 0)

        tree.network.freeze("a1", 8)
        for number in range(30):
            send(silent, number)
            assert await timed(send(sibling, number)) < 0.1


async def test_leaf_that_dies_with_the_carrier_delays_no_sibling():
    async with tree_of() as tree:
        x = await tree.client()
        async with x.open("/f", "w+b") as file:
            await file.pwrite(OLD, 0)
            tree.network.set_latency("x", "a", 0.01)
            tree.separate("a", "a1")
            assert await timed(file.pwrite(NEW, 0)) < 0.2
            assert tree.copies("/f")["a2"] == NEW


async def test_client_opens_beside_a_silent_leaf():
    async with tree_of() as tree:
        await (await tree.client("x")).write_bytes("/f", OLD)
        tree.network.partition("a", "a1")
        y = await tree.client("y")
        assert await y.read_bytes("/f") == OLD
        await anyio.sleep(20)
        assert {each.code for each in tree.mirrors["y"].children[0].diagnose()} == {"remote-down"}
        await tree.converge(y)


# --- locks and leases -------------------------------------------------------------------------------------------------


@other_client
async def test_clients_exclude_each_other(flat):
    async with tree_of(NESTED) as tree:
        volumes = [await tree.client("x"), await tree.client("y", flat=flat)]
        await volumes[0].write_bytes("/f", b"0")

        async def count(volume):
            async with volume.open("/f", "r+b") as file:
                for _ in range(4):
                    async with file.lock():
                        await file.pwrite(b"%d" % (int(await file.pread(9, 0)) + 1), 0)

        async with anyio.create_task_group() as tasks:
            for each in volumes:
                tasks.start_soon(count, each)
        assert tree.contents("/f") == b"8"


@other_client_slow
@pytest.mark.parametrize(("fault", "least", "most"), [("cut", 0, 1), ("freeze", 90, 100)])
async def test_dead_or_suspended_client_loses_its_fcntl_lock(flat, fault, least, most):
    async with tree_of(NESTED) as tree:
        x, y = await tree.client("x", children=links(NESTED, ping_timeout=0)), await tree.client("y", flat=flat)
        ours, theirs = await x.open("/f", "w+b"), await y.open("/f", "r+b")
        await ours.lock().__aenter__()
        if fault == "freeze":
            tree.network.freeze("x", 110)
        for site in NESTED if fault == "cut" else ():
            tree.network.cut("x", site)
        assert least < await timed(theirs.lock().__aenter__()) < most
        await anyio.sleep(30)
        with fails(host.EBADFD):
            await ours.pwrite(OLD, 0)
        await unless_failed(ours.close())
        await theirs.close()


@other_client_slow
async def test_suspended_client_loses_its_inode_lock_and_its_neighbour_keeps_its_session(flat):
    async with tree_of() as tree:
        await tree.client("x", children=links(FIVE, ping_timeout=0))
        y, z = await tree.client("y", flat=flat), await tree.client("z")
        async with z.open("/f", "w+b") as file, file.lock():
            await anyio.sleep(3)
            await Hold(tree.mirrors["x"], ROOT_GFID).acquire()
            tree.network.freeze("x", 30)
            assert 10 < await timed(y.mkdir("/d")) < 16
            await file.pwrite(NEW, 0)


@other_client_slow
async def test_waiting_client_gets_queue_notices(flat, monkeypatch):
    async with tree_of(NESTED) as tree:
        for name in "uvw":
            await tree.client(name, flat=flat and name != "w", self_heal_daemon=False)
        notices = []
        monkeypatch.setattr(tree.mirrors["w"].fencing, "queue_moved", lambda child, gfid: notices.append(gfid))

        async def turn(hold):
            await hold.acquire()
            await anyio.sleep(0.1)
            await hold.release()

        async with anyio.create_task_group() as tasks:
            for mirror in tree.mirrors.values():
                tasks.start_soon(turn, Hold(mirror, ROOT_GFID))
                await anyio.sleep(0.03)
        assert ROOT_GFID in notices


@other_client
async def test_healers_take_turns(flat):
    async with tree_of() as tree:
        await tree.client("x", self_heal_daemon=False)
        await tree.client("y", flat=flat, self_heal_daemon=False)
        first, second = (HealTurns(mirror) for mirror in tree.mirrors.values())
        async with first.in_background(), second.in_background():
            assert (first.must_yield(), second.must_yield()) == (False, True)


# --- counts of clients ------------------------------------------------------------------------------------------------


async def other_clients(tree, host):
    replies = [await node.getxattr(Call(), ROOT_LOC, CLIENTS_KEY) for node in tree.mirrors[host].children]
    return {int(each.values[CLIENTS_KEY]) for each in replies}


@other_client
async def test_leaf_counts_each_client_and_no_relay(flat):
    async with tree_of(NESTED) as tree:
        x = await tree.client("x", flat=flat)
        await x.health()  # it uses the relays' own connections
        assert await other_clients(tree, "x") == {0}
        async with tree.opening("y"), tree.opening("z", flat=True):
            assert await other_clients(tree, "x") == await other_clients(tree, "y") == {2}
        await anyio.sleep(1)
        assert await other_clients(tree, "x") == {0}


@other_client_slow
async def test_status_reports_a_client_that_one_leaf_lacks(flat):
    async with tree_of() as tree:
        await tree.client("x", flat=flat)
        await tree.client("y", children=links(FIVE, reconnect_interval=60))
        assert await missing_clients(tree.mirrors["x"]) == []
        tree.network.freeze("y", 20)
        tree.network.cut("a", "a2")
        await anyio.sleep(10)
        assert await missing_clients(tree.mirrors["x"]) == ["a2"]


@other_client
async def test_accept_refuses_while_a_relayed_client_uses_the_old_disk(flat):
    def children():
        return [*links([*tree.bricks] if flat else FIVE)[:-1], link("c1", "new")]

    async with tree_of() as tree:
        async with tree.opening("y") as y:
            await y.write_bytes("/f", OLD)
            await tree.serve("new", Memory("c1"))
            async with tree.opening("x", children=children()) as x:
                with fails(errno.EBUSY):
                    await x.heal(accept="c1")
        await (await tree.client("z", children=children())).heal(accept="c1")
        assert tree.servers["new"].children[0].image()["/f"].content == OLD


@other_client_slow
async def test_blame_mirror_is_resized_only_when_relayed_clients_agree(flat):
    async with tree_of() as tree:

        def children(count, flat=False):
            return links([*tree.bricks] if flat else FIVE)[:count]

        async with tree.opening("y", children=children(4), strict_writes=False) as y:
            await y.write_bytes("/f", OLD)
            async with tree.opening("x", children=children(5, flat), strict_writes=False) as x:
                with fails(errno.EBUSY):
                    await x.heal(accept="c1")
        async with tree.opening("y", children=children(5), strict_writes=False) as y:
            await y.heal(accept="c1")
            assert tree.contents("/f") == OLD
            async with tree.opening("x", children=children(4, flat), strict_writes=False) as x:
                with fails(errno.EBUSY):
                    await x.admin.forget("c1")


@other_client_slow
async def test_strict_mirror_grows_only_when_relayed_clients_know_the_new_leaf(flat):
    async with tree_of() as tree:
        async with tree.opening("y", children=links(FIVE)[:4]) as y:
            await y.write_bytes("/f", OLD)
            async with tree.opening("x", flat=flat) as x:
                with fails(errno.EBUSY):
                    await x.heal(accept="c1")
        x, _ = await tree.client("z", flat=flat), await tree.client("w")
        await x.heal(accept="c1")
        assert tree.contents("/f") == OLD


def volume_of(node):
    options = {"remote-host": node.remote_host, "remote-port": PORT, "remote-subvolume": node.name}
    return volume(node.name, "protocol/client", options)


def spec_of(strict):
    return "".join(map(volume_of, links(NESTED))) + mirror_volume(strict, relays.leaves_of(NESTED))


@other_client_slow
async def test_convert_refuses_other_clients_and_then_converts_both_ways(flat):
    async with tree_of(NESTED) as tree:
        async with tree.opening("y", flat=flat, strict_writes=False) as y:
            await y.write_bytes("/f", OLD)
            with fails(errno.EBUSY):
                await volgraph.convert(spec_of(True), seams=tree.seams("x"))
        for strict in True, False:
            async with volgraph.open(link("a2", "a2" if flat else "north"), wait=10, seams=tree.seams(f"w{strict}")):
                with fails(errno.EBUSY):
                    await volgraph.convert(spec_of(strict), seams=tree.seams(f"v{strict}"))
            await anyio.sleep(1)
            assert await volgraph.convert(spec_of(strict), seams=tree.seams(f"x{strict}")) == ["mirror"]
            async with tree.opening(f"z{strict}", strict_writes=strict) as z:
                await overwrite(z, "/f", NEW)
                assert (await z.health()).verdict == "healthy"
        assert tree.contents("/f") == NEW


# --- invalidations, lost writes and fast paths ------------------------------------------------------------------------


@other_client_slow
async def test_watch_reports_the_changes_of_another_client(flat):
    async with tree_of(NESTED) as tree:
        x, y = await tree.client("x"), await tree.client("y", flat=flat)
        async with x.watch("/") as changes:
            await y.write_bytes("/f", OLD)
            with anyio.fail_after(2):
                async for batch in changes:
                    assert [*batch] == ["/f"]
                    break


async def test_fsync_reports_writes_that_the_leaves_have_lost():
    async with tree_of(NESTED) as tree:
        x = await tree.client()
        file = await x.open("/f", "w+b")
        await file.fsync()
        for brick in tree.bricks.values():
            await brick.fsyncdir(Call(), Fd(ROOT_GFID, is_dir=True), 0)
        await file.pwrite(OLD, 0)
        for brick in tree.bricks.values():
            brick.crash("none")
        await anyio.sleep(1)
        for brick in tree.bricks.values():
            brick.restart()
        await anyio.sleep(30)
        with fails(errno.EIO):
            await file.fsync()
        await unless_failed(file.close())


@pytest.mark.parametrize(("victims", "result"), [(["a1"], 0), (relays.leaves_of(NESTED), errno.EIO)])
async def test_directory_fsync_reports_entries_that_all_leaves_have_lost(victims, result):
    async with tree_of(NESTED) as tree:
        x = await tree.client()
        await x.mkdir("/d")
        for name in victims:
            tree.bricks[name].crash("synced")
        await anyio.sleep(1)
        for name in victims:
            tree.bricks[name].restart()
        await anyio.sleep(30)
        assert [await errno_of(x.fsync("/")), await errno_of(x.fsync("/"))] == [result, 0]
        assert await x.listdir("/") == ([] if result else ["d"])


async def test_client_is_offered_what_the_leaf_offers():
    async with tree_of(NESTED) as tree:
        pair = strict_link("a1", "north"), strict_link("a1", "a1")
        async with Graph(pair[0], tree.seams("x")) as relayed, Graph(pair[1], tree.seams("y")) as direct:
            assert await relayed.up(10)
            assert await direct.up(10)
            assert pair[0]._ready.limits == pair[1]._ready.limits
            before = pair[0].loss_state
            tree.bricks["a1"].crash("none")
            tree.bricks["a1"].restart()
            await anyio.sleep(10)
            assert pair[0]._ready.limits == pair[1]._ready.limits
            assert pair[0].loss_state != before
            assert features_of(pair[0]).watches


async def test_leaves_get_the_same_requests_as_those_of_a_flat_mirror(monkeypatch):
    take, counts = Dispatcher.take, Counter()

    def counting(dispatcher, header, reader):
        counts[dispatcher.volume.name, header.procedure] += 1
        take(dispatcher, header, reader)

    async def costs(flat):
        async with tree_of(NESTED) as tree:
            x, found = await tree.client(flat=flat, laggard_timeout=0, self_heal_daemon=False), {}
            for server in tree.servers:
                tree.network.set_latency("x", server, 0.05)
            await x.makedirs("/d/e")
            for name, call in {
                "create": lambda: write_in_place(x, "/d/e/f", OLD),
                "stat": lambda: x.stat("/d/e/f"),
                "read": lambda: x.read_bytes("/d/e/f"),
                "list": lambda: x.listdir("/d/e"),
                "overwrite": lambda: overwrite(x, "/d/e/f", NEW),
                "move": lambda: x.rename("/d/e/f", "/g"),
            }.items():
                await anyio.sleep(30)
                counts.clear()
                found[name] = round(await timed(call()) / 0.1), sorted(counts.items())
            return found

    monkeypatch.setattr(Dispatcher, "take", counting)
    monkeypatch.setattr(testing, "SimNetwork", lambda seed, real=testing.SimNetwork: real(seed, (1e-5, 1e-5)))
    relayed = await costs(False)
    assert relayed == await costs(True)
    assert relayed["stat"][0] == relayed["read"][0] == 1


async def test_heal_is_sliced_beside_a_writer(monkeypatch):
    poll, polls, start, keys = WatchTable.poll, [], Dispatcher.start, set()
    monkeypatch.setattr(Dispatcher, "start", lambda *args: keys.update(args[2].xdata or ()) or start(*args))
    monkeypatch.setattr(WatchTable, "poll", lambda *args: polls.append(reply := poll(*args)) or reply)
    with small_slices():
        async with tree_of(NESTED) as tree:
            x, y = [await tree.client(name, self_heal_daemon=False) for name in "xy"]
            await x.write_bytes("/f", bytes(16 * PAGE))
            tree.separate("a", "a2")
            await overwrite(x, "/f", data := testing.payload(16 * PAGE, 1))
            healer = tree.mirrors["y"].healer
            await healer.healable(healer.index_filter())
            assert "volgraph.index-filter-1" in keys
            tree.network.mend()
            await anyio.sleep(10)
            async with anyio.create_task_group() as tasks:
                tasks.start_soon(y.heal)
                await anyio.sleep(0.1)
                await overwrite(x, "/f", NEW)
            await tree.converge(y)
            assert tree.contents("/f") == NEW + data[len(NEW) :]
            assert any("volgraph.watch" in (reply.xdata or {}) for reply in polls)


# --- servers that start, stop and change ------------------------------------------------------------------------------


@pytest.mark.parametrize("restarted", ["a1", nightly("a"), "north"])
async def test_server_restarts_beside_an_open_file(restarted):
    async with tree_of({"north": NESTED["north"], **{site: (site + "1", site + "2") for site in "cd"}}) as tree:
        x = await tree.client()
        async with x.open("/f", "w+b") as file:
            await file.pwrite(OLD, 0)
            await tree.stop(restarted)
            await file.pwrite(NEW, 0)
            await tree.start(restarted)
            await anyio.sleep(7)
            assert all(node.state is State.UP for node in tree.mirrors["x"].children)
        await tree.converge(x)
        assert tree.contents("/f") == NEW


async def test_emptied_leaf_is_accepted():
    async with tree_of(NESTED) as tree:
        x, _ = await tree.client("x"), await tree.client("y")
        await x.write_bytes("/f", OLD)
        await tree.stop("a2")
        tree.bricks["a2"] = Memory("a2")
        await tree.start("a2")
        await anyio.sleep(10)
        assert tree.copies("/f")["a2"] is None
        await x.heal(accept="a2")
        await tree.converge(x)
        assert tree.contents("/f") == OLD


async def test_relays_and_client_start_before_the_leaves():
    async with tree_of(NESTED, without=relays.leaves_of(NESTED)) as tree, anyio.create_task_group() as tasks:

        async def start_leaves():
            await anyio.sleep(1)
            for leaf in tree.bricks:
                await tree.start(leaf)

        tasks.start_soon(start_leaves)
        async with tree.opening("x") as x:
            await anyio.sleep(6)
            await x.write_bytes("/f", OLD)
        assert tree.contents("/f") == OLD


async def test_first_attempt_waits_for_a_relay_that_is_still_connecting_to_its_leaf():
    async with tree_of(without=["a"]) as tree:
        tree.network.set_latency("a", "a1", 0.1)
        await tree.start("a")
        async with Graph(node := strict_link("a1", "a"), tree.seams("x")) as graph:
            await graph.heard_from_all(10)
            assert node.state is State.UP


@pytest.mark.both_loops
async def test_stopping_relay_completes_the_calls_in_flight():
    async with tree_of() as tree, Graph(node := strict_link("a1", "a"), tree.seams("x")) as graph:
        assert await graph.up(10)
        tree.network.freeze("a1", 1)
        reply = node.stat(Call(), ROOT_LOC)
        await anyio.sleep(0.1)
        await tree.stop("a")
        assert (await reply).iatt.is_dir


async def test_reload_of_a_relay_keeps_the_sessions_whose_leaves_stay():
    def site(**hosts):
        text = "".join(volume_of(link(leaf, host)) for leaf, host in hosts.items())
        options = {"listen-port": PORT, "bind-address": "0.0.0.0", **{f"auth.addr.{leaf}.allow": "*" for leaf in hosts}}
        return text + volume("server", "protocol/server", options, *hosts)

    async with tree_of({"a": ("a1", "a2", "a3"), "b": ("b1", "b2")}, without="a") as tree:
        await tree.serve("inner", link("a2", "a2"))
        opening = volgraph.open(site(a1="a1", a2="a2", a3="a3"), seams=tree.seams("a"), reloadable=True)
        async with opening as relay, tree.opening("x") as x:
            await anyio.sleep(6)
            before = {leaf: tree.calls("x", leaf) for leaf in tree.bricks}
            await relay.reconfigure(site(a1="a1", a2="inner", a3="a3"))
            await anyio.sleep(6)
            assert [leaf for leaf, calls in before.items() if calls.ended.settled] == ["a2"]
            await x.write_bytes("/f", OLD)
            assert tree.contents("/f") == OLD
            assert await other_clients(tree, "x") == {0}


async def test_status_shows_each_host_on_the_way():
    async with tree_of(NESTED) as tree:
        node, servers = (await (await tree.client()).probe()).children[0], []
        while node.server:
            servers.append(node.server)
            node = node.behind
        assert servers == [f"{name}:{PORT}" for name in ("north", "a", "a1")]
