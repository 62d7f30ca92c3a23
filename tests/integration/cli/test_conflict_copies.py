"""A conflict copy that a heal saved is reported until the operator removes or renames it."""

import os
import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

import anyio
import attrs
import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirrors import disk_mirror, memory_mirror, mirror_volfile
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.admin import admin_of
from volgraph.admin.health import judge
from volgraph.graph import ROOT_LOC, Call, Translator, fail
from volgraph.graph.status.tree import NodeStatus, node_as_json, node_from_json
from volgraph.text import SpecWords
from volgraph.translators import Afr, Memory, Posix, Unify
from volgraph.translators.cluster.afr.blame.heal import conflict_copies
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.common.cluster import file_of, is_conflict_copy, with_tag

pytestmark = pytest.mark.anyio
KEY = "trusted.afr.mirror.versions.volgraph-id"
REVIEW_NOTICE = "1 conflict copy awaits review"


def mirror_on(directory: Path, *names: str) -> Afr:
    return disk_mirror(*(directory / name for name in names or "ab"), self_heal_daemon=False)


def put(path: Path, text: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)


async def sentence(directory: Path, *names: str) -> str:
    async with volgraph.open(mirror_on(directory, *names)) as vol:
        return (await vol.health("m.vol")).sentence


async def with_a_conflict_copy(directory: Path) -> Path:
    """Give each disk its own version of a photo, and resolve the conflict in favour of `a`."""
    for name in "ab":
        put(directory / name / "trip/x.jpg", f"edited on {name}")
        put(directory / name / "other/y.jpg", "the same")
    async with volgraph.open(mirror_on(directory)) as vol:
        await vol.heal(verify=True)
        await vol.heal("/trip", resolve="source=a")
    return directory


@pytest.fixture
async def disks(tmp_path: Path, anyio_backend: str) -> Path:
    return await with_a_conflict_copy(tmp_path)


def version(disk: Path) -> str:
    (name,) = (each for each in os.listdir(disk / "trip") if is_conflict_copy(os.fsencode(each)))
    return f"/trip/{name}"


def test_only_a_strict_check_reports_a_conflict_copy(tmp_path: Path) -> None:
    disks = anyio.run(with_a_conflict_copy, tmp_path)  # no loop may be running when a command starts
    spec = disks / "m.vol"
    spec.write_text(mirror_volfile(disks / "a", disks / "b"))

    def status(*flags: str) -> tuple[int, str]:
        done = command("status", *flags, str(spec))
        return done.returncode, done.stdout

    assert status("--check") == (0, "")
    assert status("--strict") == status("--check", "--strict") == (1, f"{spec}: healthy; {REVIEW_NOTICE}\n")
    assert status("--strict", "--watch")[0] == 2
    with volgraph.open_sync(mirror_on(disks)) as vol:
        vol.unlink(version(disks / "a"))
    assert status("--strict") == (0, "")
    (disks / "b").rename(disks / "unmounted")
    assert status("--strict")[0] == 1


async def test_healthy_volume_reports_conflict_copy_with_listing_hint(disks: Path) -> None:
    async with volgraph.open(mirror_on(disks)) as vol:
        health = await vol.health("m.vol")

    assert (health.verdict, health.sentence) == ("healthy", f"healthy; {REVIEW_NOTICE}")
    assert [each.line for each in health.commands] == ["volgraph versions m.vol"], "the list comes first"
    assert node_from_json(node_as_json(health.tree)).versions == 1


@pytest.mark.parametrize(
    "decide",
    [
        lambda vol, name: vol.unlink(name),
        lambda vol, name: vol.rename(name, "/trip/x.jpg"),
        lambda vol, name: vol.rename(name, "/trip/x-of-b.jpg"),
        lambda vol, name: vol.rmtree("/trip"),
    ],
    ids=["removed", "taken", "renamed", "removed with its directory"],
)
async def test_notice_clears_once_conflict_copy_is_removed_or_renamed(
    disks: Path, decide: Callable[[Volume, str], Awaitable[Any]]
) -> None:
    async with volgraph.open(mirror_on(disks)) as vol:
        await decide(vol, version(disks / "a"))

        assert (await vol.health("m.vol")).sentence == "healthy"


async def test_scrub_finds_conflict_copy_moved_to_another_directory(disks: Path) -> None:
    async with volgraph.open(mirror_on(disks)) as vol:
        await vol.rename(version(disks / "a"), "/other/x.conflict-b-2025-12-31.jpg")
        await vol.heal(verify=True)

        assert (await vol.health("m.vol")).sentence == f"healthy; {REVIEW_NOTICE}"


