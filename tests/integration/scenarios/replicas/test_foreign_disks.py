"""A disk of another volume is mounted in place of a replica."""

import errno
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.scenarios.disk_mirrors import common_files, files, healed_files, open_disk_mirror, write_replicated
from tests.support.waiting import HANG_SECONDS
from volgraph.admin import admin_of
from volgraph.graph import Graph
from volgraph.graph.status import remedies_of
from volgraph.translators import Posix, Unify


def create_mirror(name: str, replicas: dict[str, Path], **contents: bytes) -> None:
    """Create a mirror with this name and these files."""
    bricks = [Posix(replica, directory=str(directory)) for replica, directory in replicas.items()]
    with volgraph.open_sync(blame_mirror(name, bricks, self_heal_daemon=False)) as vol:
        for path, data in contents.items():
            vol.write_bytes(f"/{path}", data)


@pytest.fixture(params=["mirror", "music.old"])
def foreign_mirror(request: pytest.FixtureRequest, tmp_path: Path, a: Path, b: Path) -> str:
    """Replace disk b with a replica of another mirror, and return that mirror's name, which may equal ours."""
    write_replicated(a, b, x=b"ours", y=b"ours alone")
    b.rename(tmp_path / "right")
    b.mkdir()
    (tmp_path / "left").mkdir()
    create_mirror(request.param, {"left": tmp_path / "left", "b": b}, x=b"theirs", song=b"theirs alone")
    return request.param


def accept_b(a: Path, b: Path, join: bool = False) -> None:
    """Accept b as the command does, without waiting for the mirror to be up."""

    async def accepting() -> None:
        async with Graph(disk_mirror(a, b, self_heal_daemon=False)) as graph:
            await graph.heard_from_all(HANG_SECONDS)
            await admin_of(graph).accept("b", join)

    anyio.run(accepting)


def test_accept_refuses_foreign_disk_and_names_its_mirror(foreign_mirror: str, a: Path, b: Path) -> None:
    before = files(a), files(b)
    with pytest.raises(OSError) as refusal:
        accept_b(a, b)
    assert (files(a), files(b)) == before
    assert refusal.value.errno == errno.ENOTEMPTY
    assert refusal.value.strerror.startswith(
        f"b is not accepted: the disk belongs to another mirror, {foreign_mirror} (replicas left, b), and has 2 files"
    )
    assert ("accept", "--join", "b") in [each.argv[1:3] + each.argv[-1:] for each in remedies_of(refusal.value)]
    b.rename(b.with_name("theirs"))
    b.mkdir()
    accept_b(a, b)
    assert healed_files(a, b) == {"x": b"ours", "y": b"ours alone"}


@pytest.mark.usefixtures("foreign_mirror")
def test_accept_with_join_merges_foreign_disk(a: Path, b: Path) -> None:
    accept_b(a, b, join=True)
    assert healed_files(a, b, full=True) == {
        "x": b"ours",
        "x.conflict-b": b"theirs",
        "y": b"ours alone",
        "song": b"theirs alone",
    }


def test_formerly_replaced_disk_is_not_treated_as_foreign(tmp_path: Path, a: Path, b: Path) -> None:
    write_replicated(a, b, x=b"old")
    b.rename(tmp_path / "old")
    b.mkdir()
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    b.rename(tmp_path / "new")
    (tmp_path / "old").rename(b)
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"old"}


def test_accept_merges_disk_that_never_was_a_replica(a: Path, b: Path) -> None:
    """A backup without extended attributes is such a disk."""
    write_replicated(a, b, x=b"old")
    b.rename(b.with_suffix(".lost"))
    b.mkdir()
    (b / "x").write_bytes(b"old")
    (b / "y").write_bytes(b"alone")
    with open_disk_mirror(a, b) as vol:
        assert vol.heal(accept="b").clean
    assert common_files(a, b) == {"x": b"old", "y": b"alone"}


def test_accept_refuses_disk_of_another_pool_member(tmp_path: Path) -> None:
    """Two disks are mounted in each other's place. Filling one from the mirror would mix their files."""
    red, blue, black, names = (tmp_path / name for name in ("red", "blue", "black", "names"))
    for directory in (red, blue, black, names):
        directory.mkdir()

    def pool() -> Unify:
        bricks = {each.name: Posix(each.name, directory=str(each)) for each in (red, blue, black, names)}
        mirror = blame_mirror("twice", [bricks["red"], bricks["blue"]], self_heal_daemon=False)
        cases = "*.jpg:twice;*.mp3:black"
        return Unify("all", [mirror, bricks["black"]], namespace=bricks["names"], scheduler="switch", cases=cases)

    def swap() -> None:
        red.rename(tmp_path / "aside")
        black.rename(red)
        (tmp_path / "aside").rename(black)

    with volgraph.open_sync(pool()) as vol:
        vol.write_bytes("/p.jpg", b"picture")
        vol.write_bytes("/s.mp3", b"song")
    swap()
    with volgraph.open_sync(pool()) as vol, pytest.raises(OSError) as refusal:
        vol.heal(accept="red")
    assert refusal.value.errno == errno.ENOTEMPTY
    assert "black" in remedies_of(refusal.value)[0].purpose
    assert files(red) == {"s.mp3": b"song"}
    swap()
    with volgraph.open_sync(pool()) as vol:
        assert vol.heal().clean
        assert (vol.read_bytes("/p.jpg"), vol.read_bytes("/s.mp3")) == (b"picture", b"song")
