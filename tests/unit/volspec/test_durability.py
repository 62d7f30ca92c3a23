"""Syncs of local files, and of a saved spec."""

import errno
import os
import stat
import sys
from types import SimpleNamespace

import pytest

from volgraph.volspec import build, durability, load

SPEC = build([("a", "storage/memory", {}, [])])

needs_directory_syncs = pytest.mark.skipif(sys.platform == "win32", reason="Windows cannot sync a directory")


def on_macos(monkeypatch, fcntl):
    monkeypatch.setattr(durability, "sys", SimpleNamespace(platform="darwin"))
    module = SimpleNamespace(fcntl=fcntl, F_FULLFSYNC="full")
    monkeypatch.setitem(vars(durability), "fcntl", module)  # setattr would import the real one


def test_sync_on_macos_reports_a_failed_flush_of_the_drive(tmp_path, monkeypatch):
    errors = iter([errno.ENOTSUP, errno.EIO])

    def fcntl(fd, command):
        raise OSError(next(errors), command)

    on_macos(monkeypatch, fcntl)
    with open(tmp_path / "key", "wb") as file:
        durability.sync_file(file.fileno())
        with pytest.raises(OSError, match="full") as raised:
            durability.sync_file(file.fileno())
    assert raised.value.errno == errno.EIO


@needs_directory_syncs
def test_save_flushes_the_file_before_its_rename_and_the_directory_after(tmp_path, monkeypatch):
    path, flushes = tmp_path / "a.vol", []
    on_macos(monkeypatch, lambda fd, _: flushes.append((stat.S_IFMT(os.fstat(fd).st_mode), path.exists())))

    SPEC.save(path)

    assert flushes == [(stat.S_IFREG, False), (stat.S_IFDIR, True)]


@needs_directory_syncs
@pytest.mark.parametrize("unsupported", ["EINVAL", "ENOTSUP"])
def test_save_reports_a_failed_directory_sync_but_not_an_unsupported_one(tmp_path, monkeypatch, unsupported):
    errors = iter([getattr(errno, unsupported), errno.EIO])

    def fsync(fd):
        if stat.S_ISDIR(os.fstat(fd).st_mode):
            raise OSError(next(errors), "fsync")

    monkeypatch.setattr(durability, "fsync", fsync)
    SPEC.save(tmp_path / "a.vol")
    assert load(tmp_path / "a.vol") == SPEC

    with pytest.raises(OSError, match="fsync") as raised:
        SPEC.save(tmp_path / "a.vol")
    assert raised.value.errno == errno.EIO
