"""What a mirror that is kept tells, and when: each event once."""

from __future__ import annotations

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
from tests.support.daemon.scene import PLAN, Program, Scene, program, scene
from tests.support.mirrors import disk_mirror
from tests.support.status import health_of
from tests.support.waiting import HANG_SECONDS, until
from volgraph import Graph, Volume
from volgraph.daemon.daemon import kept
from volgraph.daemon.events import event_fields, logging_to_stderr
from volgraph.daemon.web import metrics
from volgraph.graph import ROOT_GFID, Call, Gfid, Loc, State, fail
from volgraph.testing import run
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.afr.heal import daemon, service

Act = Callable[[Scene, Program], Awaitable[None]]
Told = Callable[[Act], list[str]]


@pytest.fixture
def told(caplog: pytest.LogCaptureFixture) -> Told:
    """Plays a scene, waits for a minute, and gives the text of each event. The copies must be equal then."""

    def play(act: Act) -> list[str]:
        async def main() -> None:
            async with scene() as here, program(here.network, "keeper", PLAN) as keeper:
                await here.user.volume.write_bytes("/f", b"old")
                await anyio.sleep(10)
                await act(here, keeper)
                await anyio.sleep(60)
                assert here.equal

        with caplog.at_level(logging.INFO, "volgraph"):
            run(main, seed=1)
        return [record.getMessage() for record in caplog.records if event_fields(record)]

    return play


def events(caplog: pytest.LogCaptureFixture) -> list[Mapping[str, str]]:
    return list(filter(None, map(event_fields, caplog.records)))


def refusing(code: int) -> Callable[[str, tuple[Any, ...]], OSError | None]:
    return lambda fop, args: fail(code) if fop in ("writev", "ftruncate") else None