async def test_replacement_disk_inherits_the_conflict_copy_list(disks: Path) -> None:
    shutil.rmtree(disks / "b")
    (disks / "b").mkdir()
    async with volgraph.open(mirror_on(disks)) as vol:
        await admin_of(vol.graph).accept("b")
        await vol.heal(verify=True)
    shutil.rmtree(disks / "a")

    assert (await sentence(disks)).endswith(f"; {REVIEW_NOTICE}")


async def test_scrub_finds_unlisted_conflict_copies(disks: Path) -> None:
    for name in "ab":
        async with volgraph.open(Posix(name, directory=str(disks / name))) as vol:
            await vol.graph.top.removexattr(Call(), ROOT_LOC, KEY)
    before = await sentence(disks)
    async with volgraph.open(mirror_on(disks)) as vol:
        await vol.heal(verify=True)

    assert (before, await sentence(disks)) == ("healthy", f"healthy; {REVIEW_NOTICE}")


async def test_conflict_copy_is_recorded_before_its_rename(tmp_path: Path, anyio_backend: str) -> None:
    """A healer may be killed right after any call."""
    known = []

    class Recorder(Translator):
        async def rename(self, call: Call, old: Any, new: Any) -> Any:
            if is_conflict_copy(new.name):
                found = (await self.child.getxattr(call, ROOT_LOC, None)).values
                known.append(superblock._decode_conflict_copies(found.get(KEY, b"")) == ((new.parent, new.name),))
            return await self.child.rename(call, old, new)

    for name in "ab":
        put(tmp_path / name / "trip/x.jpg", f"edited on {name}")
    bricks = [Recorder(f"watch-{name}", [Posix(name, directory=str(tmp_path / name))]) for name in "ab"]
    async with volgraph.open(blame_mirror("mirror", bricks, self_heal_daemon=False)) as vol:
        await vol.heal(verify=True)
        await vol.heal(resolve="source=watch-a")

    assert known == [True]


async def test_status_counts_conflict_copies_without_listing_directories(disks: Path) -> None:
    opened = []

    class Recorder(Translator):
        async def opendir(self, call: Call, loc: Any, fd: Any) -> Any:
            opened.append(loc.gfid)
            return await self.child.opendir(call, loc, fd)

    bricks = [Recorder(name, [Posix(f"{name}-disk", directory=str(disks / name))]) for name in "ab"]
    async with volgraph.open(blame_mirror("mirror", bricks, self_heal_daemon=False)) as vol:
        trip, other = [(await vol._find(path, follow=False)).gfid for path in ("/trip", "/other")]
        opened.clear()
        summary = (await vol.health("m.vol")).sentence

    assert summary == f"healthy; {REVIEW_NOTICE}"
    assert not {trip, other} & set(opened)


async def test_overflowing_conflict_copy_list_stays_bounded_and_counts_all(anyio_backend: str) -> None:
    names = [f"{number:03}.conflict-b-2025-12-31" for number in range(100)]
    async with volgraph.open(memory_mirror()) as vol:
        (afr,) = vol.graph.find(Afr)
        for directory in ("/one", "/two"):
            await vol.mkdir(directory)
            gfid = (await vol._find(directory, follow=False)).gfid
            for name in names[: 100 if directory == "/one" else 2]:
                await vol.write_bytes(f"{directory}/{name}", b"")
                await conflict_copies.record_conflict_copies(afr, gfid, [name.encode()])
        for child in afr.children:
            stored = (await child.getxattr(Call(), ROOT_LOC, KEY)).values[KEY]
            assert len(stored) <= superblock.CONFLICT_LIST_BYTES_MAX
        assert (await vol.health("m.vol")).tree.versions == 102
        await vol.rmtree("/one")

        assert (await vol.health("m.vol")).tree.versions == 2


async def test_scrub_drops_removed_conflict_copies_from_the_list(disks: Path) -> None:
    async with volgraph.open(mirror_on(disks)) as vol:
        await vol.unlink(version(disks / "a"))
        await vol.heal(verify=True)
        (afr,) = vol.graph.find(Afr)
        left = [(await child.getxattr(Call(), ROOT_LOC, KEY)).values[KEY] for child in afr.children]

    assert left == [b"", b""]


@pytest.mark.parametrize("raw", [b"", b"short", bytes(16), bytes(17) + b"more", bytes(16) + b"\xffshort"])
def test_decoding_conflict_copy_list_stops_at_corrupt_entry(raw: bytes) -> None:
    assert len(superblock._decode_conflict_copies(raw)) == (len(raw) >= 17 and not raw[16])


