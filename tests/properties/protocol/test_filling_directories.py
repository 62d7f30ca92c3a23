"""Presumed absence and lazy close, as a mount uses them on a mirror of servers. In virtual time."""

import errno
import os
from collections import Counter
from contextlib import asynccontextmanager

import anyio
import attrs
import pytest

from tests.support.protocol.simulated import RawPeer, fails, run_with_server
from tests.support.protocol.trees import client, new_site
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Flock, Graph, Loc, LockCommand, features_of
from volgraph.graph.xdata import FINAL_CTIME_KEY, LAZY_CLOSE_KEY, PRESUME_ABSENT_KEY, fresh_gfid_xdata
from volgraph.testing import SimNetwork, simulated
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.cluster.afr.mirror import absence
from volgraph.translators.protocol.client.connection import Calls
from volgraph.translators.protocol.server.fds import ServedFds
from volgraph.translators.protocol.wire import rpc
from volgraph.translators.protocol.wire.extensions import CHAIN, RELEASES, RELEASES_MAX, encode_releases
from volgraph.translators.protocol.wire.procedures import PROCEDURES
from volgraph.translators.protocol.wire.xdr import opaque

CALL = Call(lk_owner=b"application", client="mount")


def simulation(test):
    return pytest.mark.anyio(pytest.mark.virtual_time(test))


def both_protocols(test):
    return pytest.mark.parametrize("strict", [False, True], ids=["blame", "strict"])(simulation(test))


def at(name):
    return Loc(parent=ROOT_GFID, name=name)


class Mount:
    """Calls a mirror as a mount does."""

    def __init__(self, afr):
        self.afr = afr

    def creating(self):
        return CALL.with_xdata(fresh_gfid_xdata(self.afr.seams.new_gfid()))

    async def exists(self, name, call=CALL):
        xdata = {PRESUME_ABSENT_KEY: 1, "gfid-req": self.afr.seams.new_gfid()}
        try:
            await self.afr.lookup(call.with_xdata(xdata), at(name))
        except FileNotFoundError:
            return False
        return True

    async def create(self, name, flags=os.O_TRUNC):
        fd = Fd(flags=os.O_RDWR)
        await self.afr.create(self.creating(), at(name), os.O_RDWR | os.O_CREAT | flags, 0o644, 0, fd)
        return fd

    async def flush(self, fd):
        await self.afr.flush(CALL.with_xdata({LAZY_CLOSE_KEY: 1}), fd)

    async def written(self, name):
        assert not await self.exists(name)
        fd = await self.create(name)
        await self.afr.writev(CALL, fd, name, 0)
        return fd

    async def store(self, name):
        await self.flush(fd := await self.written(name))
        self.afr.release(fd)

    async def fill(self, count=3):
        for number in range(count):
            await self.store(b"%d" % number)

    async def read(self, name):
        gfid = (await self.afr.lookup(CALL, at(name))).iatt.gfid
        return bytes((await self.afr.readv(CALL, Fd(gfid), 100, 0)).data)


@asynccontextmanager
async def two_mounts(strict, brick=Memory, **options):
    async with new_site(SimNetwork(1, delay=(0.0005, 0.001))) as site:
        for name in "abc":
            await site.serve(brick(name))

        def graph(host, seed):
            clients = [client(name, reconnect_interval=0.01) for name in "abc"]
            top = (Afr.recommended if strict else blame_mirror)("mirror", clients, self_heal_daemon=False, **options)
            return Graph(top, simulated(seed, host, site.network))

        async with graph("one", 2) as one:
            await anyio.sleep(5)
            async with graph("two", 3) as two:
                await anyio.sleep(5)
                yield Mount(one.top), Mount(two.top), site.network


