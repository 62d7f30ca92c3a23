"""Fixtures of the integration tier."""

import pytest

from tests.support.mirror_kinds import PAIR


@pytest.fixture
def mirror_kind():
    """The marks in `tests/support/mirror_kinds.py` override this."""
    return PAIR


@pytest.fixture
def mirror_directory(mirror_kind, tmp_path, monkeypatch):
    """The current directory, with bricks and their mirror `m.vol`, which needs `--set dir=DIRECTORY`."""
    mirror_kind.make_directories(tmp_path)
    (tmp_path / "m.vol").write_text(mirror_kind.disk_volfile("${dir}/"))
    monkeypatch.chdir(tmp_path)
    return tmp_path
