"""Reloading a mount while an application has a file open and locked."""

import fcntl
import os
import tempfile
from functools import partial

import pytest

from tests.support.cases import nightly_except
from tests.support.gluster.mounts import require_fuse
from tests.support.reloading import (
    BYPASS,
    RECIPES,
    Writer,
    edit,
    exec_reload,
    follow_recipe,
    service,
    write_photos_spec,
)
from tests.support.waiting import wait_until
from volgraph.cli.main import main

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.fixture
def spec(tmp_path, monkeypatch):
    require_fuse()
    monkeypatch.chdir(tmp_path)
    (tmp_path / "mount").mkdir()
    return write_photos_spec(tmp_path)


@pytest.mark.parametrize("title", nightly_except(RECIPES, ci=["Replace a replica", "Change an option"]))
def test_reload_recipes_keep_open_file_and_lock_on_mount(title, spec, tmp_path, capfd):
    with service("mount", "photos.vol", "mount", cwd=tmp_path):
        with open("mount/log", "ab", buffering=0) as log, Writer(partial(os.write, log.fileno())) as writer:
            fcntl.flock(log, fcntl.LOCK_EX)
            follow_recipe(title, tmp_path, writer, capfd, "mount")
            with open("mount/log", "ab") as other, pytest.raises(BlockingIOError):
                fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        wait_until(lambda: main(["status", "--check", "mount"]) == 0)
    for disk in RECIPES[title]:
        assert (tmp_path / disk / "photos/log").read_bytes() == writer.data


def test_reloading_attached_mount_reloads_its_keeper(spec, tmp_path, capfd):
    with service("keep", "photos.vol", cwd=tmp_path), service("mount", "photos.vol", "mount", cwd=tmp_path):
        with open("mount/log", "ab", buffering=0) as log, Writer(partial(os.write, log.fileno())) as writer:
            follow_recipe("Add a replica", tmp_path, writer, capfd, "mount")
        assert main(["ls", "photos.vol"]) == 0  # the keeper has this spec
    assert (tmp_path / "c/photos/log").read_bytes() == writer.data


def test_heal_and_eject_accept_mount_point_despite_broken_spec(spec, tmp_path):
    with service("mount", "photos.vol", "mount", cwd=tmp_path):
        spec.write_text("volume")
        assert main(["eject", "mount", "b"]) == 0
        (tmp_path / "mount/file").write_bytes(b"new")
        assert main(["eject", "--undo", "mount", "b"]) == 0
        assert main(["heal", "mount"]) == 0
    assert (tmp_path / "b/photos/file").read_bytes() == b"new"


def test_reload_preserves_listing_and_unlinked_open_file(spec, tmp_path):
    names = [f"{number:0200}" for number in range(300)]
    reload = partial(exec_reload, "mount/volgraph-mount@.service", {"/srv/%i": "mount"})
    with service("mount", "photos.vol", "mount", cwd=tmp_path):
        for name in names:
            (tmp_path / "mount" / name).touch()
        unlinked, path = tempfile.mkstemp(dir="mount")
        inode = os.stat(path).st_ino
        os.write(unlinked, b"one")
        os.unlink(path)
        with os.scandir("mount") as listing:
            seen = [next(listing).name]
            edit(spec, "subvolumes a b", "subvolumes b a")
            assert reload() == 0
            seen += [entry.name for entry in listing]
        os.write(unlinked, b"two")
        os.fsync(unlinked)
        os.posix_fadvise(unlinked, 0, 0, os.POSIX_FADV_DONTNEED)
        assert (os.pread(unlinked, 9, 0), os.fstat(unlinked).st_ino) == (b"onetwo", inode)
        os.close(unlinked)
        assert sorted(seen) == names
        spec.write_text(spec.read_text() + BYPASS)
        assert reload() == 1


def test_off_site_key_inside_the_mount_does_not_deadlock(spec, tmp_path):
    follow = """
        volume far
          type storage/posix
          option directory c
        end-volume
        volume offsite
          type features/follow
          option target far
          option key-file mount/key
          subvolumes mirror
        end-volume
    """
    with service("mount", "photos.vol", "mount", cwd=tmp_path):
        assert main(["keygen", "mount/key"]) == 0
        spec.write_text(spec.read_text() + follow)
        assert main(["reload", "mount"]) == 0
        assert main(["heal", "mount"]) == 0


def test_reload_refuses_brick_inside_its_own_mount(spec, tmp_path):
    with service("mount", "photos.vol", "mount", cwd=tmp_path):
        (tmp_path / "mount/brick").mkdir()
        edit(spec, "b/photos", "mount/brick")
        assert main(["reload", "mount"]) == 1
        assert os.listdir("mount") == ["brick"]
