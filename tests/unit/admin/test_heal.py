"""`heal`, `pending` and `status` of a volume report the paths that a replica missed."""

import errno
from typing import Any

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.volumes import each_mirror
from volgraph import Translator, Volume
from volgraph.admin import admin_of
from volgraph.testing import FaultInjector
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.cluster.afr.blame.heal import runner
from volgraph.translators.storage.memory import MemoryStore

pytestmark = pytest.mark.anyio


async def release_eager_locks(vol: Volume) -> None:
    """Finish delayed post-ops, so that a replica that goes offline next has no dirty flag."""
    for afr in reversed(vol.graph.find(Afr)):
        await afr.rest()


def new_replica(name: str) -> FaultInjector:
    return FaultInjector(name, (Memory(f"{name}-brick"),))


def without_healer(name: str, *children: Translator) -> Afr:
    return blame_mirror(name, children, self_heal_daemon=False)


async def change_without(vol: Volume, replica: FaultInjector) -> None:
    """Write, create and remove entries while one brick is offline."""
    await vol.makedirs("/d/gone")
    await vol.write_bytes("/d/kept", b"old")
    await release_eager_locks(vol)
    replica.go_down()
    await vol.write_bytes("/d/kept", b"new")
    await vol.write_bytes("/d/more", b"more")
    await vol.rmdir("/d/gone")
    replica.come_up()


async def test_missed_changes_are_listed_by_path_then_healed(anyio_backend: str) -> None:
    a, b = new_replica("a"), new_replica("b")
    async with volgraph.open(without_healer("m", a, b)) as vol:
        await change_without(vol, b)
        pending = await vol.pending()
        status = vol.status()
        healed = await vol.heal()
        a.go_down()  # from here on only the healed brick is online
        on_b = {path: await vol.read_bytes(path) for path in ("/d/kept", "/d/more")}
        names = sorted(await vol.listdir("/d"))

    assert {item.path for item in pending.pending} == {b"/d", b"/d/kept", b"/d/more"}
    assert {item.blamed for item in pending.pending} == {("b",)}
    assert status.pending == 3
    assert healed.clean
    assert {item.path for item in healed.healed} >= {b"/d", b"/d/kept"}
    assert on_b == {"/d/kept": b"new", "/d/more": b"more"}
    assert names == ["kept", "more"]


async def test_healing_one_path_leaves_the_others_pending(anyio_backend: str) -> None:
    a, b = new_replica("a"), new_replica("b")
    async with volgraph.open(without_healer("m", a, b)) as vol:
        for path in ("/one", "/two"):
            await vol.write_bytes(path, b"old")
        await release_eager_locks(vol)
        b.go_down()
        for path in ("/one", "/two"):
            await write_in_place(vol, path, b"new")
        b.come_up()
        await vol.heal("/one")
        pending = await vol.pending()

    assert [item.path for item in pending.pending] == [b"/two"]


async def test_changes_stay_pending_while_replica_is_offline(anyio_backend: str) -> None:
    a, b = new_replica("a"), new_replica("b")
    async with volgraph.open(without_healer("m", a, b)) as vol:
        await change_without(vol, b)
        b.go_down()
        report = await vol.heal()

    assert not report.clean
    assert {item.path for item in report.pending} == {b"/d", b"/d/kept", b"/d/more"}


async def test_nested_mirrors_are_healed_at_every_level(anyio_backend: str) -> None:
    replicas = [new_replica(name) for name in "abcd"]
    a, b, c, d = replicas
    left, right = without_healer("left", a, b), without_healer("right", c, d)
    top = blame_mirror("top", (left, right), self_heal_daemon=False, known_children=False)
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/f", b"old")
        b.go_down()
        await vol.write_bytes("/f", b"newer")
        for replica in (c, d):
            replica.go_down()
        await vol.write_bytes("/f", b"newest")
        for replica in (b, c, d):
            replica.come_up()
        report = await vol.heal()
        contents = []
        for kept in replicas:
            for replica in replicas:
                if replica is kept:
                    replica.come_up()
                else:
                    replica.go_down()
            contents.append(await vol.read_bytes("/f"))

    assert report.clean
    assert contents == [b"newest"] * 4


async def test_volume_without_replication_has_nothing_to_heal(anyio_backend: str) -> None:
    async with volgraph.open(Memory("m")) as vol:
        assert (await vol.heal(full=True)).clean
        assert (await vol.pending()).clean
        assert vol.status().pending is None


