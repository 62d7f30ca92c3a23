"""A disk of a pool dies under a program: each system call there is EIO, and the next health check is far off."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import SickDisk
from tests.support.cluster.unify_bench import pool
from tests.support.storage.sick import seams_with
from volgraph.admin import admin_of

pytestmark = pytest.mark.anyio

FILES = [f"{number:02}" for number in range(40)]


class Dying(SickDisk):
    dead: Path | None = None

    def called(self, name: str, call: Any, args: Any, more: Any) -> Any:
        if self.dead is not None and name not in ("close", "dup"):
            for place in (*args[:1], *(value for key, value in more.items() if key.endswith("dir_fd"))):
                if _path_of(place).is_relative_to(self.dead):
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
        return call(*args, **more)


def _path_of(place: object) -> Path:
    with suppress(OSError, TypeError):
        return Path(os.path.realpath(f"/proc/self/fd/{place}" if isinstance(place, int) else os.fsdecode(place)))
    return Path("/")


async def many_new_files(vol: Any) -> None:
    """The one that meets the dead disk may fail: it may have been made there."""
    failed = 0
    for name in FILES:
        try:
            await vol.write_text(f"/empty/{name}", name)
        except OSError:
            failed += 1
    assert failed <= 1


CHANGES: dict[str, tuple[Callable[[Any], Awaitable[object]], list[str]]] = {
    "mkdir": (lambda vol: vol.mkdir("/new"), ["empty", "full", "new"]),
    "rmdir": (lambda vol: vol.rmdir("/empty"), ["full"]),
    "rename": (lambda vol: vol.rename("/full", "/moved"), ["empty", "moved"]),
    "create": (many_new_files, ["empty", "full"]),
}


@pytest.mark.parametrize(("change", "names"), CHANGES.values(), ids=CHANGES.keys())
async def test_programs_go_on_at_once_and_the_disk_follows_when_it_is_back(tmp_path: Path, change, names) -> None:
    disk = Dying()
    async with volgraph.open(top := pool(tmp_path, checks=3600), seams=seams_with(disk)) as vol:
        await vol.mkdir("/empty")
        await vol.mkdir("/full")
        for name in FILES:
            await vol.write_text(f"/full/{name}", name)
        disk.dead = tmp_path.resolve() / "b"

        await change(vol)

        assert sorted(await vol.listdir("/")) == names
        assert top.children[1].fault
        disk.dead = None
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).check()
        assert await admin_of(vol.graph).check() == []
        assert sorted(each.name for each in (tmp_path / "b").glob("[!.]*")) == names
        folder = "moved" if "moved" in names else "full"
        assert [await vol.read_text(f"/{folder}/{name}") for name in FILES] == FILES


async def test_what_was_never_written_keeps_its_time_and_a_symlink_its_target(tmp_path: Path) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        for name in FILES:
            await (await vol.open(f"/empty-{name}", "xb")).close()
            await vol.symlink("target", f"/link-{name}")
        before = {name: await vol.stat(f"/{name}", follow_symlinks=False) for name in await vol.listdir("/")}
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(top := pool(tmp_path)) as vol:
        assert "b" in top.kept_out
        for name, then in before.items():
            now = await vol.stat(f"/{name}", follow_symlinks=False)
            assert (now.st_size, now.st_mtime) == (then.st_size, pytest.approx(then.st_mtime, abs=60))
        assert {await vol.readlink(f"/link-{name}") for name in FILES} == {"target"}
