"""Faults that affect one replica or one client, while the others continue."""

import errno

import anyio
import pytest

import volgraph
from tests.support.cluster.shared_mirror import shared_mirror
from tests.support.cluster.strict_healing import new_stores, strict_volume
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Loc, host
from volgraph.testing import LATE, OK, FaultInjector, failing, short
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix
from volgraph.translators.storage.strict.parking import RECORD_KEY

pytestmark = pytest.mark.anyio


def on(fop, fate):
    return lambda moment: fate if moment.fop == fop else OK


@pytest.mark.virtual_time
async def test_concurrent_term_does_not_restore_a_replica_that_rmdir_leaves_out():
    async with strict_volume(new_stores("abcde"), eager_entry_lock="on") as s, anyio.create_task_group() as tasks:
        await s.vol.mkdir("/v")
        await s.cut("d")
        await s.vol.chmod("/v", 0o700)
        await s.cut("")
        victim = Loc(s.bricks["a"].image()["/v"].gfid, ROOT_GFID, b"v")
        await s.vol.symlink("x", "/first")
        s.refuse("e", "symlink")
        s.links["a"].watch(lambda moment: LATE if moment.fop == "xattrop" and not s.links["a"].owing else OK)
        tasks.start_soon(s.vol.symlink, "x", "/second")  # loses e, and begins a term with d
        await anyio.sleep(0.01)
        s.links["a"].watch(None)
        tasks.start_soon(s.afr.rmdir, Call(), victim, 0)
        await anyio.sleep(0.01)
        s.links["a"].catch_up()
        await anyio.sleep(0.01)
        await s.cut("")
        s.links["e"].watch(None)
        await s.vol.heal()
        await s.assert_converged()


@pytest.mark.virtual_time
async def test_replica_that_refuses_a_blocking_lock_leaves_the_hold():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"data")
        await s.afr.rest()
        for name in "ab":
            s.refuse(name, "inodelk", errno.EAGAIN)
        with pytest.raises(OSError, check=lambda error: error.errno == errno.EAGAIN):
            await s.vol.chmod("/f", 0o600)


@pytest.mark.virtual_time
async def test_client_reads_own_write_in_another_clients_term():
    async with shared_mirror(strict_writes=True) as shared:
        client, other = shared.clients
        await client.vol.write_bytes("/f", b"0")
        async with client.vol.open("/f", "r+") as file:
            assert await file.pread(1, 0) == b"0"
            await other.cut("a")
            await write_in_place(other.vol, "/f", b"1")

            await file.pwrite(b"2", 0)
            await file.fsync()

            assert await file.pread(1, 0) == b"2"


@pytest.mark.virtual_time
async def test_failed_pre_op_does_not_deadlock_two_clients():
    """The first client has locked a and b. The second must unlock c before it waits, although c has left its hold."""
    async with shared_mirror(strict_writes=True) as shared:
        first, second = shared.clients
        await first.vol.write_bytes("/f", b"00")
        async with first.vol.open("/f", "r+") as one, second.vol.open("/f", "r+") as two:
            first.links["c"].watch(on("inodelk", LATE))
            second.links["c"].watch(on("xattrop", failing(errno.ENOSPC)))
            async with anyio.create_task_group() as group:
                group.start_soon(one.pwrite, b"1", 0)
                await anyio.sleep(0.1)
                group.start_soon(two.pwrite, b"2", 1)
                await anyio.sleep(0.1)
                first.links["c"].watch(None)
                first.links["c"].catch_up()
        assert await first.vol.read_bytes("/f") == b"12"


@pytest.mark.virtual_time
async def test_cancelled_write_is_not_retried_after_a_later_one():
    async with strict_volume() as s:
        await s.vol.write_bytes("/f", b"0")
        async with s.vol.open("/f", "r+") as file:
            s.links["a"].watch(on("inodelk", LATE))
            for name in "bc":
                s.refuse(name, "xattrop")
            with anyio.move_on_after(0.1):
                await file.pwrite(b"1", 0)
            for link in s.links.values():
                link.watch(None)
            async with anyio.create_task_group() as group:
                group.start_soon(file.pwrite, b"2", 0)
                await anyio.sleep(0.1)
                s.links["a"].catch_up()
        assert await s.vol.read_bytes("/f") == b"2"


@pytest.mark.parametrize("offline", ["", "c"])
@pytest.mark.virtual_time
async def test_file_stays_readable_when_disks_fill_up_at_different_offsets(offline):
    async with strict_volume() as s:
        await s.cut(offline)
        async with s.vol.open("/f", "w") as file:
            await file.write(b"acknowledged")
            for missing, link in enumerate(s.links.values(), 1):
                link.watch(on("writev", short(missing)))
            with pytest.raises(OSError) as failure:
                await file.write(b"too much")
            assert failure.value.errno == errno.ENOSPC
            for name in "abc":
                s.refuse(name, "writev", errno.ENOSPC)

        assert (await s.vol.read_bytes("/f")).startswith(b"acknowledged")


@pytest.mark.virtual_time
async def test_damaged_record_does_not_stop_the_sweep():
    async with strict_volume() as s:
        for path in "/damaged", "/intact":
            await s.vol.write_bytes(path, b"data")
        dict(s.bricks["c"].store.walk())["/damaged"].xattrs[RECORD_KEY] = b"garbage"
        for path in "/damaged", "/intact":
            await s.vol.unlink(path)
        await anyio.sleep(5)

        await s.assert_converged()


async def test_listing_skips_nothing_after_its_replica_has_reconnected(tmp_path):
    """The offsets of a posix brick are positions in a snapshot, which is lost with the connection."""
    for name in "abc":
        (tmp_path / name).mkdir()
    links = [FaultInjector(name, [Posix(f"disk-{name}", directory=str(tmp_path / name))]) for name in "abc"]
    afr = Afr("mirror", links, strict_writes=True, self_heal_daemon=False, read_subvolume="a")
    async with volgraph.open(afr) as vol:
        for number in range(6):
            await vol.write_bytes(f"/{number}", b"")
        call, fd, offset = afr.replicas.own_call(), Fd(ROOT_GFID, is_dir=True), 0
        await afr.opendir(call, ROOT_LOC, fd)
        while entries := (await afr.readdir(call, fd, 1, offset)).entries:
            await vol.unlink("/" + host.fsdecode(entries[0].name))
            offset = entries[0].offset
            await afr.rest()
            links[0].go_down()
            links[0].release(fd)
            links[0].come_up()
            await afr.monitor.quiet()
        afr.release(fd)

        assert await vol.listdir("/") == []
