"""The ctime in a mount advances with every change, and stays as it is between changes."""

import os
import subprocess
from contextlib import ExitStack

import pytest

from tests.support.cases import soak
from tests.support.gluster.mounts import UNIFY, bricks, mounted, served
from tests.support.gluster.volfiles import volume
from tests.support.partitions.cluster import cluster as cluster
from tests.support.partitions.cluster import mirror_spec
from tests.support.rules import BLAME, STRICT
from tests.support.scenarios.file_clock import advance_file_clock
from tests.support.waiting import wait_until

STACKS = ["blame servers", "recommended servers"]
STACKS += map(soak, ["blame disks", "recommended disks", "unify", "shard", "cipher"])


@pytest.fixture(scope="module", params=STACKS)
def mounts(request, tmp_path_factory):
    """Two mounts of one volume. Neither the kernel's cache nor an eager lock expires during a test."""
    stack, first, second = request.param, tmp_path_factory.mktemp("first"), tmp_path_factory.mktemp("second")
    options = {"post-op-delay-secs": 600} | (STRICT if "recommended" in stack else BLAME)
    with ExitStack() as exits:
        spec = exits.enter_context(served(first, "abc")) if "servers" in stack else bricks("abc")
        spec = UNIFY if stack == "unify" else spec + volume("mirror", "cluster/afr", options, *"abc")
        if stack == "shard":
            spec += volume("top", "features/shard", {}, "mirror")
        elif stack == "cipher":
            (first / "key").write_text("11" * 32)
            spec += volume("top", "features/cipher", {"key-file": str(first / "key")}, "mirror")
        spec = spec.format(workdir=first)
        yield [exits.enter_context(mounted(each, "--cache", "600", spec=spec)) for each in (first, second)]


def run(script, where):
    return subprocess.run(["sh", "-ec", script], cwd=where, check=True, stdout=subprocess.PIPE, text=True).stdout


def uncached_ctime(path):
    return int(run(f"stat --cached=never -c %.9Z {path}", "/").replace(".", ""))


def is_dirty(copy):
    return any(any(os.getxattr(copy, key)) for key in os.listxattr(copy) if key.endswith(".dirty"))


def archived_files(directory, outside):
    """Make the next incremental archive. tar fails if a ctime advances while it reads."""
    advance_file_clock()
    names = run(f"tar -g {outside}/state -cvf {outside}/archive .", directory).split()
    advance_file_clock()
    return {name.removeprefix("./") for name in names if not name.endswith("/")}


def edit_and_restore_mtime(path):
    before = path.stat()
    with open(path, "r+b") as file:
        file.write(b"new")
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


CHANGES = {
    "rename": lambda path: path.rename(path.with_name("moved")).rename(path),
    "link": lambda path: run("ln f third; rm third", path.parent),
    "unlink": lambda path: path.with_name("second").unlink(),
    "xattr": lambda path: os.setxattr(path, "user.tag", b"1"),
    "chmod": lambda path: run("chmod u+x f; chmod u-x f", path.parent),
    "edit": edit_and_restore_mtime,
}


@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("writer", [0, 1])
def test_change_advances_ctime(mounts, writer, change):
    name = f"{change}{writer}"
    run(f"mkdir {name}; cd {name}; echo old > f; ln f second", mounts[0].path)
    path = mounts[0].path / name / "f"
    before = uncached_ctime(path)
    advance_file_clock()
    CHANGES[change](mounts[writer].path / name / "f")
    assert writer or path.stat().st_ctime_ns > before
    wait_until(lambda: path.stat().st_ctime_ns > before, "the invalidation")


def test_out_of_band_edit_advances_ctime(mounts):
    path = mounts[0].path / "edited"
    path.write_text("old")
    before = uncached_ctime(path)
    advance_file_clock()
    for copy in mounts[0].workdir.glob("[a-d]/edited"):
        st = copy.stat()
        copy.write_bytes(copy.read_bytes())
        os.utime(copy, ns=(st.st_atime_ns, st.st_mtime_ns))
    assert uncached_ctime(path) > before


@pytest.mark.parametrize("client", [0, 1])
def test_incremental_tar_archives_exactly_the_changed_files(mounts, client, tmp_path):
    (logs := mounts[client].path / f"logs{client}").mkdir()
    run("echo monday > 2; echo tuesday > 1; cp -p 1 copy; echo > tool; chmod +x tool; echo > last", logs)
    wait_until(lambda: not any(map(is_dirty, mounts[0].workdir.glob(f"?/{logs.name}/*"))), "the post-ops in flight")
    assert archived_files(logs, tmp_path) == {"1", "2", "copy", "tool", "last"}
    assert archived_files(logs, tmp_path) == set()
    run("mv 1 2; echo wednesday > 1", logs)
    assert archived_files(logs, tmp_path) == {"1", "2"}


