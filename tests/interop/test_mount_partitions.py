"""Mounts of three servers: the partition test, locks while a link is cut, and mounts that are killed."""

import fcntl
import os
import random
import shutil
import subprocess
import sys
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest

from tests.support.cases import nightly, soak
from tests.support.gluster.mounts import VOLGRAPH, abort, mounted, python, require_fuse
from tests.support.partitions.cluster import cluster as cluster
from tests.support.partitions.cluster import mirror_spec
from tests.support.partitions.faults import FAULTS, SINGLE_OUTAGES
from tests.support.partitions.history import OK
from tests.support.partitions.notifications import drop_notifications
from tests.support.partitions.runner import Plan, Violation, run_plan
from tests.support.partitions.workloads import MOUNT_WORKLOADS
from tests.support.waiting import HANG_SECONDS, wait_until

pytestmark = [pytest.mark.usefixtures("on_tmpfs"), pytest.mark.expires_leases]

# --- the partition test -----------------------------------------------------------------------------------------------

FLAGS = {"cto": (), "nocto": ("nocto",)}
# With split views, each mount's recovery of a directory invalidates the caches of the others. That is too slow for
# several workloads at a time.
STRICT_FAULTS = tuple(fault for fault in FAULTS if fault != "split-views")
STRICT = {"strict_writes": True, "wait_for_heal": False, "faults": STRICT_FAULTS}
PROTOCOLS = {"blame": {"faults": SINGLE_OUTAGES}, "strict": STRICT}


@pytest.mark.nightly
@pytest.mark.parametrize(("caching", "strict"), [soak("cto", True), ("nocto", False)])
def test_history_of_mounts_with_a_cut_link_meets_the_guarantees(caching, strict, tmp_path):
    require_fuse()
    plan = Plan(1, faults=("cut-link",), workloads=("catalog", "spool"), mount=FLAGS[caching], strict_writes=strict)

    assert run_plan(plan, tmp_path).counts["inspect", OK]


@pytest.mark.soak
@pytest.mark.parametrize("caching", FLAGS)
@pytest.mark.parametrize("protocol", PROTOCOLS)
@pytest.mark.parametrize(
    "workloads", [tuple(MOUNT_WORKLOADS), ("catalog",), ("spool", "mutex", "maildir")], ids="-".join
)
def test_long_history_of_mounts_meets_the_guarantees(caching, protocol, workloads, tmp_path):
    """Workloads also run apart, because the lock of one refreshes the caches of all."""
    require_fuse()
    plan = Plan(random.randrange(10**6), seconds=120, workloads=workloads, mount=FLAGS[caching], **PROTOCOLS[protocol])

    counts = run_plan(plan, tmp_path).counts

    assert all(counts[MOUNT_WORKLOADS[name], OK] for name in workloads), counts


@pytest.mark.soak
@pytest.mark.parametrize("caching", FLAGS)
@pytest.mark.parametrize("workload", ["catalog", "spool"])
def test_history_of_mounts_with_split_views_meets_the_guarantees(caching, workload, tmp_path):
    require_fuse()
    plan = Plan(1, faults=("split-views",), workloads=(workload,), mount=FLAGS[caching], strict_writes=True)

    assert run_plan(plan, tmp_path).counts[MOUNT_WORKLOADS[workload], OK]


@pytest.mark.soak
@pytest.mark.parametrize("caching", FLAGS)
def test_partition_run_detects_a_stale_kernel_cache(caching, tmp_path):
    require_fuse()
    bug = "tests.proofs.partitions:mount_sends_no_invalidation"
    plan = Plan(1, faults=("cut-link",) * 20, workloads=("catalog",), mount=FLAGS[caching], planted_bug=bug)
    with pytest.raises(Violation) as caught:
        run_plan(plan, tmp_path)

    assert "stale-entry" in caught.value.codes, caught.value


# --- locks ------------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["cache=600", soak("cache=600,nocto")])
def options(request):
    return request.param


