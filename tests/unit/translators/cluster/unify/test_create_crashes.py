"""A create and a flush on local disks, with the intent journal, under crashes and failing system calls."""

import errno
import subprocess
from collections.abc import Callable
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import FailingDisk, SickDisk
from tests.support.cluster.unify_bench import pool
from tests.support.storage.sick import seams_with
from volgraph.admin import admin_of
from volgraph.translators.storage.posix.disk.diagnose import CHANGING_CALLS

pytestmark = pytest.mark.anyio


async def touch(vol: Any, path: str) -> None:
    await (await vol.open(path, "xb")).close()


async def warmed_up(vol: Any) -> None:
    """The first create asks for the free space, and makes the journal."""
    await touch(vol, "/first")


async def whole_files(vol: Any) -> set[str]:
    """Each name can be read, and a heal finds nothing."""
    names = set(await vol.listdir("/"))
    for name in set(names):
        try:
            await vol.read_bytes(f"/{name}")
        except FileNotFoundError:  # this lookup has undone the create
            names.remove(name)
    assert await admin_of(vol.graph).check() == []
    assert set(await vol.listdir("/")) == names
    return names - {"first"}


class Watched(SickDisk):
    before_change: Callable[[], object] = staticmethod(lambda: None)

    def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
        if name in CHANGING_CALLS:
            self.before_change()
        return call(*args, **more)


async def test_a_new_file_is_labelled_with_its_size_when_it_is_closed(tmp_path: Path) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        await warmed_up(vol)
        async with await vol.open("/new", "xb") as file:
            await file.write(b"text")
        with pytest.raises(FileExistsError):
            await touch(vol, "/new")
        assert (await vol.stat("/new")).st_mode == (await vol.stat("/first")).st_mode
    holder = next(tmp_path.glob("[ab]/new")).parent
    holder.rename(tmp_path / "away")
    async with volgraph.open(top := pool(tmp_path)) as vol:
        assert holder.name in top.kept_out
        assert (await vol.stat("/new")).st_size == 4


async def test_a_file_is_closed_though_its_label_cannot_be_written_and_a_heal_writes_it(tmp_path: Path) -> None:
    def refuse() -> None:
        raise OSError(errno.ENOSPC, "no room for the label")

    disk = Watched()
    async with volgraph.open(pool(tmp_path), seams=seams_with(disk)) as vol:
        await warmed_up(vol)
        file = await vol.open("/new", "xb")
        await file.write(b"text")
        disk.before_change = refuse
        await file.close()
        del disk.before_change
        assert await vol.read_bytes("/new") == b"text"
        assert await whole_files(vol) == {"new"}
    next(tmp_path.glob("[ab]/new")).parent.rename(tmp_path / "away")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (await vol.stat("/new")).st_size == 4


async def test_the_program_dies_at_any_change_of_a_create_and_of_the_rename_after_it(tmp_path: Path) -> None:
    disk, states = Watched(), list[Path]()

    def keep_state() -> None:
        states.append(tmp_path / str(len(states)))
        subprocess.run(["cp", "-a", tmp_path / "live", states[-1]], check=True)

    async with volgraph.open(pool(tmp_path / "live"), seams=seams_with(disk)) as vol:
        await warmed_up(vol)
        disk.before_change = keep_state
        await touch(vol, "/new")
        await vol.rename("/new", "/moved")
        del disk.before_change
    found = []
    for state in states:
        async with volgraph.open(pool(state)) as vol:
            await vol.exists("/moved")
            assert (state / "n/moved").exists() == any(state.glob("[ab]/moved")), "a lookup completes the rename"
            found.append("".join(await whole_files(vol)))
    assert list(dict.fromkeys(found)) == ["", "new", "moved"]
    assert found == sorted(found, key=["", "new", "moved"].index)


class Failing(FailingDisk):
    """Only a change finds a disk full."""

    def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
        if self._code == errno.ENOSPC and name not in ("open", *CHANGING_CALLS):
            return call(*args, **more)
        return super().called(name, call, args, more)


@pytest.mark.parametrize(("code", "done"), [(errno.EIO, False), (errno.EIO, True), (errno.ENOSPC, False)])
async def test_any_system_call_fails(tmp_path: Path, code: int, done: bool) -> None:
    disk = Failing()
    async with volgraph.open(pool(tmp_path), seams=seams_with(disk)) as vol:
        await warmed_up(vol)
        for number in count():
            disk.arm(number, code, done=done)
            try:
                await touch(vol, f"/{number}")
                expected = [{str(number)}]
            except OSError:
                expected = [set(), {str(number)}]
            failed, _ = disk.failed, disk.disarm()
            names = await whole_files(vol)
            assert names in expected, failed
            for name in names:
                await vol.unlink(f"/{name}")
            if not failed:
                break
    assert number > 7


async def test_the_journal_record_is_erased_when_the_create_returns(tmp_path: Path) -> None:
    """Else the file would count as never made if the program is killed and then its disk is lost."""
    async with volgraph.open(pool(tmp_path)) as vol:
        await warmed_up(vol)
        await touch(vol, "/new")
        assert (tmp_path / "n/.volgraph-journal").read_bytes()[:18] == bytes(18)
