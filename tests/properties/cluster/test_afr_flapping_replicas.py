"""Random client changes while a replica flaps and is only partly healed.

There are no out-of-band changes, so the mirror must match a single brick: no resurrected file and no conflict copy.
"""

import errno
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

from tests.support.cases import soak
from tests.support.cluster.bench import FaultyLink
from tests.support.cluster.path_fops import PathFops
from tests.support.rules import blame_mirror
from volgraph.graph import Fd, Graph, Loc, NewAttributes
from volgraph.testing.runtime.loop import run
from volgraph.testing.runtime.network import simulated
from volgraph.translators.storage.memory import Memory
from volgraph.translators.storage.posix import Posix

NAMES = ("a", "b", "c", "d", "d/a", "d/b")
CALLS = (
    *("write", "write", "create_inline", "touch", "touch", "truncate", "chmod", "open", "close"),
    *("write_open", "read_open", "read"),
    *("unlink", "unlink", "rename", "rename", "link", "symlink", "mkdir", "rmdir"),
)
EVENTS = ("away", "away", "back", "back", "heal", "heal_one", "heal_one", "wait")
REFUSALS = (errno.EIO, errno.ENOTCONN, errno.ESTALE, errno.EBADF)
type Step = tuple[str, str, str, int]


def random_steps(seed: int, count: int = 60) -> list[Step]:
    rng = Random(seed)
    kinds = [rng.choice(EVENTS if rng.random() < 0.25 else CALLS) for _ in range(count)]
    return [(kind, rng.choice(NAMES), rng.choice(NAMES), rng.randrange(1, 50)) for kind in kinds]


@attrs.define
class Workload:
    paths: PathFops
    fds: list[Fd] = attrs.field(factory=list)
    is_in_doubt: bool = False

    async def after_lookups(self, kind: str, path: str, other: str, number: int) -> bytes | int | None:
        """Look up the paths first, as the kernel does, then run the step."""
        self.is_in_doubt = False
        for name in (path, other) if kind in ("rename", "link", "symlink") else (path,):
            try:
                if (await self.paths.find(name)).is_file and kind == "write":
                    await self.paths.read(name)
            except OSError as error:
                if error.errno in REFUSALS:
                    return error.errno
        return await self.result_of(kind, path, other, number)

    async def result_of(self, kind: str, path: str, other: str, number: int) -> bytes | int | None:
        """Return the data that a call reads, or its errno. Skip calls that the kernel would reject."""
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
            elif kind in ("write", "create_inline"):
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
            self.is_in_doubt = kind == "write" or getattr(error, "outcome_unknown", False)
            return error.errno
        return None


async def play(steps: Sequence[Step], copies: int = 2, disks: Path | None = None, rolling: bool = False) -> None:
    """With `rolling`, any replica may go offline once the previous one is back, so calls may fail temporarily."""
    bricks: list[Any] = [Memory(f"m{number}") for number in range(copies)]
    if disks is not None:
        bricks = [Posix(f"p{number}", directory=mkdtemp(dir=disks)) for number in range(copies)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    afr, single, flapping = blame_mirror("mirror", links, self_heal_daemon=False), Memory("single"), links[-1]
    async with Graph(afr, simulated(1)) as graph, Graph(single, simulated(2)) as plain:
        mirrored, model = Workload(PathFops(graph, afr)), Workload(PathFops(plain, single))
        for step in steps:
            kind, path, _, number = step
            if kind in ("away", "back") and flapping.reachable != (kind == "back"):
                flapping = links[number % copies] if rolling and flapping.reachable else flapping
                flapping.set_reachable(kind == "back")
                await afr.monitor.quiet()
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
                found = await mirrored.result_of(*step) if not rolling else await mirrored.after_lookups(*step)
                if rolling and found in REFUSALS:
                    if mirrored.is_in_doubt:
                        return  # the call may be partly applied
                    continue
                expected = await model.result_of(*step)
                assert found == expected, (step, found, expected)
        for fd in mirrored.fds:
            afr.release(fd)
        if not flapping.reachable:
            flapping.come_up()
        report = await afr.heal()
        actual_tree, expected_tree = await mirrored.paths.tree(), await model.paths.tree()
        assert actual_tree == expected_tree, (sorted(actual_tree), sorted(expected_tree))
        assert report.clean, report
        assert disks or all(brick.image() == bricks[0].image() for brick in bricks)


def parse_steps(text: str) -> list[Step]:
    """Parse steps such as "write a; link a b; away 1". The trailing number defaults to the step's position."""
    steps = []
    for number, step in enumerate(text.split(";"), 1):
        words = step.split()
        given = int(words.pop()) if words[-1].isdigit() else number
        kind, path, other, *_ = *words, "a", "a"
        steps.append((kind, path, other, given))
    return steps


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
        "create_inline d; create_inline a; away; rename d b; back; truncate b; rename a b",
        "create_inline b; link b c; rename b a; away; unlink c; back; touch a; unlink a",
        "create_inline d; link d b; open b; away; unlink d; back; write_open; unlink b",
        "write c; mkdir d; away; touch c; rename c d/b; back; heal_one d 7; rename d/b a; unlink a",
        "write b; link b d; away; write b; unlink d; back; heal_one b 25; unlink b",
    ],
)
def test_returning_replica_resurrects_no_removed_data(text: str, on: str, tmp_path: Path) -> None:
    run(lambda: play(parse_steps(text), disks=tmp_path if on == "disks" else None), 1)


