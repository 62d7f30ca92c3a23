"""Without `nocto`, a mount finds what another has just created, although it takes no lock and gets no notification."""

import errno
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from tests.support.cases import soak
from tests.support.gluster.mounts import errno_of, mounted
from tests.support.partitions.cluster import REPLICAS, Cluster, mirror_spec
from tests.support.partitions.notifications import drop_notifications

MIRRORS = {
    "blame": ("ab", ["strict-writes off"]),
    "recommended": (REPLICAS, ["strict-writes on"]),
}
pytestmark = [pytest.mark.parametrize("rounds", [3, soak(40)]), pytest.mark.usefixtures("on_tmpfs")]


@pytest.fixture(
    scope="module",
    params=["blame", "recommended", soak("blame, notified"), soak("recommended, notified")],
)
def volume(request, tmp_path_factory):
    """Two mount points, followed by the bricks."""
    mirror, _, notified = request.param.partition(", ")
    replicas, options = MIRRORS[mirror]
    with pytest.MonkeyPatch.context() as patch, Cluster(tmp_path_factory.mktemp("bricks")) as cluster:
        if not notified:
            drop_notifications(patch)
        spec = mirror_spec({name: cluster.ports[name] for name in replicas}, *options)
        with (
            mounted(tmp_path_factory.mktemp("one"), "--cache", "600", spec=spec) as one,
            mounted(tmp_path_factory.mktemp("two"), "--cache", "600", spec=spec) as two,
        ):
            yield one.path, two.path, *(cluster.root / name for name in replicas)


def filled_directory(volume, name):
    """Return the paths of a new directory. The second mount holds its eager lock, and has looked for `late`."""
    one, two, *bricks = (root / name for root in volume)
    two.mkdir()
    for each in "abc":
        (two / each).write_bytes(b"x")
    assert not (two / "late").exists()
    return one, two, *bricks


def test_new_file_is_stored_found_and_listed_immediately(volume, rounds):
    one, two, *bricks = filled_directory(volume, f"shared-{rounds}")
    for number in range(rounds):
        assert not (two / f"f{number}").exists()
        (one / f"f{number}").write_bytes(b"x")
        assert {(each / f"f{number}").read_bytes() for each in (*bricks, two)} == {b"x"}
        assert f"g{number}" not in os.listdir(two)
        (one / f"g{number}").write_bytes(b"x")
        assert f"g{number}" in os.listdir(two)


def test_mount_that_fills_a_directory_finds_file_of_other_mount(volume, rounds):
    for number in range(rounds):
        one, two, *_ = filled_directory(volume, f"filled-{rounds}-{number}")
        (one / "late").write_bytes(b"late")
        assert (two / "late").read_bytes() == b"late"


def test_exclusive_create_has_one_winner(volume, rounds):
    def create(directory):
        return errno_of(lambda: (directory / "late").touch(exist_ok=False))

    with ThreadPoolExecutor(2) as pool:
        for number in range(rounds):
            one, two, *_ = filled_directory(volume, f"raced-{rounds}-{number}")
            assert sorted(pool.map(create, (one, two))) == [0, errno.EEXIST]