async def test_heal_succeeds_when_replica_cannot_store_conflict_copy_list(tmp_path: Path, anyio_backend: str) -> None:
    class RefusesConflictList(Translator):
        async def setxattr(self, call: Call, loc: Any, values: Any, flags: int = 0) -> Any:
            if any("versions" in name for name in values):
                raise fail(28, self.name)
            return await self.child.setxattr(call, loc, values, flags)

    for name in "ab":
        put(tmp_path / name / "trip/x.jpg", f"edited on {name}")
    disks = [Posix(name, directory=str(tmp_path / name)) for name in "ab"]
    async with volgraph.open(
        blame_mirror("mirror", [disks[0], RefusesConflictList("full", [disks[1]])], self_heal_daemon=False)
    ) as vol:
        await vol.heal(verify=True)
        report = await vol.heal(resolve="source=a")

        assert report.clean
        assert (await vol.health("m.vol")).tree.versions == 1


async def test_namespace_mirror_reports_no_conflict_copies(tmp_path: Path, anyio_backend: str) -> None:
    names = Afr("names", [Memory("n1"), Memory("n2")])
    async with volgraph.open(Unify("all", (Memory("x"), Memory("y")), namespace=names)) as vol:
        await vol.write_bytes("/x.conflict-b-2025-12-31", b"")
        await vol.heal(verify=True)

        assert (await vol.health("m.vol")).sentence == "healthy"


def test_nested_mirrors_count_a_conflict_copy_once() -> None:
    def mirror_status(name: str, *children: NodeStatus, count: int) -> NodeStatus:
        return NodeStatus(name, "cluster/afr", "up", is_mirror=True, children=children, versions=count)

    tree = mirror_status("top", mirror_status("one", count=1), count=1)
    other = attrs.evolve(tree, versions=2)

    assert judge(tree, SpecWords("m.vol")).sentence == f"healthy; {REVIEW_NOTICE}"
    assert judge(other, SpecWords("m.vol")).sentence == "healthy; 2 conflict copies await review"


@pytest.mark.parametrize(
    ("name", "file"),
    [
        (b"x.conflict-b-2025-12-31.jpg", b"x.jpg"),
        (b"x.conflict-b-2025-12-31-12.jpg", b"x.jpg"),
        (b".profile.conflict-b-2025-12-31", b".profile"),
        (b"x.conflict-a-2025-12-30.conflict-b-2025-12-31.jpg", b"x.conflict-a-2025-12-30.jpg"),
        (b"two\nlines.conflict-b-2025-12-31", b"two\nlines"),
    ],
)
def test_original_name_is_parsed_from_conflict_copy_name(name: bytes, file: bytes) -> None:
    assert is_conflict_copy(name)
    assert file_of(name) == file


def test_client_reports_conflict_copies_of_served_mirror() -> None:
    served = NodeStatus("mirror", "cluster/afr", "up", is_mirror=True, versions=1)
    health = judge(NodeStatus("far", "protocol/client", "up", behind=served), SpecWords("far.vol"))

    assert health.sentence == f"healthy; {REVIEW_NOTICE}"
    assert health.commands[0].line == "volgraph versions far.vol"


@pytest.mark.parametrize(
    ("name", "version"),
    [
        ("part-0.parquet", "_part-0.parquet{}"),
        ("_part.ORC", "__part.ORC{}"),
        ("city=St.Louis", "_city=St.Louis{}"),
        ("_notes", "_notes{}"),
        ("_notes.txt", "_notes.txt{}"),
        ("watch?v=a.mp4", "watch?v=a.mp4{}"),
    ],
)
def test_conflict_copy_name_round_trips_to_original_name(name: str, version: str) -> None:
    tag = ".conflict-b-2026-01-01-2"
    kept = with_tag(name.encode(), tag)
    assert (kept.decode(), is_conflict_copy(kept), file_of(kept)) == (version.format(tag), True, name.encode())


async def test_parquet_dataset_reader_ignores_conflict_copy(tmp_path: Path) -> None:
    pandas = pytest.importorskip("pandas")
    for value, name in enumerate("ab"):
        (tmp_path / name / "table").mkdir(parents=True)
        pandas.DataFrame({"v": [value]}).to_parquet(tmp_path / name / "table/part-0.parquet")
    async with volgraph.open(mirror_on(tmp_path)) as vol:
        await vol.heal(verify=True)
        assert (await vol.heal(resolve="source=b")).clean
        assert len(await vol.listdir("/table")) == 2
    assert pandas.read_parquet(tmp_path / "a/table")["v"].tolist() == [1]
