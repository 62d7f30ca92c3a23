"""Unify refuses a rolled-back disk or namespace, and a second replica of the same mirror."""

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
from tests.support.cluster import pool_admin
from tests.support.cluster.unify_bench import Disks, FaultPlan, error_of, unified
from tests.support.rules import blame_mirror
from tests.support.status import findings
from volgraph import Translator, Volume
from volgraph.admin import admin_of
from volgraph.graph import ROOT_LOC
from volgraph.testing.in_place import write_in_place
from volgraph.testing.runtime.loop import run
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.unify.generation import FIRST_SECONDS, Generations
from volgraph.translators.cluster.unify.maintenance.fsck import ConsistencyCheck


def brick(root: Path, name: str) -> Posix:
    (root / name).mkdir(exist_ok=True)
    return Posix(name, directory=str(root / name))


def pool(root: Path, *children: str | Afr) -> Unify:
    """`*.a` goes to the first child, `*.b` to the second."""
    disks = [brick(root, each) if isinstance(each, str) else each for each in children or "ab"]
    cases = f"*.a:{disks[0].name};*.b:{disks[1].name}"
    return Unify("pool", disks, namespace=brick(root, "names"), scheduler="switch", cases=cases)


def mirror_of_members(root: Path, names: str) -> Afr:
    return blame_mirror("mirror", [brick(root, name) for name in names])


async def write(spec: Unify | Afr, **files: bytes) -> None:
    async with volgraph.open(spec) as vol:
        for name, data in files.items():
            await write_in_place(vol, name.replace("_", "."), data)


async def adopt(spec: Unify) -> None:
    async with volgraph.open(spec) as vol:
        await admin_of(vol.graph).check(adopt=True)


def backup(root: Path, name: str) -> None:
    subprocess.run(["cp", "-a", root / name, root / "other"], check=True)


def swap(root: Path, name: str) -> None:
    for old, new in ((name, "between"), ("other", name), ("between", "other")):
        (root / old).rename(root / new)


async def assert_namespace_is_refused(spec: Unify) -> None:
    async with volgraph.open(spec) as vol:
        for attempt in (vol.listdir("/"), vol.write_bytes("new.a", b""), admin_of(vol.graph).check(adopt=True)):
            assert await error_of(attempt) == errno.EIO
        health = await vol.health()
        assert ("namespace-rolled-back", "pool") in findings(health)
        assert [each.line for each in health.commands if "volgraph adopt" in each.line]


@pytest.mark.slow
@pytest.mark.anyio
async def test_restored_disk_is_quarantined_until_accepted(tmp_path: Path) -> None:
    await write(pool(tmp_path), x_a=b"a", x_b=b"old")
    backup(tmp_path, "b")
    await write(pool(tmp_path), x_b=b"new")
    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await error_of(vol.read_bytes("x.b")) == errno.ENOTCONN
        await write_in_place(vol, "x.a", b"goes on")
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
async def test_restored_namespace_is_refused_and_can_be_rebuilt(tmp_path: Path) -> None:
    await with_old_namespace(tmp_path)
    await assert_namespace_is_refused(pool(tmp_path))

    shutil.rmtree(tmp_path / "names")
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert sorted(await vol.listdir("/")) == ["x.a", "x.b"]


@pytest.mark.anyio
async def test_restored_namespace_can_be_rebuilt_once_emptied(tmp_path: Path) -> None:
    await with_old_namespace(tmp_path)
    (tmp_path / "names" / "x.a").unlink()
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (sorted(await vol.listdir("/")), (await vol.health()).verdict) == (["x.a", "x.b"], "healthy")


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("mirrored", [False, True])
async def test_superseded_namespace_is_refused_and_removes_nothing(tmp_path: Path, mirrored: bool) -> None:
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
async def test_backup_of_all_disks_opens_as_healthy_volume(tmp_path: Path) -> None:
    (tmp_path / "now").mkdir()
    await write(pool(tmp_path / "now"), x_b=b"old")
    backup(tmp_path, "now")
    await write(pool(tmp_path / "now"), x_b=b"new")
    async with volgraph.open(pool(tmp_path / "other")) as vol:
        assert (await vol.read_bytes("x.b"), (await vol.health()).verdict) == (b"old", "healthy")


@pytest.mark.anyio
async def test_foreign_disk_with_higher_generation_can_be_added(tmp_path: Path) -> None:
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
async def test_two_replicas_of_one_mirror_are_not_adopted_separately(tmp_path: Path) -> None:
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
async def test_second_replica_of_mirror_added_later_is_quarantined(tmp_path: Path) -> None:
    await write(mirror_of_members(tmp_path, "ab"), photo=b"twice")
    await adopt(pool(tmp_path, "b", "c"))
    async with volgraph.open(pool(tmp_path, *"abc")) as vol:
        await admin_of(vol.graph).check()
        assert ("same-mirror", "a") in findings(await vol.health())
    assert [(tmp_path / name / "photo").read_bytes() for name in "ab"] == [b"twice"] * 2