@pytest.mark.parametrize("client", [0, 1])
@pytest.mark.parametrize("revalidated", [False, True])
def test_ctime_after_write_survives_close(mounts, client, revalidated):
    """git stores it in its index."""
    path = mounts[client].path / f"checked-out{client}{revalidated}"
    with open(path, "wb", buffering=0) as file:
        if revalidated:
            uncached_ctime(path)
        file.write(b"data")
        recorded = os.fstat(file.fileno()).st_ctime_ns
        advance_file_clock()
    assert uncached_ctime(path) == recorded


@pytest.mark.parametrize("client", [0, 1])
def test_reader_sees_no_step_when_idle_writer_closes(mounts, client):
    path = mounts[client].path / f"log{client}"
    with open(path, "wb", buffering=0) as writer:
        for _ in range(2):
            writer.write(b"line")
            path.stat()
        with open(path, "rb") as reader:
            recorded = os.fstat(reader.fileno()).st_ctime_ns
            advance_file_clock()
            writer.close()
            assert uncached_ctime(path) == recorded


@pytest.mark.parametrize("client", [0, 1])
def test_opened_directory_has_no_pending_post_op(mounts, client):
    name = f"filled{client}"
    run(f"mkdir {name}; cd {name}; touch 1 2 3 4", mounts[client].path)
    advance_file_clock()
    fd = os.open(mounts[client].path / name, os.O_RDONLY)
    try:
        assert os.fstat(fd).st_ctime_ns == uncached_ctime(mounts[client].path / name)
        copies = sorted(mounts[0].workdir.glob(f"[ae]/{name}"))
        assert not is_dirty(copies[-1])  # a unify has its namespace on e
    finally:
        os.close(fd)


DIRECTORY_CHANGES = {
    "rename": CHANGES["rename"],
    "xattr": CHANGES["xattr"],
    "chmod": lambda path: run("chmod o+w d; chmod o-w d", path.parent),
    "entry": lambda path: run("touch -r d time; touch d/f; rm d/f; touch -r time d", path.parent),
}


@pytest.mark.parametrize("change", DIRECTORY_CHANGES)
@pytest.mark.parametrize("writer", [0, 1])
def test_change_advances_ctime_of_a_new_directory(mounts, writer, change):
    """Like a post-op, each leaves the other attributes as they were."""
    (path := mounts[0].path / f"directory-{change}{writer}/d").mkdir(parents=True)
    before = uncached_ctime(path)
    advance_file_clock()
    DIRECTORY_CHANGES[change](mounts[writer].path / path.parent.name / "d")
    assert writer or path.stat().st_ctime_ns > before
    wait_until(lambda: path.stat().st_ctime_ns > before, "the invalidation")


@pytest.mark.parametrize("stack", ["blame disks", "recommended disks", "recommended servers"])
def test_attributes_stand_still_when_eager_locks_end(tmp_path, stack):
    options = {"post-op-delay-secs": 0.2} | (STRICT if "recommended" in stack else BLAME)
    changes = {
        "mkdir": os.mkdir,
        "chmod-directory": lambda path: (path.mkdir(), path.chmod(0o700)),
        "new-entry": lambda path: (path.mkdir(), (path / "f").touch()),
        "removed-entry": lambda path: (path.mkdir(), (path / "d").mkdir(), (path / "d").rmdir()),
        "mkfifo": os.mkfifo,
        "symlink": lambda path: path.symlink_to("target"),
        "read-only-create": lambda path: os.close(os.open(path, os.O_CREAT | os.O_EXCL)),
        "chmod-open-file": lambda path: (path.touch(), exits.enter_context(path.open()), path.chmod(0o600)),
    }
    with ExitStack() as exits:
        spec = exits.enter_context(served(tmp_path, "abc")) if "servers" in stack else bricks("abc")
        spec += volume("mirror", "cluster/afr", options, *"abc")
        root, first = exits.enter_context(mounted(tmp_path, spec=spec)).path, {}
        for name, change in changes.items():
            change(root / name)
            st = (root / name).lstat()
            first[name] = st.st_ctime_ns, st.st_blocks
        copies = [copy for copy in tmp_path.glob("[abc]/*") if copy.is_file() or copy.is_dir()]
        wait_until(lambda: not any(map(is_dirty, copies)), "the post-ops")
        assert {name: (uncached_ctime(root / name), (root / name).lstat().st_blocks) for name in changes} == first


@pytest.mark.parametrize("strict", ["off", soak("on")])
def test_ctime_keeps_rename_that_first_replica_missed(cluster, strict):
    links = {name: cluster.relay(name) for name in cluster.ports}
    ports = {name: link.port for name, link in links.items()}
    (workdir := cluster.root / "client").mkdir()
    with mounted(workdir, spec=mirror_spec(ports, f"strict-writes {strict}", "self-heal-daemon off")) as mount:
        (old := mount.path / "old").write_text("data")
        before = uncached_ctime(old)
        links["a"].cut()
        wait_until(lambda: "replica a went offline" in mount.log, "the outage")
        advance_file_clock()
        new = old.rename(mount.path / "new")
        renamed = uncached_ctime(new)
        links["a"].restore()
        wait_until(lambda: "replica a is back online" in mount.log, "the return")
        assert uncached_ctime(new) >= renamed > before
