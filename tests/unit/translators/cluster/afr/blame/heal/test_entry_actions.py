"""An object moved between directories has exactly one location, even if only one directory recorded the move."""

import errno
import os
import stat
from collections.abc import Collection, Iterator
from itertools import chain, combinations

import pytest

from tests.support.cluster.bench import Bench, ReplyGate, afr_of, mirror
from volgraph.graph import Gfid, Iatt, fail
from volgraph.translators.cluster.afr.blame.rules import knowing_parent, vote_on_name
from volgraph.translators.cluster.afr.mirror.changelog import Changelog, Counters
from volgraph.translators.cluster.afr.mirror.quorum import Copy

pytestmark = pytest.mark.virtual_time

MOVED, OTHER = Gfid(b"m" * 16), Gfid(b"o" * 16)
ONE: Counters = (0, 1, 0)
NONE: Counters = (0, 0, 0)
MOVED_SUFFIX = ".volgraph-moved"


def iatt(gfid: Gfid) -> Iatt:
    return Iatt(gfid, os.stat_result((stat.S_IFREG | 0o644, 0, 0, 1, 0, 0, 0, 0, 0, 0)))


def copies(children: Collection[int], blame: dict[int, Collection[int]] | None = None) -> dict[int, Copy]:
    """Return one object's copies on `children`. `blame` maps a child to those that it blames for missing a move."""
    blame = blame or {}
    size = max(children) + 1
    return {
        child: Copy(iatt(MOVED), Changelog([ONE if other in blame.get(child, ()) else NONE for other in range(size)]))
        for child in children
    }


def subsets(children: Collection[int]) -> Iterator[tuple[int, ...]]:
    return chain.from_iterable(combinations(sorted(children), size) for size in range(len(children) + 1))


def wins_entry(here: Collection[int], object_copies: dict[int, Copy], voters: Collection[int]) -> bool:
    """Return whether the object wins an entry that it occupies on `here` and that is absent elsewhere."""
    found = {child: iatt(MOVED) for child in here if child in voters}
    if not found:
        return False
    gfid, by = vote_on_name(found, {MOVED: object_copies}, voters, None)
    assert by <= set(voters)
    assert gfid is None or by <= set(here)
    return gfid == MOVED


# --- the rule --------------------------------------------------------------------------------------------------------


def test_absent_or_mutual_move_blame_gives_no_location_authority() -> None:
    assert knowing_parent(copies({0, 1}), None) == frozenset()
    missed_link = copies({0, 1})
    missed_link[0].record.pending[1] = (0, 0, 1)
    assert knowing_parent(missed_link, None) == frozenset()
    assert knowing_parent(copies({0, 1}, {0: {1}, 1: {0}}), None) == frozenset()
    assert knowing_parent(copies({0, 1}, {1: {0}}), None) == {1}
    assert knowing_parent(copies({0, 1, 2}, {1: {0}, 2: {0}}), 2) == {1, 2}


@pytest.mark.parametrize("count", [2, 3, 4])
def test_moved_object_resolves_to_exactly_one_location(count: int) -> None:
    """Both directories are in doubt on all replicas."""
    everyone = set(range(count))
    for new in subsets(everyone):
        old = everyone - set(new)
        for witnesses in subsets(new):
            object_copies = copies(everyone, dict.fromkeys(witnesses, old))

            assert wins_entry(old, object_copies, everyone) != wins_entry(new, object_copies, everyone), (
                new,
                witnesses,
            )
            if witnesses:
                assert wins_entry(new, object_copies, everyone), (new, witnesses)


@pytest.mark.parametrize("count", [2, 3, 4])
def test_old_entry_loses_once_new_directory_recorded_the_move(count: int) -> None:
    """The directory's post-op follows the object's, so its sources are among the replicas that recorded move blame."""
    everyone = set(range(count))
    for new in subsets(everyone):
        old = everyone - set(new)
        for witnesses in filter(None, subsets(new)):
            assert not old or not wins_entry(old, copies(everyone, dict.fromkeys(witnesses, old)), everyone)


def test_object_with_move_blame_displaces_rename_target() -> None:
    """The first child missed a rename over another object, and still has that object."""
    found = {0: iatt(OTHER), 1: iatt(MOVED)}

    blamed = {OTHER: copies({0}), MOVED: copies({0, 1}, {1: {0}})}
    unblamed = {OTHER: copies({0}), MOVED: copies({0, 1})}

    assert vote_on_name(found, blamed, {0, 1}, None) == (MOVED, frozenset({1}))
    assert vote_on_name(found, unblamed, {0, 1}, None) == (OTHER, frozenset({0}))


def test_entry_vacated_by_move_goes_to_other_replicas_object() -> None:
    found = {0: iatt(MOVED), 1: iatt(OTHER)}
    moved = copies({0, 1}, {1: {0}})

    assert vote_on_name(found, {OTHER: copies({1}), MOVED: moved}, {0, 1}, None) == (OTHER, frozenset({1}))


def test_move_blame_from_non_voter_is_ignored() -> None:
    found = {0: iatt(MOVED)}

    assert vote_on_name(found, {MOVED: copies({0, 1}, {1: {0}})}, {0}, None) == (MOVED, frozenset({0}))


# --- the rule in a mirror --------------------------------------------------------------------------------------------


