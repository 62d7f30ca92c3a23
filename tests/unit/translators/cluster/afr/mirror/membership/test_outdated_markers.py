"""A stored marker keeps later clients from using an outdated replica alone until it is healed."""

from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import blank_stores, mirror_of_stores
from tests.support.mirrors import disk_mirror
from volgraph.graph import Graph
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.mirror.superblock import ResyncMarker

pytestmark = pytest.mark.anyio


def without_healer(root: Path) -> Afr:
    """The mirror as a command opens it."""
    return disk_mirror(root / "a", root / "b", name="m", self_heal_daemon=False)


@pytest.fixture
async def root(tmp_path: Path) -> Path:
    """Return the parent directory of two bricks, of which `b` has missed an overwrite."""
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(without_healer(tmp_path)) as volume:
        await volume.write_bytes("/f", b"old")
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(without_healer(tmp_path)) as volume:
        await write_in_place(volume, "/f", b"new")
    (tmp_path / "away").rename(tmp_path / "b")
    return tmp_path


async def test_outdated_marker_stops_later_clients_reading_stale_replica_alone(root: Path) -> None:
    async with volgraph.open(without_healer(root)) as volume:
        await volume.listdir("/")
    (root / "a").rename(root / "away")
    with pytest.raises(OSError, match="b: it lacks changes that a has"):
        async with volgraph.open(without_healer(root)) as volume:
            await volume.read_bytes("/f")
    (root / "away").rename(root / "a")
    async with volgraph.open(without_healer(root)) as volume:
        assert await volume.read_bytes("/f") == b"new"


async def test_heal_clears_outdated_marker_written_by_another_client(root: Path) -> None:
    async with volgraph.open(without_healer(root)) as volume:
        (afr,) = volume.graph.find(Afr)
        await volume.heal()
        await afr.resync_markers.mark(afr.replicas, 1, ResyncMarker(("a",), all_blamed=True, is_outdated=True))
        afr.replicas.members[1].resync = None  # as if another client had written it
        await volume.heal()
    (root / "a").rename(root / "away")
    async with volgraph.open(without_healer(root)) as volume:
        assert await volume.read_bytes("/f") == b"new"


async def test_forgetting_newer_replica_lets_marked_replica_serve(root: Path) -> None:
    async with volgraph.open(without_healer(root)) as volume:
        await volume.listdir("/")
    (root / "a").rename(root / "lost")
    afr = without_healer(root)
    async with Graph(afr):
        await afr.take_out("a")
    async with volgraph.open(without_healer(root)) as volume:
        assert await volume.read_bytes("/f") == b"old"


async def test_unresolved_conflict_does_not_keep_replica_outdated(root: Path) -> None:
    async with volgraph.open(without_healer(root)) as volume:
        for name in "ab":
            (root / name / "mine").write_text(f"of {name}")
        await volume.listdir("/")
        assert len((await volume.heal(verify=True)).split_brain) == 1
    (root / "a").rename(root / "away")
    async with volgraph.open(without_healer(root)) as volume:
        assert await volume.read_bytes("/f") == b"new"


@pytest.mark.both_loops
async def test_heal_racing_with_marker_write_leaves_no_marker() -> None:
    async with mirror_of_stores(blank_stores(2), self_heal_daemon=False) as bench:
        await bench.write("f", b"old")
        with bench.offline(1):
            await bench.write("f", b"new")
        afr, held = afr_of(bench), anyio.Event()

        async def mark_late() -> None:
            await held.wait()
            await afr.resync_markers.mark(afr.replicas, 1, ResyncMarker(("b0",), all_blamed=True, is_outdated=True))

        afr.resync_markers.writes.append(afr.tasks.start(mark_late()))
        async with anyio.create_task_group() as group:
            group.start_soon(afr.heal)
            await anyio.wait_all_tasks_blocked()
            held.set()
        bench.links[0].go_down()
        assert await bench.read("f") == b"new"


async def test_outdated_marker_written_after_heal_is_withdrawn(root: Path) -> None:
    async with volgraph.open(without_healer(root)) as volume:
        (afr,) = volume.graph.find(Afr)
        await volume.heal()
        await afr.healer.markers.mark_outdated(1, [0])
        assert not any(member.resync for member in afr.replicas.members)


async def test_refused_accept_keeps_outdated_marker(root: Path) -> None:
    """The disk is refused because it has the files of another mirror."""
    async with volgraph.open(without_healer(root)) as volume:
        await volume.listdir("/")
    (root / "a").rename(root / "away")
    (root / "other").mkdir()
    for name in "ab":
        (root / "other" / name).mkdir()
    async with volgraph.open(without_healer(root / "other")) as volume:
        await volume.write_bytes("/theirs", b"")
    (root / "other" / "a").rename(root / "a")
    afr = without_healer(root)
    async with Graph(afr):
        with pytest.raises(OSError, match="another mirror"):
            await afr.accept("a")
    (root / "a").rename(root / "other" / "a")
    with pytest.raises(OSError, match="b: it lacks changes that a has"):
        async with volgraph.open(without_healer(root)):
            pass


async def test_mutually_outdated_replicas_serve_together(root: Path) -> None:
    async with volgraph.open(afr := without_healer(root)):
        for child in (0, 1):
            await afr.healer.markers.mark_outdated(child, [1 - child])
    async with volgraph.open(afr := without_healer(root)) as volume:
        assert await volume.read_bytes("/f") == b"new"
        assert (await volume.heal()).clean
        assert not any(member.resync for member in afr.replicas.members)