@pytest.fixture
def paths(request, options, cluster, monkeypatch):
    """A cached file on two mounts. The second reads from `a`, which the first has lost."""
    if getattr(request, "param", None) != "with notifications":
        drop_notifications(monkeypatch)
    link, mounts = cluster.relay("a"), []
    for name, ports in (("one", {**cluster.ports, "a": link.port}), ("two", cluster.ports)):
        (cluster.root / name).mkdir()
        spec = mirror_spec(ports, "strict-writes off", "read-subvolume a", "self-heal-daemon off")
        mounts.append(cluster.enter_context(mounted(cluster.root / name, "-o", options, spec=spec)))
    paths = [mount.path / "f" for mount in mounts]
    paths[0].write_bytes(b"0000")
    assert [path.read_bytes() for path in paths] == [b"0000"] * 2
    link.cut()
    wait_until(lambda: "replica a went offline" in mounts[0].log)
    return paths


@pytest.mark.parametrize("lock", [fcntl.lockf, fcntl.flock])
def test_lock_holder_sees_overwrites_and_appends_of_other_mount(paths, lock):
    expected = b"0000"
    with ExitStack() as stack:
        files = [[stack.enter_context(path.open(mode, buffering=0)) for mode in ("r+b", "ab")] for path in paths]
        for turn in range(12):
            (file, log), locked = files[turn % 2], stack.enter_context(paths[turn % 2].open("r+b"))
            lock(locked, fcntl.LOCK_EX)
            if turn >= 6:  # before anything has refreshed the kernel's size
                record = b"%x" % turn * 5000
                log.write(record)
                expected += record
            assert os.pread(file.fileno(), 1 << 20, 0) == expected
            assert os.fstat(file.fileno()).st_size == len(expected)
            expected = b"%4d" % turn + expected[4:]
            os.pwrite(file.fileno(), expected[:4], 0)
            os.utime(file.fileno(), (1, 1))  # so that the mtime does not reveal the change
            assert os.pread(file.fileno(), 1 << 20, 0) == expected
            if turn % 3:
                lock(locked, fcntl.LOCK_UN)
            else:
                locked.close()


@pytest.mark.parametrize("paths", ["with notifications"], indirect=True)
def test_lock_file_protects_counter_in_another_file(paths):
    for turn in range(10):
        path = paths[turn % 2]
        with path.with_name("lock").open("a") as lock, path.open("r+b", buffering=0) as counter:
            fcntl.flock(lock, fcntl.LOCK_EX)
            assert int(counter.read()) == turn
            os.pwrite(counter.fileno(), b"%4d" % (turn + 1), 0)
            paths[1].read_bytes()  # a reader without the lock fills the cache


def test_appends_of_two_mounts_stay_whole_across_page_boundaries(paths):
    records = [letter * 2999 + b"\n" for letter in (b"a", b"b")]

    def append(path, record):
        with path.with_name("log").open("ab", buffering=0) as log:
            for _ in range(20):
                log.write(record)

    with ThreadPoolExecutor() as pool:
        list(pool.map(append, paths, records))
    with paths[0].with_name("log").open("rb") as log:
        fcntl.flock(log, fcntl.LOCK_SH)
        assert sorted(log) == sorted(records * 20)


def test_reader_sees_each_append_on_its_own_mount(paths):
    with paths[0].open("ab", buffering=0) as log, paths[0].open("rb", buffering=0) as reader:
        assert reader.read() == b"0000"
        for number in range(50):
            log.write(b"%d" % number)
            assert reader.read() == b"%d" % number


COUNT_IN_MAPPINGS = """
import fcntl, mmap, sys
files = [open(path, "r+b") for path in sys.argv[1:]]
for file, mapping in [(file, mmap.mmap(file.fileno(), 4)) for file in files] * 3:
    fcntl.lockf(file, fcntl.LOCK_EX)
    mapping[:] = b"%4d" % (int(mapping[:]) + 1)
    print(int(mapping[:]), end=" ")
    fcntl.lockf(file, fcntl.LOCK_UN)
"""


