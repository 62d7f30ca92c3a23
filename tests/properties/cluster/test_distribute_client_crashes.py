"""A client dies before each step of a rename. Whatever the next client does, no file is lost or resurrected."""

import errno
from collections.abc import Awaitable, Callable
from itertools import product
from random import Random

import pytest

from tests.support.cluster.distribute_bench import (
    Bench,
    Disks,
    distributed,
    image_with_xattrs,
    over_mirrors,
    placement_violations,
)
from tests.support.cluster.unify_bench import FaultPlan, error_of
from tests.support.storage.memory_stores import copied, write_back
from volgraph.translators.cluster.distribute.layout import LINKTO_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio

type Change = Callable[[Bench], Awaitable[object]]

CHANGES = {"mknod", "link", "rename", "unlink", "setattr", "setxattr", "rmdir"}
"""The fops that modify a brick."""

PLACES = list(product((0, 1), (0, 1, 2), (None, 0, 1, 2)))
"""The hashed children of the old and the new name, and the child with the replaced file. The source is on child 0."""


async def arranged(old_on: int, new_on: int, replaced_on: int | None) -> tuple[Disks, str, str]:
    """The disks before the rename, and the two names."""
    disks = [MemoryStore() for _ in range(3)]
    async with distributed(disks=disks) as bench:
        names = [await bench.names_for(child) for child in range(3)]
        old, new = next(names[old_on]), next(names[new_on])
        for place, name, text in ((0, old, b"moved"), (replaced_on, new, b"replaced")):
            if place is not None:
                await bench.write(made := next(names[place]), text)
                await bench.rename(made, name)
    return disks, old, new


async def after(disks: Disks, change: Change, plan: FaultPlan | None = None) -> Disks:
    """Return the disks after a new client has made a change."""
    disks, plan = copied(disks), plan or FaultPlan()
    plan.armed = False
    async with distributed(disks=disks, plan=plan) as bench:
        plan.armed = True
        assert await error_of(change(bench)) is None or plan.dead
    return disks


async def crash_states(disks: Disks, change: Change) -> list[Disks]:
    """Return the disks after the client dies before the second step of a change, before the third, and so on."""
    await after(disks, change, whole_change := FaultPlan())
    steps = [number for number, (_, fop) in enumerate(whole_change.seen) if fop in CHANGES]
    return [await after(disks, change, FaultPlan(step, "die")) for step in steps[1:]]


async def visible_tree(disks: Disks) -> dict[str, object]:
    """Return the tree that a new client sees, and assert that its listing agrees with its lookups."""
    async with distributed(disks=copied(disks)) as bench:
        listed = await bench.entries()
        assert {name: iatt and iatt.gfid for name, iatt in listed.items()} == {
            name: (await bench.find(name)).gfid for name in listed
        }
        return await bench.tree()


def data_files(disks: Disks) -> list[str]:
    """The files on all disks, without link files."""
    return [
        path
        for store in disks
        for path, item in image_with_xattrs(store).items()
        if item.kind == "file" and LINKTO_KEY not in item.xattrs
    ]


@pytest.mark.parametrize(("old_on", "new_on", "replaced_on"), PLACES)
async def test_interrupted_rename_neither_loses_nor_resurrects_files(
    old_on: int, new_on: int, replaced_on: int | None
) -> None:
    disks, old, new = await arranged(old_on, new_on, replaced_on)
    before, renamed, both = await visible_tree(disks), {new: b"moved"}, {old: b"moved", new: b"moved"}
    states = await crash_states(disks, lambda bench: bench.rename(old, new))
    had_both = 0
    for left in states:
        files = await visible_tree(left)
        if files == both:
            had_both += 1
        else:
            assert files in (before, renamed)
            if old in files:
                assert await visible_tree(await after(left, lambda bench: bench.rename(old, new))) == renamed
        if new in files:
            moved_on = await after(left, lambda bench: bench.rename(new, "other"))
            assert await visible_tree(moved_on) == {
                "other" if name == new else name: text for name, text in files.items()
            }
        for name in list(files):
            left = await after(left, lambda bench, name=name: bench.unlink(name))  # type: ignore[misc]
            del files[name]
            assert await visible_tree(left) == files
        assert not data_files(left)
    assert had_both == (new_on != 0 and replaced_on not in (None, 0))


@pytest.mark.parametrize(("old_on", "new_on", "replaced_on"), [each for each in PLACES if each[2] is not None])
async def test_power_loss_during_replacing_rename_keeps_a_version(old_on: int, new_on: int, replaced_on: int) -> None:
    """Each child has written back everything, or only what was synced."""
    disks, old, new = await arranged(old_on, new_on, replaced_on)
    write_back(disks)

    def rename(bench: Bench) -> Awaitable[object]:
        return bench.rename(old, new)

    for state in (*await crash_states(disks, rename), await after(disks, rename)):
        for kept in product(("all", "synced"), repeat=3):
            left = copied(state)
            for store, keep in zip(left, kept, strict=True):
                store.lose(keep, Random(0))
            async with distributed(disks=left) as bench:
                assert await bench.read(new) in (b"moved", b"replaced"), kept
                assert b"moved" in (await bench.tree()).values(), kept


