"""A disk or a namespace that is an older state of itself is not used, and neither is a second copy of one mirror."""

from __future__ import annotations

import errno
import random
import shutil
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from unittest.mock import AsyncMock

import anyio
import pytest

import volgraph
from tests.support.cluster.unify_bench import Disks, Plan, error_of, unified
from tests.support.status import findings
from volgraph import Translator, Volume
from volgraph.admin import admin_of
from volgraph.graph import ROOT_LOC
from volgraph.testing.runtime.loop import run
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.unify.generation import FIRST_SECONDS, Generations
from volgraph.translators.cluster.unify.maintenance.fsck import ConsistencyCheck


def brick(folder: Path, name: str) -> Posix:
    (folder / name).mkdir(exist_ok=True)
    return Posix(name, directory=str(folder / name))


def pool(folder: Path, *children: str | Afr) -> Unify:
    """`*.a` goes to the first child, `*.b` to the second."""
    disks = [brick(folder, each) if isinstance(each, str) else each for each in children or "ab"]
    cases = f"*.a:{disks[0].name};*.b:{disks[1].name}"
    return Unify("pool", disks, namespace=brick(folder, "names"), scheduler="switch", cases=cases)


def mirror_of_members(folder: Path, names: str) -> Afr:
    return Afr("mirror", [brick(folder, name) for name in names])


async def write(spec: Unify | Afr, **files: bytes) -> None:
    async with volgraph.open(spec) as vol:
        for name, data in files.items():
            await vol.write_bytes(name.replace("_", "."), data)


async def adopt(spec: Unify) -> None:
    async with volgraph.open(spec) as vol:
        await admin_of(vol.graph).check(adopt=True)


def backup(folder: Path, name: str) -> None:
    subprocess.run(["cp", "-a", folder / name, folder / "other"], check=True)


def swap(folder: Path, name: str) -> None:
    for old, new in ((name, "between"), ("other", name), ("between", "other")):
        (folder / old).rename(folder / new)


async def assert_namespace_is_refused(spec: Unify) -> None:
    async with volgraph.open(spec) as vol:
        for attempt in (vol.listdir("/"), vol.write_bytes("new.a", b""), admin_of(vol.graph).check(adopt=True)):
            assert await error_of(attempt) == errno.EIO
        health = await vol.health()
        assert ("namespace-rolled-back", "pool") in findings(health)
        assert [each.line for each in health.commands if "volgraph adopt" in each.line]


@pytest.mark.anyio
async def test_a_disk_from_a_backup_is_not_read_until_a_person_accepts_it(tmp_path: Path) -> None:
    await write(pool(tmp_path), x_a=b"a", x_b=b"old")
    backup(tmp_path, "b")
    await write(pool(tmp_path), x_b=b"new")
    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await error_of(vol.read_bytes("x.b")) == errno.ENOTCONN
        await vol.write_bytes("x.a", b"goes on")
        assert "accept SPEC b" in (await vol.health()).commands[0].line

    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (await vol.read_bytes("x.b"), (await vol.health()).verdict) == (b"new", "healthy")

    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        assert findings(await vol.health()) == [("lost-files", "pool")]
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await vol.read_bytes("x.b") == b"old"


async def with_old_namespace(tmp_path: Path) -> None:
    """The disks have `x.a` and `x.b`; the namespace is from before `x.b`."""
    await write(pool(tmp_path), x_a=b"a")
    backup(tmp_path, "names")
    await write(pool(tmp_path), x_b=b"b")
    swap(tmp_path, "names")


@pytest.mark.anyio
async def test_a_namespace_from_a_backup_is_refused_and_can_be_built_anew(tmp_path: Path) -> None:
    await with_old_namespace(tmp_path)
    await assert_namespace_is_refused(pool(tmp_path))

    shutil.rmtree(tmp_path / "names")
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert sorted(await vol.listdir("/")) == ["x.a", "x.b"]


@pytest.mark.anyio
async def test_an_old_namespace_that_a_person_has_emptied_is_built_anew(tmp_path: Path) -> None:
    await with_old_namespace(tmp_path)
    (tmp_path / "names" / "x.a").unlink()
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (sorted(await vol.listdir("/")), (await vol.health()).verdict) == (["x.a", "x.b"], "healthy")


