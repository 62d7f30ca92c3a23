"""A program changes a few files at random, while one copy comes and goes and is healed only in part. No person touches
a disk. So the mirror shows what a single brick would show: no removed file comes back, and nothing is kept beside."""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from random import Random
from tempfile import mkdtemp
from typing import Any

import anyio
import attrs
import pytest

from tests.translators.cluster.bench import Switch
from tests.translators.cluster.by_path import Paths
from volgraph.graph import Fd, Graph, Loc, NewAttributes
from volgraph.testing.time.loop import run
from volgraph.testing.time.seams import simulated
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

NAMES = ("a", "b", "c", "d", "d/a", "d/b")
CALLS = (
    *("write", "write", "make_whole", "touch", "touch", "truncate", "chmod", "open", "close"),
    *("write_open", "read_open", "read"),
    *("unlink", "unlink", "rename", "rename", "link", "symlink", "mkdir", "rmdir"),
)
EVENTS = ("away", "away", "back", "back", "heal", "heal_one", "heal_one", "wait")
Step = tuple[str, str, str, int]


def steps_of(seed: int, count: int = 60) -> list[Step]:
    chance = Random(seed)
    kinds = [chance.choice(EVENTS if chance.random() < 0.25 else CALLS) for _ in range(count)]
    return [(kind, chance.choice(NAMES), chance.choice(NAMES), chance.randrange(1, 50)) for kind in kinds]


@attrs.define
class Program:
    paths: Paths
    fds: list[Fd] = attrs.field(factory=list)

    async def result_of(self, kind: str, path: str, other: str, number: int) -> bytes | int | None:
        """What a call reads, or its errno. As the kernel does, it first refuses what makes no sense."""
        paths, top, call = self.paths, self.paths.top, self.paths.call
        try:
            if kind in ("write_open", "read_open", "close") and self.fds:
                fd = self.fds[number % len(self.fds)]
                if kind == "read_open":
                    return bytes((await top.readv(call, fd, 100, 0)).data)
                if kind == "write_open":
                    await top.writev(call, fd, b"open", number)
                else:
                    await top.flush(call, fd)
                    top.release(self.fds.pop(self.fds.index(fd)))
            elif kind in ("write", "make_whole"):
                await getattr(paths, kind)(path, bytes([number]) * number)
            elif kind == "touch":
                times = NewAttributes(atime_ns=0, mtime_ns=number * 10**16)
                await top.setattr(call, Loc((await paths.find(path)).gfid), times)
            elif kind == "truncate" and (iatt := await paths.find(path)).is_file:
                await top.truncate(call, Loc(iatt.gfid), number)
            elif kind == "open" and (await paths.find(path)).is_file:
                self.fds.append(await paths.open(path, os.O_RDWR))
            elif kind == "read" and (await paths.find(path)).is_file:
                return await paths.read(path)
            elif kind == "chmod":
                await paths.chmod(path, 0o700 + number)
            elif kind == "link":
                if not (await paths.find(path)).is_dir and other.rpartition("/")[2] not in await paths.entries(
                    other[:-2]
                ):
                    await paths.link(path, other)
            elif kind in ("rename", "symlink"):
                await getattr(paths, kind)(path, other)
            elif kind in ("unlink", "mkdir", "rmdir"):
                await getattr(paths, kind)(path)
        except OSError as error:
            return error.errno
        return None


async def play(steps: Sequence[Step], copies: int = 2, disks: Path | None = None) -> None:
    bricks: list[Any] = [Memory(f"m{number}") for number in range(copies)]
    if disks is not None:
        bricks = [Posix(f"p{number}", directory=mkdtemp(dir=disks)) for number in range(copies)]
    switches = [Switch(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    afr, single, traveller = Afr("mirror", switches, self_heal_daemon=False), Memory("single"), switches[-1]
    async with Graph(afr, simulated(1)) as graph, Graph(single, simulated(2)) as plain:
        mirrored, model = Program(Paths(graph, afr)), Program(Paths(plain, single))
        for step in steps:
            kind, path, _, number = step
            if kind in ("away", "back") and traveller.on != (kind == "back"):
                traveller.turn(kind == "back")
                await afr.known.quiet()
            elif kind == "heal":
                await afr.heal()
            elif kind == "heal_one":
                with suppress(OSError):
                    await afr.heal(
                        (await mirrored.paths.find(path)).gfid
                        if number % 2
                        else (await mirrored.paths.loc(path)).parent
                    )
            elif kind == "wait":
                await anyio.sleep(5)
            elif kind in CALLS:
                found, expected = await mirrored.result_of(*step), await model.result_of(*step)
                assert found == expected, (step, found, expected)
        for fd in mirrored.fds:
            afr.release(fd)
        if not traveller.on:
            traveller.turn(True)
        report = await afr.heal()
        assert await mirrored.paths.tree() == await model.paths.tree()
        assert report.clean, report
        assert disks or all(brick.image() == bricks[0].image() for brick in bricks)


def steps_in(text: str) -> list[Step]:
    """As in "write a; link a b; away"."""
    words = [[*step.split(), "a", "a"] for step in text.split(";")]
    return [(kind, path, other, number) for number, (kind, path, other, *_) in enumerate(words, 1)]


@pytest.mark.parametrize("on", ["memory", "disks"])
@pytest.mark.parametrize(
    "text",
    [
        "write a; away; touch a; unlink a",
        "symlink b a; away; touch a; unlink a",
        "write a; away; touch a; back; write a; away; write a",
        "write a; open a; away; unlink a; back; write_open; read_open",
        "write a; open a; away; write_open; write b; rename b a; back; read_open",
        "write a; link a b; away; unlink b; back; rename a b",
        "write a; mkdir d; open a; away; link a d/b; write d/b; back; unlink a; heal; read_open; write_open",
    ],
)
def test_histories_in_which_the_copy_still_has_what_the_others_have_lost(text: str, on: str, tmp_path: Path) -> None:
    run(lambda: play(steps_in(text), disks=tmp_path if on == "disks" else None), 1)


def test_the_mirror_shows_what_a_single_brick_shows() -> None:
    for seed in range(30):
        run(lambda seed=seed: play(steps_of(seed)), seed)  # type: ignore[misc]


@pytest.mark.soak
@pytest.mark.parametrize("copies", [2, 3])
def test_the_same_for_many_seeds(copies: int) -> None:
    for seed in range(30, 1500):
        run(lambda seed=seed: play(steps_of(seed), copies), seed)  # type: ignore[misc]
