"""Mount flags given with `-o` take effect."""

import errno
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.gluster.mounts import MIRROR, RECOMMENDED, UNIFY, Mounted, errno_of, mounted, open_to_all, shell
from tests.support.gluster.volfiles import volume

pytestmark = pytest.mark.usefixtures("on_tmpfs")


def test_repeated_mount_options_accumulate(tmp_path: Path) -> None:
    with mounted(open_to_all(tmp_path), "-o", "ro", "-o", "allow_other") as mount:
        assert errno_of(os.mkdir, mount.path / "d") == errno.EROFS
        assert shell("ls $1", mount.path, user=65534).returncode == 0


def test_noexec_and_nosymfollow_are_enforced(tmp_path: Path) -> None:
    with mounted(tmp_path, "-o", "noexec,nosymfollow", spec=RECOMMENDED) as mount:
        shutil.copy("/bin/true", mount.path / "program")
        (mount.path / "link").symlink_to("program")
        assert errno_of(subprocess.run, [mount.path / "program"]) == errno.EACCES
        assert errno_of(os.stat, mount.path / "link") == errno.ELOOP


def traced(spec: str, top: str) -> str:
    return spec + volume("trace", "debug/trace", {"log-level": "warning", "include-ops": "fsync,fsyncdir"}, top)


def syncs(mount: Mounted, script: str) -> set[str]:
    """Run a script in the mount as an ordinary user. Return the sync fops that completed before it exited."""
    before = len(mount.log)
    done = shell(f"cd $1 && {script}", mount.path, user=65534)
    assert (done.returncode, done.stderr) == (0, ""), script
    return set(re.findall(r"trace: (\w+)\(", mount.log[before:]))


ENTRY_CHANGES = (": > f", "mkdir -m 300 d", "ln f d/g", "mv d/g h", "mv -n h i", "rm i", "ln -s f s", "mkfifo p")
FILE_CHANGES = ("echo x >> f", "truncate -s 9 f", "chmod 600 f", "cp f copy")


TRACED = {
    "pair": traced(MIRROR, "mirror"),
    "recommended": traced(RECOMMENDED, "mirror"),
    "unify": traced(UNIFY, "all"),
}


@pytest.mark.parametrize(("stack", "option"), [("pair", "async"), ("recommended", "dirsync"), ("unify", "sync")])
def test_sync_and_dirsync_options_sync_changes_before_returning(tmp_path: Path, stack: str, option: str) -> None:
    with mounted(open_to_all(tmp_path), "-o", f"allow_other,{option}", spec=TRACED[stack]) as mount:
        mount.path.chmod(0o777)
        for script in (*ENTRY_CHANGES, "rmdir d"):
            assert ("fsyncdir" in syncs(mount, script)) == (option != "async"), script
        for script in FILE_CHANGES:
            assert ("fsync" in syncs(mount, script)) == (option == "sync"), script
        assert syncs(mount, "touch -h s p") == set()
        with (mount.path / "f").open("r+b") as file:  # fallocate(1) would call fsync itself
            before = mount.log.count("fsync(")
            os.posix_fallocate(file.fileno(), 0, 9000)
            assert (mount.log.count("fsync(") > before) == (option == "sync")


def test_fsync_reaches_the_volume_but_syncfs_does_not(tmp_path: Path) -> None:
    """This is a documented limit of Linux, which sends FUSE_SYNCFS only to virtiofs and fuseblk."""
    with mounted(open_to_all(tmp_path), "--allow-other", spec=TRACED["recommended"]) as mount:
        mount.path.chmod(0o777)
        assert syncs(mount, "echo x > f && sync -f f") == set()
        assert syncs(mount, "sync f .") == {"fsync", "fsyncdir"}
