"""The events that a keeper emits for its mirror, each of them once."""

import errno
import logging
import re
import shutil
import stat
from collections.abc import Awaitable, Callable, Mapping
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.daemon.kept_mirror import PLAN, MirrorClient, ServedMirror, served_mirror
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind, on_both_kinds, on_recommended
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.status import health_of
from tests.support.waiting import HANG_SECONDS, until
from volgraph import Graph, Volume
from volgraph.daemon.daemon import kept
from volgraph.daemon.events import event_fields, logging_to_stderr
from volgraph.daemon.web import metrics
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, State, fail
from volgraph.testing import run
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.afr.blame.heal import daemon
from volgraph.translators.cluster.afr.mirror.heal import service

type Act = Callable[[ServedMirror, MirrorClient], Awaitable[None]]
type MessagesOf = Callable[[Act], list[str]]


@pytest.fixture
def messages_of(caplog: pytest.LogCaptureFixture, mirror_kind: MirrorKind) -> MessagesOf:
    """A function that runs a scenario, waits a minute, asserts equal replicas, and returns the event messages."""

    def run_scenario(act: Act) -> list[str]:
        async def main() -> None:
            async with served_mirror(mirror_kind) as site, site.keeper() as keeper:
                await write_in_place(site.user.volume, "/f", b"old")
                await anyio.sleep(10)
                await act(site, keeper)
                await anyio.sleep(60)
                assert site.equal

        with caplog.at_level(logging.INFO, "volgraph"):
            run(main, seed=1)
        return [record.getMessage() for record in caplog.records if event_fields(record)]

    return run_scenario


def events(caplog: pytest.LogCaptureFixture) -> list[Mapping[str, str]]:
    return list(filter(None, map(event_fields, caplog.records)))


def refusing(code: int) -> Callable[[str, tuple[Any, ...]], OSError | None]:
    return lambda fop, args: fail(code) if fop in ("writev", "ftruncate") else None


@on_recommended
def test_healthy_mirror_emits_no_events(messages_of: MessagesOf) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        for number in range(30):
            await site.user.volume.write_bytes(f"/{number % 3}", b"new")
            await anyio.sleep(1)

    assert messages_of(act) == []


@on_both_kinds
def test_outage_emits_offline_online_and_healed_events(messages_of: MessagesOf) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        for each in (keeper, site.user):
            each.b.go_down()
        await write_in_place(site.user.volume, "/f", b"new")
        await anyio.sleep(30)
        for each in (keeper, site.user):
            each.b.come_up()

    assert messages_of(act) == [
        "mirror: replica b went offline: switched off",
        "mirror: replica b is back online",
        "mirror has healed /f on b",
    ]


@on_recommended
def test_healed_event_names_three_files_and_counts_the_rest(messages_of: MessagesOf) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        for each in (keeper, site.user):
            each.b.go_down()
        for number in range(6):
            await site.user.volume.write_bytes(f"/{number}", b"new")
        await site.user.volume.unlink("/3")
        for each in (keeper, site.user):
            each.b.come_up()

    assert re.fullmatch(r"mirror has healed /\d?, /\d?, /\d? and \d more on b", messages_of(act)[-1])