@pytest.fixture
def sent(monkeypatch):
    """The number of messages to the server `a`, by fop or extension."""
    counts, send = Counter(), Calls._send_request

    def counted(self, pending, procedure, *rest):
        if self._owner.name == "a":
            counts[PROCEDURES[procedure].fop if procedure in PROCEDURES else procedure] += 1
        send(self, pending, procedure, *rest)

    monkeypatch.setattr(Calls, "_send_request", counted)
    return counts


@pytest.fixture
def open_fds(monkeypatch):
    """A function that counts the fds that all servers have open."""
    tables, add = set(), ServedFds.add
    monkeypatch.setattr(ServedFds, "add", lambda self, fd: tables.add(self) or add(self, fd))
    return lambda: sum(map(len, tables))


@both_protocols
async def test_small_file_costs_a_fixed_number_of_messages_and_a_share_of_one_release(strict, sent, open_fds):
    async with two_mounts(strict) as (one, two, _):
        assert features_of(one.afr).presumed_absence
        assert features_of(one.afr).lazy_close
        await one.fill(16)
        await anyio.sleep(0.15)
        sent.clear()
        for number in range(16):
            await one.store(b"more%d" % number)
        await anyio.sleep(0.15)
        transaction = {CHAIN: 32} if strict else {"finodelk": 32, "fxattrop": 32}
        assert sent == {"create": 16, "writev": 16, RELEASES: 1, **transaction}
        assert open_fds() == 0
        assert await two.read(b"more15") == b"more15"


@simulation
async def test_mirror_of_served_mirrors_closes_lazily_and_presumes_nothing(open_fds):
    def pair(name):
        return blame_mirror(name, [Memory(name + "0"), Memory(name + "1")], self_heal_daemon=False)

    async with two_mounts(False, pair) as (one, two, _):
        assert (features_of(one.afr).lazy_close, features_of(one.afr).presumed_absence) == (True, False)
        await one.store(b"f")
        assert await two.read(b"f") == b"f"
        await anyio.sleep(10)
        assert open_fds() == 0
        assert (await two.afr.pending()).clean


# --- presumed absence -------------------------------------------------------------------------------------------------

ADDITIONS = {
    "create": lambda mount, new, old: mount.create(new.name),
    "exclusive": lambda mount, new, old: mount.create(new.name, os.O_EXCL),
    "mknod": lambda mount, new, old: mount.afr.mknod(mount.creating(), new, 0o100644, 0, 0),
    "mkdir": lambda mount, new, old: mount.afr.mkdir(mount.creating(), new, 0o755, 0),
    "symlink": lambda mount, new, old: mount.afr.symlink(mount.creating(), b"target", new, 0),
    "link": lambda mount, new, old: mount.afr.link(CALL, old, new),
    "rename": lambda mount, new, old: mount.afr.rename(CALL, old, new),
}


async def add(mount, how, name):
    gfid = (await mount.afr.lookup(CALL, at(b"0"))).iatt.gfid
    await ADDITIONS[how](mount, at(name), Loc(gfid, ROOT_GFID, b"0"))


def refusal(how):
    return fails(errno.ESTALE if how in ("create", "rename") else errno.EEXIST)


@both_protocols
async def test_earlier_and_own_entries_are_found(strict):
    async with two_mounts(strict) as (one, two, _):
        await two.store(b"earlier")
        await anyio.sleep(10)
        await one.fill()
        assert await one.exists(b"earlier")
        for how in ADDITIONS:
            assert not await one.exists(how.encode())
            await add(one, how, how.encode())
            assert await one.exists(how.encode())


@both_protocols
async def test_entry_of_another_client_is_found_also_under_the_next_lock(strict):
    async with two_mounts(strict) as (one, two, _):
        await one.fill()
        await two.store(b"late")
        assert await one.exists(b"late")
        for name in (b"x", b"y", b"z"):
            await one.store(name)
        assert await one.exists(b"late")


@both_protocols
@pytest.mark.parametrize("how", ["create", "exclusive", "rename"])
async def test_file_of_another_client_survives_a_presumption(strict, how):
    async with two_mounts(strict) as (one, two, _):
        await one.fill()
        assert not await one.exists(b"late")
        await two.store(b"late")
        with refusal(how):
            await add(one, how, b"late")
        assert await one.read(b"late") == b"late"