async def test_heal_progress_reports_each_path_incrementally() -> None:
    replicas = [new_replica(name) for name in "ab"]
    async with volgraph.open(without_healer("m", *replicas)) as vol:
        await release_eager_locks(vol)
        replicas[1].go_down()
        await vol.makedirs("/d/e")
        for name in ("x", "y", "z"):
            await vol.write_bytes(f"/d/e/{name}", b"missed")
        await vol.write_bytes("/top", b"missed")
        await release_eager_locks(vol)
        replicas[1].come_up()
        reported = list[tuple[bytes | None, bool]]()

        def progress(report: Any) -> None:
            reported.extend(
                (item.path, replicas[1].child.image() == replicas[0].child.image()) for item in report.items
            )

        report = await vol.heal(progress=progress)

    assert sorted(path for path, _ in reported) == sorted(item.path for item in report.healed)
    assert {path for path, _ in reported} == {b"/", b"/d", b"/d/e", b"/d/e/x", b"/d/e/y", b"/d/e/z", b"/top"}
    assert not reported[0][1]  # there was more to heal


@pytest.mark.slow
@pytest.mark.both_loops
@each_mirror
async def test_heal_report_includes_concurrent_background_heals(anyio_backend: str, build) -> None:
    a, b, c = map(new_replica, "abc")
    top = build("m", (a, b, c))
    async with volgraph.open(top) as vol:
        await vol.write_bytes("/0", b"text")
        await release_eager_locks(vol)
        b.go_down()
        for number in range(20):
            await vol.write_bytes(f"/{number}", b"new text")
        b.come_up()
        while top.healer.heal_progress is None:
            await anyio.lowlevel.checkpoint()
        report = await vol.heal()
        again = await vol.heal()

    assert {f"/{number}" for number in range(20)} <= {str(item.path) for item in report.healed}
    assert again.healed == []


async def test_heal_rejects_non_positive_rate(anyio_backend: str) -> None:
    async with volgraph.open(without_healer("m", Memory("a"), Memory("b"))) as vol:
        for wrong in (0, -1, float("nan")):
            with pytest.raises(OSError, match="a number of bytes above 0"):
                await vol.heal(rate=wrong)


async def test_heal_report_includes_background_heal_of_accepted_replica() -> None:
    """The command accepts the replica first, and requests a heal a moment later."""
    full, new = MemoryStore(), MemoryStore()
    async with volgraph.open(Afr("m", [Memory("a", store=full), Memory("b")])) as vol:
        await vol.write_bytes("/x", b"text")
    async with volgraph.open(Afr("m", [Memory("a", store=full), Memory("b", store=new)])) as vol:
        await admin_of(vol.graph).accept("b")
        (afr,) = vol.graph.find(Afr)
        await afr.healer.rest()
        assert "/x" in new.image()
        report = await vol.heal(verify=True)
        assert {str(item.path) for item in report.healed} == {"/", "/x"}
        assert not (await vol.heal(verify=True)).healed


async def test_status_and_heal_report_have_short_reprs(anyio_backend: str) -> None:
    async with volgraph.open(blame_mirror("mirror", [Memory("a"), FaultInjector("far", (Memory("b"),))])) as vol:
        vol.graph.node("far").go_down()
        status, report = vol.status(), await vol.heal()

    assert repr(status) == "<mirror up: a up, far down (b up)>"
    assert len(str(status).splitlines()) == 4
    assert repr(report) == "<HealReport: 0 healed, 0 pending, 0 in conflict, 0 failed>"


@pytest.mark.anyio
@pytest.mark.parametrize("failures", [1, 1000])
async def test_verify_retries_failed_heal_in_next_pass(tmp_path, monkeypatch, failures):
    """No pending counter records the difference. There is a next pass because something else was healed."""
    heal_object, left = runner.heal_object, [failures]

    async def failing(healing, found):
        if healing.gfid.ino == directory and left[0]:
            left[0] -= 1
            raise OSError(errno.EIO, "the disk hesitates")
        return await heal_object(healing, found)

    for name in "ab":
        (tmp_path / name).mkdir()
    disks = [Posix(name, directory=str(tmp_path / name)) for name in "ab"]
    async with volgraph.open(blame_mirror("mirror", disks, self_heal_daemon=False)) as vol:
        await vol.mkdir("/dir")
        directory = (await vol.stat("/dir")).st_ino
        for path in ("a/new", "a/dir/new"):
            (tmp_path / path).write_bytes(b"by hand")
        monkeypatch.setattr(runner, "heal_object", failing)
        report = await vol.heal(verify=True)
    assert (tmp_path / "b/new").exists()
    assert report.clean == (tmp_path / "b/dir/new").exists() == (failures == 1)
