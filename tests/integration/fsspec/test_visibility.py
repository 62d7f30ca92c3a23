"""What an fsspec reader sees while another process replaces a table."""

from contextlib import closing

import pytest

from tests.support.sharing.client_processes import write_mirror_spec
from volgraph.fsspec.filesystem import VolumeFileSystem


@pytest.fixture
def spec(tmp_path):
    return write_mirror_spec(tmp_path)


@pytest.fixture
def fs(spec):
    with closing(VolumeFileSystem(spec, skip_instance_cache=True)) as opened:
        yield opened


def test_glob_hides_removed_entries_unless_pattern_names_them(fs):
    own, removed = "/d/2026/.a.csv.dcf9057d5cca", "/d/.2025.0123456789ab.removed"
    fs.pipe({"/d/2026/a.csv": b"1", "/d/2026/.profile": b"2", own: b"3", f"{removed}/a.csv": b"4"})

    assert fs.glob("/d/2026/*") == list(fs.glob("/d/2026/*", detail=True)) == [own, "/d/2026/.profile", "/d/2026/a.csv"]
    assert fs.glob("/d/*/*.csv") == fs.glob("/d/**/*.csv") == ["/d/2026/a.csv"]
    assert fs.glob("/d/2026/.a*") == fs.glob(own) == [own]
    assert fs.glob(f"{removed}/*") == [f"{removed}/a.csv"]


def test_glob_removal_in_transaction_includes_its_own_writes(fs):
    fs.pipe("/d/old", b"1")
    with fs.transaction:
        fs.pipe("/d/new", b"2")
        fs.rm("/d/*")

    assert fs.ls("/d") == []


@pytest.mark.slow
@pytest.mark.parametrize("target", ["../a.csv", "/a.csv", "other"])
def test_transaction_writes_through_symlink(fs, target):
    fs.pipe("/a.csv", b"old")
    fs.mkdir("/links")
    fs.volume.symlink("../a.csv", "/links/other")
    fs.volume.symlink(target, "/links/newest.csv")
    with fs.transaction:
        fs.pipe("/links/newest.csv", b"new")

    assert fs.cat("/a.csv") == b"new"
    assert sorted(fs.volume.listdir("/links")) == ["newest.csv", "other"]
    assert fs.islink("/links/newest.csv")
