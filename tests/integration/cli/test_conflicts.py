"""Listing and resolving conflicts between replicas that were changed separately or out of band."""

import errno
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.status import health_of
from volgraph import HealItem, HealReport, Volume
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio

SECOND = 10**9


@asynccontextmanager
async def mirrored(directory: Path, *names: str) -> AsyncIterator[Volume]:
    async with volgraph.open(disk_mirror(*(directory / name for name in names or "ab"), self_heal_daemon=False)) as vol:
        yield vol


def put(path: Path, text: str, second: int = 0) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text)
    if second:
        os.utime(path, ns=(second * SECOND, second * SECOND))


def contents(brick: Path) -> dict[str, str]:
    return {
        str(path.relative_to(brick)): path.read_text()
        for path in sorted(brick.rglob("*"))
        if path.is_file() and ".glusterfs" not in path.parts
    }


def conflict_reasons(report: HealReport) -> dict[str, str]:
    """Return the reason for each conflict, by path."""
    return {os.fsdecode(_path(item, each.name)): each.reason for item in report.split_brain for each in item.conflicts}


def _path(item: HealItem, name: bytes) -> bytes:
    return os.path.join(item.path or b"?", name).rstrip(b"/")


@pytest.fixture
async def files(tmp_path: Path, anyio_backend: str) -> Path:
    """Two bricks with different existing versions of x and y. Those of y have the same size and mtime."""
    put(tmp_path / "a/photos/x", "older, and longer", 1_000)
    put(tmp_path / "b/photos/x", "newer", 2_000)
    put(tmp_path / "a/photos/y", "y of a", 3_000)
    put(tmp_path / "b/photos/y", "y of b", 3_000)
    async with mirrored(tmp_path) as vol:
        await vol.heal(verify=True)
        for name in "xy":
            with pytest.raises(OSError, match=f"photos/{name}") as caught:
                await vol.read_bytes(f"/photos/{name}")
            assert caught.value.errno == errno.EIO
    return tmp_path


