"""features/trash below a real mount, with `volgraph trash` in another process."""

import errno
import os
import sqlite3
import subprocess
from contextlib import ExitStack, closing, contextmanager

import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.commands import command
from tests.support.forked.process import forked_command
from tests.support.gluster.mounts import (
    MIRROR,
    RECOMMENDED,
    bricks,
    mounted,
    python,
    recommended_volume,
    require_fuse,
    served,
    shell,
)
from tests.support.gluster.volfiles import volume
from tests.support.storage.file_systems import file_system
from tests.support.trash import ACCESS, DEFAULT, acl


def test_files_destroyed_by_shell_are_restored_while_mounted(tmp_path):
    names = ("removed", "replaced", "rewritten", "truncated", "patched", "tree/file")
    script = f"""
        mkdir -p d/tree && cd d
        for name in {" ".join(names)}; do echo old > $name; done
        mv removed moved && mv moved removed && ls -l
        rm -r removed tree
        sed -i s/old/new/ replaced
        echo new > rewritten
        truncate -s 1 truncated
        echo new | dd of=patched conv=notrunc
    """
    with mounted(tmp_path, "--cache", "0", spec=RECOMMENDED + volume("trash", "features/trash", {}, "mirror")) as mount:
        subprocess.run(["sh", "-ec", script], cwd=mount.path, check=True, capture_output=True)
        done = forked_command("trash", "restore", str(tmp_path / "mirror.vol"), "--as-of", "1h")

        assert done.returncode == 0, done.stderr
        files = {
            str(each.relative_to(mount.path)): each.read_text() for each in mount.path.rglob("*") if each.is_file()
        }
        assert files == {f"d/{name}": "old\n" for name in names}


USER = 61001
PROJECT = """
    cd "$1" && export HOME="$1" && git init -q --template= project && cd project
    echo pinned > uv.lock && echo notes > travel-journal && ln -s uv.lock symlink && mkdir shared empty
    git add . && git -c user.name=a -c user.email=a@example.org commit -qm first
    git clone -q --template= . inner && git clone -q --template= . ../outer
"""
UNCLOSED_DATABASE = """
import os, sqlite3, sys
db = sqlite3.connect(sys.argv[1], isolation_level=None)
db.executescript("create table t (n); pragma journal_mode=wal;" + "insert into t values (1);" * 10)
os._exit(0)
"""


@contextmanager
def trash_spec(stack, directory):
    def trash(child):
        return volume("trash", "features/trash", {}, child)

    if stack == "mirror":
        yield MIRROR + trash("mirror")
    elif stack == "recommended":
        yield RECOMMENDED + trash("mirror")
    elif stack == "pool":
        yield bricks("abc") + volume("pool", "cluster/unify", {"namespace": "c"}, "a", "b") + trash("pool")
    elif stack == "cipher":
        (directory / "key").touch(0o600)
        (directory / "key").write_text(os.urandom(32).hex())
        yield bricks("a") + volume("cipher", "features/cipher", {"key-file": directory / "key"}, "a") + trash("cipher")
    elif stack == "above a server":
        with served(directory, "a") as client:
            yield client + trash("a")
    else:
        with served(directory, "a", lambda _: bricks("b") + volume("a", "features/trash", {}, "b")) as client:
            yield client


def tree_state(top):
    found, names = {}, {}
    for path in sorted(top.rglob("*")):
        st = path.lstat()
        xattrs = {key: os.getxattr(path, key) for key in os.listxattr(path) if key.startswith(("user.", "system."))}
        contents = None if path.is_dir() else (path.read_bytes(), st.st_nlink, st.st_mtime_ns)
        found[path] = st.st_mode, st.st_uid, st.st_gid, xattrs, contents, names.setdefault(st.st_ino, path)
    return found


