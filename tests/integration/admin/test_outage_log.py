"""An open mirror logs when a replica goes offline or returns, and its errors name the nodes that are down."""

import errno
import logging
import math
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster.bench import FaultyLink
from tests.support.mirror_kinds import MirrorKind, on_both_kinds
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import Graph, State
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory, Posix
from volgraph.translators.storage.posix.disk import health

pytestmark = pytest.mark.anyio


@pytest.fixture(autouse=True)
def _one_check_on_demand(monkeypatch: pytest.MonkeyPatch) -> None:
    """A call waits for its health check however long that takes, and gets no second one until `bring_back`."""
    monkeypatch.setattr(health, "ON_DEMAND_SECONDS", HANG_SECONDS)
    monkeypatch.setattr("volgraph.vfs.client.SECONDS_BEFORE_YIELD", -1)  # a call looks for disks only when it yields


async def test_each_replica_state_change_logs_one_line(caplog: pytest.LogCaptureFixture) -> None:
    a, b = (FaultyLink(name, (Memory(f"{name}-disk"),)) for name in "ab")
    with caplog.at_level(logging.WARNING, "volgraph"):
        async with volgraph.open(Afr.recommended("mirror", (a, b, Memory("c")))) as vol:
            assert caplog.messages == []
            for _ in range(2):
                b.go_down()
                b.go_down()
                await write_in_place(vol, "/f", b"x")
                b.come_up()
    assert caplog.messages == ["mirror: replica b went offline: switched off", "mirror: replica b is back online"] * 2


async def test_first_connection_is_logged_as_online_not_back_online(caplog: pytest.LogCaptureFixture) -> None:
    a, b = (FaultyLink(name, (Memory(f"{name}-disk"),)) for name in "ab")
    b.reachable = False
    async with Graph(blame_mirror("mirror", (a, b))) as graph:
        await graph.heard_from_all(HANG_SECONDS)
        b.come_up()
        await until(lambda: caplog.messages)
    assert caplog.messages == ["mirror: replica b is online"]


async def test_health_of_mirror_names_its_quarantined_replicas(tmp_path: Path) -> None:
    def mirror() -> Afr:
        return Afr.recommended("mirror", [Posix(name, directory=str(tmp_path / name)) for name in "abc"])

    for name in "abc":
        (tmp_path / name).mkdir()
    async with volgraph.open(mirror()) as vol:
        await vol.write_bytes("/f", b"text")
    (tmp_path / "b").rename(tmp_path / "offline")
    (tmp_path / "b").mkdir()
    async with volgraph.open(mirror()) as vol:
        status = vol.status()
    assert status.children[1].kept_out
    assert status.health == (f"b quarantined: {status.children[1].kept_out}",)


async def test_enotconn_names_the_nodes_that_are_down() -> None:
    a, b = (FaultyLink(name, (Memory(f"{name}-disk"),)) for name in "ab")
    top = blame_mirror("mirror", (a, b), quorum_type="fixed", quorum_count=2)
    async with volgraph.open(top) as vol, await vol.open("/f", "w") as file:
        b.go_down()
        for call in (vol.read_bytes("/f"), vol.mkdir("/d"), file.write(b"x")):
            with pytest.raises(OSError, match=r"is not connected \(b: switched off; mirror: .*\)") as caught:
                await call
            assert caught.value.errno == errno.ENOTCONN
        b.come_up()