async def test_conflict_is_listed_with_every_version(files: Path) -> None:
    async with mirrored(files) as vol:
        report = await vol.pending("/photos/x")

    ((conflict,),) = (item.conflicts for item in report.split_brain)
    versions = {each.copy: (each.size, each.mtime_ns // SECOND, each.kind) for each in conflict.versions}
    assert versions == {"a": (17, 1_000, "file"), "b": (5, 2_000, "file")}
    assert report.split_brain[0].path == b"/photos/x"


@pytest.mark.parametrize(
    ("rule", "kept", "loser"),
    [
        ("source=a", "older, and longer", "b"),
        ("largest", "older, and longer", "b"),
        ("newest", "newer", "a"),
        ("source=b", "newer", "a"),
    ],
)
async def test_resolve_rule_picks_winner_and_saves_conflict_copy(files: Path, rule: str, kept: str, loser: str) -> None:
    async with mirrored(files) as vol:
        report = await vol.heal("/photos/x", resolve=rule)
        left = await vol.pending()

    found = contents(files / "a")
    (other,) = (name for name in found if name.startswith(f"photos/x.conflict-{loser}-"))
    assert found["photos/x"] == kept
    assert {found["photos/x"], found[other]} == {"older, and longer", "newer"}
    assert {**found, "photos/y": ""} == {**contents(files / "b"), "photos/y": ""}
    assert report.clean
    assert list(conflict_reasons(left)) == ["/photos/y"]  # it was not resolved


async def test_resolve_follows_symlinks_in_its_path(files: Path) -> None:
    async with mirrored(files) as vol:
        await vol.symlink("photos", "/link")
        unresolved = await vol.heal("/link/x")
        report = await vol.heal("/link/x", resolve="newest")

    assert conflict_reasons(unresolved) == {"/photos/x": "the versions differ"}
    assert report.clean
    assert contents(files / "a")["photos/x"] == "newer"


async def test_resolve_with_discard_saves_no_conflict_copy(files: Path) -> None:
    async with mirrored(files) as vol:
        await vol.heal(resolve="source=b", discard=True)

    assert contents(files / "a") == contents(files / "b") == {"photos/x": "newer", "photos/y": "y of b"}


async def test_tied_resolve_rule_leaves_conflict_and_reports_why(files: Path) -> None:
    async with mirrored(files) as vol:
        newest = await vol.heal(resolve="newest")
        largest = await vol.heal(resolve="largest")

    assert conflict_reasons(newest) == {"/photos/y": "the versions differ; the versions have the same mtime"}
    assert conflict_reasons(largest) == {"/photos/y": "the versions differ; the versions have the same size"}


@pytest.mark.parametrize("rule", ["b", "", "none", "source=", "source=c", "oldest"])
async def test_invalid_resolve_rule_is_refused_without_changes(files: Path, rule: str) -> None:
    async with mirrored(files) as vol:
        with pytest.raises(OSError, match="source=CHILD, newest, largest or majority; the children are a, b"):
            await vol.heal(resolve=rule)
        with pytest.raises(OSError, match="discard needs resolve"):
            await vol.heal(discard=True)

    assert contents(files / "b")["photos/x"] == "newer"


async def test_resolving_entry_conflict_leaves_sibling_conflicts_alone(tmp_path: Path, anyio_backend: str) -> None:
    """The entry is a file on one replica and a directory on the other, so it cannot be looked up."""
    put(tmp_path / "a/photos/x", "a file")
    put(tmp_path / "b/photos/x/inside", "of a directory")
    put(tmp_path / "a/photos/other/inside", "of a directory")
    put(tmp_path / "b/photos/other", "a file")
    async with mirrored(tmp_path) as vol:
        await vol.heal(verify=True)
        before = await vol.pending()
        only = await vol.pending("/photos/x")
        done = await vol.heal("/photos/x", resolve="source=b")
        after = await vol.pending()
        inside = await vol.read_bytes("/photos/x/inside")

    assert set(conflict_reasons(before)) == {"/photos/x", "/photos/other"}
    assert set(conflict_reasons(only)) == {"/photos/x"}
    assert done.clean
    assert set(conflict_reasons(after)) == {"/photos/other"}
    assert inside == b"of a directory"
    assert {name.partition(".conflict-a-")[0]: text for name, text in contents(tmp_path / "b").items()} == {
        "photos/x": "a file",
        "photos/x/inside": "of a directory",
        "photos/other": "a file",
    }


async def test_mode_conflict_is_listed_until_resolved(tmp_path: Path, anyio_backend: str) -> None:
    for name, mode in (("a", 0o600), ("b", 0o640)):
        put(tmp_path / name / "d/x", "equal")
        (tmp_path / name / "d/x").chmod(mode)
    put(tmp_path / "a/d/new", "something that is healed")
    async with mirrored(tmp_path) as vol:
        verified = await vol.heal(verify=True)
        waiting = await vol.health()
        before = await vol.pending()
        resolved = await vol.heal("/d", resolve="source=b")
        healthy = await vol.health()

    assert (waiting.sentence, healthy.sentence) == ("1 conflict", "healthy")
    why = {"/d/x": "its mode is 600 on a, 640 on b"}
    assert conflict_reasons(verified) == conflict_reasons(before) == why
    assert resolved.clean
    assert {(tmp_path / name / "d/x").stat().st_mode & 0o777 for name in "ab"} == {0o640}
    assert contents(tmp_path / "a") == contents(tmp_path / "b") == {"d/new": "something that is healed", "d/x": "equal"}


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (lambda vol, mode: vol.chmod("/out", mode), "its mode is 700 on a, 777 on b"),
        (lambda vol, mode: vol.setxattr("/out", "user.tag", b"%o" % mode), "user.tag differ on a and b"),
    ],
    ids=["mode", "xattr"],
)
async def test_metadata_conflict_names_the_differing_attribute(tmp_path: Path, change, why: str) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    async with mirrored(tmp_path) as vol:
        await vol.mkdir("/out")
    for offline, mode in (("b", 0o700), ("a", 0o777)):
        (tmp_path / offline).rename(tmp_path / "away")
        async with mirrored(tmp_path) as vol:
            await change(vol, mode)
        (tmp_path / "away").rename(tmp_path / offline)

    async with mirrored(tmp_path) as vol:
        assert conflict_reasons(await vol.pending()) == conflict_reasons(await vol.heal()) == {"/out": why}