@pytest.fixture
def posix(tmp_path):
    def brick(name):
        (tmp_path / name).mkdir()
        return Posix(name, directory=tmp_path / name)

    return brick


@simulation
@pytest.mark.parametrize(("how", "holders"), [*((how, "c") for how in ADDITIONS), ("create", "a"), ("create", "abc")])
async def test_out_of_band_file_survives_a_presumption(how, holders, posix, tmp_path):
    async with two_mounts(False, posix) as (one, _, _):
        await one.fill()
        for name in holders:
            (tmp_path / name / "late").write_bytes(b"only copy")
        assert not await one.exists(b"late")
        with refusal(how):
            await add(one, how, b"late")
        assert await one.exists(b"late")
        assert (await one.afr.heal()).clean
        assert [each.read_bytes() for each in tmp_path.glob("*/late*")] == [b"only copy"] * 3


@simulation
async def test_out_of_band_file_is_found_after_a_second(posix, tmp_path):
    async with two_mounts(False, posix) as (one, _, _):
        await one.fill()
        (tmp_path / "c/late").write_bytes(b"x")
        for number in range(4):
            await anyio.sleep(0.25)
            await one.store(b"more%d" % number)
        assert await one.exists(b"late")


@both_protocols
@pytest.mark.parametrize("event", ["pause", "reconnect", "other user", "fence"])
async def test_presumption_ends(strict, event, sent):
    async with two_mounts(strict, post_op_delay=3600, laggard_timeout=0.1 * (event == "fence")) as (one, _, network):
        await one.fill()
        sent.clear()
        assert not await one.exists(b"x")
        assert not sent["lookup"]
        if event == "pause":  # a silent partition looks the same
            await anyio.sleep(0.5)
        elif event == "reconnect":
            one.afr.children[2]._attached.end("reset")
            await anyio.sleep(0.2)
        elif event == "fence":
            network.black_hole("one", "c")
            await one.store(b"y")
        sent.clear()
        assert not await one.exists(b"x", attrs.evolve(CALL, uid=7) if event == "other user" else CALL)
        assert sent["lookup"]


@both_protocols
async def test_large_directory_is_listed_only_once(strict, sent, monkeypatch):
    monkeypatch.setattr(absence, "PAGE_BYTES", 200)
    async with two_mounts(strict) as (one, two, _):
        names = [b"earlier%d" % number for number in range(12)]
        for name in names:
            await two.store(name)
        await anyio.sleep(10)
        sent.clear()
        await one.fill(6)
        assert all([await one.exists(name) for name in names])
        assert sent["readdir"] == 1


@simulation
async def test_strict_reads_under_the_blame_rules_presume_nothing(sent):
    async with two_mounts(False, strict_reads=True) as (one, _, _):
        await one.fill()
        sent.clear()
        assert not await one.exists(b"x")
        assert sent["lookup"]


# --- the stat that ends an eager lock ---------------------------------------------------------------------------------

FINAL = CALL.with_xdata({FINAL_CTIME_KEY: 1})


@simulation
async def test_final_stat_is_answered_by_the_unlock(sent):
    async with two_mounts(True) as (one, _, _):
        fd = await one.written(b"f")
        sent.clear()
        assert (await one.afr.stat(FINAL, Loc(fd.gfid))).iatt.size == 1
        assert sent == {CHAIN: 1}


@simulation
async def test_final_stat_needs_the_lock_on_a_majority():
    async with two_mounts(True, post_op_delay=3600, read_subvolume="a") as (one, _, network):
        fd = await one.written(b"f")
        network.partition_matrix({"one": "a"}, "abc")  # the others may have given the lock to another client
        with fails(errno.ENOTCONN):
            await one.afr.stat(FINAL, Loc(fd.gfid))
        network.mend()