@pytest.mark.anyio
async def test_disk_overlaid_with_clone_keeps_own_files_after_accept(tmp_path: Path) -> None:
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
async def test_accept_refuses_second_route_to_same_disk(tmp_path: Path) -> None:
    await write(pool(tmp_path), x_a=b"on a")
    a = brick(tmp_path, "a")
    async with volgraph.open(Unify("pool", [a, Translator("b", [a])], namespace=brick(tmp_path, "names"))) as vol:
        with pytest.raises(OSError, match="b: it has the same disk as a"):
            await admin_of(vol.graph).accept("b")
    async with volgraph.open(pool(tmp_path)) as vol:
        assert (await vol.read_bytes("x.a"), (await vol.health()).verdict) == (b"on a", "healthy")


@pytest.mark.slow
@pytest.mark.parametrize("fate", ["die", "refuse", "lose", "down"])
def test_interrupted_generation_advance_quarantines_nothing(fate: str) -> None:
    async def cut_at(at: int) -> bool:
        disks, plan = Disks.blank(2), FaultPlan(fate=fate, armed=False)
        async with unified(disks=disks) as bench:
            await bench.write("first", b"")
        async with unified(disks=disks, plan=plan) as bench:
            await bench.write("second", b"")
            plan.at, plan.armed = at, True
            await anyio.sleep(FIRST_SECONDS + 1)
            plan.armed = False
        async with unified(disks=disks) as bench:
            assert (sorted(await bench.entries()), bench.top.members.quarantined) == (["first", "second"], {})
        return len(plan.seen) > at

    at = 0
    while run(lambda at=at: cut_at(at), 1).value:  # type: ignore[misc]
        at += 1
    assert at > 10


