"""A mirror of a distributed volume and a local disk keeps the files when a brick loses them."""

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.gluster.cluster_volumes import mirrored_with_a_directory
from tests.support.gluster.glusterd import Cluster, Volume
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place

pytestmark = pytest.mark.usefixtures("on_tmpfs")

NAMES = [f"{directory}/f{number}" for directory in ("", "/d") for number in range(12)]


@attrs.define
class Hybrid:
    """A mirror of a cluster volume and a local directory."""

    volume: Volume
    spec: str
    local: Path

    def on_second_brick(self, directory: str = "") -> list[str]:
        """Return the files on the second brick. The first holds the root's changelog, and is never lost."""
        stored = [name for name in NAMES if Path(f"{self.volume.bricks[1]}{name}").exists()]
        return [name for name in stored if name.rpartition("/")[0] == directory]

    @contextmanager
    def without_local_disk(self) -> Iterator[volgraph.VolumeSync]:
        self.local.rename(self.local.with_name("away"))
        with volgraph.open_sync(self.spec) as vol:
            yield vol
        self.local.with_name("away").rename(self.local)

    def lose_second_brick(self) -> None:
        """Give the brick an empty disk with `reset-brick`."""
        self.volume.kill_brick(1)
        shutil.rmtree(self.volume.bricks[1])
        brick, gluster = f"{self.volume.cluster.host}:{self.volume.bricks[1]}", self.volume.cluster.gluster
        gluster("volume", "reset-brick", self.volume.name, brick, "start")
        gluster("volume", "reset-brick", self.volume.name, brick, brick, "commit", "force")
        self.volume.start()

    def contents(self) -> set[bytes]:
        """Return the contents of all files in the cluster."""
        with volgraph.open_sync(self.volume.url) as vol:
            paths = [f"{at}/{name}" for at in ("", "/d") for name in vol.listdir(at or "/")]
            return {vol.read_bytes(path) for path in paths if path != "/d"}


@pytest.fixture
def hybrid(cluster: Cluster, tmp_path: Path) -> Hybrid:
    """Each file holds its own path."""
    volume = cluster.volume(f"v{len(os.listdir(cluster.workdir / 'bricks'))}", bricks=2)
    spec = mirrored_with_a_directory(volume, tmp_path)
    with volgraph.open_sync(spec) as vol:
        vol.mkdir("/d")
        for name in NAMES:
            write_in_place(vol, name, name.encode())
    return Hybrid(volume, spec, tmp_path / "local")


def test_files_of_lost_brick_are_restored_from_local_replica(
    hybrid: Hybrid, capsys: pytest.CaptureFixture[str]
) -> None:
    renamed = hybrid.on_second_brick()[0]
    with hybrid.without_local_disk() as vol:
        vol.rename(renamed, "/renamed")
    hybrid.volume.kill_brick(1)
    assert main(["status", hybrid.spec]) == 0
    assert f"gluster volume start {hybrid.volume.name} force" in capsys.readouterr().out
    hybrid.volume.start()
    hybrid.lose_second_brick()

    assert main(["status", "--check", hybrid.spec]) == 1
    assert f"replica {hybrid.volume.name}-watched misses" in "".join(capsys.readouterr())
    assert main(["heal", hybrid.spec]) == 0
    assert hybrid.contents() == {name.encode() for name in NAMES}
    assert main(["status", "--check", hybrid.spec]) == 0


@pytest.mark.parametrize("by", ["the mirror", "another client"])
def test_recreating_lost_file_preserves_local_version(hybrid: Hybrid, by: str) -> None:
    name = hybrid.on_second_brick()[0]
    hybrid.lose_second_brick()
    with hybrid.without_local_disk() if by == "the mirror" else volgraph.open_sync(hybrid.volume.url) as vol:
        write_in_place(vol, name, b"new")

    for _ in range(2):
        main(["scrub", hybrid.spec])
        assert name.encode() in {file.read_bytes() for file in hybrid.local.glob("f*")}
    assert b"new" in hybrid.contents()


def test_older_cluster_file_of_same_size_is_not_served(hybrid: Hybrid) -> None:
    """A brick that was restored from a backup has such files."""
    with volgraph.open_sync(hybrid.volume.url) as vol:
        vol.write_bytes("/f1", b"old")
        vol.utime("/f1", (10**9, 10**9))
    with volgraph.open_sync(hybrid.spec) as vol, pytest.raises(OSError, match="differ"):
        vol.read_bytes("/f1")


@pytest.mark.parametrize("brick", [0, nightly(1)])
def test_all_files_stay_readable_while_cluster_brick_is_dead(
    hybrid: Hybrid, brick: int, tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    hybrid.volume.kill_brick(brick)
    assert main(["cp", "-r", f"{hybrid.spec}:/", str(tmp_path / "out")]) == 0
    assert "are read from local, without changes that were not healed yet" in caplog.text
    assert {file.read_bytes() for file in (tmp_path / "out").rglob("f*")} == {name.encode() for name in NAMES}

    hybrid.volume.start()
    assert main(["status", "--check", hybrid.spec]) == 0


def test_stale_local_replica_does_not_complete_partial_listing(hybrid: Hybrid) -> None:
    with hybrid.without_local_disk() as vol:
        for number in range(12):
            vol.write_bytes(f"/new{number}", b"")
    hybrid.volume.kill_brick(1)
    with volgraph.open_sync(hybrid.spec) as vol, pytest.raises(OSError, match="may have more entries"):
        vol.listdir("/")


@pytest.mark.parametrize("edit", [b"/F1", b"a longer text"])
def test_direct_cluster_edit_survives_conflicting_offline_mirror_write(hybrid: Hybrid, edit: bytes) -> None:
    with volgraph.open_sync(hybrid.spec) as vol:
        vol.utime("/f1", (10**9, 10**9))
    with volgraph.open_sync(hybrid.volume.url) as vol:
        write_in_place(vol, "/f1", edit)
    for brick in (0, 1):
        hybrid.volume.kill_brick(brick)
    with volgraph.open_sync(hybrid.spec) as vol:
        write_in_place(vol, "/f1", b"by the mirror")
    hybrid.volume.start()

    main(["heal", hybrid.spec])
    assert {edit, b"by the mirror"} <= hybrid.contents()
    assert {edit, b"by the mirror"} <= {file.read_bytes() for file in hybrid.local.glob("f1*")}
