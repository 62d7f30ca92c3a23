"""A client killed in mid-change over real sockets loses no acknowledged write, and leaves a changelog to heal from."""

import os
import random
import select
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.forked.process import start_python
from tests.support.mirror_kinds import PAIR, RECOMMENDED, MirrorKind
from tests.support.paths import ROOT
from tests.support.scenarios.brick_contents import contents, differences, without_links
from tests.support.scenarios.killed_writer import BLOCK, block, mirror_at_ports
from tests.support.scenarios.serving import ServerProcess

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("anyio_backend", ["asyncio"])]

LINES_MAX = 120
SILENCE_SECONDS = 60.0

type Files = dict[str, dict[int, int]]
"""By name, the value in each block that was written."""


def killed_after(lines: int, ports: list[int], seed: int, log: Path) -> list[str]:
    """Kill a writer at an arbitrary moment after it has printed `lines` lines, and return its output."""
    command = [sys.executable, "-m", "tests.support.scenarios.killed_writer", *map(str, ports), str(seed)]
    with log.open("ab") as errors:
        writer = start_python(command, cwd=ROOT, stdout=subprocess.PIPE, stderr=errors)
    assert writer.stdout is not None
    output = b""
    try:
        while output.count(b"\n") < lines:
            ready, _, _ = select.select([writer.stdout], [], [], SILENCE_SECONDS)
            more = os.read(writer.stdout.fileno(), 1 << 16) if ready else b""
            assert more, f"the writer ended: {log.read_text()}"
            output += more
    finally:
        writer.kill()
        output += writer.stdout.read()
        writer.stdout.close()
        writer.wait()
    return output.decode().splitlines()


def replay(output: list[str], files: Files) -> list[str]:
    """Apply the acknowledged changes. Return the change that was in flight, if any."""
    open_change: list[str] = []
    for line in output:
        words = line.split()
        if words[0] == "about":
            open_change = words[1:]
            continue
        apply(words, files)
        open_change = []
    return open_change


def apply(words: list[str], files: Files) -> None:
    match words:
        case ["make", name]:
            files[name] = {}
        case ["write", name, at, value]:
            files[name][int(at)] = int(value)
        case ["move", old, new]:
            files[new] = files.pop(old)
        case ["remove", name]:
            del files[name]


async def read_files(volume: volgraph.Volume) -> Files:
    files: Files = {}
    for name in await volume.listdir("/"):
        data = await volume.read_bytes(f"/{name}")
        blocks = {at // BLOCK: data[at : at + BLOCK] for at in range(0, len(data), BLOCK)}
        files[name] = {at: int(each) for at, each in blocks.items() if each.strip(b"\0")}
        for at, value in files[name].items():
            assert blocks[at] == block(value), f"{name}: block {at} is torn"
    return files


async def kill_writers(directory: Path, kind: MirrorKind, rounds: int, seed: int) -> int:
    rng, acked = random.Random(seed), 0
    bricks = [directory / name for name in kind.replicas]
    for brick in bricks:
        brick.mkdir()
    files: Files = {}
    with ExitStack() as servers:
        ports = [servers.enter_context(ServerProcess.brick(brick)).port for brick in bricks]
        for number in range(rounds):
            output = killed_after(rng.randrange(LINES_MAX), ports, seed * 1000 + number, directory / "writer.log")
            acked += sum(not line.startswith("about") for line in output)
            in_flight = replay(output, files)
            first, *others = (without_links(contents(brick)) for brick in bricks)
            unequal = [each for other in others for each in differences(first, other)]
            async with volgraph.open(mirror_at_ports(ports)) as volume:
                report = await volume.heal()
                assert report.clean, report
                seen = await read_files(volume)
            with_in_flight = {name: dict(blocks) for name, blocks in files.items()}
            if in_flight:
                apply(in_flight, with_in_flight)
            assert seen in (files, with_in_flight), (number, in_flight)
            assert not unequal or report.healed, (number, unequal)
            for brick in bricks[1:]:
                assert differences(contents(bricks[0]), contents(brick)) == []
            files = seen
    return acked


@pytest.mark.parametrize("mirror_kind", [RECOMMENDED, nightly(PAIR)], ids=str)
async def test_killed_writer_loses_no_acknowledged_write_and_replicas_converge(
    tmp_path: Path, mirror_kind: MirrorKind
) -> None:
    assert await kill_writers(tmp_path, mirror_kind, rounds=6, seed=1) > 0


@pytest.mark.soak
@pytest.mark.parametrize("seed", range(2, 6))
async def test_many_killed_writers_lose_no_acknowledged_write(
    tmp_path: Path, seed: int, record_property: Callable[[str, object], None]
) -> None:
    acked = await kill_writers(tmp_path, PAIR, rounds=100, seed=seed)
    record_property("killed writers", f"seed {seed}: 100 writers killed, {acked} changes acked, none lost")
