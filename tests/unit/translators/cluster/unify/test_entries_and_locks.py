"""Link, rename, unlink and lock placement in a unify over memory bricks."""

import errno
from types import SimpleNamespace

import pytest

from tests.support.cluster.unify_bench import placement_violations, unified
from volgraph.graph import ROOT_LOC, EntryLockCommand, Fd, Flock, Loc, LockCommand, LockType
from volgraph.translators.cluster.unify.leases import unlock_with_retry

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time, pytest.mark.both_loops]


async def test_hard_link_is_created_on_files_data_child() -> None:
    async with unified(3) as bench:
        await bench.write("a", b"x")
        await bench.write("b", b"y")
        await bench.link("b", "c")

        assert bench.holders("c") == [1]
        assert (await bench.find("c")).nlink == 2
        await bench.unlink("b")
        assert await bench.read("c") == b"y"
        with pytest.raises(FileExistsError):
            await bench.link("a", "c")
        await bench.mkdir("d")
        with pytest.raises(PermissionError):
            await bench.link("d", "e")
        assert placement_violations(bench.disks) == []


async def test_rename_over_a_file_of_another_child_removes_it_there() -> None:
    async with unified() as bench:
        await bench.write("a", b"A")
        await bench.write("b", b"B")
        await bench.rename("a", "b")

        assert await bench.tree() == {"b": b"A"}
        assert bench.holders("b") == [0]
        assert placement_violations(bench.disks) == []


async def test_rename_over_a_file_of_the_same_child_replaces_it() -> None:
    async with unified(1) as bench:
        await bench.write("a", b"A")
        await bench.write("b", b"B")
        await bench.rename("a", "b")
        assert await bench.tree() == {"b": b"A"}
        assert placement_violations(bench.disks) == []


async def test_rename_of_directories_is_done_on_all_children() -> None:
    async with unified() as bench:
        await bench.mkdir("a")
        await bench.mkdir("a/in")
        await bench.write("a/in/f", b"x")
        await bench.mkdir("b")
        await bench.rename("a", "b")
        await bench.rename("b/in", "top")
        assert await bench.tree() == {"b": None, "top": None, "top/f": b"x"}
        with pytest.raises(OSError) as caught:
            await bench.rename("b", "top")
        assert caught.value.errno == errno.ENOTEMPTY
        with pytest.raises(OSError) as caught:
            await bench.rename("top", "top/inside")
        assert caught.value.errno == errno.EINVAL
        assert placement_violations(bench.disks) == []


async def test_rename_onto_hard_link_of_same_file_changes_nothing() -> None:
    async with unified() as bench:
        await bench.write("a", b"A")
        await bench.link("a", "b")
        await bench.rename("a", "b")
        assert await bench.tree() == {"a": b"A", "b": b"A"}


async def test_rename_between_file_and_directory_fails_cleanly() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        await bench.mkdir("d")
        with pytest.raises(IsADirectoryError):
            await bench.rename("f", "d")
        with pytest.raises(NotADirectoryError):
            await bench.rename("d", "f")
        with pytest.raises(FileNotFoundError):
            await bench.rename("none", "f")
        assert await bench.tree() == {"f": b"x", "d": None}
        assert placement_violations(bench.disks) == []


async def test_unlink_and_rmdir_reject_wrong_type_and_nonempty_directory() -> None:
    async with unified() as bench:
        await bench.mkdir("d")
        await bench.write("d/f", b"x")
        with pytest.raises(IsADirectoryError):
            await bench.unlink("d")
        with pytest.raises(NotADirectoryError):
            await bench.rmdir("d/f")
        with pytest.raises(OSError) as caught:
            await bench.rmdir("d")
        assert caught.value.errno == errno.ENOTEMPTY
        assert "rmdir" not in {fop for _, fop in bench.plan.seen}
        await bench.unlink("d/f")
        await bench.rmdir("d")
        assert await bench.tree() == {}
        assert placement_violations(bench.disks) == []


# --- locks --------------------------------------------------------------------------------------------------------


async def test_file_locks_use_data_child_and_directory_locks_use_namespace() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        await bench.mkdir("d")
        file, directory = Loc((await bench.find("f")).gfid), Loc((await bench.find("d")).gfid)
        fd = await bench.open("f")
        other = bench.call.owned_by(b"somebody")
        write, read = Flock(LockType.WRITE), Flock(LockType.READ)

        await bench.top.inodelk(bench.call, "dom", file, LockCommand.SET, write)
        with pytest.raises(BlockingIOError):
            await bench.top.finodelk(other, "dom", fd, LockCommand.SET, read)
        await bench.top.entrylk(bench.call, "dom", directory, b"n", EntryLockCommand.TRY, LockType.WRITE)
        with pytest.raises(BlockingIOError):
            await bench.top.fentrylk(
                other, "dom", Fd(directory.gfid, is_dir=True), b"n", EntryLockCommand.TRY, LockType.WRITE
            )
        await bench.top.lk(bench.call, fd, LockCommand.SET, write)
        with pytest.raises(BlockingIOError):
            await bench.top.lk(other, fd, LockCommand.SET, read)

        counts = bench.call.with_xdata({"glusterfs.inodelk-count": 0})
        assert (await bench.top.lookup(counts, await bench.loc("f"))).xdata == {"glusterfs.inodelk-count": 1}
        await bench.top.inodelk(bench.call, "dom", directory, LockCommand.SET, write)
        assert (await bench.namespace.lookup(counts, directory)).xdata == {"glusterfs.inodelk-count": 1}
        bench.top.disconnect("test")
        await bench.top.finodelk(other, "dom", fd, LockCommand.SET, read)


async def test_file_lookup_reports_entry_lock_in_parent() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        await bench.top.entrylk(bench.call, "dom", ROOT_LOC, b"f", EntryLockCommand.TRY, LockType.WRITE)
        request = bench.call.with_xdata({"glusterfs.parent-entrylk": 0})
        reply = await bench.top.lookup(request, await bench.loc("f"))
        assert reply.xdata == {"glusterfs.parent-entrylk": 1}


async def test_persistently_failing_unlock_is_logged_without_final_delay(caplog: pytest.LogCaptureFixture) -> None:
    steps: list[object] = []

    async def sleep(seconds: float) -> None:
        steps.append(seconds)

    async def unlock() -> None:
        steps.append("unlock")
        raise OSError(errno.EIO, "injected")

    await unlock_with_retry(
        SimpleNamespace(name="pool", seams=SimpleNamespace(clock=SimpleNamespace(sleep=sleep))), unlock
    )
    assert steps == ["unlock", 0.0, "unlock", 1.0, "unlock"]
    assert "pool: cannot release a lock" in caplog.text
