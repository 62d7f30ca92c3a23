"""What a mount of a strict mirror sees of another's changes: after an open, under a lock, and with `--cache 0`.

The servers hold back their batches of invalidations, and no cache expires, so nothing is fresh by luck.
"""

import fcntl
import os
from contextlib import suppress
from pathlib import Path
from tempfile import mkdtemp

import pytest

from tests.support.gluster.mounts import mounted, python
from tests.support.partitions.cluster import Cluster, mirror_spec
from tests.support.partitions.notifications import drop_notifications, withhold_notifications

pytestmark = pytest.mark.usefixtures("on_tmpfs")


@pytest.fixture(scope="module")
def mounts(tmp_path_factory):
    """The mount points of a writer, a reader with a cache, and a reader that has none and is never notified."""
    with pytest.MonkeyPatch.context() as patch, Cluster(tmp_path_factory.mktemp("bricks")) as cluster:
        spec = mirror_spec(cluster.ports, "strict-writes on", "self-heal-daemon off")

        def mount(cache):
            path = cluster.enter_context(mounted(tmp_path_factory.mktemp("mount"), "--cache", cache, spec=spec)).path
            os.statvfs(path)  # the servers have handled its subscription
            return path

        withhold_notifications(patch)
        writer, cached = mount("600"), mount("600")
        drop_notifications(patch)
        yield writer, cached, mount("0")


@pytest.fixture
def theirs(mounts):
    """A file in a new directory, as the writer sees it."""
    path = Path(mkdtemp(dir=mounts[0]), "f")
    path.write_bytes(b"old")
    return path


def read_through(mount, theirs):
    path = mount / theirs.parent.name / theirs.name
    for _ in range(2):  # the first read expires the attributes
        assert contents(path) == {"f": (b"old", 3)}
        assert sizes(path) == {"f": 3}
    return path


@pytest.fixture
def cached(mounts, theirs):
    return read_through(mounts[1], theirs)


@pytest.fixture
def uncached(mounts, theirs):
    return read_through(mounts[2], theirs)


def read(file):
    return os.pread(file.fileno(), 100, 0), os.fstat(file.fileno()).st_size


def contents(path):
    """Open the names `f` and `g` without listing their directory, which would refresh them."""
    found = {}
    for name in "fg":
        with suppress(FileNotFoundError), path.with_name(name).open("rb") as file:
            found[name] = read(file)
    return found


def sizes(path):
    return {each.name: each.stat().st_size for each in map(path.with_name, "fg") if each.exists()}


def overwrite(path):
    with path.open("r+b") as file:
        file.write(b"new")


def append(path):
    with path.open("ab") as file:
        file.write(b"er")


def truncate(path):
    os.truncate(path, 1)


def create(path):
    path.with_name("g").write_bytes(b"other")


def replace(path):
    create(path)
    path.with_name("g").replace(path)


def rotate(path):
    path.rename(path.with_name("g"))
    path.write_bytes(b"rotated")


WRITES = [overwrite, append, truncate]
CHANGES = [*WRITES, create, replace, Path.unlink]


def test_open_file_stays_cached_until_the_invalidation(theirs, cached):
    with cached.open("rb") as file:
        read(file)
        overwrite(theirs)
        assert os.pread(file.fileno(), 3, 0) == b"old"


@pytest.mark.parametrize("change", CHANGES)
def test_open_sees_earlier_change(theirs, cached, change):
    change(theirs)
    assert contents(cached) == contents(theirs)


def test_listing_sees_earlier_rename(theirs, cached):
    assert os.listdir(cached.parent) == ["f"]
    theirs.rename(theirs.with_name("g"))
    assert os.listdir(cached.parent) == ["g"]


@pytest.mark.parametrize("change", WRITES)
def test_lock_refreshes_open_file(theirs, cached, change):
    with cached.open("rb") as file:
        read(file)
        change(theirs)
        fcntl.lockf(file, fcntl.LOCK_SH)
        assert read(file) == contents(theirs)["f"]


@pytest.mark.parametrize("change", [append, create, replace, Path.unlink, rotate])
def test_lock_refreshes_other_names(theirs, cached, change):
    with cached.with_name("lock").open("wb") as lock:
        change(theirs)
        fcntl.flock(lock, fcntl.LOCK_EX)
        assert sizes(cached) == sizes(theirs)


@pytest.mark.parametrize("change", [*CHANGES, rotate])
def test_uncached_mount_sees_earlier_change(theirs, uncached, change):
    change(theirs)
    assert (sizes(uncached), contents(uncached)) == (sizes(theirs), contents(theirs))


@pytest.mark.skipif(
    [int(each) for each in os.uname().release.split(".")[:2]] < [6, 6], reason="NOT RUN: direct reads, on Linux 6.6"
)
@pytest.mark.parametrize("mode", ["rb", "r+b"])
def test_uncached_open_file_sees_writes_that_keep_the_mtime(theirs, uncached, mode):
    """Two writes within one tick of a brick's clock look the same."""
    os.utime(theirs, (1, 1))
    with uncached.open(mode) as file:
        for change in WRITES:
            read(file)
            change(theirs)
            os.utime(theirs, (1, 1))
            assert read(file) == contents(theirs)["f"]


MAPS = """
import mmap, os, sys
mapping = mmap.mmap(fd := os.open(sys.argv[1], os.O_RDWR), 3)
mapping[:1] = b"O"
assert os.pread(fd, 3, 0) == b"Old"
mapping[1:2] = b"L"
os.pwrite(fd, b"D", 2)
assert mapping[:] == os.pread(fd, 3, 0) == b"OLD"
"""


def test_uncached_file_is_coherent_with_its_mapping(uncached):
    """A page fault in this process would hold the GIL, which the servers need."""
    result = python(MAPS, uncached)
    assert result.returncode == 0, result.stderr
