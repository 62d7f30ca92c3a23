"""Basic heals: a stale replica becomes equal to a good one."""

import errno

import anyio
import pytest

import volgraph
from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.support.cases import nightly_except
from tests.support.cluster.bench import Bench, afr_of, heal_and_check, mirror
from tests.support.rules import blame_mirror
from tests.support.status import messages
from volgraph.graph import Loc, NewAttributes, fail
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import BACKENDS, run
from volgraph.testing.sweeps.injection import REPLY_LOST, Fate, FaultInjector, Phase, Where, failing
from volgraph.translators import Memory
from volgraph.translators.cluster.afr.mirror.heal.service import PAUSE_SECONDS, PAUSE_SECONDS_MAX

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def heal_all(bench: Bench) -> None:
    """Bring all children online, heal, and assert that nothing remains."""
    bench.reconnect_all()
    await heal_and_check(bench)
    assert (await afr_of(bench).heal()).healed == []


@pytest.mark.parametrize("offline", [0, 1])
async def test_heal_replaces_contents_of_rewritten_file(offline: int) -> None:
    async with mirror() as bench:
        await bench.write("f", b"a longer old content")
        bench.links[offline].go_down()
        await bench.write("f", b"new")

        await heal_all(bench)
        assert bench.bricks[offline].image()["/f"].content == b"new"


async def test_heal_replays_missed_creates_removals_and_renames() -> None:
    async with mirror() as bench:
        await bench.mkdir("gone")
        await bench.write("gone/inside", b"x")
        await bench.mkdir("kept")
        await bench.write("kept/old", b"y")
        bench.links[1].go_down()
        await bench.unlink("gone/inside")
        await bench.rmdir("gone")
        await bench.mkdir("new")
        await bench.mkdir("new/deep")
        await bench.write("new/deep/f", b"z")
        await bench.rename("kept/old", "new/moved")
        await bench.top.symlink(bench.call_with_gfid(), b"deep/f", await bench.loc("new/link"), 0)

        await heal_all(bench)


async def test_heal_moves_directory_renamed_during_outage() -> None:
    async with mirror() as bench:
        for path in ("a", "b", "a/d"):
            await bench.mkdir(path)
        await bench.write("a/d/f", b"x")
        bench.links[0].go_down()
        await bench.rename("a/d", "b/e")
        await bench.write("b/e/f", b"changed")

        await heal_all(bench)


async def test_heal_applies_missed_mode_owner_and_xattr_changes() -> None:
    async with mirror() as bench:
        await bench.write("f", b"x")
        loc = Loc((await bench.find("f")).gfid)
        await bench.top.setxattr(bench.call, loc, {"user.old": b"1"})
        bench.links[1].go_down()
        await bench.top.setattr(bench.call, loc, NewAttributes(mode=0o4751, uid=7, gid=8))
        await bench.top.setxattr(bench.call, loc, {"user.new": b"2"})
        await bench.top.removexattr(bench.call, loc, "user.old")

        await heal_all(bench)


async def test_heal_replaces_file_with_directory_of_same_name() -> None:
    async with mirror() as bench:
        await bench.write("n", b"x")
        bench.links[0].go_down()
        await bench.unlink("n")
        await bench.mkdir("n")
        await bench.write("n/f", b"y")

        await heal_all(bench)


async def test_failed_write_on_sink_keeps_blame() -> None:
    async with mirror() as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new and longer")
        bench.links[1].refuse = lambda name, args: fail(errno.ENOSPC) if name == "writev" else None
        report = await afr_of(bench).heal()

        assert len(report.failed) == 1
        assert bench.pending_counters()[0]["trusted.afr.b1"][0] > 0
        assert await bench.read("f") == b"new and longer"


async def test_heal_keeps_file_modified_on_one_replica_deleted_on_other() -> None:
    """The unlink removed an earlier version, not the current contents."""
    async with mirror() as bench:
        await bench.write("f", b"x")
        with bench.offline(1):
            await bench.unlink("f")
        with bench.offline(0):
            await bench.write("f", b"precious")
        report = await afr_of(bench).heal()

        assert report.clean, report
        assert bench.images_equal()
        assert await bench.read("f") == b"precious"


async def test_background_heal_starts_when_replica_reconnects() -> None:
    async with mirror(self_heal_daemon=True) as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new")
        await afr_of(bench).healer.rest()

        assert bench.images_equal()
        assert bench.pending_counters() == [{}, {}]


