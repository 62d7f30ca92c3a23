"""Commands, fsspec and a second process on a strict mirror of local bricks."""

import errno
import os
from contextlib import contextmanager

import fsspec
import pytest

import volgraph
from tests.support.commands import command
from tests.support.forked.process import forked_command
from tests.support.mirrors import mirror_volfile, recommended_lines
from volgraph.translators.cluster.afr.strict.copying import Copier

DATA = os.urandom(300_000)


@pytest.fixture
def spec(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        os.mkdir(name)
    options = *recommended_lines(), "self-heal-daemon off"
    (tmp_path / "m.vol").write_text(mirror_volfile(*(tmp_path / name for name in "abc"), options=options))
    with volgraph.open_sync("m.vol") as vol:
        vol.write_bytes("/f", b"old")
    return "m.vol"


@contextmanager
def offline(name):
    os.rename(name, "offline")
    yield
    os.rename("offline", name)


def succeeds(done):
    assert done.returncode == 0, done.stdout + done.stderr


def test_cp_reads_tree_from_another_majority(spec, tmp_path):
    os.makedirs("tree/sub")
    (tmp_path / "tree/sub/data").write_bytes(DATA)
    os.link("tree/sub/data", "tree/link")
    os.symlink("sub/data", "tree/symlink")
    with offline("a"):
        succeeds(command("cp", "-r", "tree", f"{spec}:/tree"))
    with offline("b"):
        succeeds(command("cp", "-r", f"{spec}:/tree", "back"))
    assert (tmp_path / "back/symlink").read_bytes() == DATA
    assert os.path.samefile("back/link", "back/sub/data")
    assert os.stat("back/link").st_mtime_ns == os.stat("tree/link").st_mtime_ns


def test_cp_from_one_replica_reports_partial_copy(spec, monkeypatch):
    async def interrupted(*args, **kwargs):
        raise OSError(errno.ENOTCONN, "interrupted")

    with offline("a"), volgraph.open_sync(spec) as vol:
        vol.write_bytes("/g", DATA)
    monkeypatch.setattr(Copier, "write_block", interrupted)
    assert command("heal", spec).returncode
    warned = [name for name in "fg" if command("cp", "--copy", "a", f"{spec}:/{name}", name).stderr]
    assert warned == ["g"]


def test_second_process_shares_degraded_bricks(spec, tmp_path):
    (tmp_path / "local").write_bytes(DATA)
    with offline("a"), volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/f") == b"old"
        succeeds(forked_command("cp", "local", f"{spec}:/f"))
        assert vol.read_bytes("/f") == DATA
    with volgraph.open_sync(spec):
        succeeds(forked_command("heal", spec))
        succeeds(forked_command("status", spec))
    assert (tmp_path / "a/f").read_bytes() == DATA


def test_fsspec_sees_changes_of_earlier_majorities(spec):
    @contextmanager
    def without(name):
        with offline(name):
            fs = fsspec.filesystem("volgraph", spec=spec, skip_instance_cache=True)
            yield fs
            fs.close()

    with without("a") as fs:
        fs.mkdir("/d")
        with fs.transaction, fs.open("/d/new", "wb") as file:
            file.write(DATA)
    with without("b") as fs:
        fs.mv("/d/new", "/f")
        fs.rm("/d", recursive=True)
    with without("c") as fs:
        assert [each["size"] for each in fs.ls("/", detail=True)] == [len(DATA)]
        assert fs.cat_file("/f") == DATA
