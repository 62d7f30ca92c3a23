"""Disks that are unmounted, mounted late, or mounted inside a member, on real file systems."""

import os
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command, run_printed
from tests.support.gluster.volfiles import volume
from tests.support.init import files_in, fill, refused, succeeds
from tests.support.storage.file_systems import file_system, mounted
from tests.support.waiting import wait_until

pytestmark = [pytest.mark.skipif(os.geteuid() != 0, reason="mounting needs root"), pytest.mark.usefixtures("on_tmpfs")]

KINDS = {"a": "ext4", "b": "xfs", "c": "btrfs"}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@contextmanager
def disks(names, is_new=False):
    with ExitStack() as stack:
        for name in names:
            stack.enter_context(
                file_system(name, KINDS[name]) if is_new else mounted(name, "-o", "loop", f"{name}.img")
            )
        yield


def write_pool(names):
    os.mkdir("names")
    bricks = [
        volume(name, "storage/posix", {"directory": name, "health-check-interval": "0"}) for name in [*names, "names"]
    ]
    Path("m.vol").write_text("".join(bricks) + volume("pool", "cluster/unify", {"namespace": "names"}, *names))


def test_unmounted_disks_are_not_an_empty_mirror():
    Path("f").write_text("data")
    with disks("abc", is_new=True):
        succeeds("init", "m.vol", *"abc")
        succeeds("cp", "f", "m.vol:/")
    assert [command(*words).returncode for words in (("cp", "f", "m.vol:/new"), ("status", "m.vol"))] == [1, 1]
    assert [os.listdir(name) for name in "abc"] == [[], [], []]
    with disks("ac"), disks("b", is_new=True):
        succeeds("accept", "m.vol", "b")
        succeeds("status", "--check", "m.vol")
        assert files_in("b") == {"f": "data"}


@pytest.mark.parametrize("author", ["init", "operator"])
def test_pool_uses_disks_that_are_mounted_late(author):
    os.mkdir("early")
    with disks("abc", is_new=True):
        for name in "abc":
            fill(name, {f"on-{name}": name})
        if author == "init":
            succeeds("init", "--pool", "m.vol", "early", *"abc")
        else:
            write_pool(["early", *"abc"])
            succeeds("adopt", "m.vol")
    with ExitStack() as late, volgraph.open_sync("m.vol") as vol:
        vol.put("/meanwhile", b"")
        late.enter_context(disks("abc"))
        wait_until(lambda: vol.health().verdict == "healthy")
        assert [vol.read_text(f"/on-{name}") for name in "abc"] == [*"abc"]
    assert [(os.listdir(name), os.listxattr(name)) for name in "abc"] == [([], [])] * 3


def test_spec_on_a_read_only_file_system_is_recorded_in_the_state_directory(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    fill("etc", {"m.vol": volume("a", "storage/posix", {"directory": os.path.abspath("a")})})
    with mounted("etc", "--bind", "-o", "ro", "etc"):
        with disks("a", is_new=True):
            succeeds("mkdir", "etc/m.vol:/d")
        assert (command("ls", "etc/m.vol:/").returncode, os.listdir("a")) == (1, [])
        assert len(os.listdir("state/volgraph/specs")) == 1
        run_printed("volgraph init --new-disk etc/m.vol a")
        assert succeeds("ls", "etc/m.vol:/") == ""


# --- mounts inside a member -------------------------------------------------------------------------------------------


@pytest.mark.parametrize("flags", [[], ["--pool"]], ids=["mirror", "pool"])
def test_init_refuses_nested_mounts_and_names_them(flags):
    os.makedirs("member/deep")
    os.mkdir("elsewhere")
    with mounted("member/deep/my videos", "-t", "tmpfs", "tmpfs"), mounted("member/bound", "--bind", "elsewhere"):
        message = refused(*flags, "m.vol", "member", "other")
    assert all(os.path.abspath(path) in message for path in ("member/deep/my videos", "member/bound"))
    succeeds("init", *flags, "m.vol", "member", "other")


@pytest.mark.skipif(not shutil.which("btrfs"), reason="needs btrfs")
def test_init_refuses_a_subvolume_inside_a_member_but_not_as_one():
    with disks("c", is_new=True):
        subprocess.run(["btrfs", "-q", "subvolume", "create", "c/home"], check=True)
        done = command("init", "m.vol", "c", "other")
        assert (done.returncode, os.path.abspath("c/home") in done.stderr, os.listdir("c")) == (1, True, ["home"])
        succeeds("init", "m.vol", "c/home", "other")


def test_resume_refuses_a_nested_mount_on_a_server():
    succeeds("init", "m.vol", "near", f"srv.invalid:{os.path.abspath('far')}")
    with mounted("far/videos", "-t", "tmpfs", "tmpfs"):
        assert os.path.abspath("far/videos") in refused("--resume", "m.srv.vol")


def test_pool_whose_only_content_is_a_nested_mount_opens():
    with mounted("disk/videos", "-t", "tmpfs", "tmpfs"):
        write_pool(["disk"])
        succeeds("mkdir", "m.vol:/d")
        assert succeeds("ls", "m.vol:/").split() == ["d"]
