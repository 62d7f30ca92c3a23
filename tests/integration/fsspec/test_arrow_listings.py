"""What pyarrow lists while another process replaces a table."""

from contextlib import closing

import pyarrow.fs as arrow
import pytest

from tests.support.mirror_kinds import DEFAULT, RECOMMENDED
from volgraph.fsspec.filesystem import VolumeFileSystem


@pytest.fixture
def fs(tmp_path, mirror_kind):
    mirror_kind.make_directories(tmp_path)
    with closing(VolumeFileSystem(mirror_kind.disk_volfile(f"{tmp_path}/"), skip_instance_cache=True)) as opened:
        yield opened


@pytest.mark.parametrize("is_replaced", [True, False], ids=["replaced", "removed"])
@pytest.mark.parametrize(("moment", "mirror_kind"), [("/t", DEFAULT), ("/t/c=1", RECOMMENDED)], ids=str)
def test_pyarrow_never_lists_part_of_concurrently_moved_table(fs, monkeypatch, moment, is_replaced):
    fs.pipe({"/t/c=0/old": b"", "/t/c=1/old": b"", "/new/c=2/new": b""})
    real = fs._list_directory

    async def moved_first(path, *how):
        if path == moment and await fs._exists("/new") and not await fs._exists("/old"):
            await fs._mv("/t", "/old")
            if is_replaced:
                await fs._mv("/new", "/t")
        return await real(path, *how)

    def files():
        found = arrow.PyFileSystem(arrow.FSSpecHandler(fs)).get_file_info(arrow.FileSelector("/t", recursive=True))
        return [each.path for each in found if each.is_file]

    monkeypatch.setattr(fs, "_list_directory", moved_first)
    if is_replaced:
        assert files() == ["/t/c=2/new"]
    else:
        with pytest.raises(FileNotFoundError):
            files()
