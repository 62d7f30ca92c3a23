"""Planted bugs in the reads of a sole owner: each drops one condition of rule 60. The mirror reads from `a`."""

import errno
import os
from contextlib import asynccontextmanager, suppress
from functools import partial
from tempfile import TemporaryDirectory
from unittest import mock

import anyio
import attrs

import volgraph
from tests.proofs.mutants.detectors import Mutant
from tests.proofs.mutants.fencing import by_assertion
from tests.proofs.mutants.strict import constant, returning, wrapping
from tests.proofs.power_loss.states import scratch_directory
from tests.support.simulation.steady import Disks, write_in_place
from volgraph import testing
from volgraph.graph import Call, Fd, Loc, XattropKind
from volgraph.translators import Afr, Client, Posix, Server
from volgraph.translators.cluster.afr.strict import steady
from volgraph.translators.cluster.afr.strict.holds import DIRTY_KEY, ONE
from volgraph.translators.cluster.afr.strict.reads import Reader
from volgraph.translators.cluster.afr.strict.recovery import Hints
from volgraph.translators.cluster.afr.strict.steady import SteadyReader
from volgraph.translators.storage.strict.parking import RECORD_KEY
from volgraph.translators.storage.strict.terms import Intent, Record, Term

PATH = "/y/d/file"


@asynccontextmanager
async def owner():
    """Yield the disks and a volume in which `PATH` is steady."""
    with TemporaryDirectory(dir=scratch_directory()) as top:
        disks = Disks(top)
        async with disks.owner(read_subvolume="a") as vol:
            await vol.makedirs(os.path.dirname(PATH))
            await vol.write_bytes(PATH, b"old")
            await become_steady(vol)
            yield disks, vol


async def become_steady(vol):
    await anyio.sleep(3)
    for _ in range(2):
        await vol.stat(PATH)
        await anyio.sleep(0.1)


async def gfid_of(vol, path):
    return (await vol._paths.find(path)).found.gfid


# --- scenarios --------------------------------------------------------------------------------------------------------


async def other_client_changes_the_other_replicas():
    def client(name):
        return Client(name, remote_host="owner:24007", remote_subvolume=name)

    network = testing.SimNetwork(0)
    with TemporaryDirectory(dir=scratch_directory()) as top:
        disks = Disks(top)
        bricks = [Posix(name, directory=disks.top / name) for name in "abc"]
        mirror = Afr.recommended("mirror", bricks, self_heal_daemon=False, read_subvolume="a")
        auth = dict.fromkeys(["mirror", *"abc"], "*")
        server = Server("server", [mirror, *bricks], listen_port=24007, auth=auth)
        other = Afr.recommended("mirror", map(client, "abc"), self_heal_daemon=False)
        async with (
            volgraph.Graph(server, testing.simulated(0, "owner", network)),
            volgraph.open(client("mirror"), seams=testing.simulated(0, "one", network)) as one,
            volgraph.open(other, seams=testing.simulated(0, "two", network)) as two,
        ):
            await one.write_bytes("/file", b"old")
            async with one.open("/file") as file:
                assert await file.pread(3, 0) == b"old"
                with mock.patch.object(bricks[0], "writev", side_effect=OSError(errno.EIO, "injected")):
                    await write_in_place(two, "/file", b"new")
                assert await file.pread(3, 0) == b"new", "a read has missed another client's write"


async def directory_returns_stale():
    async with owner() as (disks, vol):
        async with disks.without("a"):
            await vol.utime("/y/d", ns=(0, 10**9))
        await become_steady(vol)
        assert (await vol.stat("/y/d")).st_mtime_ns == 10**9, "a stale copy has supplied the attributes"


async def held_file_has_a_stale_copy():
    async with owner() as (disks, vol):
        async with disks.without("a"):
            await write_in_place(vol, PATH, b"new")
        async with vol.open(PATH, "r+b") as file:
            await file.pwrite(b"n", 0)
            assert await file.pread(3, 0) == b"new", "a stale copy was read"