# --- lazy close -------------------------------------------------------------------------------------------------------


@simulation
async def test_strict_flush_sends_the_unlock_without_waiting(sent):
    async with two_mounts(True) as (one, _, _):
        fd = await one.written(b"f")
        sent.clear()
        began = anyio.current_time()
        await one.flush(fd)
        assert anyio.current_time() == began
        await anyio.sleep(0.0001)
        assert sent == {CHAIN: 1}


@simulation
async def test_flush_reports_failed_sync_of_overwritten_data():
    class FailingSync(Memory):
        async def fsync(self, call, fd, datasync=0):
            raise OSError(errno.EIO, "writeback failed")

    async with two_mounts(False, FailingSync) as (one, _, _):
        fd = await one.written(b"f")
        await one.afr.rest()
        await one.afr.writev(CALL, fd, b"F", 0)
        with fails(errno.EIO):
            await one.flush(fd)


@both_protocols
async def test_release_that_frees_a_lock_is_not_deferred(strict):
    async with two_mounts(strict) as (one, two, _):
        await one.flush(fd := await one.written(b"f"))
        await two.afr.open(CALL, Loc(fd.gfid), os.O_RDWR, other := Fd(fd.gfid, os.O_RDWR))
        await one.afr.lk(CALL, fd, LockCommand.SET, Flock())
        with fails(errno.EAGAIN):
            await two.afr.lk(CALL, other, LockCommand.SET, Flock())
        one.afr.release(fd)
        await anyio.sleep(0.01)
        await two.afr.lk(CALL, other, LockCommand.SET, Flock())


@both_protocols
async def test_deferred_release_closes_no_other_fd_after_a_reconnect(strict, open_fds):
    async with two_mounts(strict) as (one, _, _):
        await one.store(b"closed")
        for child in one.afr.children:
            child._attached.end("reset")
        await anyio.sleep(0.06)
        fd = await one.written(b"open")
        assert open_fds() == 6
        await anyio.sleep(0.6)
        assert open_fds() == 3
        assert (await one.afr.writev(CALL, fd, b"more", 4)).count == 4


@both_protocols
async def test_unlink_sends_deferred_releases(strict, open_fds):
    async with two_mounts(strict) as (one, _, _):
        await one.store(b"f")
        await one.afr.unlink(CALL, at(b"f"))
        await anyio.sleep(0.01)
        assert open_fds() == 0


@both_protocols
async def test_closing_graph_releases_deferred_fds(strict):
    async with two_mounts(strict) as (_, two, _):
        await two.flush(fd := await two.written(b"f"))
        two.afr.release(fd)
        assert fd.slots
    assert not fd.slots


@pytest.mark.parametrize(
    ("body", "status", "left"),
    [
        (encode_releases([7, 0, 0, 1]), rpc.Accept.SUCCESS, 0),
        (b"", rpc.Accept.GARBAGE_ARGUMENTS, 2),
        (opaque(bytes(5)), rpc.Accept.GARBAGE_ARGUMENTS, 2),
        (opaque(bytes(4 * RELEASES_MAX + 4)), rpc.Accept.GARBAGE_ARGUMENTS, 2),
        (encode_releases([0]) + bytes(4), rpc.Accept.GARBAGE_ARGUMENTS, 2),
    ],
    ids=["unknown and repeated", "empty", "partial number", "too long", "trailing bytes"],
)
def test_server_releases_only_known_fds_of_a_wellformed_batch(body, status, left, open_fds):
    async def test(world):
        peer = await RawPeer(world.network).connect()
        await peer.attach()
        for _ in range(2):
            await peer.fop("opendir", ROOT_LOC)
        accepted, _ = await peer.call(rpc.FOPS_PROGRAM, rpc.FOPS_VERSION, RELEASES, body)
        assert (accepted, open_fds()) == (status, left)

    run_with_server(test, "asyncio")
