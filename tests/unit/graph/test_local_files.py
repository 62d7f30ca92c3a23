"""Markers and privacy of a client's own files, on each system."""

import os

import pytest

from volgraph.graph import host
from volgraph.graph.runtime import local_files
from volgraph.graph.runtime.local_files import create_marker, read_marker, remove_marker


@pytest.mark.parametrize("contents", [b"", b"one\ntwo\x1a"])
def test_marker_counts_until_it_is_removed(tmp_path, contents):
    fd = create_marker(tmp_path / "a.marker", contents)
    assert [read_marker(tmp_path / "a.marker") for _ in range(2)] == [contents] * 2

    remove_marker(tmp_path / "a.marker", fd)
    assert os.listdir(tmp_path) == []


def test_marker_without_a_holder_is_removed_by_its_reader(tmp_path):
    os.close(create_marker(tmp_path / "a.marker", b"one"))

    assert (read_marker(tmp_path / "a.marker"), os.listdir(tmp_path)) == (None, [])


def test_unfinished_marker_does_not_count(tmp_path):
    with open(tmp_path / "a.marker", "wb", buffering=0) as file:
        file.write(b"on")
        assert read_marker(tmp_path / "a.marker") is None


def test_privacy_follows_the_mode_or_on_windows_the_profile(tmp_path, monkeypatch):
    inside, outside = tmp_path / "home/key", tmp_path / "home-key"
    monkeypatch.setenv("USERPROFILE", str(inside.parent))
    inside.parent.mkdir()
    for path, mode in (inside, 0o640), (outside, 0o600):
        path.touch()
        path.chmod(mode)

    private = [path for path in (inside, outside) if local_files.is_private(path, path.stat())]
    warned_of = [path for path in (inside, outside) if local_files.privacy_warning(path)]
    assert (private, warned_of) == (([inside], [outside]) if host.IS_WINDOWS else ([outside], []))