def test_generation_advances_soon_after_change_following_idle_period() -> None:
    """Until it does, any backup from the idle period would pass for the current disk."""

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
async def test_namespace_rebuild_warns_about_restored_disk(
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


def on_disk(root: Path) -> set[str]:
    paths = (str(path.relative_to(root)) for path in root.rglob("*"))
    return {path for path in paths if not path.startswith(".glusterfs")}


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("edited", [True, False])
async def test_stale_copy_under_old_name_is_adopted_as_separate_file(tmp_path: Path, edited: bool) -> None:
    await write(pool(tmp_path), scan_b=b"first")
    backup(tmp_path, "b")
    current = b"second" if edited else b"first"
    async with volgraph.open(spec := pool(tmp_path)) as vol:
        await vol.rename("scan.b", "final.a")
        assert (await pool_admin.balance(spec)).files == 1
        await write_in_place(vol, "final.a", current)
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
        assert await vol.read_bytes("final.a") == current
        assert not await admin_of(vol.graph).check()
    assert on_disk(tmp_path / "b") == {"scan.b"}


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize(("old", "link"), [("x.b", "y.b"), ("y.b", "x.b"), ("x.b", "d/y.b")])
async def test_resolving_duplicate_applies_to_all_its_hard_links(tmp_path: Path, old: str, link: str) -> None:
    async with volgraph.open(pool(tmp_path)) as vol:
        await vol.mkdir("d")
        await vol.write_bytes(old, b"first")
    backup(tmp_path, "b")
    async with volgraph.open(spec := Unify("pool", pool(tmp_path).children, namespace=brick(tmp_path, "names"))) as vol:
        await vol.link(old, link)
        await pool_admin.drain(spec, "b")
        await pool_admin.undo_drain(spec, "b")
        await write_in_place(vol, old, b"second")
    swap(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        assert not await admin_of(vol.graph).check(old, keep="b")
        assert on_disk(tmp_path / "a") == {"d"}
        await write_in_place(vol, link, b"third")
        await vol.unlink(old)
        assert await vol.read_bytes(link) == b"third"


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("seed", range(8))
async def test_check_moves_restored_disks_directories_to_current_paths(tmp_path: Path, seed: int) -> None:
    rng = random.Random(seed)
    async with volgraph.open(pool(tmp_path)) as vol:
        for path in ("p", "q", "p/q", "p/q/r", "q/r"):
            await vol.mkdir(path)
        for path in ("p", "p/q/r", "q"):
            await vol.write_bytes(f"{path}/file.b", path.encode())
    backup(tmp_path, "b")
    async with volgraph.open(pool(tmp_path)) as vol:
        for _ in range(30):
            directories = sorted(on_disk(tmp_path / "a"))
            new = f"{rng.choice(['', *directories])}/{rng.choice('pqr')}"
            with suppress(OSError):
                if not await vol.exists(new):
                    await (vol.mkdir(new) if rng.random() < 0.1 else vol.rename(rng.choice(directories), new))
    current = on_disk(tmp_path / "b")
    swap(tmp_path, "b")
    assert on_disk(tmp_path / "b") != current
    async with volgraph.open(pool(tmp_path)) as vol:
        await admin_of(vol.graph).accept("b")
        assert not await admin_of(vol.graph).check()
    assert on_disk(tmp_path / "b") == current


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("newer", ["disk", "mirror"])
@pytest.mark.parametrize(("inbox", "keep"), [("m", "z"), ("z", "m")])
async def test_namespace_rebuild_prefers_newer_disks(tmp_path: Path, newer: str, inbox: str, keep: str) -> None:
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
        assert [await vol.read_bytes(name) for name in ("tax.a", "tax.a.from-a")] == [b"new", b"old"]
        assert await vol.read_bytes(f"{keep}/trip/x.a") == b"x"
        await vol.rmdir(inbox)


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("disk", ["with its files", "empty"])
async def test_disk_moved_into_child_mirror_is_not_reported_missing(tmp_path: Path, disk: str) -> None:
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
async def test_directory_created_separately_on_both_replicas_is_no_conflict(tmp_path: Path) -> None:
    def spec() -> Unify:
        return pool(tmp_path, mirror_of_members(tmp_path, "cd"), "b")

    await write(spec(), x_a=b"x")
    for offline in "dc":
        without = spec()
        (tmp_path / offline).rename(tmp_path / "away")
        async with volgraph.open(without) as vol:
            await vol.makedirs("new", exist_ok=True)
            await vol.write_bytes(f"new/without-{offline}.a", b"")
        (tmp_path / "away").rename(tmp_path / offline)
    async with volgraph.open(spec()) as vol:
        assert (await vol.heal()).clean
        assert not await admin_of(vol.graph).check()
        assert sorted(await vol.listdir("new")) == ["without-c.a", "without-d.a"]


async def duplicate_and_lose_namespace(
    root: Path, make: Callable[[Volume], Awaitable[None]], change: Callable[[Volume], Awaitable[None]]
) -> None:
    """Create `x.a`, migrate it to b and change it there. Then restore and accept a, and delete the namespace."""
    async with volgraph.open(pool(root)) as vol:
        await make(vol)
        await vol.rename("x.a", "x.b")
    backup(root, "a")
    async with volgraph.open(spec := pool(root)) as vol:
        await pool_admin.balance(spec)
        await change(vol)
    swap(root, "a")
    async with volgraph.open(pool(root)) as vol:
        await admin_of(vol.graph).accept("a")
    shutil.rmtree(root / "names")


async def write_long_ago(vol: Volume) -> None:
    await vol.write_bytes("x.a", b"old")
    await vol.utime("x.a", (1e9, 1e9))


async def replace(vol: Volume) -> None:
    await vol.unlink("x.b")
    await vol.write_bytes("x.b", b"new")


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("change", [lambda vol: vol.write_bytes("x.b", b"new"), replace], ids=["edited", "replaced"])
async def test_rebuilt_namespace_points_to_newer_duplicate(tmp_path: Path, change) -> None:
    await duplicate_and_lose_namespace(tmp_path, write_long_ago, change)
    await adopt(pool(tmp_path))
    async with volgraph.open(pool(tmp_path)) as vol:
        assert await vol.read_bytes("x.b") == b"new"


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("difference", ["mode or owner", "extended attributes"])
async def test_duplicate_with_differing_attributes_needs_operator_decision(tmp_path: Path, difference: str) -> None:
    async def change(vol: Volume) -> None:
        await (vol.chmod("x.b", 0o600) if "mode" in difference else vol.setxattr("x.b", "user.tag", b"1"))

    await duplicate_and_lose_namespace(tmp_path, write_long_ago, change)
    mode = (tmp_path / "b/x.b").stat().st_mode
    async with volgraph.open(pool(tmp_path)) as vol:
        assert f"same contents, different {difference}" in (await admin_of(vol.graph).check(adopt=True))[-1].note
        assert not await admin_of(vol.graph).check("x.b", keep="b")
        assert (await vol.stat("x.b")).st_mode == mode
        assert await vol.listxattr("x.b") == ([] if "mode" in difference else ["user.tag"])


@pytest.mark.anyio
async def test_adopt_removes_duplicate_symlink(tmp_path: Path) -> None:
    await duplicate_and_lose_namespace(tmp_path, lambda vol: vol.symlink("there", "x.a"), lambda vol: vol.lstat("x.b"))
    assert on_disk(tmp_path / "a") == on_disk(tmp_path / "b") == {"x.b"}
    await adopt(pool(tmp_path))
    assert on_disk(tmp_path / "a") ^ on_disk(tmp_path / "b") == {"x.b"}


@pytest.mark.anyio
async def test_check_after_interrupted_check_still_reports_older_files(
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
