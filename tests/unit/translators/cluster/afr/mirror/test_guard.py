"""Rule M6: a guarded mirror counts only current copies, and names the step that recovers what it refuses."""

import errno
import os
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import NO_BACKGROUND, Bench, FaultyLink, heal_and_check
from tests.support.rules import blame_mirror
from volgraph.admin import membership
from volgraph.graph import ROOT_GFID, Fd, Graph, Loc, NewAttributes, fail
from volgraph.graph.status import SPEC, remedies_of
from volgraph.translators import Afr, Memory, Unify
from volgraph.translators.cluster.afr.mirror.changelog import Kind

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FOREVER = 3600
RESOLVE = ("volgraph", "resolve", SPEC, "newest")
STATUS = ("volgraph", "status", SPEC)


@asynccontextmanager
async def stored_mirror(count=3, stale=None, **options):
    """Yield a bench whose bricks were stored under the blame rules, with the file `f` that holds `1`.

    With `stale`, it holds `12` on all replicas but that one.
    """
    stores = [Memory("new").store for _ in range(count)]

    @asynccontextmanager
    async def opened(make):
        bricks = [Memory(f"m{number}", store=store) for number, store in enumerate(stores)]
        links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
        top = make("mirror", links, **NO_BACKGROUND | options)
        async with Graph(top) as graph:
            await graph.heard_from_all(5)
            yield Bench(graph, top, links, bricks)

    async with opened(blame_mirror) as bench:
        await bench.write("f", b"1")
        if stale is not None:
            await miss_a_write(bench, stale)
    async with opened(Afr) as bench:
        yield bench


def refusing(*fops, code=errno.EIO):
    return lambda name, args: fail(code) if name in fops else None


def contents(bench, fd):
    return [brick.store.inodes[fd.gfid].contents.read(0, 10) for brick in bench.bricks]


async def write(bench, fd, data, offset):
    await bench.top.writev(bench.call, fd, data, offset)
    await bench.top.flush(bench.call, fd)


async def miss_a_write(bench, child, flags=os.O_RDWR):
    """Return an fd of `f`, which holds `12` on all replicas but `child`."""
    fd = await bench.open("f", flags)
    with bench.offline(child):
        await write(bench, fd, b"2", 1)
    await anyio.sleep(1)
    return fd


def steps_of(error):
    return [remedy.argv or remedy.purpose for remedy in remedies_of(error)]


# --- changes to a file ------------------------------------------------------------------------------------------------

DATA_CHANGES = {
    "write": (lambda top, call, fd: top.writev(call, fd, b"3", 2), b"123"),
    "ftruncate": (lambda top, call, fd: top.ftruncate(call, fd, 3), b"12\0"),
    "truncate": (lambda top, call, fd: top.truncate(call, Loc(fd.gfid), 3), b"12\0"),
    "setattr": (lambda top, call, fd: top.setattr(call, Loc(fd.gfid), NewAttributes(size=3)), b"12\0"),
}


@pytest.mark.parametrize("change", DATA_CHANGES)
@pytest.mark.parametrize("eager_lock", [True, False])
async def test_stale_copy_is_healed_before_a_change_that_needs_it(change, eager_lock):
    apply, expected = DATA_CHANGES[change]
    async with stored_mirror(eager_lock=eager_lock) as bench:
        fd = await miss_a_write(bench, 0)
        with bench.offline(1):
            await apply(bench.top, bench.call, fd)

        assert contents(bench, fd) == [expected, b"12", expected]


async def test_opt_out_counts_a_stale_copy():
    async with stored_mirror(strict_writes=False) as bench:
        fd = await miss_a_write(bench, 0)
        with bench.offline(1):
            await write(bench, fd, b"3", 2)

        assert contents(bench, fd) == [b"1\x003", b"12", b"123"]


