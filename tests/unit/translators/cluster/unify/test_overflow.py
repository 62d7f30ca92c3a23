"""A file that does not fit on its disk moves to one with free space."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.cluster.unify_bench import error_of
from tests.support.rules import blame_mirror
from volgraph.graph import Translator, fail
from volgraph.graph.admin import Checkable, find
from volgraph.translators import Memory, Unify

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

MIB = 1 << 20
DATA = os.urandom(3 * MIB)


class Slow(Translator):
    """Replies after a suspension, as a server does."""

    async def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        await anyio.lowlevel.checkpoint()
        return await super().relay(fop, *args, **kwargs)


def pool_of(small: Translator, large: Translator, **options: Any) -> Unify:
    """A pool that puts every new file on `small`."""
    options = options or {"scheduler": "nufa", "local": (small.name,)}
    return Unify("pool", [small, large], namespace=Memory("names"), **options)


@asynccontextmanager
async def two_disks(slow: bool = False, **options: Any) -> AsyncIterator[tuple[volgraph.Volume, Memory, Memory]]:
    a, b = Memory("a", size_limit=2 * MIB), Memory("b", size_limit=16 * MIB)
    pool = pool_of(Slow("slow-a", (a,)), Slow("slow-b", (b,))) if slow else pool_of(a, b, **options)
    async with volgraph.open(pool) as vol:
        yield vol, a, b
        assert await find(pool, Checkable).check(change=False) == []


def files_on(disk: Memory) -> list[str]:
    return sorted(path for path, entry in disk.store.image().items() if entry.kind == "file")


@pytest.mark.parametrize("slow", [False, True])
@pytest.mark.parametrize("mode", ["wb", "ab"])
async def test_file_outgrowing_disk_migrates_and_open_fds_follow(slow: bool, mode: str) -> None:
    async with two_disks(slow) as (vol, a, b):
        async with vol.open("/f", mode) as writer, vol.open("/f") as reader:
            for at in range(0, len(DATA), 300_000):
                await writer.write(DATA[at : at + 300_000])
            assert await reader.read() == DATA
        assert (files_on(a), files_on(b)) == ([], ["/f"])
        assert "/.volgraph-moving" not in b.store.image()


async def test_concurrent_writes_to_overflowing_files_all_succeed() -> None:
    async with two_disks(slow=True) as (vol, _, _):
        async with vol.open("/f", "wb") as f, vol.open("/g", "wb") as g, anyio.create_task_group() as group:
            for file in (f, g):
                for at in range(0, len(DATA), MIB // 4):
                    group.start_soon(file.pwrite, DATA[at : at + MIB // 4], at)
        assert [await vol.read_bytes(name) == DATA for name in ("/f", "/g")] == [True, True]


async def test_renamed_file_overflows_with_its_links_and_attributes() -> None:
    async with two_disks() as (vol, a, b):
        await vol.makedirs("/d/e")
        async with vol.open("/f", "wb", 0o640) as file:
            await vol.rename("/f", "/d/e/g")
            await vol.link("/d/e/g", "/h")
            await vol.setxattr("/h", "user.tag", b"1")
            await file.write(DATA)
        assert (files_on(a), files_on(b)) == ([], ["/d/e/g", "/h"])
        assert await vol.getxattr("/d/e/g", "user.tag") == b"1"
        assert (await vol.stat("/h")).st_mode & 0o777 == 0o640


@pytest.mark.parametrize("before", [b"", b"text"])
async def test_fallocate_moves_a_file_to_where_it_fits(before: bytes) -> None:
    async with two_disks() as (vol, _, b):
        async with vol.open("/f", "wb") as file:
            await file.write(before)
            await file.allocate(0, 8 * MIB)
        assert files_on(b) == ["/f"]
        assert await vol.read_bytes("/f") == before.ljust(8 * MIB, b"\0")


async def test_copy_in_skips_disk_that_is_too_small(tmp_path: Path) -> None:
    (tmp_path / "large").write_bytes(DATA)
    async with two_disks() as (vol, a, b):
        a.writev = lambda *args: pytest.fail("written to the small disk")
        await vol.copy_in(tmp_path / "large", "/f")
        assert files_on(b) == ["/f"]
        assert await vol.read_bytes("/f") == DATA


async def test_file_that_fits_nowhere_stays_and_gives_enospc() -> None:
    async with two_disks() as (vol, a, _), vol.open("/f", "wb") as file:
        await file.write(b"text")
        assert await error_of(file.allocate(0, 17 * MIB)) == errno.ENOSPC
        assert files_on(a) == ["/f"]


@pytest.mark.parametrize(
    "options",
    [{"scheduler": "switch", "cases": "*.jpg:a"}, {"scheduler": "rr", "read_only_subvolumes": ("b",)}],
    ids=["pattern", "read-only"],
)
async def test_overflow_obeys_scheduler_restrictions(options: dict[str, Any]) -> None:
    async with two_disks(**options) as (vol, _, b):
        assert await error_of(vol.write_bytes("/f.jpg", DATA)) == errno.ENOSPC
        assert files_on(b) == []


async def test_overflow_does_not_move_file_to_fewer_replicas() -> None:
    single = Memory("single")
    mirror = blame_mirror("mirror", [Memory(name, size_limit=2 * MIB) for name in "ab"])
    async with volgraph.open(pool_of(mirror, single)) as vol:
        assert await error_of(vol.write_bytes("/f", DATA)) == errno.ENOSPC
        assert files_on(single) == []


async def test_file_overflows_from_one_mirror_to_another() -> None:
    small, large = ([Memory(f"{size}{n}", size_limit=size * MIB) for n in "ab"] for size in (2, 16))
    async with volgraph.open(pool_of(blame_mirror("small", small), blame_mirror("large", large))) as vol:
        await vol.write_bytes("/f", DATA)
        assert await vol.read_bytes("/f") == DATA
        assert [files_on(disk) for disk in (*small, *large)] == [[], [], ["/f"], ["/f"]]


async def test_failed_overflow_keeps_file_and_is_not_retried_per_write() -> None:
    attempts = list[object]()

    def refuse(*args: object) -> None:
        attempts.append(args)
        raise fail(errno.EIO)

    async with two_disks() as (vol, a, b), vol.open("/f", "wb") as file:
        await file.write(DATA[:MIB])
        b.link = refuse
        for _ in range(3):
            assert await error_of(file.pwrite(DATA, MIB)) == errno.ENOSPC
        assert (len(attempts), files_on(a), files_on(b)) == (1, ["/f"], [])
        assert (await vol.read_bytes("/f"))[:MIB] == DATA[:MIB]