async def half_recorded_rename(bench: Bench, lacking: int, old: str, new: str) -> None:
    """Rename without replica `lacking`, and disconnect the other replica after the post-op of one directory."""
    fops: list[str] = []

    def refuse(name: str, args: tuple[object, ...]) -> OSError | None:
        if name == "xattrop" and fops:
            fops.append(name)
        return fail(errno.ENOTCONN) if len(fops) == 4 else None

    def renaming(name: str, args: tuple[object, ...]) -> OSError | None:
        if name == "rename":
            fops.append(name)
        return refuse(name, args)

    bench.links[lacking].refuse = lambda name, args: fail(errno.ENOTCONN) if name == "rename" else None
    bench.links[1 - lacking].refuse = renaming
    with pytest.raises(OSError):
        await bench.rename(old, new)
    assert fops == ["rename", "xattrop", "xattrop", "xattrop"]
    for link in bench.links:  # disconnecting releases the locks
        link.refuse = lambda name, args: None
        link.go_down()
    for link in bench.links:
        link.come_up()


async def create_source(bench: Bench, kind: str) -> None:
    await bench.mkdir("from")
    await bench.mkdir("to")
    await (bench.write("from/old", b"x") if kind == "file" else bench.mkdir("from/old"))


async def locations(bench: Bench) -> list[str]:
    return [f"from/{name}" for name in await bench.names("from")] + [f"to/{name}" for name in await bench.names("to")]


@pytest.mark.anyio
@pytest.mark.parametrize("lacking", [0, 1])
@pytest.mark.parametrize("kind", ["file", "directory"])
async def test_half_recorded_move_is_visible_and_healed_as_complete(kind: str, lacking: int) -> None:
    async with mirror() as bench:
        await create_source(bench, kind)
        await half_recorded_rename(bench, lacking, "from/old", "to/new")

        await bench.find("to/new")
        with pytest.raises(FileNotFoundError):
            await bench.find("from/old")
        report = await afr_of(bench).heal()
        assert report.clean, report
        assert await locations(bench) == ["to/new"]
        assert bench.images_equal()
        assert not any(bench.pending_counters())


@pytest.mark.anyio
@pytest.mark.parametrize("lacking", [0, 1])
@pytest.mark.parametrize("first", ["from", "to"])
async def test_directories_healed_separately_agree_on_moved_file_location(first: str, lacking: int) -> None:
    async with mirror() as bench:
        await create_source(bench, "file")
        await half_recorded_rename(bench, lacking, "from/old", "to/new")

        for path in (first, "from", "to", first):
            await afr_of(bench).heal((await bench.find(path)).gfid)
        assert any(key.endswith(MOVED_SUFFIX) for keys in bench.pending_counters() for key in keys)
        assert (await afr_of(bench).heal()).clean
        assert await locations(bench) == ["to/new"]
        assert bench.images_equal()
        assert not any(bench.pending_counters())


@pytest.mark.anyio
async def test_move_blame_persists_while_directory_heal_fails() -> None:
    async with mirror() as bench:
        await create_source(bench, "file")
        await half_recorded_rename(bench, 0, "from/old", "to/new")
        gfid = (await bench.find("from")).gfid
        bench.links[0].refuse = lambda name, args: (
            fail(errno.EIO) if name in ("unlink", "rename") and args[1].parent == gfid else None
        )
        report = await afr_of(bench).heal()
        assert not report.clean
        assert any(key.endswith(MOVED_SUFFIX) for keys in bench.pending_counters() for key in keys)

        bench.links[0].refuse = lambda name, args: None
        assert (await afr_of(bench).heal()).clean
        assert await locations(bench) == ["to/new"]
        assert not any(bench.pending_counters())


@pytest.mark.anyio
async def test_heal_clears_changelog_of_file_moved_then_unlinked() -> None:
    async with mirror() as bench:
        await create_source(bench, "file")
        await half_recorded_rename(bench, 0, "from/old", "to/new")
        with bench.offline(0):
            await bench.unlink("to/new")

        report = await afr_of(bench).heal()
        assert report.clean, report
        assert bench.images_equal()
        assert not any(bench.pending_counters())


@pytest.mark.anyio
async def test_applications_cannot_list_or_set_move_blame_xattrs() -> None:
    async with mirror() as bench:
        await create_source(bench, "file")
        await half_recorded_rename(bench, 0, "from/old", "to/new")
        loc = await bench.loc("to/new")
        loc.gfid = (await bench.find("to/new")).gfid

        assert any(key.endswith(MOVED_SUFFIX) for keys in bench.pending_counters() for key in keys)
        listed = (await bench.top.getxattr(bench.call, loc, None)).values
        assert not [key for key in listed if key.startswith("trusted.afr.")]
        with pytest.raises(PermissionError):
            await bench.top.setxattr(bench.call, loc, {f"trusted.afr.b0{MOVED_SUFFIX}": b"x" * 12})


@pytest.mark.anyio
async def test_move_blame_is_cleared_once_both_directories_record_move() -> None:
    async with mirror() as bench:
        await create_source(bench, "file")
        bench.links[0].go_down()
        await bench.rename("from/old", "to/new")

        assert any(bench.pending_counters())
        assert not any(key.endswith(MOVED_SUFFIX) for keys in bench.pending_counters() for key in keys)


@pytest.mark.anyio
async def test_moved_directory_is_repaired_despite_concurrent_replica_reconnect() -> None:
    async with mirror(3, quorum_type="auto") as bench:
        await create_source(bench, "directory")
        to, moved = (await bench.find("to")).gfid, (await bench.find("from/old")).gfid
        with bench.offline(0):
            await bench.rename("from/old", "to/new")
        bench.links[2].go_down()
        gate = ReplyGate(bench.links[0], "entrylk")
        async with gate.holding(afr_of(bench).protocol.repairs.settle_location, to, moved):
            bench.links[2].come_up()
            gate.open()

        assert bench.images_equal()
