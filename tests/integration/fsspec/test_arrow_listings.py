"""What pyarrow and `find` list while another process replaces a table."""

from contextlib import closing

import pyarrow.fs as arrow
import pytest

from tests.support.mirror_kinds import PAIR, RECOMMENDED
from volgraph.fsspec.filesystem import VolumeFileSystem


@pytest.fixture
def fs(tmp_path, mirror_kind):
    mirror_kind.make_directories(tmp_path)
    with closing(VolumeFileSystem(mirror_kind.disk_volfile(f"{tmp_path}/"), skip_instance_cache=True)) as opened:
        yield opened


def move_table_while_listed(fs, monkeypatch, moment, is_replaced):
    fs.pipe({"/t/c=0/old": b"", "/t/c=1/old": b"", "/new/c=2/new": b""})
    real = fs._list_directory

    async def moved_first(path, *how):
        if path == moment and await fs._exists("/new") and not await fs._exists("/old"):
            await fs._mv("/t", "/old")
            if is_replaced:
                await fs._mv("/new", "/t")
        return await real(path, *how)

    monkeypatch.setattr(fs, "_list_directory", moved_first)


@pytest.mark.parametrize("is_replaced", [True, False], ids=["replaced", "removed"])
@pytest.mark.parametrize(("moment", "mirror_kind"), [("/t", PAIR), ("/t/c=1", RECOMMENDED)], ids=str)
def test_pyarrow_never_lists_part_of_concurrently_moved_table(fs, monkeypatch, moment, is_replaced):
    def files():
        found = arrow.PyFileSystem(arrow.FSSpecHandler(fs)).get_file_info(arrow.FileSelector("/t", recursive=True))
        return [each.path for each in found if each.is_file]

    move_table_while_listed(fs, monkeypatch, moment, is_replaced)
    if is_replaced:
        assert files() == ["/t/c=2/new"]
    else:
        with pytest.raises(FileNotFoundError):
            files()


@pytest.mark.parametrize("mirror_kind", [RECOMMENDED], ids=str)
def test_pyarrow_gets_error_if_table_is_moved_just_before_its_listing(fs, monkeypatch):
    fs.pipe("/t/c=0/old", b"")

    def moved_afterwards(path):
        monkeypatch.undo()
        is_directory = fs.isdir(path)
        fs.mv("/t", "/old")
        return is_directory

    monkeypatch.setattr(fs, "isdir", moved_afterwards)
    with pytest.raises(FileNotFoundError):
        arrow.PyFileSystem(arrow.FSSpecHandler(fs)).get_file_info(arrow.FileSelector("/t", recursive=True))


@pytest.mark.parametrize("is_replaced", [True, False], ids=["replaced", "removed"])
@pytest.mark.parametrize("mirror_kind", [RECOMMENDED], ids=str)
def test_find_never_lists_part_of_concurrently_moved_directory(fs, monkeypatch, is_replaced):
    move_table_while_listed(fs, monkeypatch, "/t/c=1", is_replaced)
    assert fs.find("/t") == (["/t/c=2/new"] if is_replaced else [])


@pytest.mark.parametrize("mirror_kind", [RECOMMENDED], ids=str)
def test_missing_directory_is_empty_for_find_and_glob(fs):
    assert fs.find("/none") == fs.find("/none", withdirs=True) == fs.glob("/none/**") == []
    assert fs.find("/none", detail=True) == {}