async def write_that_is_undone(is_cold):
    """A write reaches only `a`, which is lost before the next recovery. A read of `a` began before or after it."""

    async def fail_later(*args):
        await may_fail.wait()
        raise OSError(errno.EIO, "injected")

    async def write():
        with suppress(OSError):
            await file.pwrite(b"new", 0)

    async def read():
        with suppress(OSError):
            seen.append(await file.pread(3, 0))

    async def read_later(real, *args):
        await anyio.sleep(0.1)
        return await real(*args)

    seen, may_fail = [], anyio.Event()
    async with owner() as (disks, vol), vol.open(PATH, "r+b") as file:
        a, b, c = disks.bricks.values()
        if is_cold:
            a.readv = partial(read_later, a.readv)
        with mock.patch.object(b, "writev", fail_later), mock.patch.object(c, "writev", fail_later):
            async with anyio.create_task_group() as group:
                for step in (read, write) if is_cold else (write, read):
                    group.start_soon(step)
                    await anyio.sleep(0.01)
                async with disks.without("a"):
                    may_fail.set()
                    await anyio.sleep(0.1)
                    seen.append(await vol.read_bytes(PATH))
        assert seen != [b"new", b"old"], "a read has shown a write that was undone"


async def creation_that_is_undone(disks, vol, directory, name, gfid):
    """Give a directory the open intent of an interrupted creation, which every recovery undoes."""
    record = Record(9, 9, 3, intent=Intent(gfid, directory, directory, name, name))
    for brick in disks.bricks.values():
        values = {RECORD_KEY: record.pack(), DIRTY_KEY: ONE}
        await brick.xattrop(Call(pid=-6), Loc(directory), XattropKind.GET_AND_SET, values)
    vol.graph.top.replicas.invalidate(directory)


async def require_final_name(vol):
    existed = await vol.exists(PATH)
    await vol.heal()
    assert not await vol.exists(PATH)
    assert not existed, "a stat has shown a name that was undone"


async def directory_is_undecided():
    async with owner() as (disks, vol):
        await creation_that_is_undone(disks, vol, await gfid_of(vol, "/y/d"), b"file", await gfid_of(vol, PATH))
        await require_final_name(vol)


async def directory_returns_by_a_cancelled_move():
    async def rename_and_cancel(real, *args):
        scope.cancel()
        return await real(*args)

    async with owner() as (disks, vol):
        await vol.mkdir("/x")
        directory = await gfid_of(vol, "/y/d")
        await vol.rename("/y/d", "/x/d")
        await anyio.sleep(3)
        for path in ("/x/d/file", "/x/d/file", "/y"):
            await vol.stat(path)
            await anyio.sleep(0.1)
        brick = disks.bricks["a"]
        with mock.patch.object(brick, "rename", partial(rename_and_cancel, brick.rename)), anyio.CancelScope() as scope:
            await vol.rename("/x/d", "/y/d")
        await anyio.sleep(3)
        for path in ("/x", "/y"):
            await vol.listdir(path)
        await creation_that_is_undone(disks, vol, await gfid_of(vol, "/y"), b"d", directory)
        await require_final_name(vol)


async def copy_is_cut_out_of_band():
    async with owner() as (disks, vol), vol.open(PATH) as file:
        os.truncate(f"{disks.top}/a{PATH}", 1)
        assert await file.pread(3, 0) == b"old", "a copy that was cut out of band was read"