async def test_stale_metadata_is_healed_before_a_change_that_needs_it():
    async with stored_mirror() as bench:
        loc = Loc((await bench.find("f")).gfid)
        with bench.offline(0):
            await bench.top.setattr(bench.call, loc, NewAttributes(mode=0o600))
        await anyio.sleep(1)
        with bench.offline(1):
            await bench.top.setxattr(bench.call, loc, {"user.colour": b"red"})

        assert (await bench.bricks[0].stat(bench.call, loc)).iatt.mode & 0o777 == 0o600


async def test_change_does_not_wait_for_a_heal_while_a_quorum_is_current():
    async with stored_mirror() as bench:
        fd = await miss_a_write(bench, 0)
        await write(bench, fd, b"3", 2)

        assert contents(bench, fd)[1:] == [b"123", b"123"]
        assert "trusted.afr.b0" in bench.pending_counters()[1]


async def test_change_fails_unapplied_if_the_stale_copy_cannot_be_healed():
    async with stored_mirror() as bench:
        fd = await miss_a_write(bench, 0)
        bench.links[0].refuse = refusing("writev", code=errno.ENOSPC)
        with bench.offline(1), pytest.raises(OSError) as refused:
            await write(bench, fd, b"3", 2)

        assert refused.value.errno == errno.EIO
        assert steps_of(refused.value) == ["bring b1 online", STATUS]
        assert contents(bench, fd)[1:] == [b"12", b"12"]
        await anyio.sleep(1)
        await write(bench, fd, b"3", 2)
        assert await bench.read("f") == b"123"


async def test_refusal_names_heal_if_all_replicas_are_online():
    async with stored_mirror(quorum_type="fixed", quorum_count=3) as bench:
        fd = await bench.open("f")
        for brick in bench.bricks[1:]:
            await brick.writev(bench.call, Fd(fd.gfid), b"2", 1)
            await bench.top.replicas.keys.blame([0], [Kind.DATA]).store(brick, bench.call, Loc(fd.gfid))
        bench.links[0].refuse = refusing("writev", code=errno.ENOSPC)
        with pytest.raises(OSError) as refused:
            await bench.read("f")

        assert steps_of(refused.value) == [("volgraph", "heal", SPEC)]
        bench.links[0].refuse = refusing()
        await heal_and_check(bench)
        assert await bench.read("f") == b"12"


@pytest.mark.parametrize("is_open", [False, True], ids=["first write", "eager lock"])
async def test_write_on_one_current_and_one_stale_copy_fails_with_the_error_of_the_third(is_open):
    async with stored_mirror(post_op_delay=FOREVER) as bench:
        fd = await miss_a_write(bench, 0)
        if is_open:
            await bench.top.writev(bench.call, fd, b"3", 2)
        bench.links[1].refuse = refusing("writev", code=errno.ENOSPC)

        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
            await bench.top.writev(bench.call, fd, b"4", 2)


@pytest.mark.slow
@pytest.mark.parametrize("fop", ["fsync", "flush"])
async def test_sync_on_one_current_and_one_stale_copy_fails(fop):
    """The flush stands for the sync before the post-op."""
    async with stored_mirror(post_op_delay=FOREVER) as bench:
        fd = await miss_a_write(bench, 0)
        await bench.top.writev(bench.call, fd, b"X", 0)
        bench.links[1].refuse = refusing("fsync")

        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            await getattr(bench.top, fop)(bench.call, fd)


async def test_replica_that_lost_power_does_not_count():
    """It has lost the unsynced write without being blamed, so the next one would leave a hole there."""
    async with stored_mirror() as bench:
        fd = await bench.open("f")
        await bench.top.fsync(bench.call, fd)
        await bench.top.fsyncdir(bench.call, Fd(ROOT_GFID, is_dir=True))
        await write(bench, fd, b"2", 1)
        bench.bricks[0].crash("synced")
        bench.bricks[0].restart()
        await anyio.sleep(1)
        assert contents(bench, fd)[0] == b"1"
        with bench.offline(1), pytest.raises(OSError) as refused:
            await write(bench, fd, b"3", 2)

        assert steps_of(refused.value) == ["bring b1 online", STATUS]
        await anyio.sleep(1)
        await write(bench, fd, b"3", 2)
        assert await bench.read("f") == b"123"