@on_both_kinds
@pytest.mark.both_loops
async def test_next_call_uses_disks_that_have_returned(
    tmp_path: Path, mirror_kind: MirrorKind, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The call does not wait for a periodic check. While the disks are offline, checks are rate-limited."""
    monkeypatch.setattr(health, "RETRY_SECONDS", 1000.0)
    checks = []
    open_again = Posix._open_again
    monkeypatch.setattr(Posix, "_open_again", lambda brick: checks.append(brick.name) or open_again(brick))
    disks = [Posix(name, directory=str(tmp_path / name)) for name in mirror_kind.replicas]
    for name in mirror_kind.replicas:
        (tmp_path / name).mkdir()
    async with volgraph.open(mirror_kind.of(disks)) as vol:
        await vol.write_bytes("/f", b"text")
        await take_offline(*disks)
        for _ in range(5):
            with pytest.raises(OSError, match=r"a: .*/a\b.*; b: .*/b\b"):
                await vol.read_bytes("/f")
            await anyio.sleep(0.01)
        bring_back(*disks)
        assert await vol.read_bytes("/f") == b"text"
        assert all(checks.count(name) <= 3 for name in mirror_kind.replicas)


async def take_offline(*disks: Posix) -> None:
    for disk in disks:
        Path(disk.directory).rename(f"{disk.directory}-offline")
        disk.check_location()


def bring_back(*disks: Posix) -> None:
    for disk in disks:
        Path(f"{disk.directory}-offline").rename(disk.directory)
        disk._watch._next_request = -math.inf  # as if ON_DEMAND_SECONDS had passed


@on_both_kinds
@pytest.mark.both_loops
async def test_open_file_survives_outage_of_all_disks(tmp_path: Path, mirror_kind: MirrorKind) -> None:
    disks = [Posix(name, directory=str(tmp_path / name)) for name in mirror_kind.replicas]
    mirror_kind.make_directories(tmp_path)
    async with volgraph.open(mirror_kind.of(disks)) as vol, await vol.open("/f", "a+b") as file:
        await file.write(b"1")
        await take_offline(*disks)
        with pytest.raises(OSError, match=r"a: .*/a\b"):
            await file.write(b"?")
        bring_back(*disks)
        await file.write(b"2")
        assert await vol.read_bytes("/f") == b"12"
        await vol.heal()  # one disk may have been back a moment earlier
    assert [(tmp_path / name / "f").read_bytes() for name in "ab"] == [b"12", b"12"]


@pytest.mark.both_loops
@pytest.mark.parametrize("written", [True, False])
async def test_client_never_falls_back_from_newer_to_stale_disk(tmp_path, written) -> None:
    """An earlier client made the changes that the stale disk lacks."""

    def disks() -> list[Posix]:
        return [Posix(name, directory=str(tmp_path / name)) for name in "ab"]

    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(blame_mirror("mirror", earlier := disks())) as vol:
        await vol.write_bytes("/f", b"first")
        await vol.fsync("/")
        await take_offline(earlier[1])
        if written:
            await write_in_place(vol, "/f", b"second")
    a, b = disks()
    async with volgraph.open(blame_mirror("mirror", [a, b])) as vol:
        seen = await vol.read_bytes("/f")
        await anyio.wait_all_tasks_blocked()
        await take_offline(a)
        bring_back(b)
        if written:
            with pytest.raises(OSError, match="b: it lacks changes that a has"):
                await vol.read_bytes("/f")
            bring_back(a)
            assert (await vol.heal()).clean
            await take_offline(a)
        assert await vol.read_bytes("/f") == seen == (b"second" if written else b"first")


@pytest.mark.both_loops
async def test_heal_of_down_mirror_fails_and_names_newer_replica(tmp_path: Path) -> None:
    a, b = disks = [Posix(name, directory=str(tmp_path / name)) for name in "ab"]
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(blame_mirror("mirror", disks)) as vol:
        await take_offline(b)
        await vol.write_bytes("/f", b"new")
        await take_offline(a)
        bring_back(b)
        b._watch.check_soon()  # unlike a fop, a heal does not look for disks
        await until(lambda: "b: it lacks" in vol.graph.top.down_reason)
        with pytest.raises(OSError, match="b: it lacks changes that a has"):
            await vol.heal()
        bring_back(a)
        a._watch.check_soon()
        await until(lambda: vol.graph.top.state is State.UP)
        assert (await vol.heal()).clean  # the background healer may have been first
        assert (tmp_path / "b/f").read_bytes() == b"new"
