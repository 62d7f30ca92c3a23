"""A client dies in the middle of a rename, before each of its steps. Whatever the next one does then, no file is lost,
and none that was replaced or removed is seen again."""

import errno
from collections.abc import Awaitable, Callable
from itertools import product

import pytest

from tests.support.cluster.distribute_bench import Bench, Disks, breaches, distributed, over_mirrors, whole
from tests.support.cluster.unify_bench import Plan, error_of
from tests.support.storage.memory_stores import copied
from volgraph.translators.cluster.distribute.layout import LINKTO_KEY
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio

Change = Callable[[Bench], Awaitable[object]]

CHANGES = {"mknod", "link", "rename", "unlink", "setattr", "setxattr", "rmdir"}
"""Between these fops the disks stay as they are."""

PLACES = list(product((0, 1), (0, 1, 2), (None, 0, 1, 2)))
"""Child 0 has the file that is renamed. To which child its old name is hashed, and its new one; and which child has the
file that it replaces."""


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


async def after(disks: Disks, change: Change, plan: Plan | None = None) -> Disks:
    """What a client that does not know the volume yet leaves on the disks."""
    disks, plan = copied(disks), plan or Plan()
    plan.armed = False
    async with distributed(disks=disks, plan=plan) as bench:
        plan.armed = True
        assert await error_of(change(bench)) is None or plan.dead
    return disks


async def broken_off(disks: Disks, change: Change) -> list[Disks]:
    """What is on the disks if the client dies before the second step of a change, before the third, and so on."""
    await after(disks, change, whole_change := Plan())
    steps = [number for number, (_, fop) in enumerate(whole_change.seen) if fop in CHANGES]
    return [await after(disks, change, Plan(step, "die")) for step in steps[1:]]


async def seen(disks: Disks) -> dict[str, object]:
    """The files as the next client sees them. A listing tells the attributes of the same ones."""
    async with distributed(disks=copied(disks)) as bench:
        listed = await bench.entries()
        assert {name: iatt and iatt.gfid for name, iatt in listed.items()} == {
            name: (await bench.find(name)).gfid for name in listed
        }
        return await bench.tree()


def hidden(disks: Disks) -> list[str]:
    """The files on all disks, without link files."""
    return [
        path
        for store in disks
        for path, item in whole(store).items()
        if item.kind == "file" and LINKTO_KEY not in item.xattrs
    ]


@pytest.mark.parametrize(("old_on", "new_on", "replaced_on"), PLACES)
async def test_a_file_has_its_old_name_or_its_new_one(old_on: int, new_on: int, replaced_on: int | None) -> None:
    disks, old, new = await arranged(old_on, new_on, replaced_on)
    before, renamed, both = await seen(disks), {new: b"moved"}, {old: b"moved", new: b"moved"}
    states = await broken_off(disks, lambda bench: bench.rename(old, new))
    had_both = 0
    for left in states:
        files = await seen(left)
        if files == both:
            had_both += 1
        else:
            assert files in (before, renamed)
            if old in files:
                assert await seen(await after(left, lambda bench: bench.rename(old, new))) == renamed
        if new in files:
            moved_on = await after(left, lambda bench: bench.rename(new, "other"))
            assert await seen(moved_on) == {"other" if name == new else name: text for name, text in files.items()}
        for name in list(files):
            left = await after(left, lambda bench, name=name: bench.unlink(name))  # type: ignore[misc]
            del files[name]
            assert await seen(left) == files
        assert not hidden(left)
    assert had_both == (new_on != 0 and replaced_on not in (None, 0))


THEN: dict[str, Callable[[Bench, str], Awaitable[object]]] = {
    "reads by the old name": lambda bench, new: bench.read("old/f"),
    "reads by the new name": lambda bench, new: bench.read(f"{new}/f"),
    "renames it again": lambda bench, new: bench.rename("old", new),
    "renames it back": lambda bench, new: bench.rename(new, "old"),
    "moves it on by its old name": lambda bench, new: bench.rename("old", "other"),
    "moves it on by its new name": lambda bench, new: bench.rename(new, "other"),
}


@pytest.mark.parametrize("then", THEN)
async def test_a_directory_has_one_name_again_when_the_next_client_uses_either(then: str) -> None:
    """That client has not met the other name."""
    disks = [MemoryStore() for _ in range(3)]
    async with distributed(disks=disks) as bench:
        news = [next(await bench.names_for(child)) for child in range(3)]
        await bench.mkdir("old")
        for name in ("f", *map(str, range(5))):
            await bench.write(f"old/{name}", name.encode())
        inside = {path.removeprefix("old"): content for path, content in (await bench.tree()).items()}

    for new in news:
        for left in await broken_off(disks, lambda bench, new=new: bench.rename("old", new)):  # type: ignore[misc]
            async with distributed(disks=left) as bench:
                assert await error_of(THEN[then](bench, new)) in (None, errno.ENOENT)
            found = await seen(left)
            assert found in [{name + path: text for path, text in inside.items()} for name in ("old", new, "other")]
            assert not breaches(left)


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_the_same_holds_over_mirrors() -> None:
    """The client dies before each change of a name on each copy, and the next one heals all mirrors first."""
    disks = [[MemoryStore() for _ in range(3)] for _ in range(3)]
    async with over_mirrors(disks) as bench:
        names = [await bench.names_for(child) for child in range(3)]
        made, old, new = next(names[1]), next(names[0]), next(names[2])
        await bench.write(old, b"moved")
        await bench.write(made, b"replaced")
        await bench.rename(made, new)
    plan = Plan(armed=False)
    async with over_mirrors(copied(disks), plan) as bench:
        plan.armed = True
        await bench.rename(old, new)
        steps = [number for number, (_, fop) in enumerate(plan.seen) if fop in CHANGES]
    states = []
    for step in steps[1:]:
        async with over_mirrors(left := copied(disks), plan := Plan(step, "die", armed=False)) as bench:
            plan.armed = True
            await error_of(bench.rename(old, new))
        async with over_mirrors(left) as bench:
            for mirror in bench.gates:
                await mirror.heal()  # type: ignore[attr-defined]
            states.append(files := await bench.tree())
            await bench.unlink(new)
            assert await bench.tree() == {name: text for name, text in files.items() if name != new}
    expected = [{old: b"moved", new: b"replaced"}, {old: b"moved", new: b"moved"}, {new: b"moved"}]
    assert [state for number, state in enumerate(states) if state not in states[:number]] == expected


async def test_an_empty_directory_is_there_until_another_one_replaces_it() -> None:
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
        for left in await broken_off(disks, lambda bench, new=new: bench.rename("old", new)):  # type: ignore[misc]
            async with distributed(disks=left) as bench:
                await bench.find(new)  # who looks it up ends the rename
                found.append(await bench.tree())
                assert not breaches(bench.disks)
        assert before in found
        assert renamed in found
        assert all(files in (before, renamed) for files in found)


async def test_a_directory_is_not_moved_into_itself() -> None:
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
        assert not breaches(bench.disks)