async def test_eager_lock_ends_when_a_pair_becomes_guarded():
    async with stored_mirror(2, stale=0, post_op_delay=FOREVER) as bench:
        fd = await bench.open("f", os.O_RDWR)
        await bench.top.writev(bench.call, fd, b"3", 2)
        assert not bench.top.mode.is_guarded
        assert contents(bench, fd)[0] != b"123"
        bench.top.is_inner = True
        bench.top.update_mode()
        await bench.top.writev(bench.call, fd, b"4", 3)

        assert contents(bench, fd) == [b"1234", b"1234"]


# --- syncs of a directory ---------------------------------------------------------------------------------------------


async def sync_root(bench):
    await bench.top.fsyncdir(bench.call, Fd(ROOT_GFID, is_dir=True))


@pytest.mark.parametrize("options", [{}, {"strict_writes": False}], ids=["guarded", "opt-out"])
@pytest.mark.parametrize("fault", ["refuses", "offline"])
async def test_replica_that_misses_a_directory_sync_is_durably_blamed(fault, options):
    async with stored_mirror(**options) as bench:
        await bench.mkdir("d")
        if fault == "offline":
            bench.links[0].go_down()
        else:
            bench.links[0].refuse = refusing("fsyncdir")
        await sync_root(bench)
        for brick in bench.bricks[1:]:
            brick.crash("synced")

        assert [brick.marks()[ROOT_GFID]["trusted.afr.b0"][Kind.ENTRY] for brick in bench.bricks[1:]] == [1, 1]


async def test_sync_of_an_unchanged_directory_does_not_blame_an_offline_replica():
    async with stored_mirror() as bench:
        with bench.offline(0):
            await sync_root(bench)

        assert not any(bench.pending_counters())


async def test_stale_replica_is_healed_before_it_counts_for_a_directory_sync():
    async with stored_mirror() as bench:
        with bench.offline(0):
            await bench.mkdir("d")
        await anyio.sleep(1)
        with bench.offline(1):
            await sync_root(bench)
        bench.bricks[0].crash("synced")
        bench.bricks[0].restart()

        assert (await bench.bricks[0].lookup(bench.call, Loc(parent=ROOT_GFID, name=b"d"))).iatt.is_dir


async def test_directory_sync_fails_if_the_only_good_replica_refuses_it():
    async with stored_mirror(2, strict_writes=False, quorum_type="none") as bench:
        with bench.offline(0):
            await bench.mkdir("d")
        await anyio.sleep(1)
        bench.links[1].refuse = refusing("fsyncdir")

        with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO):
            await sync_root(bench)


# --- recovery ---------------------------------------------------------------------------------------------------------


class Sites:
    """The bricks of a mirror of the replicas `a`, `b` and `c`, each of which is a brick, a pair or a pool."""

    def __init__(self, shape):
        self._shape, self._bricks = shape, {}

    def open(self, **options):
        options["self_heal_daemon"] = False
        return volgraph.open(Afr("m", [self._replica(name, options) for name in "abc"], **options))

    def _replica(self, name, options):
        if self._shape == "flat":
            return self._brick(name)
        first, second = self._brick(f"{name}0"), self._brick(f"{name}1")
        if self._shape == "tree":
            return Afr(name, [first, second], **options)
        return Unify(name, [first, second], namespace=self._brick(f"{name}-names"), scheduler="rr")

    def _brick(self, name):
        old = self._bricks.get(name)
        self._bricks[name] = Memory(name) if old is None else Memory(name, store=old.store)
        return self._bricks[name]

    def _of(self, replica):
        return [brick for name, brick in self._bricks.items() if name[0] == replica]

    async def stop(self, replica, *kept):
        for brick in self._of(replica):
            brick.crash(*kept)
        await anyio.sleep(1)

    async def start(self, replica):
        for brick in self._of(replica):
            brick.restart()
        await anyio.sleep(1)

    def destroy(self, replica):
        for brick in self._of(replica):
            del self._bricks[brick.name]


