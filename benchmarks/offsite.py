"""An off-site copy with 60 ms round trips: writer overhead, catch-up time and request counts.

A relay process on loopback adds the latency: `python -m benchmarks.offsite NEAR FAR`.
"""

import asyncio
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from importlib.util import find_spec
from itertools import count
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import FULL, Case, Scale, Series, interleave
from benchmarks.tables import Row, Table
from tests.support import s3_servers
from tests.support.follow import NEVER, Site
from tests.support.mirrors import disk_mirror
from tests.support.small_s3 import BUCKET
from tests.support.waiting import until, wait_until
from volgraph import Translator
from volgraph.translators import Client, Follow, Memory

ROUND_TRIP_SECONDS = 0.06
FILES, FILE_BYTES, DIRECTORIES = 2000, 4096, 20
TURNS = 2

SERVED = """\
volume far
  type storage/posix
  option directory {brick}
end-volume
volume server
  type protocol/server
  option transport.socket.bind-address 127.0.0.1
  option transport.socket.listen-port {port}
  option auth.addr.far.allow 127.0.0.1
  subvolumes far
end-volume
"""


async def offsite(scale: Scale) -> Table:
    files = FILES if scale == FULL else DIRECTORIES
    with TemporaryDirectory(prefix="volgraph-bench-") as name:
        workdir = Path(name)
        rows = [
            *await writer_rows(scale, workdir),
            *await catch_up_rows(workdir, files, scale == FULL),
            *await requests(),
        ]
    return Table("offsite", "a local mirror with a copy that is 60 ms away (wall time)", "wall", rows)


# --- remote side ------------------------------------------------------------------------------------------------------


def new_directory(workdir: Path) -> Path:
    (created := workdir / os.urandom(4).hex()).mkdir()
    return created


def free_port() -> int:
    with socket.create_server(("127.0.0.1", 0)) as probe:
        return int(probe.getsockname()[1])


@contextmanager
def listening(port: int, *command: object) -> Iterator[None]:
    def accepts() -> bool:
        with socket.socket() as probe:
            return not probe.connect_ex(("127.0.0.1", port))

    quiet = subprocess.DEVNULL
    with subprocess.Popen([*map(str, command)], stdin=quiet, stdout=quiet, stderr=quiet) as process:
        try:
            wait_until(accepts, f"port {port}")
            yield
        finally:
            process.kill()


@contextmanager
def delayed_port(port: int) -> Iterator[int]:
    """Yield a port that leads to `port` with a delay."""
    near = free_port()
    with listening(near, sys.executable, "-m", "benchmarks.offsite", near, port):
        yield near


@contextmanager
def remote_server(workdir: Path) -> Iterator[Translator]:
    port, brick = free_port(), new_directory(workdir)
    (spec := brick.with_suffix(".vol")).write_text(SERVED.format(port=port, brick=brick))
    with listening(port, sys.executable, "-m", "volgraph", "serve", spec), delayed_port(port) as near:
        yield Client("far", remote_host="127.0.0.1", remote_port=near, remote_subvolume="far")