async def test_third_replica_is_healed_from_two_good_ones() -> None:
    async with mirror(3) as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"old")
        bench.links[2].go_down()
        await bench.write("d/f", b"new")
        await bench.write("d/g", b"more")

        await heal_all(bench)


# --- background heal -------------------------------------------------------------------------------------------------


async def reconnect_with_failing_source(one: MirrorClient, failing_fop: str) -> None:
    """Reconnect a stale replica while `failing_fop` keeps the source from listing the pending heals."""
    fd = await one.make(b"f", b"old")
    one.connections[1].go_down()
    await one.write_and_flush(fd, b"new")
    one.connections[0].refuses[failing_fop] = failing(errno.EIO)
    one.connections[1].come_up()
    await anyio.sleep(0.1)
    assert not one.alike


@pytest.mark.slow
@pytest.mark.parametrize("backend", nightly_except(BACKENDS, ci=["asyncio"]))
@pytest.mark.parametrize("failing_fop", ["getxattr", "readdir"])
def test_background_healer_reports_error_and_retries_with_backoff(failing_fop: str, backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(2, self_heal_daemon=True) as (one,):
            await reconnect_with_failing_source(one, failing_fop)
            assert messages(one.afr) == ["the healer failed: Input/output error"]
            await anyio.sleep(10 * PAUSE_SECONDS_MAX)
            assert 10 <= one.connections[0].seen.count(failing_fop) <= 30, "the healer must retry, with backoff"
            assert messages(one.afr) == ["the healer failed: Input/output error"]

            one.connections[0].refuses.clear()
            await anyio.sleep(PAUSE_SECONDS_MAX + 1)

            assert one.alike
            assert not one.marked
            assert messages(one.afr) == []
            assert one.afr.healer.pause == PAUSE_SECONDS

    run(main, seed=0, backend=backend)


@pytest.mark.slow
@pytest.mark.parametrize("backend", BACKENDS)
def test_reconnect_triggers_immediate_heal_despite_backoff(backend: str) -> None:
    async def main() -> None:
        async with mirror_clients(2, self_heal_daemon=True) as (one,):
            await reconnect_with_failing_source(one, "getxattr")
            await anyio.sleep(10 * PAUSE_SECONDS_MAX)
            one.connections[0].refuses.clear()
            one.connections[0].go_down()
            one.connections[0].come_up()
            await anyio.sleep(1)

            assert one.alike
            assert messages(one.afr) == []

    run(main, seed=0, backend=backend)


@pytest.mark.parametrize("fault", [REPLY_LOST, failing(errno.ENOSPC)], ids=["a lost reply", "a full disk"])
@pytest.mark.parametrize("backend", BACKENDS)
def test_background_heal_repairs_missed_write_without_reconnect(backend: str, fault: Fate) -> None:
    async def main() -> None:
        children = [FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"]
        async with volgraph.open(blame_mirror("mirror", children)) as volume:
            await volume.write_bytes("f", b"old")
            await anyio.sleep(60)
            children[1].fates = {Where(Phase.OP): fault}
            await write_in_place(volume, "f", b"new")
            assert not (await volume.pending()).clean
            children[1].fates = {}
            await anyio.sleep(60)
            assert (await volume.pending()).clean
            assert all(disk.image()["/f"].content == b"new" for disk in (child.child for child in children))

    run(main, seed=0, backend=backend)


# --- a read-only replica ---------------------------------------------------------------------------------------------


async def test_heal_gives_up_on_read_only_sink_without_reporting_removals() -> None:
    changes = ("unlink", "rmdir", "rename", "link", "mkdir", "mknod", "writev", "setattr")
    async with mirror() as bench:
        for path in ("gone", "moves"):
            await bench.write(path, b"x")
        await bench.mkdir("folder")
        with bench.offline(1):
            await bench.unlink("gone")
            await bench.rename("moves", "folder/moved")
        bench.links[1].refuse = lambda fop, args: fail(errno.EROFS) if fop in changes else None
        before = bench.fop_counts()
        report = await afr_of(bench).heal()

        assert not report.clean
        assert not any(item.removed for item in report.items)
        assert bench.fops_since(before)[1].count("unlink") < 5
        bench.links[1].refuse = lambda fop, args: None
        report = await afr_of(bench).heal()
        assert [str(name.path) for item in report.healed for name in item.removed] == ["b'gone'"]
        assert bench.images_equal()