async def copy_is_restored(is_chmod):
    """A backup with an older term overwrites the copy on `a` in place, after a chmod or a write."""
    async with owner() as (disks, vol), vol.open(PATH) as file:
        path = disks.top / "a" / PATH[1:]
        backup, gfid = path.stat(), await gfid_of(vol, PATH)
        async with disks.without("c"):
            await (vol.chmod(PATH, 0o600) if is_chmod else write_in_place(vol, PATH, b"new"))
        await vol.heal()
        if not is_chmod:
            await vol.utime(PATH, ns=(0, backup.st_mtime_ns + 10**9))
        await become_steady(vol)
        mtime_ns = path.stat().st_mtime_ns if is_chmod else backup.st_mtime_ns
        await disks.bricks["a"].xattrop(Call(pid=-6), Loc(gfid), XattropKind.GET_AND_SET, {RECORD_KEY: Record().pack()})
        path.write_bytes(b"old")
        path.chmod(backup.st_mode)
        os.utime(path, ns=(0, mtime_ns))
        if is_chmod:
            assert (await vol.stat(PATH)).st_mode & 0o777 == 0o600, "a restored copy has supplied the mode"
        else:
            assert await file.pread(3, 0) == b"new", "a restored copy was read"


async def copy_has_lost_its_data_in_a_failed_sync():
    async with owner() as (disks, vol), vol.open(PATH) as file:
        disks.bricks["a"].brick.failed_syncs.add(await gfid_of(vol, PATH))
        path = disks.top / "a" / PATH[1:]
        mtime_ns = path.stat().st_mtime_ns
        path.write_bytes(bytes(3))
        os.utime(path, ns=(0, mtime_ns))
        assert await file.pread(3, 0) == b"old", "a copy whose sync has failed was read"


@asynccontextmanager
async def new_owner(xattrs, on):
    """Yield the disks and a volume that has not seen `/file`. Only `a` has its last write, and `on` have the xattrs."""
    with TemporaryDirectory(dir=scratch_directory()) as top:
        disks = Disks(top)
        async with disks.owner() as vol:
            await vol.write_bytes("/file", b"old")
            gfid = await gfid_of(vol, "/file")
        async with disks.owner(read_subvolume="a") as vol:
            await disks.bricks["a"].writev(Call(pid=-6), Fd(gfid), b"new", 0)
            for name in on:
                await disks.bricks[name].xattrop(Call(pid=-6), Loc(gfid), XattropKind.GET_AND_SET, xattrs)
            await vol.stat("/")
            yield disks, vol


async def new_owner_finds_a_stale_copy():
    async with new_owner({RECORD_KEY: Record(1, 1, 2).pack()}, on="bc") as (_, vol):
        assert await vol.read_bytes("/file") == b"old", "the first read has used a stale copy"


async def new_owner_finds_an_interrupted_write():
    async with new_owner({DIRTY_KEY: ONE}, on="abc") as (disks, vol):
        first = await vol.read_bytes("/file")
        async with disks.without("a"):
            assert await vol.read_bytes("/file") == first, "the first read has shown a write that was undone"


async def directory_is_restored():
    """A backup with an older term, and without a later entry, overwrites the copy on `a` in place."""
    async with owner() as (disks, vol):
        async with disks.without("c"):
            await vol.write_bytes("/y/d/later", b"")
        await vol.heal()
        await become_steady(vol)
        loc = Loc(await gfid_of(vol, "/y/d"))
        await disks.bricks["a"].xattrop(Call(pid=-6), loc, XattropKind.GET_AND_SET, {RECORD_KEY: Record().pack()})
        (disks.top / "a/y/d/later").unlink()
        assert "later" in await vol.listdir("/y/d"), "a restored directory was listed"


async def xattrs_are_restored():
    """A backup with an older term has the same size and mtime."""
    async with owner() as (disks, vol):
        async with disks.without("c"):
            await vol.setxattr(PATH, "user.key", b"new")
        await vol.heal()
        await become_steady(vol)
        backup = {RECORD_KEY: Record().pack(), "user.key": b"old"}
        await disks.bricks["a"].setxattr(Call(pid=-6), Loc(await gfid_of(vol, PATH)), backup)
        assert await vol.getxattr(PATH, "user.key") == b"new", "a restored copy has supplied an xattr"


# --- the bugs ---------------------------------------------------------------------------------------------------------


