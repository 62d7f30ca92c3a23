"""The sidecar's database: which layouts are opened, and the errors for all others."""

import errno
import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from tests.support.storage.bricks import fails, running
from volgraph.translators.storage.posix.disk.sidecar import FILE_NAME, FORMAT

pytestmark = pytest.mark.anyio


@contextmanager
def database(brick: Path) -> Iterator[sqlite3.Connection]:
    with closing(sqlite3.connect(brick / ".glusterfs" / "volgraph.sidecar", isolation_level=None)) as opened:
        yield opened


async def test_new_sidecar_records_its_format_version(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar"):
        pass
    with database(tmp_path) as opened:
        assert opened.execute("PRAGMA user_version").fetchone() == (FORMAT,)


async def test_sidecar_of_later_format_is_refused_with_hint(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar"):
        pass
    with database(tmp_path) as opened:
        opened.execute(f"PRAGMA user_version = {FORMAT + 1}")
    with pytest.raises(OSError, match="open the brick with the version that created it") as caught:
        async with running(tmp_path, "sidecar"):
            pass
    assert caught.value.errno == errno.EINVAL
    assert str(tmp_path) in str(caught.value)


@pytest.mark.parametrize("table", ["objects", "xattrs", "lent"])
async def test_sidecar_missing_a_table_is_refused_with_hint(tmp_path: Path, table: str) -> None:
    async with running(tmp_path, "sidecar"):
        pass
    with database(tmp_path) as opened:
        opened.execute(f"DROP TABLE {table}")
    with pytest.raises(OSError, match=f"damaged .it has no table {table}.*\\nhint: restore it from a backup") as caught:
        async with running(tmp_path, "sidecar"):
            pass
    assert caught.value.errno == errno.EUCLEAN
    assert str(tmp_path) in str(caught.value)


async def test_garbage_sidecar_file_is_refused_with_hint(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar"):
        pass
    (tmp_path / ".glusterfs" / FILE_NAME).write_bytes(b"garbage" * 1000)
    with pytest.raises(OSError, match=r"damaged .+\nhint: restore it from a backup") as caught:
        async with running(tmp_path, "sidecar"):
            pass
    assert caught.value.errno == errno.EUCLEAN


async def test_sidecar_with_unknown_schema_is_refused_and_left_unchanged(tmp_path: Path) -> None:
    async with running(tmp_path, "sidecar"):
        pass
    with database(tmp_path) as opened:
        opened.executescript("PRAGMA user_version = 0; DROP TABLE objects; CREATE TABLE objects (other);")
    with fails(errno.EINVAL):
        async with running(tmp_path, "sidecar"):
            pass
    with database(tmp_path) as opened:
        assert [row[1] for row in opened.execute("PRAGMA table_info(objects)")] == ["other"]
