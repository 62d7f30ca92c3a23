"""`-o nocto` under a real kernel. Notifications are ignored where a test needs them lost."""

import errno
import fcntl
import os
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.gluster.mounts import (
    abort,
    blame_volume,
    errno_of,
    mounted,
    recommended_volume,
    require_fuse,
    served,
)
from tests.support.reloading import edit, write_photos_spec
from tests.support.waiting import wait_until
from volgraph.fuse import nocto
from volgraph.fuse.mount import Invalidator

pytestmark = pytest.mark.usefixtures("on_tmpfs")

MIRRORS = {"blame": ("ab", blame_volume("mirror", "ab")), "recommended": ("abc", recommended_volume())}


@pytest.fixture(scope="module", params=["blame", "recommended"])
def spec(request, tmp_path_factory):
    require_fuse()
    workdir = tmp_path_factory.mktemp("nocto")
    names, mirror = MIRRORS[request.param]
    with served(workdir, names) as clients:
        (workdir / "client.vol").write_text(clients + mirror)
        yield workdir / "client.vol"


@pytest.fixture
def unnotified(spec, tmp_path, monkeypatch):
    """Yield one directory with a cached file `f`, as two mounts see it. The first has `nocto`."""
    monkeypatch.setattr(Invalidator, "_heard", lambda *_: None)
    monkeypatch.setattr(nocto, "DEFER_SECONDS", 3600)
    with ExitStack() as stack:
        for name, options in {"ours": {"cache": 600, "nocto": True}, "theirs": {"cache": 0}}.items():
            (tmp_path / name).mkdir()
            stack.callback(abort, tmp_path / name)
            stack.enter_context(stack.enter_context(volgraph.open_sync(spec)).mounted(tmp_path / name, **options))
        ours, theirs = (tmp_path / name / tmp_path.name for name in ("ours", "theirs"))
        theirs.mkdir()
        (theirs / "f").write_bytes(b"old")
        assert (ours / "f").read_bytes() == b"old"
        yield ours, theirs


def read_uncached(file):
    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    return os.pread(file.fileno(), 9, 0)


def replace(path, data):
    path.with_name("new").write_bytes(data)
    path.with_name("new").replace(path)


def test_lock_refreshes_absent_names_and_listings(unnotified):
    ours, theirs = unnotified
    os.utime(theirs, (1, 1))
    for _ in range(2):  # the second makes the kernel fetch the mtime
        os.listdir(ours)
    assert ((ours / "g").exists(), os.listdir(ours)) == (False, ["f"])
    (theirs / "g").touch()
    os.utime(theirs, (1, 1))  # a new mtime would also refresh them
    assert ((ours / "g").exists(), os.listdir(ours)) == (False, ["f"])
    with (ours / "f").open() as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        assert ((ours / "g").exists(), sorted(os.listdir(ours))) == (True, ["f", "g"])


def test_changes_find_names_that_are_cached_as_absent(unnotified):
    ours, theirs = unnotified

    def hidden(name):
        assert not (ours / name).exists()
        (theirs / name).write_bytes(b"theirs")
        return ours / name

    assert errno_of(os.open, hidden("exclusive"), os.O_CREAT | os.O_EXCL) == errno.EEXIST
    assert (ours / "exclusive").read_bytes() == b"theirs"
    with hidden("log").open("ab") as file:
        file.write(b", ours")
    assert (theirs / "log").read_bytes() == b"theirs, ours"
    (ours / "f").replace(hidden("target"))
    assert (theirs / "target").read_bytes() == b"old"


@pytest.mark.parametrize("spec", ["blame"], indirect=True)
def test_create_finds_out_of_band_file_that_is_cached_as_absent(unnotified, spec):
    ours, _ = unnotified
    assert not (ours / "g").exists()
    (spec.parent / "a" / ours.name / "g").write_bytes(b"only copy")
    assert errno_of(os.open, ours / "g", os.O_CREAT | os.O_EXCL) == errno.EEXIST
    assert (ours / "g").read_bytes() == b"only copy"


def test_deferred_open_survives_own_replacement_but_not_anothers(unnotified):
    ours, theirs = unnotified
    with (ours / "f").open("rb") as file:
        replace(ours / "f", b"new")
        assert read_uncached(file) == b"old"
    assert (ours / "f").read_bytes() == b"new"
    with (ours / "f").open("rb") as file:
        replace(theirs / "f", b"bad")
        assert errno_of(read_uncached, file) == errno.ESTALE


def test_command_line_mount_follows_invalidations(spec, tmp_path):
    with mounted(tmp_path, "-o", "nocto,cache=600", spec=spec.read_text()) as mount, volgraph.open_sync(spec) as other:
        assert not (mount.path / "late").exists()
        assert "late" not in os.listdir(mount.path)
        other.write_bytes("/late", b"")
        wait_until((mount.path / "late").exists, "the name to appear")
        assert "late" in os.listdir(mount.path)


def test_deferred_open_survives_reload(tmp_path, monkeypatch):
    require_fuse()
    monkeypatch.setattr(nocto, "DEFER_SECONDS", 3600)
    monkeypatch.chdir(tmp_path)
    spec, directory = write_photos_spec(tmp_path), tmp_path / "mount"
    directory.mkdir()
    with volgraph.open_sync(spec, reloadable=True) as vol, vol.mounted(directory, cache=600, nocto=True):
        (directory / "f").write_bytes(b"old")
        assert (directory / "f").read_bytes() == b"old"
        with (directory / "f").open("rb") as file:
            edit(spec, "subvolumes a b", "subvolumes b a")
            vol.reconfigure(spec)
            assert read_uncached(file) == b"old"


@pytest.mark.parametrize("refresh", ["lock", "create", "rename"])
def test_directory_attributes_outlast_listings_but_not_changes(unnotified, refresh):
    ours, theirs = unnotified
    for _ in range(3):
        os.listdir(ours)
    before = ours.stat()
    theirs.chmod(0o711)
    os.listdir(ours)
    assert ours.stat().st_mode == before.st_mode
    if refresh == "lock":
        with (ours / "f").open() as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        os.listdir(ours)
    elif refresh == "create":
        (ours / "g").touch()
    else:
        ours = ours.rename(f"{ours}-renamed")
    assert ours.stat().st_mode & 0o777 == 0o711
    assert ours.stat().st_ctime_ns > before.st_ctime_ns