@pytest.mark.anyio
@pytest.mark.parametrize("mirrored", [False, True])
async def test_a_lost_namespace_that_turns_up_again_removes_nothing(tmp_path: Path, mirrored: bool) -> None:
    def spec() -> Unify:
        return pool(tmp_path, *(mirror_of_members(tmp_path, "ac") if mirrored else "a", "b"))

    await write(spec(), x_a=b"a", x_b=b"b")
    (tmp_path / "b").rename(tmp_path / "unplugged")
    async with volgraph.open(spec()) as vol:
        await vol.unlink("x.b")
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "unplugged").rename(tmp_path / "b")
    (tmp_path / "names").rename(tmp_path / "other")
    await adopt(spec())
    await write(spec(), x_b=b"new work")

    swap(tmp_path, "names")
    await assert_namespace_is_refused(spec())
    swap(tmp_path, "names")
    async with volgraph.open(spec()) as vol:
        assert await vol.read_bytes("x.b") == b"new work"


@pytest.mark.anyio
async def test_a_backup_of_all_disks_is_a_whole_volume(tmp_path: Path) -> None:
    (tmp_path / "now").mkdir()
    await write(pool(tmp_path / "now"), x_b=b"old")
    backup(tmp_path, "now")
    await write(pool(tmp_path / "now"), x_b=b"new")
    async with volgraph.open(pool(tmp_path / "other")) as vol:
        assert (await vol.read_bytes("x.b"), (await vol.health()).verdict) == (b"old", "healthy")


@pytest.mark.anyio
async def test_a_disk_of_a_volume_that_has_come_further_can_be_added(tmp_path: Path) -> None:
    (tmp_path / "far").mkdir()
    for _ in range(3):
        await write(pool(tmp_path / "far"), y_b=b"far")
    await write(pool(tmp_path), x_a=b"a")
    (tmp_path / "far" / "b").rename(tmp_path / "c")
    for _ in range(2):
        async with volgraph.open(pool(tmp_path, *"abc")) as vol:
            await vol.admin.check(adopt=True)
            assert (await vol.read_bytes("x.a"), (await vol.health()).verdict) == (b"a", "healthy")


@pytest.mark.anyio
async def test_two_copies_of_a_mirror_are_not_adopted_as_two_disks(tmp_path: Path) -> None:
    await write(mirror_of_members(tmp_path, "ab"), photo=b"twice")
    async with volgraph.open(pool(tmp_path, *"abc")) as vol:
        with pytest.raises(OSError, match=r"b is quarantined: .* same mirror as a"):
            await admin_of(vol.graph).check(adopt=True)
        assert await error_of(admin_of(vol.graph).accept("b")) == errno.EINVAL
        assert await error_of(vol.listdir("/")) == errno.EIO
    async with volgraph.open(mirror_of_members(tmp_path, "ab")) as vol:
        assert (await vol.heal(verify=True)).clean

    await adopt(pool(tmp_path, mirror_of_members(tmp_path, "ab"), "c"))
    assert [(tmp_path / name / "photo").read_bytes() for name in "ab"] == [b"twice"] * 2


@pytest.mark.anyio
async def test_the_second_copy_is_kept_out_if_it_is_added_later(tmp_path: Path) -> None:
    await write(mirror_of_members(tmp_path, "ab"), photo=b"twice")
    await adopt(pool(tmp_path, "b", "c"))
    async with volgraph.open(pool(tmp_path, *"abc")) as vol:
        await admin_of(vol.graph).check()
        assert ("same-mirror", "a") in findings(await vol.health())
    assert [(tmp_path / name / "photo").read_bytes() for name in "ab"] == [b"twice"] * 2


@pytest.mark.anyio
async def test_a_disk_that_another_was_copied_onto_keeps_its_own_files(tmp_path: Path) -> None:
    await write(pool(tmp_path), x_a=b"on a", y_b=b"only on b")
    subprocess.run(["cp", "-a", "--remove-destination", f"{tmp_path}/a/.", tmp_path / "b"], check=True)
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await error_of(vol.read_bytes("y.b")) == errno.ENOTCONN
        health = await vol.health()
        assert findings(health) == [("cloned", "b")]
        assert "empty" not in health.sentence
        assert [each.line for each in health.commands] == ["volgraph accept SPEC b"]
        await admin_of(vol.graph).accept("b")
        await admin_of(vol.graph).check()
    async with volgraph.open(pool(tmp_path)) as vol:
        assert [await vol.read_bytes(name) for name in ("x.a", "y.b")] == [b"on a", b"only on b"]
        assert (await vol.health()).verdict == "healthy"
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.glob("[ab]/?.?")) == ["a/x.a", "b/y.b"]


