"""A heal of small files between two server processes on loopback, against `rsync -a` and GlusterFS's self-heal.

`python -m benchmarks.heals` measures volgraph alone. To compare with another commit, copy this file into its checkout.
"""

import logging
import os
import resource
import shutil
import subprocess
import time
from collections.abc import Iterable
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory

import anyio

import volgraph
from benchmarks.measure import FULL, QUICK, Scale, Series
from benchmarks.tables import Row, Table, as_text, duration
from benchmarks.trees import fill
from tests.support.gluster.glusterd import running_cluster
from tests.support.gluster.our_server import OurServer, our_server
from tests.support.gluster.real_gluster import PROGRAM_SECONDS, Gluster, Missing, run_command
from tests.support.rules import blame_mirror
from tests.support.waiting import wait_until
from volgraph.translators import Afr, Client

FILES, TURNS = 2000, 2


async def served_heal(scale: Scale, with_peers: bool = True) -> Table:
    files, turns = (20, 1) if scale is QUICK else (FILES, TURNS)
    peers = {"rsync -a": _rsync, "GlusterFS": _glusterfs} if with_peers else {}
    ours, theirs, missing = Series(), {peer: Series() for peer in peers}, {}
    cpu_shares = []
    for _ in range(turns):
        with TemporaryDirectory(prefix="volgraph-bench-") as name:
            fill(source := Path(name, "tree"), files)
            wall, client, servers = await _volgraph(source)
            ours.add(wall, client + servers)
            cpu_shares.append((client, servers))
            for peer, measure in peers.items():
                try:
                    theirs[peer].add(*measure(source))
                except Missing as reason:
                    missing[peer] = str(reason).removeprefix("NOT RUN: ")
    rows = [
        Row(f"against {peer}", ours, peer, None if peer in missing else theirs[peer], not_run=missing.get(peer, ""))
        for peer in peers
    ]
    rows.append(Row("CPU of client + servers", ours, figure=" + ".join(map(duration, min(cpu_shares, key=sum)))))
    return Table("served heal", f"{files:,} files of 4 KiB (wall time; cpu is that of all processes)", "wall", rows)


def _cpu_seconds(pids: Iterable[int]) -> float:
    """Return the user and system time that these processes have used so far."""
    fields = [Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split() for pid in pids]
    return sum(int(each[11]) + int(each[12]) for each in fields) / os.sysconf("SC_CLK_TCK")


def _check_copy(source: Path, brick: Path) -> None:
    for file in source.glob("*/*"):
        assert (brick / file.relative_to(source.parent)).read_bytes() == file.read_bytes()


def _mirror(*servers: OurServer) -> Afr:
    clients = [
        Client(each.directory.name, remote_host="127.0.0.1", remote_port=each.port, remote_subvolume="brick")
        for each in servers
    ]
    return blame_mirror("mirror", clients, self_heal_daemon=False)


async def _volgraph(source: Path) -> tuple[float, float, float]:
    """Return the wall time of the heal, and the CPU time of the client and of both servers."""
    with our_server(source.parent, "a") as a:
        with our_server(source.parent, "b") as b:
            async with volgraph.open(_mirror(a, b)) as volume:
                await volume.mkdir("/d")
        async with volgraph.open(_mirror(a, b)) as volume:
            await volume.copy_in(source, f"/{source.name}")
        with our_server(source.parent, "b") as b:
            async with volgraph.open(_mirror(a, b)) as volume:
                os.sync()  # otherwise the heal's first sync would also write the source
                pids = a.process.pid, b.process.pid
                wall, client, servers = time.perf_counter(), time.process_time(), _cpu_seconds(pids)
                await volume.heal()
                times = time.perf_counter() - wall, time.process_time() - client, _cpu_seconds(pids) - servers
                assert (await volume.pending()).clean
    _check_copy(source, b.directory)
    return times


def _rsync(source: Path) -> tuple[float, float]:
    """Return the wall and CPU time of a local copy. Unlike a heal, it syncs nothing."""

    def cpu_of_children() -> float:
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime

    if shutil.which("rsync") is None:
        raise Missing("rsync")
    wall, cpu = time.perf_counter(), cpu_of_children()
    subprocess.run(["rsync", "-a", source, source.with_name("rsync")], check=True)
    return time.perf_counter() - wall, cpu_of_children() - cpu


def _glusterfs(source: Path) -> tuple[float, float]:
    """Return the wall and CPU time of the self-heal daemon and the bricks, in a volume with default options.

    The clocks run from the first healed entry until the index is empty, so they leave out the daemon's start-up.
    """
    with running_cluster(source.parent) as cluster:
        volume = cluster.volume("bench", "replica", "2", bricks=2)
        good, stale = volume.bricks
        with Gluster(source.parent) as gluster:
            mount = gluster.mount("mnt", volume.volfile, "all")
            volume.kill_brick(1)
            run_command("cp", "-r", source, mount.path)
        os.sync()

        def is_healed() -> bool:
            with os.scandir(good / ".glusterfs/indices/xattrop") as index:
                return all(entry.name.startswith("xattrop-") for entry in index)

        cluster.gluster("volume", "start", volume.name, "force")
        wait_until((stale / source.name).exists, "the self-heal to begin")
        pids = cluster.started_pids()
        wall, cpu = time.perf_counter(), _cpu_seconds(pids)
        wait_until(is_healed, "the self-heal to finish", PROGRAM_SECONDS)
        times = time.perf_counter() - wall, _cpu_seconds(pids) - cpu
    _check_copy(source, stale)
    return times


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    print(as_text(anyio.run(served_heal, FULL, False, backend_options={"use_uvloop": bool(find_spec("uvloop"))})))