async def test_majority_rule_repairs_bit_rot_and_sets_the_copy_aside(tmp_path: Path, anyio_backend: str) -> None:
    for name in "abc":
        (tmp_path / name).mkdir()
    async with mirrored(tmp_path, *"abc") as vol:
        await vol.write_bytes("/x", b"photo")
    brick = tmp_path / "b/x"
    st = brick.stat()
    brick.write_text("phot0")
    os.utime(brick, ns=(st.st_atime_ns, st.st_mtime_ns))
    async with mirrored(tmp_path, *"abc") as vol:
        plain = await vol.heal()
        verified = await vol.heal(full=True)
        resolved = await vol.heal(resolve="majority")

    assert plain.clean
    assert conflict_reasons(verified) == {"/x": "the versions differ, b alone"}
    assert resolved.clean
    for name in "abc":
        assert contents(tmp_path / name) == {"x": "photo"}
    assert [each.read_text() for each in tmp_path.glob("b/.glusterfs/volgraph.set-aside/*/*")] == ["phot0"]


async def test_heal_progress_callback_gets_report_for_each_step(files: Path) -> None:
    steps: list[int] = []
    async with mirrored(files) as vol:
        await vol.heal("/photos", resolve="newest", progress=lambda report: steps.append(len(report.items)))

    assert len(steps) > 2
    assert any(steps)


async def test_opening_bricks_under_another_mirror_name_preserves_original_membership(tmp_path: Path) -> None:
    for copy in "ab":
        (tmp_path / copy).mkdir()
    for name in ("sales", "mirror"):
        async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b", name=name)) as vol:
            await vol.write_bytes("/f", b"text")
            assert (await vol.heal(verify=True, resolve="source=a")).clean
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b", name="sales")) as vol:
        assert {node.state for node in vol.status().children} == {"up"}
        await vol.write_bytes("/g", b"both")

    assert (tmp_path / "a/g").read_bytes() == (tmp_path / "b/g").read_bytes() == b"both"


@pytest.mark.parametrize("compared", ["/", "/latest"])
async def test_symlink_target_conflict_is_counted_listed_and_resolved(tmp_path: Path, compared: str) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    async with mirrored(tmp_path) as vol:
        await vol.write_bytes("/photo", b"")
        for name, target in (("a", "2024"), ("b", "2025")):
            (tmp_path / name / "latest").symlink_to(target)
        conflict = {"/latest": "the copies have different targets"}

        assert conflict_reasons(await vol.heal(compared, verify=True)) == conflict
        assert (await health_of(vol.graph)).sentence == "1 conflict"
        assert conflict_reasons(await vol.pending()) == conflict
        assert (await vol.heal("/latest", resolve="source=b")).clean
        assert [os.readlink(tmp_path / name / "latest") for name in "ab"] == ["2025", "2025"]
        assert [os.readlink(kept) for kept in (tmp_path / "b").glob("latest.conflict-a-*")] == ["2024"]
        assert (await health_of(vol.graph)).verdict == "healthy"


async def test_status_counts_each_conflicting_entry_of_a_directory(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    async with mirrored(tmp_path) as vol:
        for name in "123":
            await vol.write_text(f"/{name}", name)
        await vol.heal(verify=True)
    for old, new in ("1t", "21", "32", "t3"):
        (tmp_path / "a" / old).rename(tmp_path / "a" / new)

    async with mirrored(tmp_path) as vol:
        assert len(conflict_reasons(await vol.heal(verify=True))) == 3
        assert (await health_of(vol.graph)).sentence == "3 conflicts"


@pytest.mark.parametrize("error", [ValueError("mine"), BrokenPipeError(32, "mine")], ids=repr)
async def test_progress_callback_error_aborts_heal_and_propagates(error: Exception) -> None:
    def progress(report: object) -> None:
        raise error

    a, b = Memory("a"), Memory("b")
    async with volgraph.open(blame_mirror("mirror", (a, b), self_heal_daemon=False)) as vol:
        b.crash()
        await vol.write_bytes("/missed", b"by b")
        b.restart()
        with pytest.raises(type(error)) as raised:
            await vol.heal(progress=progress)

        assert raised.value is error
        assert (await vol.heal()).clean