async def relay(near: int, far: int) -> None:
    async def forward(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        loop = asyncio.get_running_loop()
        queue = asyncio.Queue[tuple[float, bytes]]()

        async def deliver() -> None:
            while (item := await queue.get())[1]:
                await asyncio.sleep(item[0] - loop.time())
                writer.write(item[1])
            writer.close()

        delivery = asyncio.create_task(deliver())
        with suppress(OSError):
            while data := await reader.read(1 << 20):
                queue.put_nowait((loop.time() + ROUND_TRIP_SECONDS / 2, data))
        queue.put_nowait((0, b""))
        await delivery

    async def connected(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", far)
        await asyncio.gather(forward(reader, far_writer), forward(far_reader, writer))

    await (await asyncio.start_server(connected, "127.0.0.1", near)).serve_forever()


# --- the rows ---------------------------------------------------------------------------------------------------------


def mirror(workdir: Path) -> Translator:
    top: Translator = disk_mirror(new_directory(workdir), new_directory(workdir))
    return top


async def writer_rows(scale: Scale, workdir: Path) -> list[Row]:
    """The best turn shows the cost of the hook. Rounds share the writer's event loop, and may slow the others."""
    data, numbers, rows = bytes(FILE_BYTES), count(), []

    def writing(volume: volgraph.Volume, name: Callable[[], str]) -> Case:
        async def run(calls: int) -> None:
            for _ in range(calls):
                await volume.write_bytes(name(), data)

        return Case(run)

    with remote_server(workdir) as far:
        async with AsyncExitStack() as stack:
            tops = Follow("offsite", [mirror(workdir)], target=far), mirror(workdir)
            volumes = [await stack.enter_async_context(volgraph.open(top)) for top in tops]
            names = {"create": lambda: f"/{next(numbers)}", "overwrite": lambda: "/file"}
            for title, name in names.items():
                ours, peer = await interleave(scale.fewer(10), [writing(volume, name) for volume in volumes])
                rows.append(Row(f"{title} 4 KiB", ours, "no target", peer))
    return rows


async def timed(series: Series, work: Awaitable[object]) -> None:
    wall, cpu = time.perf_counter(), time.process_time()
    await work
    series.add(time.perf_counter() - wall, time.process_time() - cpu)


async def catch_up(series: Series, workdir: Path, source: Path, **options: object) -> None:
    async with volgraph.open(Follow("offsite", [mirror(workdir)], delay=NEVER, **options)) as volume:  # type: ignore[arg-type]
        assert (await volume.heal()).clean
        await volume.copy_in(source, "/files")
        await timed(series, volume.heal())
        assert (lag := (await volume.health()).tree.lag) is not None
        assert lag.in_sync


async def catch_up_rows(workdir: Path, files: int, is_full: bool) -> list[Row]:
    source = new_directory(workdir)
    for number in range(files):
        (source / str(number % DIRECTORIES)).mkdir(exist_ok=True)
        (source / str(number % DIRECTORIES) / str(number)).write_bytes(os.urandom(FILE_BYTES))
    to_server, to_bucket = (f"catching up on {files:,} files, to {where}" for where in ("a server", "a bucket"))
    missing = s3_servers.missing_programs("weed", "rclone") or ("" if find_spec("obstore") else "obstore")
    bucket = Row(to_bucket, not_run=missing or "only in a full run")
    return [
        await against_rsync(to_server, workdir, source, TURNS if is_full else 1),
        await against_rclone(to_bucket, workdir, source) if is_full and not missing else bucket,
    ]


async def against_rsync(title: str, workdir: Path, source: Path, turns: int) -> Row:
    """rsync runs without `--fsync`, whereas every file that volgraph sends is durable before it gets its name."""
    ours, peer = Series(), Series()
    for _ in range(turns):
        with remote_server(workdir) as far:
            await catch_up(ours, workdir, source, target=far)
        if shutil.which("rsync") is None:
            return Row(title, ours, not_run="rsync")
        port, module = free_port(), new_directory(workdir)
        settings = f"use chroot = no\n[far]\npath = {module}\nread only = no\n" + "uid = 0\ngid = 0\n" * (
            not os.geteuid()
        )
        (config := module.with_suffix(".conf")).write_text(settings)
        daemon = ("rsync", "--daemon", "--no-detach", "--address=127.0.0.1", f"--port={port}", f"--config={config}")
        with listening(port, *daemon), delayed_port(port) as near:
            await timed(peer, anyio.run_process(["rsync", "-a", f"{source}/", f"rsync://127.0.0.1:{near}/far/"]))
    return Row(title, ours, "rsync -a", peer)


async def against_rclone(title: str, workdir: Path, source: Path) -> Row:
    """rclone gets as many concurrent transfers as volgraph uses, four times its default."""
    ours, peer = Series(), Series()
    with ExitStack() as stack:
        server = stack.enter_context(s3_servers.seaweedfs(new_directory(workdir)))
        server = server._replace(port=stack.enter_context(delayed_port(server.port)))
        await catch_up(ours, workdir, source, **server.options("ours"))
        sync = ("sync", "--transfers=16", source, f"s3:{BUCKET}/peer")
        await timed(peer, anyio.to_thread.run_sync(server.rclone, *sync))
    return Row(title, ours, "rclone sync", peer)


async def requests() -> list[Row]:
    site, rows = Site(), []
    async with volgraph.open(site.follow(Memory("m"), delay=0)) as volume:
        await volume.heal()
        wanted = {"one new small file": {"list": 1, "put": 1, "create": 2}, "an idle volume, between full scans": {}}
        for title, expected in wanted.items():
            site.link.requests.clear()
            if expected:
                await volume.write_bytes("/file", b"x")
                await until(lambda: "create" in site.link.requests)
            await anyio.sleep(1.5)
            counts = dict(site.link.requests)
            names = {"list": "LIST", "put": "PUT", "create": "index PUT"}
            figure = ", ".join(f"{number} {names.get(kind, kind)}" for kind, number in counts.items()) or "none"
            bound = "1 PUT and the index" if expected else "none"
            rows.append(Row(f"requests for {title}", figure=figure, bound=bound, met=counts == expected))
    return rows


if __name__ == "__main__":
    asyncio.run(relay(int(sys.argv[1]), int(sys.argv[2])))
