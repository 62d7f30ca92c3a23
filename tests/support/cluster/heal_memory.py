"""The peak memory of a heal or scrub in the client of three servers.

To print the growth for each file: `python -m tests.support.cluster.heal_memory SMALL LARGE [EVENT ...]`.
"""

import gc
import logging
import os
import random
import shutil
import sys
import tempfile
import tracemalloc
import uuid
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path
from unittest import mock

import anyio

import volgraph
from tests.support.cluster.marks import kill, lose_power_on_disk
from tests.support.cluster.mode_specs import local_spec, mirror_volume
from tests.support.gluster.volfiles import client_volume
from tests.support.releases.checkouts import CURRENT
from volgraph.graph import Inodes
from volgraph.graph.admin import Membership, find
from volgraph.graph.helpers import entries_of
from volgraph.graph.runtime import syscalls
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.mirror import scan
from volgraph.translators.cluster.afr.mirror.replicas import Replicas
from volgraph.translators.cluster.afr.strict import batches, heal_run, holds, sweep
from volgraph.translators.cluster.afr.strict.heal_run import HealRun
from volgraph.translators.protocol.wire import codecs, fields, rpc

EVENTS = "scrub", "new disk", "backlog", "removals", "power cut"
FILES_PER_DIRECTORY = 50
OPTIONS = {"self-heal-daemon": "off"}


@contextmanager
def small_caches():
    """Scale the fixed amounts down, so that a few hundred files fill them. Skip the syncs of this process."""
    with (
        mock.patch.object(Inodes.__init__, "__defaults__", (64,)),
        mock.patch.object(scan, "LISTING_BYTES", 4096),
        mock.patch.multiple(sweep, LISTED_MAX=16, entries_of=partial(entries_of, page_bytes=4096)),
        mock.patch.multiple(heal_run, DIRECTORY_BYTES_MAX=0, GROUP_MAX=4),
        mock.patch.multiple(batches, FILES_MAX=32, BATCH_SECONDS=100),
        mock.patch.multiple(os, fsync=lambda fd: None, fdatasync=lambda fd: None),
        mock.patch.multiple(syscalls, syncfs=lambda fd: None),
        mock.patch.object(codecs, "REMEMBERED_MAX", 8),
        mock.patch.object(holds, "_decode_cached", holds._decode),
    ):
        yield


@contextmanager
def tracing():
    """Trace allocations. Collect garbage early, and empty the caches of the wire format for each new lock owner."""
    caches = [each for module in (fields, rpc) for each in vars(module).values() if hasattr(each, "cache_clear")]
    own_call, threshold = Replicas.own_call, gc.get_threshold()

    def forget_and_call(*args):
        for cache in caches:
            cache.cache_clear()
        return own_call(*args)

    gc.freeze()  # for good: `unfreeze` would also expose all collected tests to every later collection
    gc.collect()
    gc.set_threshold(200, 2, 2)
    tracemalloc.start()
    try:
        with mock.patch.object(Replicas, "own_call", forget_and_call):
            yield
    finally:
        tracemalloc.stop()
        gc.set_threshold(*threshold)


def paths_of(files):
    return [f"{number // FILES_PER_DIRECTORY}/{number}" for number in range(files)]


def seed(brick, files):
    """Write each file, its gfid and its handle. Every brick gets the same."""
    rng = random.Random(0)
    for number, path in enumerate(paths_of(files)):
        prefix = (1 + number // FILES_PER_DIRECTORY).to_bytes(2, "big")  # a client makes gfids in such runs
        gfid, handles = uuid.UUID(bytes=prefix + rng.randbytes(14)), brick / ".glusterfs" / prefix.hex("/")
        (brick / path).write_text(path)
        os.setxattr(brick / path, "trusted.gfid", gfid.bytes)
        os.utime(brick / path, (1e9, 1e9))
        handles.mkdir(0o700, parents=True, exist_ok=True)
        os.link(brick / path, handles / str(gfid))


async def prepare(directory, event, files):
    """Create the bricks of a mirror, as the event leaves them."""
    spec = local_spec(directory, True, options=OPTIONS)
    async with volgraph.open(spec) as vol:
        for number in range(files // FILES_PER_DIRECTORY):
            await vol.mkdir(f"/{number}")
    for name in "abc":
        seed(directory / name, files)
    if event == "new disk":
        shutil.rmtree(directory / "c")
        (directory / "c").mkdir()
    elif event == "power cut":
        async with volgraph.open(spec) as vol:
            for brick in vol.graph.find(Posix):
                kill(brick)
        for name in "abc":
            lose_power_on_disk(directory / name)
            (directory / name / ".glusterfs/volgraph.recent.1").unlink()
    elif event != "scrub":
        (directory / "c").rename(directory / "offline")
        async with volgraph.open(spec) as vol:
            for number, path in enumerate(paths_of(files)):
                if event == "removals":
                    await vol.unlink(f"/{path}")
                else:
                    await vol.write_bytes(f"/{path}" + "-new" * (number % 2), b"changed")
        (directory / "offline").rename(directory / "c")


async def peak_bytes(directory, event, files):
    """Return the peak of a heal whose report lists no healed object."""
    directory.mkdir()
    with small_caches(), ExitStack() as stack:
        await prepare(directory, event, files)
        servers = {name: stack.enter_context(CURRENT.serve_brick(directory / name)) for name in "abc"}
        clients = "".join(client_volume(name, server.port, "brick") for name, server in servers.items())
        async with volgraph.open(clients + mirror_volume(True, options=OPTIONS)) as vol:
            await vol.graph.heard_from_all(30)
            (afr,) = vol.graph.find(Afr)
            if event == "new disk":
                await find(afr, Membership).accept_member("c", join=False)
            run = HealRun(afr.healer, afr.healer.recovery, verify=event == "scrub", listed=0)
            with tracing():
                report = await afr.healer.run(run)
                _, peak = tracemalloc.get_traced_memory()
            assert report.clean, report
            assert max(len(run.compared), run.repairs) >= files or event == "removals", "the heal has skipped files"
            assert (await vol.health()).verdict == "healthy"
    return peak


async def bytes_per_file(directory, event, small, large):
    """A first run fills the interpreter's caches."""
    sizes = FILES_PER_DIRECTORY, small, large
    with closing(CURRENT):
        _, less, more = [await peak_bytes(directory / str(files), event, files) for files in sizes]
    return (more - less) / (large - small)


if __name__ == "__main__":
    logging.disable(logging.WARNING)
    for event in sys.argv[3:] or EVENTS:
        with tempfile.TemporaryDirectory() as directory:
            print(event, round(anyio.run(bytes_per_file, Path(directory), event, *map(int, sys.argv[1:3]))), flush=True)
