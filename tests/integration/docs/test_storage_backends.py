"""The bricks of docs/guide/storage-backends.md and examples/fsspec_brick.py work, alone and in a mirror."""

import runpy
import shutil
import sys
from itertools import count
from types import ModuleType

import pytest

import volgraph
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph import testing
from volgraph.translators import Afr, Posix

BRICK, _, _, TESTS = (text for _, text in code_blocks("docs/guide/storage-backends.md"))
FsspecBrick = runpy.run_path(str(ROOT / "examples/fsspec_brick.py"))["FsspecBrick"]


@pytest.mark.usefixtures("example_stages")
def test_sqlite_brick_passes_its_documented_test(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "sqlite_brick", ModuleType("sqlite_brick"))
    unsynced = BRICK.replace('db.execute("CREATE', 'db.execute("PRAGMA synchronous=OFF").execute("CREATE')  # for speed
    exec(unsynced, vars(sys.modules["sqlite_brick"]))
    names = {"__name__": "test_sqlite_brick"}
    exec(TESTS, names)

    names["test_brick"](tmp_path)


@pytest.mark.usefixtures("example_stages")
def test_fsspec_brick_passes_kit(tmp_path):
    numbers = count()

    testing.check_translator(brick=lambda: FsspecBrick("url", url=f"memory://{tmp_path}/{next(numbers)}"), examples=1)


def test_fsspec_brick_stores_plain_files_and_restores_lost_disk(tmp_path):
    disk, store = tmp_path / "disk", tmp_path / "my store"
    disk.mkdir()

    def mirror():
        bricks = [Posix("disk", directory=str(disk)), FsspecBrick("url", url=f"file://{store}/")]
        return volgraph.open_sync(Afr("mirror", bricks, quorum_type="none"))

    with mirror() as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/café [1]*.txt", b"kept")
        vol.write_bytes("/gone", b"gone")
    store.rename(tmp_path / "moved")
    store.write_text("no directory")
    with mirror() as vol:
        vol.rename("/d", "/e")
        vol.unlink("/gone")
    store.unlink()
    (tmp_path / "moved").rename(store)
    with mirror() as vol:
        assert vol.heal().clean
    assert {str(path.relative_to(store)): path.read_bytes() for path in store.glob("[!.]*/*")} == {
        "e/café [1]*.txt": b"kept"
    }
    assert not (store / "gone").exists()

    shutil.rmtree(disk)
    disk.mkdir()
    with mirror() as vol:
        assert vol.heal(accept="disk").clean
    assert (disk / "e/café [1]*.txt").read_bytes() == b"kept"
