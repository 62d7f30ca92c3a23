"""A disk of a pool fails under a running client: every system call returns EIO, long before the next health check."""

import errno
import os
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

import volgraph
from tests.proofs.power_loss.failing_disk import InterceptingDisk
from tests.support.cluster.unify_bench import pool
from tests.support.storage.disk_faults import seams_with
from volgraph.admin import admin_of

pytestmark = pytest.mark.anyio

FILES = [f"{number:02}" for number in range(40)]


class DyingDisk(InterceptingDisk):
    dead: Path | None = None

    def intercept(self, name: str, call: Any, args: Any, kwargs: Any) -> Any:
        if self.dead is not None and name not in ("close", "dup"):
            for target in (*args[:1], *(value for key, value in kwargs.items() if key.endswith("dir_fd"))):
                if _path_of(target).is_relative_to(self.dead):
                    raise OSError(errno.EIO, os.strerror(errno.EIO))
        return call(*args, **kwargs)


def _path_of(target: object) -> Path:
    with suppress(OSError, TypeError):
        return Path(os.path.realpath(f"/proc/self/fd/{target}" if isinstance(target, int) else os.fsdecode(target)))
    return Path("/")


async def many_new_files(vol: Any) -> None:
    """Create many files. The first create on the dead disk may fail, because its outcome is unknown."""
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


@pytest.mark.slow
@pytest.mark.parametrize(("change", "names"), CHANGES.values(), ids=CHANGES.keys())
async def test_pool_survives_disk_failure_and_heals_it_on_return(tmp_path: Path, change, names) -> None:
    disk = DyingDisk()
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
        directory = "moved" if "moved" in names else "full"
        assert [await vol.read_text(f"/{directory}/{name}") for name in FILES] == FILES


async def test_empty_files_and_symlinks_keep_metadata_with_disk_offline(tmp_path: Path) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        for name in FILES:
            await (await vol.open(f"/empty-{name}", "xb")).close()
            await vol.symlink("target", f"/link-{name}")
        before = {name: await vol.stat(f"/{name}", follow_symlinks=False) for name in await vol.listdir("/")}
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(top := pool(tmp_path)) as vol:
        assert "b" in top.members.quarantined
        for name, old in before.items():
            now = await vol.stat(f"/{name}", follow_symlinks=False)
            assert (now.st_size, now.st_mtime) == (old.st_size, pytest.approx(old.st_mtime, abs=60))
        assert {await vol.readlink(f"/link-{name}") for name in FILES} == {"target"}
