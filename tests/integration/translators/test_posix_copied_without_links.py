"""Bricks that were copied without hard links get them back, or do not start."""

import errno
import os
import shutil
from pathlib import Path

import pytest

import volgraph
from tests.support.storage.bricks import in_both_modes
from volgraph.graph.runtime.syscalls import Disk
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix

pytestmark = in_both_modes

FILES = {"/monday/report": "report", "/tuesday/report": "report", "/log": "new", "/log.1": "old", "/put": "put"}


def mirror(top, mode):
    for name in "abc":
        (top / name).mkdir(parents=True, exist_ok=True)
    return volgraph.open_sync(Afr("m", [Posix(name, directory=str(top / name), metadata=mode) for name in "abc"]))


def copy_without_links(old, new):
    shutil.copytree(old, new, symlinks=True)  # as `rsync -aAX`


@pytest.fixture(params=["current", "earlier release"])
def old(tmp_path, mode, request):
    with mirror(tmp_path / "old", mode) as vol:
        vol.mkdir("/monday")
        vol.mkdir("/tuesday")
        vol.write_text("/monday/report", "report")
        vol.link("/monday/report", "/tuesday/report")
        vol.symlink("report", "/monday/latest")
        vol.link("/monday/latest", "/tuesday/latest")
        vol.write_text("/log", "old")
        vol.rename("/log", "/log.1")
        write_in_place(vol, "/log", b"new")
        vol.put("/put", b"put")
    for canary in tmp_path.glob("old/*/.glusterfs/volgraph.linked.*") if request.param != "current" else ():
        canary.unlink()
    return tmp_path / "old"


def assert_is_whole(top, mode):
    with mirror(top, mode) as vol:
        assert {path: vol.read_text(path) for path in FILES} == FILES
        assert vol.readlink("/monday/latest") == vol.readlink("/tuesday/latest") == "report"
        assert vol.stat("/monday/report").st_nlink == 2
        assert vol.heal(verify=True).clean
    for name in "abc":
        assert os.path.samefile(top / name / "monday/report", top / name / "tuesday/report")
        assert not list((top / name).glob(".glusterfs/volgraph.set-aside/*"))


def test_every_name_survives_and_is_linked_again(old, tmp_path, mode):
    copy_without_links(old, tmp_path / "new")
    assert_is_whole(tmp_path / "new", mode)
    assert (tmp_path / "new/a/tuesday").stat().st_mtime_ns == (old / "a/tuesday").stat().st_mtime_ns


@pytest.mark.parametrize("renames", range(4))
def test_interrupted_repair_is_resumed(old, tmp_path, mode, renames, monkeypatch):
    copy_without_links(old, tmp_path / "new")
    budget = iter(range(renames))

    def rename(*args, **more):
        if next(budget, None) is None:
            raise OSError(errno.EIO, "interrupted")
        os.rename(*args, **more)

    with monkeypatch.context() as patch, pytest.raises(OSError, match="interrupted"):
        patch.setattr(Disk, "rename", staticmethod(rename))
        with volgraph.open_sync(Posix("a", directory=str(tmp_path / "new/a"))):
            pass
    assert_is_whole(tmp_path / "new", mode)


def test_uncertain_names_are_left_alone_and_the_brick_does_not_start(tmp_path, mode):
    (tmp_path / "old").mkdir()
    with volgraph.open_sync(Posix("a", directory=str(tmp_path / "old"), metadata=mode)) as vol:
        for name in ("/one", "/twin"):
            write_in_place(vol, name, b"equal")
            vol.utime(name, (1, 1))
        vol.link("/one", "/second")  # not the first of its group
    copy_without_links(tmp_path / "old", new := tmp_path / "new")
    if mode == "xattr":
        Path(new, "second").write_text("other")
    for _ in range(2):
        with pytest.raises(OSError, match="-H") as caught, volgraph.open_sync(Posix("a", directory=str(new))):
            pass
        assert caught.value.errno == errno.EUCLEAN
        assert "/second " in str(caught.value)
        assert {(new / name).stat().st_nlink for name in ("one", "twin", "second")} == {1}