def test_a_mirror_that_has_no_trouble_tells_nothing(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        for number in range(30):
            await here.user.volume.write_bytes(f"/{number % 3}", b"new")
            await anyio.sleep(1)

    assert told(act) == []


def test_a_copy_that_goes_comes_back_and_is_healed_is_three_events(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        for each in (keeper, here.user):
            each.b.turn(False)
        await here.user.volume.write_bytes("/f", b"new")
        await anyio.sleep(30)
        for each in (keeper, here.user):
            each.b.turn(True)

    assert told(act) == [
        "mirror: replica b went offline: switched off",
        "mirror: replica b is back online",
        "mirror has healed /f on b",
    ]


def test_of_many_files_three_are_named_and_removed_ones_are_counted(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        for each in (keeper, here.user):
            each.b.turn(False)
        for number in range(6):
            await here.user.volume.write_bytes(f"/{number}", b"new")
        await here.user.volume.unlink("/3")
        for each in (keeper, here.user):
            each.b.turn(True)

    assert re.fullmatch(r"mirror has healed /\d?, /\d?, /\d? and \d more on b", told(act)[-1])


def test_a_long_heal_keeps_no_long_list_and_counts_everything(told: Told, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "HEALED_LISTED", 2)

    async def act(here: Scene, keeper: Program) -> None:
        for each in (keeper, here.user):
            each.b.turn(False)
        for number in range(20):
            await here.user.volume.write_bytes(f"/{number}", b"new")
        for each in (keeper, here.user):
            each.b.turn(True)

    assert re.fullmatch(r"mirror has healed /\d+(, /\d+)? and 19 more on b", told(act)[-1])


def test_what_a_copy_missed_in_another_program_is_healed_while_both_stay_up(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        here.user.b.refuse = refusing(errno.EIO)
        await here.user.volume.write_bytes("/f", b"new")

    assert told(act) == ["mirror has healed /f on b"]


def test_what_a_copy_missed_is_healed_soon_each_time_also_if_bricks_answer_slowly(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    marked = daemon.HealDaemon.marked

    async def slowly(self: daemon.HealDaemon, *indices: Any, **options: Any) -> set[Gfid] | None:
        await anyio.sleep(0.9)
        return await marked(self, *indices, **options)

    monkeypatch.setattr(daemon.HealDaemon, "marked", slowly)

    async def main() -> list[bool]:
        healed = list[bool]()
        async with scene() as here, program(here.network, "keeper", PLAN):
            for number in range(4):
                here.user.b.refuse = refusing(errno.EIO)
                await here.user.volume.write_bytes("/f", bytes([number]))
                here.user.b.refuse = lambda fop, args: None
                await anyio.sleep(15)
                healed.append(here.equal)
        return healed

    assert run(main, seed=1).value == [True] * 4


def test_a_full_disk_is_told_once_and_healed_when_it_has_room(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        await here.user.volume.write_bytes("/ballast", bytes(1 << 20))
        keeper.b.refuse = here.user.b.refuse = refusing(errno.ENOSPC)
        await here.user.volume.write_bytes("/f", b"new")
        await anyio.sleep(300)
        keeper.b.refuse = here.user.b.refuse = lambda fop, args: None
        await here.user.volume.unlink("/ballast")

    assert told(act) == [
        "mirror cannot heal /f now: not healed on b: No space left on device",
        "mirror has healed /f on b",
    ]


async def give_each_copy_its_own_version(here: Scene) -> None:
    here.user.b.turn(False)
    await here.user.volume.write_bytes("/f", b"of a")
    here.user.a.turn(False)
    here.user.b.turn(True)  # it cannot know that it is behind
    await anyio.sleep(3)  # too short for the keeper to heal
    await here.user.volume.write_bytes("/f", b"for b")
    here.user.a.turn(True)


def test_a_conflict_is_told_once_with_the_command_that_shows_it(told: Told) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        await give_each_copy_its_own_version(here)
        await anyio.sleep(700)
        await keeper.volume.heal("/f", resolve="source=a", discard=True)

    assert told(act) == [
        "mirror has a conflict at /f: the versions differ;"
        " hint: to list the versions and choose one, run: volgraph heal --info m.vol:/f",
        "mirror has healed /f on a, b",
    ]


def test_another_version_that_a_heal_has_kept_is_told_once_as_a_warning(
    told: Told, caplog: pytest.LogCaptureFixture
) -> None:
    async def act(here: Scene, keeper: Program) -> None:
        await give_each_copy_its_own_version(here)
        await anyio.sleep(60)
        await keeper.volume.heal("/f", resolve="source=a")
        await anyio.sleep(60)
        await here.user.volume.write_bytes("/g", b"")

    warning = "mirror: 1 conflict copy awaits review; hint: to review them, run: volgraph versions m.vol"
    assert told(act).count(warning) == 1
    (facts,) = (each for each in events(caplog) if each["event"] == "versions")
    assert facts["command"] == "volgraph versions m.vol"


def test_each_name_in_conflict_is_told_once_though_its_folder_waits_for_a_person_already(told: Told) -> None:
    async def put(here: Scene, name: str) -> None:
        """A person puts a folder on one disk, and a file on the other one."""
        place = Loc(parent=ROOT_GFID, name=name.encode())
        folder, file = (Call(xdata={"gfid-req": Gfid(f"{name}{disk}".encode() * 8)}) for disk in "ab")
        await here.user.a.mkdir(folder, place, 0o755, 0)
        await here.user.b.mknod(file, place, stat.S_IFREG | 0o644, 0, 0)

    async def act(here: Scene, keeper: Program) -> None:
        await put(here, "x")
        with pytest.raises(OSError, match="heal --info"):
            await keeper.volume.read_bytes("/x")
        await anyio.sleep(30)
        await put(here, "y")
        await anyio.sleep(30)
        await keeper.volume.heal(resolve="source=a", discard=True)

    assert [text.partition(":")[0] for text in told(act)][:2] == [f"mirror has a conflict at /{name}" for name in "xy"]


def test_a_file_that_is_always_written_does_not_keep_the_healer_busy() -> None:
    async def main() -> int:
        async with scene() as here, program(here.network, "keeper", PLAN) as keeper:
            heals = list[object]()
            keeper.volume.graph.find(Afr)[0].crawler.listeners.append(lambda *heal: heals.append(heal))
            async with here.user.volume.open("/f", "wb") as file:
                for _ in range(1200):
                    await file.write(b"text")
                    await anyio.sleep(0.1)
            return len(heals)

    assert run(main, seed=1).value <= 4


@pytest.mark.anyio
async def test_a_lost_disk_is_one_line_though_its_brick_tells_it_too(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    a, b = (Posix(name, directory=str(tmp_path / name)) for name in "ab")
    with logging_to_stderr():
        async with volgraph.open(Afr("mirror", [a, b])):
            b.go_down("gone")
        logging.getLogger("volgraph.posix").warning("a is down: gone")
    lines = [line.partition("WARNING ")[2] for line in capsys.readouterr().err.splitlines()]
    assert lines == ["mirror: replica b went offline: gone", "a is down: gone"]


def test_a_copy_that_waits_for_a_person_is_told_with_the_command(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> str:
        for name in "ab":
            (tmp_path / name).mkdir(exist_ok=True)
        async with Graph(disk_mirror(tmp_path / "a", tmp_path / "b")) as graph, kept(graph, PLAN):
            await graph.heard_from_all(HANG_SECONDS)
            numbers = metrics(await health_of(graph))
            await until(lambda: not graph.top.kept_out or bool(events(caplog)))
            return numbers

    anyio.run(main)
    shutil.rmtree(tmp_path / "b")
    with caplog.at_level(logging.WARNING, "volgraph"):
        numbers = anyio.run(main)

    (facts,) = events(caplog)
    assert facts["event"] == "kept-out"
    assert facts["command"] == "volgraph accept m.vol b"
    assert 'volgraph_up{node="a",type="Posix"} 1' in numbers
    assert 'volgraph_up{node="b",type="Posix"} 0' in numbers


def test_a_new_disk_that_a_person_accepts_at_once_is_not_told_as_one_that_waits(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    async def main() -> None:
        for name in "ab":
            (tmp_path / name).mkdir()
        copies = [Posix(name, directory=str(tmp_path / name), health_check_interval=0.05) for name in "ab"]
        async with Graph(Afr("mirror", copies)) as graph, kept(graph, PLAN):
            await graph.heard_from_all(HANG_SECONDS)
            shutil.rmtree(tmp_path / "b")
            while copies[1].state is State.UP:
                await graph.next_change()
            (tmp_path / "b").mkdir()
            assert (await Volume(graph).heal(accept="b")).clean

    with caplog.at_level(logging.WARNING, "volgraph"):
        anyio.run(main)

    assert [facts["event"] for facts in events(caplog)] == ["lost", "back"]


def test_a_volume_that_is_down_says_what_brings_it_back(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        async with Graph(disk_mirror(tmp_path / "a", tmp_path / "b")) as graph, kept(graph, PLAN):
            await until(lambda: any(facts["event"] == "down" for facts in events(caplog)))

    with caplog.at_level(logging.WARNING, "volgraph"):
        anyio.run(main)

    (down,) = [record.getMessage() for record in caplog.records if (event_fields(record) or {}).get("event") == "down"]
    assert [hint.endswith(f" at {tmp_path}") for hint in down.split("; hint: ")[1:]] == [True, True]


@pytest.mark.anyio
async def test_a_file_that_was_put_on_a_disk_of_a_mirror_in_a_unify_is_told_with_what_shows_it(
    tmp_path: Path, caplog: pytest.LogCaptureFixture
) -> None:
    bricks = {name: Posix(name, directory=str(tmp_path / name)) for name in ("a", "b", "c", "names")}
    for name in bricks:
        (tmp_path / name).mkdir()
    mirror = Afr("twice", [bricks["a"], bricks["b"]])
    pool = Unify("pool", [mirror, bricks["c"]], namespace=bricks["names"])
    with caplog.at_level(logging.INFO, "volgraph"):
        async with Graph(pool) as graph, kept(graph, PLAN):
            volume = Volume(graph)
            await volume.write_bytes("/known", b"text")
            (tmp_path / "a" / "laptop.jpg").write_bytes(b"photo")
            await volume.heal(verify=True)
            await until(lambda: any(each["event"] == "strays" for each in events(caplog)))
    (facts,) = (each for each in events(caplog) if each["event"] == "strays")
    assert (tmp_path / "b" / "laptop.jpg").read_bytes() == b"photo"
    assert (facts["paths"], facts["command"]) == ("/laptop.jpg", "volgraph adopt m.vol")