def any_current_copy_suffices(real, reader, gfid):
    return real(reader, gfid) or bool(not reader._holds.is_open(gfid) and reader._afr.replicas.known_readable(gfid))


def any_idle_hold_suffices(real, reader, gfid):
    hold = reader._holds.held(gfid)
    return real(reader, gfid) if hold is None else not hold.in_flight


def any_complete_hold_suffices(real, reader, gfid):
    hold = reader._holds.held(gfid)
    return real(reader, gfid) if hold is None else len(hold.current) == hold.replicas


def common_term_without(**changes):
    def common_term(real, found):
        return real([attrs.evolve(each, **changes) for each in found])

    return wrapping(steady, "_common_term", common_term)


def entries_are_never_forgotten():
    slot = Hints.entry

    def store(hints, entry):
        if entry is not None or not hasattr(hints, "entry"):
            slot.__set__(hints, entry)

    return mock.patch.object(Hints, "entry", property(slot.__get__, store))


def by(scenario, *args):
    return by_assertion("no-stale-reads", partial(scenario, *args))


STEADY = (
    Mutant(
        "SO1",
        "a mirror whose bricks are also served counts as their sole owner",
        constant(SteadyReader, "is_sole_owner", True),
        by(other_client_changes_the_other_replicas),
    ),
    Mutant(
        "SO2",
        "an object with a stale copy is steady",
        wrapping(SteadyReader, "is_steady", any_current_copy_suffices),
        by(directory_returns_stale),
    ),
    Mutant(
        "SO3",
        "a held file with a stale copy is steady",
        wrapping(SteadyReader, "is_steady", any_idle_hold_suffices),
        by(held_file_has_a_stale_copy),
    ),
    Mutant(
        "SO4",
        "a file is steady while a change is in flight",
        wrapping(SteadyReader, "is_steady", any_complete_hold_suffices),
        by(write_that_is_undone, False),
    ),
    Mutant(
        "SO5",
        "a read that has waited for its disk is not confirmed",
        returning(Reader, "confirm", True),
        by(write_that_is_undone, True),
    ),
    Mutant(
        "SO6",
        "the directories of a path need not be steady",
        returning(SteadyReader, "_are_steady", True),
        by(directory_is_undecided),
    ),
    Mutant(
        "SO7",
        "a directory keeps its known parent during a move",
        entries_are_never_forgotten,
        by(directory_returns_by_a_cancelled_move),
    ),
    Mutant("SO8", "the replicas need not agree", returning(steady, "_are_equal", True), by(copy_is_restored, True)),
    Mutant(
        "SO9",
        "the size of the copy that is read is not checked",
        returning(SteadyReader, "_is_as_known", True),
        by(copy_is_cut_out_of_band),
    ),
    Mutant(
        "SO11",
        "the mtime of the copy that is read is not checked",
        wrapping(steady, "version_of", lambda real, replica, iatt: real(replica, iatt)._replace(mtime_ns=mock.ANY)),
        by(copy_is_restored, False),
    ),
    Mutant(
        "SO10",
        "the state of the copy that is read is not checked",
        partial(mock.patch.object, steady, "SOUND_STATE", mock.ANY),
        by(copy_has_lost_its_data_in_a_failed_sync),
    ),
    Mutant(
        "SO12",
        "copies of different terms become steady at their first stat",
        common_term_without(term=Term()),
        by(new_owner_finds_a_stale_copy),
    ),
    Mutant(
        "SO13",
        "dirty copies become steady at their first stat",
        common_term_without(dirty=False),
        by(new_owner_finds_an_interrupted_write),
    ),
    Mutant(
        "SO14",
        "the term of the directory that is listed is not checked",
        returning(SteadyReader, "_has_known_term", True),
        by(directory_is_restored),
    ),
    Mutant(
        "SO15",
        "the term of the copy that supplies an xattr is not checked",
        returning(SteadyReader, "_has_known_term", True),
        by(xattrs_are_restored),
    ),
)