@pytest.mark.parametrize(
    "stack", ["mirror", *map(nightly, ["recommended", "pool", "cipher", "in a server"]), soak("above a server")]
)
def test_root_restores_a_project_that_a_user_removed(public_path, stack):
    with trash_spec(stack, public_path) as spec, ExitStack() as mounts:
        mount = mounts.enter_context(mounted(public_path, "--allow-other", spec=spec))
        home, project = mount.path / "home", mount.path / "home/project"
        home.mkdir()
        os.chown(home, USER, USER)
        done = shell(f"set -e; {PROJECT}", home, user=USER)
        assert done.returncode == 0, done.stderr
        python(UNCLOSED_DATABASE, project / "data.db").check_returncode()
        os.setxattr(project / "shared", ACCESS, acl(1003))
        os.setxattr(project, DEFAULT, acl(1004))
        for number, path in enumerate(sorted(home.rglob("*"))):  # replicas can stamp one write a clock tick apart
            os.utime(path, (number, number), follow_symlinks=False)
        before = tree_state(home)
        assert project / "data.db-wal" in before
        assert any(path.stat().st_nlink == 3 for path in before if path.is_file())

        shell('rm -rf "$1"', project, user=USER).check_returncode()
        done = command("trash", "restore", str(public_path / "mirror.vol"), "/home/project")

        assert done.returncode == 0, done.stderr
        mounts.close()  # drops the kernel's caches
        mounts.enter_context(mounted(public_path, "--allow-other", spec=spec))
        assert tree_state(home) == before
        shell('HOME="$1" git -C "$1" fsck', project, user=USER).check_returncode()
        with closing(sqlite3.connect(project / "data.db")) as db:
            assert db.execute("select count(*) from t").fetchone() == (10,)


def test_pool_filled_with_trash_accepts_new_files(tmp_path):
    require_fuse()
    with ExitStack() as stack:
        for disk in tmp_path / "a", tmp_path / "b":
            disk.mkdir()
            subprocess.run(["mount", "-t", "tmpfs", "-o", "size=40M", "none", disk], check=True)
            stack.callback(subprocess.run, ["umount", disk], check=True)
        command("init", "--pool", "--trash", "p.vol", "a/p", "b/p", cwd=tmp_path).check_returncode()
        with volgraph.open_sync(tmp_path / "p.vol") as vol:
            for name in "123":
                vol.write_bytes(name, b"x" * (25 << 20))
                vol.unlink(name)

            assert len(vol.list_trash()) == 2


@pytest.mark.parametrize("is_served", [False, pytest.param(True, marks=pytest.mark.nightly)], ids=["local", "served"])
def test_full_volume_with_a_trash_can_be_emptied(tmp_path, is_served):
    require_fuse()
    with ExitStack() as stack:
        for name in "abc":
            stack.enter_context(file_system(str(tmp_path / name), "ext4"))
            (tmp_path / name / "lost+found").rmdir()
        replicas = stack.enter_context(served(tmp_path, "abc")) if is_served else bricks("abc").format(workdir=tmp_path)
        spec = replicas + recommended_volume() + volume("trash", "features/trash", {}, "mirror")
        vol = stack.enter_context(volgraph.open_sync(spec))
        vol.mkdir("/d")
        vol.write_bytes("/thesis", b"text")
        vol.unlink("/thesis")
        with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
            vol.put("/d/huge", b"x" * (40 << 20))
        assert [item.path for item in vol.list_trash()] == ["/thesis"]

        for size in 4 << 20, 256 << 10, 16 << 10:
            with pytest.raises(OSError, check=lambda error: error.errno == errno.ENOSPC):
                fill(vol, size)
        vol.rmtree("/d")
        vol.empty_trash()

        assert (vol.listdir("/"), vol.list_trash()) == ([], [])
        vol.put("/new", b"x" * (12 << 20))


def fill(vol, size):
    for number in range(1000):
        with vol.open(f"/d/{size}-{number}", "wb") as file:
            file.write(b"x" * size)