@pytest.mark.anyio
async def test_a_second_route_to_one_disk_is_not_accepted_as_a_copy_of_it(tmp_path: Path) -> None:
    await write(pool(tmp_path), x_a=b"on a")
    a = brick(tmp_path, "a")
    async with volgraph.open(Unify("pool", [a, Translator("b", [a])], namespace=brick(tmp_path, "names"))) as vol:
        with pytest.raises(OSError, match="b: it has the same disk as a"):
            await admin_of(vol.graph).accept("b")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (await vol.read_bytes("x.a"), (await vol.health()).verdict) == (b"on a", "healthy")


@pytest.mark.parametrize("fate", ["die", "refuse", "lose", "down"])
def test_a_milestone_that_is_cut_off_makes_nothing_look_old(fate: str) -> None:
    async def cut_at(at: int) -> bool:
        disks, plan = Disks.blank(2), Plan(fate=fate, armed=False)
        async with unified(disks=disks) as bench:
            await bench.write("first", b"")
        async with unified(disks=disks, plan=plan) as bench:
            await bench.write("second", b"")
            plan.at, plan.armed = at, True
            await anyio.sleep(FIRST_SECONDS + 1)
            plan.armed = False
        async with unified(disks=disks) as bench:
            assert (sorted(await bench.entries()), bench.top.kept_out) == (["first", "second"], {})
        return len(plan.seen) > at

    at = 0
    while run(lambda at=at: cut_at(at), 1).value:  # type: ignore[misc]
        at += 1
    assert at > 10


def test_a_milestone_follows_soon_on_a_change_after_a_quiet_time() -> None:
    """Until then a backup from any day of that time would pass for the disk of today."""

    async def main() -> list[int]:
        numbers = []
        async with unified(disks=Disks.blank(2)) as bench:
            members = bench.top.members
            for name, pause in (("first", 10), ("second", 10), ("third", 3600), ("fourth", 10)):
                await bench.write(name, b"")
                await anyio.sleep(pause)
                found = await members.namespace.lookup(members.own_call({members.keys.generation_record: 0}), ROOT_LOC)
                numbers.append(Generations.read(members, found.xdata).own)
        return [number - numbers[0] for number in numbers]

    assert run(main, 1).value == [0, 0, 1, 2]


@pytest.mark.anyio
@pytest.mark.parametrize("restored", [False, True])
async def test_an_old_disk_is_named_when_a_lost_namespace_is_built_anew(
    tmp_path: Path, restored: bool, caplog: pytest.LogCaptureFixture
) -> None:
    await write(pool(tmp_path), x_a=b"a", x_b=b"old")
    backup(tmp_path, "b")
    await write(pool(tmp_path), x_b=b"new")
    if restored:
        swap(tmp_path, "b")
    shutil.rmtree(tmp_path / "names")
    await adopt(pool(tmp_path))
    assert [line[:16] for line in caplog.messages if "is older" in line] == ["pool: b is older"] * restored


# --- a restored disk has old names -----------------------------------------------------------------------------------


def on_disk(folder: Path) -> set[str]:
    paths = (str(path.relative_to(folder)) for path in folder.rglob("*"))
    return {path for path in paths if not path.startswith(".glusterfs")}


@pytest.mark.anyio
@pytest.mark.parametrize("edited", [True, False])
async def test_an_old_copy_under_an_old_name_becomes_a_file_of_its_own(tmp_path: Path, edited: bool) -> None:
    await write(pool(tmp_path), scan_b=b"first")
    backup(tmp_path, "b")
    today = b"second" if edited else b"first"
    async with volgraph.open(spec := pool(tmp_path)) as vol:
        await vol.rename("scan.b", "final.a")
        assert (await spec.balance()).files == 1
        await vol.write_bytes("final.a", today)
    swap(tmp_path, "b")
    before = (tmp_path / "b/scan.b").stat()
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        (stray,) = await admin_of(vol.graph).check()
        assert stray.note == "a possibly stale copy of a file that a has under another name"
        assert [each.kind for each in await admin_of(vol.graph).check(adopt=True)] == ["adopted"]
        assert await vol.read_bytes("scan.b") == b"first"
        after = await vol.stat("scan.b")
        assert (after.st_mode, after.st_mtime_ns, after.st_nlink) == (before.st_mode, before.st_mtime_ns, 1)
        await vol.write_bytes("scan.b", b"another one")
        assert await vol.read_bytes("final.a") == today
        assert not await admin_of(vol.graph).check()
    assert on_disk(tmp_path / "b") == {"scan.b"}


