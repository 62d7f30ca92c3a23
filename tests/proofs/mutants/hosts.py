"""Planted bugs in how a brick handles its host: widened modes, descriptors, snapshots and a hung disk."""

import errno
import gc
import shutil
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import anyio
import attrs

import volgraph
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from tests.support.rules import blame_mirror
from tests.support.storage.descriptors import low_limit, soft_limit, until_refused
from tests.support.storage.unprivileged import run_unprivileged
from volgraph.graph import ROOT_GFID, ROOT_LOC, Call, Fd, Graph, ReadyReply, fail
from volgraph.graph.runtime.seams import Pool
from volgraph.graph.runtime.syscalls import Disk
from volgraph.testing.runtime.network import SimNetwork, simulated
from volgraph.translators import Client, Posix
from volgraph.translators.cluster.afr.mirror.locks import open_fds
from volgraph.translators.storage.posix import lifecycle
from volgraph.translators.storage.posix.disk import access_checks
from volgraph.translators.storage.posix.disk.run_marker import RunMarker
from volgraph.translators.storage.posix.fops.context import ObjectResolver


@contextmanager
def directories() -> Iterator[tuple[Path, Path, Path]]:
    """Yield two empty directories, and a free name."""
    with tempfile.TemporaryDirectory() as top:
        a, b, spare = (Path(top, name) for name in ("a", "b", "spare"))
        a.mkdir()
        b.mkdir()
        yield a, b, spare


def opened(seed: int, *bricks: Path, metadata: str = "auto", network: SimNetwork | None = None):
    replicas = [Posix(each.name, directory=each, metadata=metadata) for each in bricks]
    return volgraph.open(
        blame_mirror("mirror", replicas, self_heal_daemon=False), seams=simulated(seed, network=network)
    )


async def heal_unreadable_files() -> None:
    with directories() as (a, b, spare):
        async with opened(0, a, b, metadata="sidecar") as vol:
            await vol.heal()
        b.rename(spare)
        async with opened(1, a, b) as vol:
            for name in "fghi":
                await vol.write_bytes(name, b"x")
                await vol.setxattr(name, "user.note", b"x")
                await vol.chmod(name, 0o200)
        spare.rename(b)
        async with opened(2, a, b) as vol:
            await vol.heal()
        modes = {oct((b / name).stat().st_mode & 0o777) for name in "fghi"}
        require(modes == {"0o200"}, "heal-converges", f"the new copies have the modes {modes}")


def heal_as_ordinary_user() -> str:
    detect = by_scenario(heal_unreadable_files)
    return detect() or run_unprivileged(detect)  # the first run imports modules that the user may be unable to read


async def health_check_without_descriptors() -> None:
    with directories() as (a, b, _):
        async with opened(0, a, b) as vol, vol.open("f", "w") as file:
            with soft_limit(1):
                for brick in vol.graph.find(Posix):
                    await brick.check_now()
            await file.write(b"x")


async def change_beside_too_many_open_files() -> None:
    with directories() as (a, _, _):
        async with volgraph.open(Posix("a", directory=a), seams=simulated(0)) as vol:
            gc.collect()  # garbage must not free a descriptor later
            with low_limit():
                files = await until_refused(lambda number: vol.open(f"{number}", "w"))
                has_failed = await fails(vol.chmod("0", 0o600))
            for file in files:
                await file.close()
            require(not has_failed, "posix-semantics", "chmod needs a free descriptor")


async def revert_to_recent_snapshot(in_place: bool = False) -> None:
    network = SimNetwork(0) if in_place else None  # a copy must be detected without the host's markers
    with directories() as (a, b, snapshot):
        async with opened(0, a, b, network=network) as vol:
            await vol.write_bytes("removed", b"x")
            await anyio.sleep(10)
            subprocess.run(["cp", "-a", b, snapshot], check=True)
            await vol.unlink("removed")
            await anyio.sleep(10)
            await vol.graph.node("b").eject()
        if in_place:
            subprocess.run(["cp", "-aT", snapshot, b], check=True)
        else:
            shutil.rmtree(b)
            snapshot.rename(b)
        async with opened(1, a, b, network=network) as vol:
            await vol.heal(full=True)
        require(not (a / "removed").exists(), "no-resurrection", "the snapshot has brought a removed file back")


def call_disk_beside_server() -> str:
    async def is_inline() -> bool:
        with directories() as (a, _, _):
            near, far = Posix("a", directory=a), Client("b", remote_host="b", remote_subvolume="brick")
            async with Graph(blame_mirror("mirror", [near, far]), attrs.evolve(simulated(0), blocking=Pool())):
                await (reply := near.stat(Call(), ROOT_LOC))
                return isinstance(reply, ReadyReply)

    return "bounded-time: the event loop waits for a disk that may hang" if anyio.run(is_inline) else ""


def sync_beside_server() -> str:
    async def shares_thread() -> bool:
        with directories() as (a, _, _):
            near, far = Posix("a", directory=a), Client("b", remote_host="b", remote_subvolume="brick")
            async with Graph(blame_mirror("mirror", [near, far]), attrs.evolve(simulated(0), blocking=Pool())):
                threads = set()
                with mock.patch.object(Disk, "fsync", side_effect=lambda *_: threads.add(threading.get_ident())):
                    await near.fsync(Call(), Fd(ROOT_GFID))
                return threads == {await near.run_on_worker(threading.get_ident)}

    return "bounded-time: reads wait for a slow sync" if anyio.run(shares_thread) else ""


async def create_beside_exhausted_replica() -> None:
    with directories() as (a, b, _):
        async with opened(0, a, b) as vol:
            with mock.patch.object(ObjectResolver, "check_reserve", side_effect=[None, fail(errno.EMFILE)]):
                file = await vol.open("f", "w")
            await file.close()
            require((b / "f").exists(), "sound-blame", "a healthy replica lacks the new file")


HOSTS = (
    Mutant(
        "B1",
        "a brick reports the mode that it has widened for its healer",
        partial(mock.patch.object, access_checks, "_report_original_modes"),
        heal_as_ordinary_user,
    ),
    Mutant(
        "B2",
        "EMFILE in a health check takes the brick down",
        partial(mock.patch.object, lifecycle, "SHORTAGE", ()),
        by_scenario(health_check_without_descriptors),
    ),
    Mutant(
        "B3",
        "open files may take the last descriptor",
        partial(mock.patch.object, ObjectResolver, "check_reserve"),
        by_scenario(change_beside_too_many_open_files),
    ),
    Mutant(
        "B4",
        "a snapshot of a running brick passes for the directory of a killed process",
        partial(mock.patch.object, Disk, "file_id", return_value=""),
        by_scenario(revert_to_recent_snapshot),
    ),
    Mutant(
        "B4a",
        "a rollback that keeps the inodes passes for a killed process",
        partial(mock.patch.object, RunMarker, "shows_rollback", return_value=False),
        by_scenario(partial(revert_to_recent_snapshot, in_place=True)),
    ),
    Mutant(
        "B5",
        "a brick that is mirrored to a server makes its system calls on the event loop",
        partial(mock.patch.object, Posix, "_is_mirrored_to_server", return_value=False),
        call_disk_beside_server,
    ),
    Mutant(
        "B6",
        "a replica that is short of descriptors misses a create",
        partial(mock.patch.object, open_fds, "SHORTAGE", ()),
        by_scenario(create_beside_exhausted_replica),
    ),
    Mutant(
        "B7",
        "a brick that is mirrored to a server syncs on the thread of its fops",
        partial(mock.patch.object, Posix, "syncs_on_worker", True),
        sync_beside_server,
    ),
)
