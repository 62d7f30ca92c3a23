"""One of two copies was away, and is back: no later program uses it alone before it is healed."""

from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import disks, mirror_of_stores
from tests.support.mirrors import disk_mirror
from volgraph.graph import Graph
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.superblock import ResyncMarker

pytestmark = pytest.mark.anyio


def without_healer(folder: Path) -> Afr:
    """The mirror as a command opens it."""
    return disk_mirror(folder / "a", folder / "b", name="m", self_heal_daemon=False)


@pytest.fixture
async def folder(tmp_path: Path) -> Path:
    """`b` was away while the file was written anew, and is back."""
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(without_healer(tmp_path)) as volume:
        await volume.write_bytes("/f", b"old")
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(without_healer(tmp_path)) as volume:
        await volume.write_bytes("/f", b"new")
    (tmp_path / "away").rename(tmp_path / "b")
    return tmp_path


async def test_after_a_program_has_seen_both_the_older_one_is_not_read_alone(folder: Path) -> None:
    async with volgraph.open(without_healer(folder)) as volume:
        await volume.listdir("/")
    (folder / "a").rename(folder / "away")
    with pytest.raises(OSError, match="b: it lacks changes that a has"):
        async with volgraph.open(without_healer(folder)) as volume:
            await volume.read_bytes("/f")
    (folder / "away").rename(folder / "a")
    async with volgraph.open(without_healer(folder)) as volume:
        assert await volume.read_bytes("/f") == b"new"


async def test_a_heal_ends_that_also_if_it_began_before_another_program_noted_it(folder: Path) -> None:
    async with volgraph.open(without_healer(folder)) as volume:
        (afr,) = volume.graph.find(Afr)
        await volume.heal()
        await afr.resync_markers._mark(1, ResyncMarker(("a",), all_blamed=True, is_outdated=True))
        afr.replicas.members[1].resync = None  # as if another program had written it
        await volume.heal()
    (folder / "a").rename(folder / "away")
    async with volgraph.open(without_healer(folder)) as volume:
        assert await volume.read_bytes("/f") == b"new"


async def test_whoever_gives_up_the_newer_copy_goes_on_with_the_older_one(folder: Path) -> None:
    async with volgraph.open(without_healer(folder)) as volume:
        await volume.listdir("/")
    (folder / "a").rename(folder / "lost")
    afr = without_healer(folder)
    async with Graph(afr):
        await afr.take_out("a")
    async with volgraph.open(without_healer(folder)) as volume:
        assert await volume.read_bytes("/f") == b"old"


async def test_a_conflict_that_waits_for_a_person_does_not_keep_the_rest_from_being_used(folder: Path) -> None:
    async with volgraph.open(without_healer(folder)) as volume:
        for name in "ab":
            (folder / name / "mine").write_text(f"of {name}")
        await volume.listdir("/")
        assert len((await volume.heal(verify=True)).split_brain) == 1
    (folder / "a").rename(folder / "away")
    async with volgraph.open(without_healer(folder)) as volume:
        assert await volume.read_bytes("/f") == b"new"


@pytest.mark.both_loops
async def test_a_heal_that_is_faster_than_the_note_leaves_none() -> None:
    async with mirror_of_stores(disks(2), self_heal_daemon=False) as bench:
        await bench.write("f", b"old")
        with bench.without(1):
            await bench.write("f", b"new")
        afr, held = afr_of(bench), anyio.Event()

        async def note_late() -> None:
            await held.wait()
            await afr.resync_markers._mark(1, ResyncMarker(("b0",), all_blamed=True, is_outdated=True))

        afr.resync_markers.writes.append(afr.tasks.start(note_late()))
        async with anyio.create_task_group() as group:
            group.start_soon(afr.heal)
            await anyio.wait_all_tasks_blocked()
            held.set()
        bench.switches[0].turn(False)
        assert await bench.read("f") == b"new"


async def test_a_program_that_notes_it_after_the_heal_of_another_one_takes_it_back(folder: Path) -> None:
    async with volgraph.open(without_healer(folder)) as volume:
        (afr,) = volume.graph.find(Afr)
        await volume.heal()
        await afr.resync_markers.mark_outdated(1, [0])
        assert not any(member.resync for member in afr.replicas.members)


async def test_a_disk_that_is_not_accepted_changes_nothing(folder: Path) -> None:
    """It belongs to another mirror, and has files."""
    async with volgraph.open(without_healer(folder)) as volume:
        await volume.listdir("/")
    (folder / "a").rename(folder / "away")
    (folder / "other").mkdir()
    for name in "ab":
        (folder / "other" / name).mkdir()
    async with volgraph.open(without_healer(folder / "other")) as volume:
        await volume.write_bytes("/theirs", b"")
    (folder / "other" / "a").rename(folder / "a")
    afr = without_healer(folder)
    async with Graph(afr):
        with pytest.raises(OSError, match="another mirror"):
            await afr.accept("a")
    (folder / "a").rename(folder / "other" / "a")
    with pytest.raises(OSError, match="b: it lacks changes that a has"):
        async with volgraph.open(without_healer(folder)):
            pass


async def test_two_copies_that_each_miss_changes_of_the_other_work_together(folder: Path) -> None:
    async with volgraph.open(afr := without_healer(folder)):
        for child in (0, 1):
            await afr.resync_markers.mark_outdated(child, [1 - child])
    async with volgraph.open(afr := without_healer(folder)) as volume:
        assert await volume.read_bytes("/f") == b"new"
        assert (await volume.heal()).clean
        assert not any(member.resync for member in afr.replicas.members)