@pytest.mark.anyio
@pytest.mark.parametrize(("old", "link"), [("x.b", "y.b"), ("y.b", "x.b"), ("x.b", "d/y.b")])
async def test_a_decision_about_a_double_counts_for_all_its_names(tmp_path: Path, old: str, link: str) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        await vol.mkdir("d")
        await vol.write_bytes(old, b"first")
    backup(tmp_path, "b")
    async with volgraph.open(spec := Unify("pool", pool(tmp_path).children, namespace=brick(tmp_path, "names"))) as vol:
        await vol.link(old, link)
        await spec.drain("b")
        await spec.undo_drain("b")
        await vol.write_bytes(old, b"second")
    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        assert not await admin_of(vol.graph).check(old, keep="b")
        assert on_disk(tmp_path / "a") == {"d"}
        await vol.write_bytes(link, b"third")
        await vol.unlink(old)
        assert await vol.read_bytes(link) == b"third"


@pytest.mark.anyio
@pytest.mark.parametrize("seed", range(8))
async def test_a_restored_disk_gets_its_directories_to_their_present_places(tmp_path: Path, seed: int) -> None:
    chance = random.Random(seed)
    async with volgraph.open(pool(tmp_path)) as vol:
        for path in ("p", "q", "p/q", "p/q/r", "q/r"):
            await vol.mkdir(path)
        for path in ("p", "p/q/r", "q"):
            await vol.write_bytes(f"{path}/file.b", path.encode())
    backup(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        for _ in range(30):
            directories = sorted(on_disk(tmp_path / "a"))
            new = f"{chance.choice(['', *directories])}/{chance.choice('pqr')}"
            with suppress(OSError):
                if not await vol.exists(new):
                    await (vol.mkdir(new) if chance.random() < 0.1 else vol.rename(chance.choice(directories), new))
    today = on_disk(tmp_path / "b")
    swap(tmp_path, "b")
    assert on_disk(tmp_path / "b") != today
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        assert not await admin_of(vol.graph).check()
    assert on_disk(tmp_path / "b") == today


@pytest.mark.anyio
@pytest.mark.parametrize("newer", ["disk", "mirror"])
@pytest.mark.parametrize(("inbox", "keep"), [("m", "z"), ("z", "m")])
async def test_a_namespace_is_built_from_the_newer_disks(tmp_path: Path, newer: str, inbox: str, keep: str) -> None:
    def spec() -> Unify:
        return pool(tmp_path, "a", "b" if newer == "disk" else mirror_of_members(tmp_path, "cd"))

    async with volgraph.open(spec()) as vol:
        for path in (inbox, f"{inbox}/trip", keep):
            await vol.mkdir(path)
        await vol.write_bytes(f"{inbox}/trip/x.a", b"x")
        await vol.write_bytes("tax.a", b"old")
    backup(tmp_path, "a")
    async with volgraph.open(spec()) as vol:
        await vol.rename(f"{inbox}/trip", f"{keep}/trip")
        await vol.write_bytes("tax.b", b"new")
        await vol.rename("tax.b", "tax.a")
    swap(tmp_path, "a")
    shutil.rmtree(tmp_path / "names")
    await adopt(spec())
    async with volgraph.open(spec()) as vol:
        assert [await vol.read_bytes(name) for name in ("tax.a", "tax.from-a.a")] == [b"new", b"old"]
        assert await vol.read_bytes(f"{keep}/trip/x.a") == b"x"
        await vol.rmdir(inbox)


@pytest.mark.anyio
@pytest.mark.parametrize("disk", ["with its files", "empty"])
async def test_a_disk_that_has_become_a_copy_of_the_mirror_is_missed_no_more(tmp_path: Path, disk: str) -> None:
    await write(pool(tmp_path, mirror_of_members(tmp_path, "cd"), "b", "e"), x_a=b"a", x_b=b"b")
    if disk == "empty":
        shutil.rmtree(tmp_path / "b")
    async with volgraph.open(spec := pool(tmp_path, mirror_of_members(tmp_path, "cdb"), "e")) as vol:
        await admin_of(vol.graph).accept("b", join=disk != "empty")
        if disk == "empty":
            assert spec.members.left_out == {"b"}
            await admin_of(vol.graph).forget("b")
        await vol.heal(full=True)
        await admin_of(vol.graph).check(discard=True)
        assert await vol.listdir("/") == (["x.a"] if disk == "empty" else ["x.a", "x.b"])
        assert (await vol.health()).verdict == "healthy"


@pytest.mark.anyio
async def test_a_folder_that_both_copies_of_a_mirror_have_got_alone_is_no_conflict(tmp_path: Path) -> None:
    def spec() -> Unify:
        return pool(tmp_path, mirror_of_members(tmp_path, "cd"), "b")

    await write(spec(), x_a=b"x")
    for away in "dc":
        without = spec()
        (tmp_path / away).rename(tmp_path / "away")
        async with volgraph.open(without) as vol:
            await vol.makedirs("new", exist_ok=True)
            await vol.write_bytes(f"new/without-{away}.a", b"")
        (tmp_path / "away").rename(tmp_path / away)
    async with volgraph.open(spec()) as vol:
        assert (await vol.heal()).clean
        assert not await admin_of(vol.graph).check()
        assert sorted(await vol.listdir("new")) == ["without-c.a", "without-d.a"]


async def on_both_disks_without_names(
    folder: Path, make: Callable[[Volume], Awaitable[None]], change: Callable[[Volume], Awaitable[None]]
) -> None:
    """What is made at `x.a` moves to b, and is changed there. Then a is restored and accepted, and the names are
    lost."""
    async with volgraph.open(pool(folder)) as vol:
        await make(vol)
        await vol.rename("x.a", "x.b")
    backup(folder, "a")
    async with volgraph.open(spec := pool(folder)) as vol:
        await spec.balance()
        await change(vol)
    swap(folder, "a")
    async with volgraph.open(pool(folder)) as vol:
        await admin_of(vol.graph).accept("a")
    shutil.rmtree(folder / "names")


async def write_long_ago(vol: Volume) -> None:
    await vol.write_bytes("x.a", b"old")
    await vol.utime("x.a", (1e9, 1e9))


async def replace(vol: Volume) -> None:
    await vol.unlink("x.b")
    await vol.write_bytes("x.b", b"new")


@pytest.mark.anyio
@pytest.mark.parametrize("change", [lambda vol: vol.write_bytes("x.b", b"new"), replace], ids=["edited", "replaced"])
async def test_a_new_namespace_shows_the_later_file(tmp_path: Path, change) -> None:
    await on_both_disks_without_names(tmp_path, write_long_ago, change)
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await vol.read_bytes("x.b") == b"new"


@pytest.mark.anyio
@pytest.mark.parametrize("what", ["mode or owner", "extended attributes"])
async def test_a_double_with_other_attributes_is_left_to_a_person(tmp_path: Path, what: str) -> None:
    async def change(vol: Volume) -> None:
        await (vol.chmod("x.b", 0o600) if "mode" in what else vol.setxattr("x.b", "user.tag", b"1"))

    await on_both_disks_without_names(tmp_path, write_long_ago, change)
    mode = (tmp_path / "b/x.b").stat().st_mode
    async with volgraph.open(pool(tmp_path)) as vol:
        assert f"same contents, different {what}" in (await admin_of(vol.graph).check(adopt=True))[-1].note
        assert not await admin_of(vol.graph).check("x.b", keep="b")
        assert (await vol.stat("x.b")).st_mode == mode
        assert await vol.listxattr("x.b") == ([] if "mode" in what else ["user.tag"])


@pytest.mark.anyio
async def test_a_symlink_does_not_stay_on_two_disks(tmp_path: Path) -> None:
    await on_both_disks_without_names(tmp_path, lambda vol: vol.symlink("there", "x.a"), lambda vol: vol.lstat("x.b"))
    assert on_disk(tmp_path / "a") == on_disk(tmp_path / "b") == {"x.b"}
    await adopt(pool(tmp_path))
    assert on_disk(tmp_path / "a") ^ on_disk(tmp_path / "b") == {"x.b"}


@pytest.mark.anyio
async def test_a_heal_that_is_broken_off_leaves_the_older_files_to_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    await write(pool(tmp_path), x_b=b"old")
    backup(tmp_path, "b")
    await write(pool(tmp_path), x_b=b"newer")
    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        with monkeypatch.context() as patch:
            patch.setattr(ConsistencyCheck, "_fix_missing_files", AsyncMock(side_effect=InterruptedError))
            with pytest.raises(InterruptedError):
                await admin_of(vol.graph).check()
        assert [each.kind for each in await admin_of(vol.graph).check()] == ["older"]
        assert not await admin_of(vol.graph).check()