def test_locked_counter_in_shared_mappings_loses_no_update(paths):
    """It runs in another process, because a page fault would hold the GIL that the servers need."""
    assert python(COUNT_IN_MAPPINGS, *paths).stdout == "1 2 3 4 5 6 "


# --- killed mounts ----------------------------------------------------------------------------------------------------

NOBODY = (
    "setpriv --reuid=65534 --regid=65534 --clear-groups --inh-caps=+dac_read_search --ambient-caps=+dac_read_search"
)
RECORD = "a record that stalls"
APPEND = f"""
import fcntl, os, sys
fd = os.open(sys.argv[2] + "/log", os.O_RDWR)  # O_APPEND would bypass the page cache
os.lseek(fd, 0, os.SEEK_END)
fcntl.lockf(fd, fcntl.LOCK_EX)
print("locked", flush=True)
sys.stdin.readline()
os.write(fd, b"{RECORD}")
"""
MOUNT_AND_APPEND = f"""
import sys, volgraph
with volgraph.open_sync(sys.argv[1], wait=60) as vol, vol.mounted(sys.argv[2]):
    exec({APPEND!r})
"""


@pytest.fixture(params=["root", nightly("nobody")])
def scene(request, cluster):
    """Yield another client, the mount's link to `c`, and a function that starts `COMMAND SPEC DIRECTORY`."""
    require_fuse()
    prefix = NOBODY.split() if request.param == "nobody" else []
    if prefix and not (shutil.which("fusermount3") and os.stat("/dev/fuse").st_mode & 0o002):
        pytest.skip("NOT RUN: a mount by an ordinary user, which needs fusermount3 and access to /dev/fuse")
    vol, link = cluster.client("strict-writes off", "eager-lock off"), cluster.relay("c")
    vol.write_bytes("/log", b"first\n")
    vol.chmod("/log", 0o666)
    link.stall_on(RECORD.encode())
    with tempfile.TemporaryDirectory(dir="/var/tmp") as base, ExitStack() as stack:
        spec, directory = Path(base, "top.vol"), Path(base, "mnt")
        spec.write_text(mirror_spec({**cluster.ports, "c": link.port}, "strict-writes off", ping=600))
        directory.mkdir()
        for path in (base, directory):
            shutil.chown(path, request.param)

        def start(*command):
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            process = stack.enter_context(subprocess.Popen([*prefix, *command, spec, directory], **pipes))
            stack.callback(process.kill)
            stack.callback(abort, directory)
            assert process.stdout.readline()
            return process

        yield vol, link, start


def kill_and_take_over(mount, vol, link):
    mount.kill()
    mount.wait(HANG_SECONDS)
    link.cut()
    with vol.open("/log", "a") as file, file.lock():
        file.write(b"last\n")
    assert vol.read_bytes("/log").endswith(b"last\n")


def has_uninterruptible_thread(pid):
    with suppress(FileNotFoundError, ProcessLookupError):  # a thread has exited
        return any(") D " in stat.read_text() for stat in Path(f"/proc/{pid}/task").glob("*/stat"))


def test_mount_killed_during_invalidation_exits_and_frees_locks(scene):
    vol, link, start = scene
    mount = start(*VOLGRAPH, "mount")
    writer = start(sys.executable, "-c", APPEND)
    writer.stdin.close()
    wait_until(lambda: link.triggered)
    vol.chmod("/log", 0o667)
    wait_until(lambda: has_uninterruptible_thread(mount.pid), "the invalidation to wait for the written page")
    kill_and_take_over(mount, vol, link)
    assert writer.wait(HANG_SECONDS) == 1


@pytest.mark.parametrize("is_writing", [True, False])
def test_killed_process_using_its_own_mount_exits_and_frees_locks(scene, is_writing):
    vol, link, start = scene
    mount = start(sys.executable, "-c", MOUNT_AND_APPEND)
    if is_writing:
        mount.stdin.close()
        wait_until(lambda: link.triggered)
    kill_and_take_over(mount, vol, link)
