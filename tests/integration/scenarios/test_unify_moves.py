"""Clients write numbered records to open files while `volgraph drain` moves them between disks."""

import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.cluster import pool_admin
from tests.support.forked.process import start_python
from tests.support.scenarios.serving import ServerProcess, client
from volgraph.translators import Unify

DISKS = ("a", "b", "c")
MEMBERS = (*DISKS, "names")
FILES = 3
BRICKS = "".join(
    f"volume {name}\n  type storage/posix\n  option directory {{root}}/{name}\nend-volume\n" for name in MEMBERS
)
SERVER = BRICKS + "".join(
    (
        "volume server\n  type protocol/server\n  option transport.socket.bind-address 127.0.0.1\n",
        "  option transport.socket.listen-port {port}\n",
        *(f"  option auth.addr.{name}.allow 127.0.0.1\n" for name in MEMBERS),
        f"  subvolumes {' '.join(MEMBERS)}\nend-volume\n",
    )
)
POOL = BRICKS + "volume pool\n  type cluster/unify\n  option namespace names\n  subvolumes a b c\nend-volume\n"


def record(number: int) -> bytes:
    return f"{number:07}\n".encode()


@pytest.fixture
def anyio_backend() -> str:
    """Each test starts processes, so one backend is enough."""
    return "asyncio"


@pytest.fixture
def root(tmp_path: Path) -> Path:
    for name in MEMBERS:
        (tmp_path / name).mkdir()
    return tmp_path


class Writer:
    """Writes the next record to the end of each file, and reads one that was written before."""

    def __init__(self) -> None:
        self.written = 0

    async def work(self, volume: volgraph.Volume, is_over: Callable[[], bool]) -> None:
        files = [await volume.open(f"/{number}", "wb+") for number in range(FILES)]
        log = await volume.open("/log", "ab")
        while not is_over():
            for file in files:
                await file.pwrite(record(self.written), 8 * self.written)
            await log.write(record(self.written))
            self.written += 1
            index = self.written * 7 // 11
            assert await files[index % FILES].pread(8, 8 * index) == record(index)
        for file in (*files, log):
            await file.close()

    async def check(self, volume: volgraph.Volume) -> None:
        whole = b"".join(map(record, range(self.written)))
        for name in (*map(str, range(FILES)), "log"):
            assert await volume.read_bytes(f"/{name}") == whole


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_drain_by_another_client_loses_no_concurrent_write(root: Path) -> None:
    served = ServerProcess(root, "bricks", SERVER.replace("{root}", str(root)))
    with served:

        def pool() -> Unify:
            names, *disks = (client(name, served, name) for name in ("names", *DISKS))
            return Unify("pool", disks, namespace=names)

        async with volgraph.open(pool()) as one, volgraph.open(pool()) as other:
            writer, moved = Writer(), 0
            async with anyio.create_task_group() as group:
                group.start_soon(writer.work, one, lambda: moved >= 6 and writer.written > 10)
                with anyio.fail_after(60):
                    mover = other.graph.top
                    assert isinstance(mover, Unify)
                    while moved < 6:
                        for name in DISKS:
                            result = await pool_admin.drain(mover, name)
                            assert result.left == []
                            moved += result.files
                            await pool_admin.undo_drain(mover, name)
            await writer.check(other)


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_drain_through_keeper_loses_no_concurrent_write(root: Path) -> None:
    """`volgraph keep` owns the disks. The writer and `volgraph drain` both use its control socket."""
    spec = root / "pool.vol"
    spec.write_text(POOL.replace("{root}", str(root)))
    volgraph_command = [sys.executable, "-m", "volgraph"]
    with start_python([*volgraph_command, "keep", spec], stdout=subprocess.PIPE) as keeper:
        try:
            assert keeper.stdout is not None
            assert keeper.stdout.readline()
            async with volgraph.open(str(spec)) as volume:
                writer, lines = Writer(), list[str]()
                async with anyio.create_task_group() as group:
                    group.start_soon(writer.work, volume, lambda: len(lines) == 1 and writer.written > 10)
                    for name in DISKS[:1]:
                        drained = await anyio.run_process([*volgraph_command, "drain", str(spec), name], check=False)
                        lines.append(drained.stdout.decode() + drained.stderr.decode())
                assert "a is empty" in lines[0]
                await writer.check(volume)
        finally:
            keeper.terminate()
