"""The users of a mount get the access that their groups give them, however many they have and wherever they run."""

import os
import stat
import subprocess
import tempfile
from pathlib import Path

import pytest

from tests.support.cases import soak
from tests.support.commands import command
from tests.support.gluster.mounts import VOLGRAPH, blame_volume, mounted, recommended_volume, served, shell
from tests.support.gluster.volfiles import volume
from volgraph.translators.storage import permissions as acl

USER, OWNER, TEAM, GUESTS, STRANGERS = 4001, 4002, 5298, 5299, 6000
GROUPS = range(5000, 5300)
MIRROR = blame_volume("mirror", "ab")
RECOMMENDED = recommended_volume({"self-heal-daemon": "off"})
SHARDED = MIRROR + volume("shard", "features/shard", {"shard-block-size": "4MB"}, "mirror")
STACKS = {"blame": ("ab", MIRROR), "recommended": ("abc", RECOMMENDED), "sharded": ("ab", SHARDED)}
UNSHARE = ("unshare", "--pid", "--fork", "--kill-child")


@pytest.fixture(
    scope="module",
    params=[
        "blame",
        "recommended namespace",
        *map(soak, ("recommended", "blame namespace", "sharded", "sharded namespace")),
    ],
)
def mount(request):
    """A mount of servers. With `namespace`, it cannot see the processes of the tests."""
    stack, *namespace = request.param.split()
    if namespace and subprocess.run([*UNSHARE, "true"], capture_output=True).returncode:
        pytest.skip("NOT RUN: a mount in a PID namespace")
    names, top = STACKS[stack]
    program = (*UNSHARE, *VOLGRAPH) if namespace else VOLGRAPH
    with tempfile.TemporaryDirectory() as base, served(Path(base), names) as clients:
        os.chmod(base, 0o755)
        with mounted(Path(base), "--allow-other", "--cache", "600", spec=clients + top, program=program) as running:
            yield running
            subprocess.run(["umount", running.path], check=True)  # unshare does not pass signals on


def owned(path, group, mode):
    os.chown(path, OWNER, group)
    path.chmod(mode)
    return path


@pytest.fixture
def team(mount):
    return owned(Path(tempfile.mkdtemp(dir=mount.path)), TEAM, 0o2770)


def errors(script, directory, groups=GROUPS):
    done = shell(f"set -e; cd $1; {script}", directory, user=USER, groups=groups)
    assert bool(done.returncode) == bool(done.stderr)
    return done.stderr


def share_with(path, group):
    entries = (acl.USER_OBJ, 7), (acl.GROUP_OBJ, 0), (acl.GROUP, 7, group), (acl.MASK, 7), (acl.OTHER, 0)
    os.setxattr(path, acl.ACCESS, acl.packed([acl.AclEntry(*entry) for entry in entries]))


def test_member_works_in_a_group_directory_and_owns_its_files(team):
    script = "echo x > f; mkdir d; ln -s f s; mkfifo p; ln f h; mv h d/h; ls -lR; rm d/h; mkdir e; mv e d; rmdir d/e"
    assert errors(script, team) == ""
    assert {(each.lstat().st_uid, each.lstat().st_gid) for each in team.iterdir()} == {(USER, TEAM)}


def test_member_reads_and_changes_a_file_of_the_group(team):
    (team / "f").write_bytes(b"x" * 5_000_000)
    os.setxattr(owned(team / "f", GUESTS, 0o660), "user.tag", b"1")
    script = "echo y >> f; tail -c 3 f | grep xy; touch f; getfattr -d f | grep user.tag; setfattr -x user.tag f; : > f"
    assert errors(script, team) == ""


def test_member_sets_the_group_and_the_set_gid_bit(team):
    assert errors(f"touch f; chgrp {GUESTS} f; chmod 2755 f", team) == ""
    assert ((team / "f").stat().st_gid, stat.S_IMODE((team / "f").stat().st_mode)) == (GUESTS, 0o2755)
    assert "not permitted" in errors(f"chgrp {STRANGERS} f", team)


def test_move_needs_the_groups_of_three_directories_and_of_an_acl(team):
    for name in ("moved", "target"):
        (team / name).mkdir()
        owned(team / name, GROUPS[-3], 0o770)
    share_with(team / "target", GUESTS)
    assert errors("mv moved target/", team) == ""


def test_non_member_is_refused_right_after_a_member(team):
    team.chmod(0o775)
    assert errors("touch f", team) == ""
    assert "Permission denied" in errors("touch g", team, GROUPS[:200])


@pytest.mark.parametrize("change", ["mode", "group", "acl"])
def test_stale_attributes_in_the_kernel_grant_nothing(mount, team, change):
    (team / "f").write_text("secret")
    file = owned(team / "f", *((TEAM, 0o660) if change == "group" else (STRANGERS, 0o666)))
    if change == "acl":
        share_with(file, GUESTS)
    assert errors("cat f; cat f", team) == ""
    for copy in mount.workdir.glob(f"?/{team.name}/f"):  # out of band, so that no invalidation arrives
        if change == "acl":
            share_with(copy, STRANGERS)
        else:
            owned(copy, STRANGERS, 0o660)
    assert "Permission denied" in errors("exec 3>> f", team)


def test_first_access_succeeds_although_it_invalidates_the_root(public_path):
    """The root's attributes need a recovery, which is reported as a change before they are returned."""
    with served(public_path, "abc") as clients:
        spec = public_path / "setup.vol"
        spec.write_text(clients + RECOMMENDED)
        command("mkdir", f"{spec}:/first").check_returncode()
        spec.write_text(clients.replace("remote-subvolume c", "remote-subvolume absent") + RECOMMENDED)
        command("mkdir", f"{spec}:/second").check_returncode()
        without_a = clients.replace("remote-subvolume a", "remote-subvolume absent")
        with mounted(public_path, "--allow-other", spec=without_a + RECOMMENDED) as mount:
            assert errors("true", mount.path / "second") == ""
