"""A create and a flush on local disks, with the intent journal, under crashes and failing system calls."""

import errno
import subprocess
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import FailingDisk, InterceptingDisk
from tests.support.cluster.unify_bench import pool
from tests.support.storage.bricks import MODES
from tests.support.storage.disk_faults import seams_with
from volgraph.admin import admin_of
from volgraph.graph import Call, Loc
from volgraph.translators import Posix
from volgraph.translators.cluster.unify.ondisk import JOURNAL
from volgraph.translators.storage.posix.disk.diagnose import CHANGING_CALLS

pytestmark = pytest.mark.anyio


async def touch(vol: Any, path: str) -> None:
    await (await vol.open(path, "xb")).close()


async def warm_up(vol: Any) -> None:
    """Run the first create, which queries the free space and creates the journal."""
    await touch(vol, "/first")


async def readable_files(vol: Any) -> set[str]:
    """Assert that every file is readable and that a check finds nothing. Return the names."""
    names = set(await vol.listdir("/"))
    for name in set(names):
        try:
            await vol.read_bytes(f"/{name}")
        except FileNotFoundError:  # this lookup has undone the create
            names.remove(name)
    assert await admin_of(vol.graph).check() == []
    assert set(await vol.listdir("/")) == names
    return names - {"first"}


class HookedDisk(InterceptingDisk):
    before_change: Callable[[], object] = staticmethod(lambda: None)

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if name in CHANGING_CALLS:
            self.before_change()
        return call(*args, **kwargs)


async def test_close_records_size_of_new_file_in_namespace(tmp_path: Path) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        await warm_up(vol)
        async with await vol.open("/new", "xb") as file:
            await file.write(b"text")
        with pytest.raises(FileExistsError):
            await touch(vol, "/new")
        assert (await vol.stat("/new")).st_mode == (await vol.stat("/first")).st_mode
    holder = next(tmp_path.glob("[ab]/new")).parent
    holder.rename(tmp_path / "away")
    async with volgraph.open(top := pool(tmp_path)) as vol:
        assert holder.name in top.members.quarantined
        assert (await vol.stat("/new")).st_size == 4


async def test_failed_location_record_write_spares_close_and_is_healed(tmp_path: Path) -> None:
    def refuse() -> None:
        raise OSError(errno.ENOSPC, "no space for the location record")

    disk = HookedDisk()
    async with volgraph.open(pool(tmp_path), seams=seams_with(disk)) as vol:
        await warm_up(vol)
        file = await vol.open("/new", "xb")
        await file.write(b"text")
        disk.before_change = refuse
        await file.close()
        del disk.before_change
        assert await vol.read_bytes("/new") == b"text"
        assert await readable_files(vol) == {"new"}
    next(tmp_path.glob("[ab]/new")).parent.rename(tmp_path / "away")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (await vol.stat("/new")).st_size == 4


@pytest.mark.slow
async def test_create_and_rename_recover_from_crash_at_any_step(tmp_path: Path) -> None:
    disk, states = HookedDisk(), list[Path]()

    def snapshot() -> None:
        states.append(tmp_path / str(len(states)))
        subprocess.run(["cp", "-a", tmp_path / "live", states[-1]], check=True)

    async with volgraph.open(pool(tmp_path / "live"), seams=seams_with(disk)) as vol:
        await warm_up(vol)
        disk.before_change = snapshot
        await touch(vol, "/new")
        await vol.rename("/new", "/moved")
        del disk.before_change
    found = []
    for state in states:
        async with volgraph.open(pool(state)) as vol:
            await vol.exists("/moved")
            assert (state / "n/moved").exists() == any(state.glob("[ab]/moved")), "a lookup completes the rename"
            found.append("".join(await readable_files(vol)))
    assert list(dict.fromkeys(found)) == ["", "new", "moved"]
    assert found == sorted(found, key=["", "new", "moved"].index)


class FullOnWriteDisk(FailingDisk):
    """A disk that injects ENOSPC only into modifying calls."""

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if self._code == errno.ENOSPC and name not in ("open", *CHANGING_CALLS):
            return call(*args, **kwargs)
        return super().intercept(name, call, args, kwargs)


@pytest.mark.slow
@pytest.mark.parametrize(("code", "done"), [(errno.EIO, False), (errno.EIO, True), (errno.ENOSPC, False)])
async def test_create_is_atomic_when_any_system_call_fails(tmp_path: Path, code: int, done: bool, monkeypatch) -> None:
    # An EIO starts a health check on another thread, which could take the fault that is meant for the next create.
    monkeypatch.setattr(Posix, "check_health", AsyncMock())
    disk = FullOnWriteDisk()
    async with volgraph.open(pool(tmp_path), seams=seams_with(disk)) as vol:
        await warm_up(vol)
        for number in count():
            disk.arm(number, code, done=done)
            try:
                await touch(vol, f"/{number}")
                expected = [{str(number)}]
            except OSError:
                expected = [set(), {str(number)}]
            failed, _ = disk.failed, disk.disarm()
            names = await readable_files(vol)
            assert names in expected, failed
            for name in names:
                await vol.unlink(f"/{name}")
            if not failed:
                break
    # Only modifying calls get ENOSPC, and a sidecar replaces three of those with writes to its database.
    has_fewer_calls = code == errno.ENOSPC and "xattr" not in MODES
    assert number > (5 if has_fewer_calls else 7)


async def test_journal_record_is_erased_when_create_returns(tmp_path: Path) -> None:
    """Otherwise the create would be undone if the client is killed and the file's disk is then lost."""
    async with volgraph.open(pool(tmp_path)) as vol:
        await warm_up(vol)
        await touch(vol, "/new")
        assert (tmp_path / "n/.volgraph-journal").read_bytes()[:18] == bytes(18)


async def test_journal_is_hidden_from_lookup_by_gfid(tmp_path: Path) -> None:
    """A mirror above looks up each object that was healed in the namespace, and would report a lost file."""
    async with volgraph.open(top := pool(tmp_path)) as vol:
        await warm_up(vol)
        journal = await top.members.namespace.lookup(Call(), JOURNAL)
        with pytest.raises(FileNotFoundError):
            await top.lookup(Call(pid=-6), Loc(journal.iatt.gfid))