async def test_unsynced_file_that_replaces_one_on_another_child_survives_power_loss() -> None:
    disks, old, new = await arranged(0, 0, 1)
    write_back(disks)
    async with distributed(disks=disks) as bench:
        await bench.write(old, b"unsynced")
        await bench.rename(old, new)
    for store in disks:
        store.lose("synced", Random(0))
    assert await visible_tree(disks) == {new: b"unsynced"}


async def test_interrupted_rename_is_synced_before_next_client_removes_replaced_file() -> None:
    disks, old, new = await arranged(0, 0, 1)
    write_back(disks)
    for state in await crash_states(disks, lambda bench: bench.rename(old, new)):
        left = await after(state, lambda bench: bench.rename(new, "other"))
        left[0].lose("synced", Random(0))
        assert (await visible_tree(left)).keys() & {new, "other"}


NEXT_ACCESS: dict[str, Callable[[Bench, str], Awaitable[object]]] = {
    "reads by the old name": lambda bench, new: bench.read("old/f"),
    "reads by the new name": lambda bench, new: bench.read(f"{new}/f"),
    "renames it again": lambda bench, new: bench.rename("old", new),
    "renames it back": lambda bench, new: bench.rename(new, "old"),
    "moves it on by its old name": lambda bench, new: bench.rename("old", "other"),
    "moves it on by its new name": lambda bench, new: bench.rename(new, "other"),
}


@pytest.mark.parametrize("then", NEXT_ACCESS)
async def test_interrupted_directory_rename_is_settled_on_next_access(then: str) -> None:
    """The next client uses one name and has never looked up the other."""
    disks = [MemoryStore() for _ in range(3)]
    async with distributed(disks=disks) as bench:
        new_names = [next(await bench.names_for(child)) for child in range(3)]
        await bench.mkdir("old")
        for name in ("f", *map(str, range(5))):
            await bench.write(f"old/{name}", name.encode())
        inside = {path.removeprefix("old"): content for path, content in (await bench.tree()).items()}

    for new in new_names:
        for left in await crash_states(disks, lambda bench, new=new: bench.rename("old", new)):  # type: ignore[misc]
            async with distributed(disks=left) as bench:
                assert await error_of(NEXT_ACCESS[then](bench, new)) in (None, errno.ENOENT)
            found = await visible_tree(left)
            assert found in [{name + path: text for path, text in inside.items()} for name in ("old", new, "other")]
            assert not placement_violations(left)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_interrupted_rename_over_mirrors_loses_no_file() -> None:
    """The client dies before each entry change on each replica. The next client first heals all mirrors."""
    disks = [[MemoryStore() for _ in range(3)] for _ in range(3)]
    async with over_mirrors(disks) as bench:
        names = [await bench.names_for(child) for child in range(3)]
        made, old, new = next(names[1]), next(names[0]), next(names[2])
        await bench.write(old, b"moved")
        await bench.write(made, b"replaced")
        await bench.rename(made, new)
    plan = FaultPlan(armed=False)
    async with over_mirrors(copied(disks), plan) as bench:
        plan.armed = True
        await bench.rename(old, new)
        steps = [number for number, (_, fop) in enumerate(plan.seen) if fop in CHANGES]
    states = []
    for step in steps[1:]:
        async with over_mirrors(left := copied(disks), plan := FaultPlan(step, "die", armed=False)) as bench:
            plan.armed = True
            await error_of(bench.rename(old, new))
        async with over_mirrors(left) as bench:
            for mirror in bench.children:
                await mirror.heal()  # type: ignore[attr-defined]
            states.append(files := await bench.tree())
            await bench.unlink(new)
            assert await bench.tree() == {name: text for name, text in files.items() if name != new}
    expected = [{old: b"moved", new: b"replaced"}, {old: b"moved", new: b"moved"}, {new: b"moved"}]
    assert [state for number, state in enumerate(states) if state not in states[:number]] == expected


async def test_interrupted_rename_over_empty_directory_is_atomic() -> None:
    for new_on in range(3):
        disks = [MemoryStore() for _ in range(3)]
        async with distributed(disks=disks) as bench:
            new = next(await bench.names_for(new_on))
            await bench.mkdir("old")
            await bench.write("old/f", b"text")
            await bench.mkdir(new)
        before = {"old": None, "old/f": b"text", new: None}
        renamed = {new: None, f"{new}/f": b"text"}
        found = []
        for left in await crash_states(disks, lambda bench, new=new: bench.rename("old", new)):  # type: ignore[misc]
            async with distributed(disks=left) as bench:
                await bench.find(new)  # the lookup completes the rename
                found.append(await bench.tree())
                assert not placement_violations(bench.disks)
        assert before in found
        assert renamed in found
        assert all(files in (before, renamed) for files in found)


async def test_directory_cannot_be_moved_into_itself() -> None:
    async with distributed() as bench:
        await bench.mkdir("d")
        await bench.mkdir("d/empty")
        await bench.mkdir("d/full")
        await bench.write("d/full/f", b"text")
        before = await bench.tree()
        for name in ("d/full", "d/empty", "d/new"):
            assert await error_of(bench.rename("d", name)) == errno.EINVAL
        assert await error_of(bench.rename("d/empty", "d")) == errno.ENOTEMPTY
        assert await bench.tree() == before
        assert not placement_violations(bench.disks)