async def append(vol, whole):
    async with vol.open("/f", "ab") as file:
        await file.write(whole[-1:])
        await file.fsync()


async def replace(vol, whole):
    await vol.put("/f", whole)


@asynccontextmanager
async def stored_volume(sites):
    async with sites.open(strict_writes=False) as vol:
        await vol.put("/f", b"1")
    async with sites.open() as vol:
        assert vol.graph.top.mode.is_guarded
        yield vol


async def miss_in_turn(sites, vol, change):
    """Make `a` and `b` miss a change in turn, and stop `c`. Return the steps that a reader is given."""
    for replica, whole in ("a", b"12"), ("b", b"123"):
        await sites.stop(replica)
        await change(vol, whole)
        await sites.start(replica)
    await sites.stop("c")
    with pytest.raises(OSError, check=lambda error: error.errno == errno.EIO) as refused:
        await vol.read_bytes("/f")
    return steps_of(refused.value)


async def files_of(vol):
    return {name.partition("-")[0]: await vol.read_bytes(f"/{name}") for name in await vol.listdir("/")}


shapes = pytest.mark.parametrize("shape", ["flat", "tree", "pools"])


@pytest.mark.slow
@shapes
@pytest.mark.parametrize(("change", "saved"), [(append, {"f.conflict": b"12"}), (replace, {})])
async def test_resolve_recovers_the_last_change_if_the_survivors_blame_each_other(shape, change, saved):
    async with stored_volume(sites := Sites(shape)) as vol:
        assert await miss_in_turn(sites, vol, change) == ["bring c online", RESOLVE, STATUS]
        await vol.heal(resolve="newest")

        assert await files_of(vol) == {"f": b"123", **saved}
        await change(vol, b"1234")
        assert await vol.read_bytes("/f") == b"1234"


@pytest.mark.slow
@shapes
@pytest.mark.parametrize("change", [append, replace])
async def test_return_of_the_third_replica_recovers_the_last_change(shape, change):
    async with stored_volume(sites := Sites(shape)) as vol:
        await miss_in_turn(sites, vol, change)
        await sites.start("c")

        assert await files_of(vol) == {"f": b"123"}


async def test_write_to_survivors_that_blame_each_other_names_resolve():
    async with stored_mirror() as bench:
        fd = await miss_a_write(bench, 0)
        with bench.offline(1):
            await write(bench, fd, b"3", 2)
        await anyio.sleep(1)
        with bench.offline(2), pytest.raises(OSError) as refused:
            await write(bench, fd, b"4", 3)

        assert steps_of(refused.value) == ["bring b2 online", RESOLVE, STATUS]
        assert contents(bench, fd) == [b"123", b"12", b"123"]


@pytest.mark.slow
@pytest.mark.parametrize(("shape", "accepted"), [("flat", ["c"]), ("tree", ["c0", "c"]), ("pools", ["c"])])
async def test_replacement_recovers_a_volume_whose_second_survivor_lost_power(shape, accepted):
    async with stored_volume(sites := Sites(shape)) as vol:
        await append(vol, b"12")
        await sites.stop("b", "synced")
        await sites.stop("c")
        await sites.start("b")
        with pytest.raises(OSError) as refused:
            await vol.read_bytes("/f")
        assert steps_of(refused.value) == ["bring c online", STATUS]
    sites.destroy("c")
    async with sites.open() as vol:
        for name in accepted:
            await membership.accept(vol.graph, name)
        await vol.heal()

        assert await files_of(vol) == {"f": b"12"}