@pytest.mark.parametrize("on", ["memory", "disks"])
@pytest.mark.parametrize(
    "text",
    [
        # The replica that reports the removal has stale contents.
        "create_inline b; away 0; truncate b; back; away 2; unlink b",
        "write a; away 0; create_inline b; back; away 2; touch a; back; away 1; rename b a",
        "away 1; symlink d b; back; wait; away 0; write b; heal_one d 34; rename b d; rename d c; unlink c",
        "write a; away 0; touch a; back; away 1; write a; heal; rename a b; back; write b; unlink b",
        # A witness was offline during a heal, and has an outdated record.
        "away 2; create_inline c; back; away 1; heal_one c 21; back; away 2; unlink c",
        "away 1; write c; back; away 0; heal_one a 10; back; write c",
        "write c; away 1; write c; back; away 0; heal; back; away 1; write c",
        "away 1; mkdir c; back; rename c d; away 0; rename d b; heal; back; away 2; create_inline c",
        "away 1; write d; back; write a; unlink d; rename a b; truncate b; away 0; unlink b; back; away 1; heal",
        # Both online replicas have missed entry changes.
        "away 1; write b; back; write d; away 0; unlink d; back; away 2; rename d/a d/b",
        "away 1; symlink d a; back; away 0; unlink a; back; away 2; create_inline a",
        "write a; away 0; rename a c; back; away 2; symlink a b; back; away 1; unlink b",
        "symlink c b; away 0; create_inline d; back; away 2; rename b c; back; away 1; symlink d/b b",
        "away 1; mkdir c; back; away 0; rename c b; back; away 2; unlink b",
        "write d; away 1; symlink b a; unlink d; back; away 0; heal_one c 36; rename a d; back; away 2; symlink b d/b",
        # An entry that a lookup has hidden is removed before the heal.
        "create_inline d; away 2; write c; back; away 0; rename d c; write d; back; touch d/a; unlink c",
        # A removed file is open.
        "write c; write d; open c; away 1; write_open; rename d c; back; away 2; read_open",
        "mkdir d; create_inline d/a; away 1; rename d/a d/b; back; symlink d b; open d/b; rename b d/b; write_open",
    ],
)
def test_mirror_matches_single_brick_in_scripted_rolling_outages(text: str, on: str, tmp_path: Path) -> None:
    run(lambda: play(parse_steps(text), 3, tmp_path if on == "disks" else None, rolling=True), 1)


@pytest.mark.nightly
def test_mirror_matches_single_brick_in_random_rolling_outages() -> None:
    for seed in range(20):
        run(lambda seed=seed: play(random_steps(seed, 100), 3, rolling=True), seed)  # type: ignore[misc]


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("copies", "seeds", "count"), [(2, range(30), 60), soak(2, range(30, 1500), 120), soak(3, range(30, 1500), 120)]
)
def test_mirror_matches_single_brick_while_one_replica_flaps(copies: int, seeds: range, count: int) -> None:
    for seed in seeds:
        run(lambda seed=seed: play(random_steps(seed, count), copies), seed)  # type: ignore[misc]