def test_healed_event_counts_files_beyond_the_list_limit(
    messages_of: MessagesOf, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(service, "HEALED_LISTED", 2)

    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        for each in (keeper, site.user):
            each.b.go_down()
        for number in range(20):
            await site.user.volume.write_bytes(f"/{number}", b"new")
        for each in (keeper, site.user):
            each.b.come_up()

    assert re.fullmatch(r"mirror has healed /\d+(, /\d+)? and 19 more on b", messages_of(act)[-1])


@on_both_kinds
def test_keeper_heals_write_missed_by_another_client(messages_of: MessagesOf) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        site.user.b.refuse = refusing(errno.EIO)
        await write_in_place(site.user.volume, "/f", b"new")

    assert messages_of(act) == ["mirror has healed /f on b"]


def test_keeper_heals_promptly_despite_slow_index_reads(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    marked = daemon.HealDaemon.marked

    async def slowly(self: daemon.HealDaemon, *indices: Any, **options: Any) -> set[Gfid] | None:
        await anyio.sleep(0.9)
        return await marked(self, *indices, **options)

    monkeypatch.setattr(daemon.HealDaemon, "marked", slowly)

    async def main() -> list[bool]:
        healed = list[bool]()
        async with served_mirror() as site, site.keeper():
            for number in range(4):
                site.user.b.refuse = refusing(errno.EIO)
                await write_in_place(site.user.volume, "/f", bytes([number]))
                site.user.b.refuse = lambda fop, args: None
                await anyio.sleep(15)
                healed.append(site.equal)
        return healed

    assert run(main, seed=1).value == [True] * 4


@pytest.mark.parametrize("mirror_kind", [PAIR, nightly(RECOMMENDED)], ids=str)
def test_full_disk_is_reported_once_and_healed_after_freeing_space(
    messages_of: MessagesOf, mirror_kind: MirrorKind
) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        await site.user.volume.write_bytes("/ballast", bytes(1 << 20))
        keeper.b.refuse = site.user.b.refuse = refusing(errno.ENOSPC)
        await write_in_place(site.user.volume, "/f", b"new")
        await anyio.sleep(300)
        keeper.b.refuse = site.user.b.refuse = lambda fop, args: None
        await site.user.volume.unlink("/ballast")

    cause = "b" if mirror_kind.is_recommended else "not healed on b"
    assert messages_of(act) == [
        f"mirror cannot heal /f now: {cause}: No space left on device",
        "mirror has healed /f on b",
    ]


async def cause_split_brain(site: ServedMirror) -> None:
    site.user.b.go_down()
    await write_in_place(site.user.volume, "/f", b"of a")
    site.user.a.go_down()
    site.user.b.come_up()  # the client cannot know that b is stale
    await anyio.sleep(3)  # too short for the keeper to heal
    await write_in_place(site.user.volume, "/f", b"for b")
    site.user.a.come_up()


def test_conflict_is_reported_once_with_hint(messages_of: MessagesOf) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        await cause_split_brain(site)
        await anyio.sleep(700)
        await keeper.volume.heal("/f", resolve="source=a", discard=True)

    assert messages_of(act) == [
        "mirror has a conflict at /f: the versions differ;"
        " hint: to list the versions and choose one, run: volgraph heal --info m.vol:/f",
        "mirror has healed /f on a, b",
    ]


def test_saved_conflict_copy_is_reported_once(messages_of: MessagesOf, caplog: pytest.LogCaptureFixture) -> None:
    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        await cause_split_brain(site)
        await anyio.sleep(60)
        await keeper.volume.heal("/f", resolve="source=a")
        await anyio.sleep(60)
        await site.user.volume.write_bytes("/g", b"")

    warning = "mirror: 1 conflict copy awaits review; hint: to review them, run: volgraph versions m.vol"
    assert messages_of(act).count(warning) == 1
    (fields,) = (each for each in events(caplog) if each["event"] == "versions")
    assert fields["command"] == "volgraph versions m.vol"


def test_second_conflict_in_same_directory_is_also_reported(messages_of: MessagesOf) -> None:
    async def put(site: ServedMirror, name: str) -> None:
        """Create a directory on one brick and a file on the other, out of band."""
        place = Loc(parent=ROOT_GFID, name=name.encode())
        directory, file = (Call(xdata={"gfid-req": Gfid(f"{name}{disk}".encode() * 8)}) for disk in "ab")
        await site.user.a.mkdir(directory, place, 0o755, 0)
        await site.user.b.mknod(file, place, stat.S_IFREG | 0o644, 0, 0)

    async def act(site: ServedMirror, keeper: MirrorClient) -> None:
        await put(site, "x")
        with pytest.raises(OSError, match="heal --info"):
            await keeper.volume.read_bytes("/x")
        await anyio.sleep(30)
        await put(site, "y")
        await anyio.sleep(30)
        await keeper.volume.heal(resolve="source=a", discard=True)

    assert [text.partition(":")[0] for text in messages_of(act)][:2] == [
        f"mirror has a conflict at /{name}" for name in "xy"
    ]


def test_continuously_written_file_does_not_keep_healer_busy() -> None:
    async def main() -> int:
        async with served_mirror() as site, site.keeper() as keeper:
            heals = list[object]()
            keeper.volume.graph.find(Afr)[0].heal_listeners.append(lambda *heal: heals.append(heal))
            async with site.user.volume.open("/f", "wb") as file:
                for _ in range(1200):
                    await file.write(b"text")
                    await anyio.sleep(0.1)
            return len(heals)

    assert run(main, seed=1).value <= 4


@pytest.mark.anyio
async def test_disk_loss_is_logged_once_by_mirror_and_brick(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    a, b = (Posix(name, directory=str(tmp_path / name)) for name in "ab")
    with logging_to_stderr("warning"):
        async with volgraph.open(blame_mirror("mirror", [a, b])):
            b.go_down("gone")
        logging.getLogger("volgraph.posix").warning("a is down: gone")
    lines = [line.partition("WARNING ")[2] for line in capsys.readouterr().err.splitlines()]
    assert lines == ["mirror: replica b went offline: gone", "a is down: gone"]


def test_quarantined_replica_event_has_accept_command(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> str:
        async with Graph(RECOMMENDED.on_disks(tmp_path)) as graph, kept(graph, PLAN):
            await graph.heard_from_all(HANG_SECONDS)
            numbers = metrics(await health_of(graph))
            await until(lambda: not graph.top.kept_out or bool(events(caplog)))
            return numbers

    anyio.run(main)
    shutil.rmtree(tmp_path / "b")
    with caplog.at_level(logging.WARNING, "volgraph"):
        numbers = anyio.run(main)

    (fields,) = events(caplog)
    assert fields["event"] == "kept-out"
    assert fields["command"] == "volgraph accept m.vol b"
    assert 'volgraph_up{node="a",type="Posix"} 1' in numbers
    assert 'volgraph_up{node="b",type="Posix"} 0' in numbers


def test_promptly_accepted_disk_emits_no_quarantine_event(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        for name in "abc":
            (tmp_path / name).mkdir()
        bricks = [Posix(name, directory=str(tmp_path / name), health_check_interval=0.05) for name in "abc"]
        async with Graph(Afr.recommended("mirror", bricks)) as graph, kept(graph, PLAN):
            await graph.heard_from_all(HANG_SECONDS)
            (tmp_path / "b").rename(tmp_path / "removed")  # in one step, since the first heal may still be running
            while bricks[1].state is State.UP:
                await graph.next_change()
            (tmp_path / "b").mkdir()
            assert (await Volume(graph).heal(accept="b")).clean

    with caplog.at_level(logging.WARNING, "volgraph"):
        anyio.run(main)

    assert [fields["event"] for fields in events(caplog)] == ["lost", "back"]


def test_volume_down_event_has_recovery_hints(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with Graph(disk_mirror(tmp_path / "a", tmp_path / "b")) as graph, kept(graph, PLAN):
            await until(lambda: any(fields["event"] == "down" for fields in events(caplog)))

    with caplog.at_level(logging.WARNING, "volgraph"):
        anyio.run(main)

    (down,) = [record.getMessage() for record in caplog.records if (event_fields(record) or {}).get("event") == "down"]
    assert [hint.endswith(f" at {tmp_path}") for hint in down.split("; hint: ")[1:]] == [True, True]


@pytest.mark.anyio
async def test_stray_file_in_mirrored_pool_emits_adopt_hint(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    bricks = {name: Posix(name, directory=str(tmp_path / name)) for name in ("a", "b", "c", "names")}
    for name in bricks:
        (tmp_path / name).mkdir()
    mirror = blame_mirror("twice", [bricks["a"], bricks["b"]])
    pool = Unify("pool", [mirror, bricks["c"]], namespace=bricks["names"])
    with caplog.at_level(logging.INFO, "volgraph"):
        async with Graph(pool) as graph, kept(graph, PLAN):
            volume = Volume(graph)
            await volume.write_bytes("/known", b"text")
            (tmp_path / "a" / "laptop.jpg").write_bytes(b"photo")
            await volume.heal(verify=True)
            await until(lambda: any(each["event"] == "strays" for each in events(caplog)))
    (fields,) = (each for each in events(caplog) if each["event"] == "strays")
    assert (tmp_path / "b" / "laptop.jpg").read_bytes() == b"photo"
    assert (fields["paths"], fields["command"]) == ("/laptop.jpg", "volgraph adopt m.vol")
