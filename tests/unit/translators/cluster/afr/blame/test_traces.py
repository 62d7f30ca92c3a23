"""The fops with which afr changes its bricks, in order, compared with `afr_traces.txt`.

The order of locks, counters, data and syncs is what makes a crash safe, so it must not change by accident. Fops that
only read are left out. After an intended change, regenerate the file and review its diff:

    REGENERATE=1 pytest tests/unit/translators/cluster/afr/blame/test_traces.py

A line names the bricks, the fop and its target. Counters are data,metadata,entry. Journal entries are in brackets, as
replica:name=pre-image, where the name `.` stands for a file's contents.
"""

import difflib
import os
import posixpath
import struct
from contextlib import AsyncExitStack, asynccontextmanager
from itertools import count
from pathlib import Path

import anyio
import pytest

import volgraph
from tests.support.protocol.fixed_latency import FixedLatencyNetwork
from tests.support.rules import blame_mirror
from volgraph.graph import ROOT_GFID, Call, ChildDown, ChildUp, Fd, Flock, Gfid, Graph, Loc, Seams
from volgraph.graph.xdata import MISSED_KEY
from volgraph.testing import run, simulated
from volgraph.translators import Client, Memory, Server
from volgraph.translators.common.missed_changes import LACKED, NOTHING, UNKNOWN, replica_tag, unpack

GOLDEN = Path(__file__).with_name("afr_traces.txt")
RECORDED = (
    *("create", "mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"),
    *("writev", "truncate", "ftruncate", "discard", "setattr", "fsetattr", "fsync", "fsyncdir"),
    *("setxattr", "fsetxattr", "removexattr", "xattrop", "fxattrop", "inodelk", "finodelk", "entrylk", "fentrylk"),
)
SETTLE_SECONDS = 30
"""Virtual time for delayed post-ops and generation numbers."""
REPLICA_OF_TAG = {replica_tag(f"trusted.afr.{name}"): name for name in "abc"}


class Trace:
    """Records the fops of all memory bricks. An object is shown by the name with which it was created."""

    def __init__(self, monkeypatch):
        self.calls, self.names, numbers = [], {ROOT_GFID: "/"}, count(1)
        # Heals go in the order of gfids. These ascend, and do not depend on what else draws random numbers.
        monkeypatch.setattr(Seams, "new_gfid", lambda _: Gfid(next(numbers).to_bytes(4) + b"\x44" * 12))
        for fop in RECORDED:
            monkeypatch.setattr(Memory, fop, self._recording(fop, getattr(Memory, fop)))

    def _recording(self, fop, original):
        def record(brick, call, *args):
            if (new := call.asked("gfid-req")) is not None:
                self.names.setdefault(new, next(arg for arg in args if isinstance(arg, Loc)).name.decode()[:18])
            self.calls.append((brick.name, " ".join(filter(None, (fop, *self._details(fop, call, args))))))
            return original(brick, call, *args)

        return record

    def _details(self, fop, call, args):
        yield from (self._target(arg) for arg in (args if fop != "create" else args[:1]) if isinstance(arg, (Loc, Fd)))
        if fop.endswith("inodelk"):
            yield from (args[0], *(arg.type.name.lower() for arg in args if isinstance(arg, Flock)))
        elif fop.endswith("entrylk"):
            yield from (args[0], (args[2] or b"*").decode(), args[3].name.lower())
        elif fop.endswith("xattrop"):
            for key, value in sorted(args[2].items()):
                amounts = struct.unpack(">3i" if len(value) == 12 else ">q", value)  # counters or a generation
                yield any(amounts) and f"{short(key)}={','.join(map(str, amounts))}"
            for entry in unpack(call.asked(MISSED_KEY)):
                yield f"[{REPLICA_OF_TAG[entry.copy]}:{entry.name.decode() or '.'}={self._pre_image(entry.pre_image)}]"
        elif fop.endswith("setxattr"):
            yield from sorted(map(short, args[1]))
        elif fop == "removexattr":
            yield short(args[1])
        elif fop == "writev":
            yield f"{len(args[1])}@{args[2]}"
        elif fop == "mknod":
            yield from sorted(short(key) for key in call.xdata if key.startswith("trusted.afr."))

    def _target(self, target):
        if isinstance(target, Loc) and target.name:
            return posixpath.join(self.names.get(target.parent, "?"), target.name.decode()[:18])
        return self.names.get(target.gfid, "?")

    def _pre_image(self, pre_image):
        if special := {NOTHING: "nothing", UNKNOWN: "unknown", LACKED: "lacked"}.get(pre_image):
            return special
        return self.names[pre_image.gfid] + (
            "(ours)" if pre_image.is_ours else f"({pre_image.size})" if pre_image.size >= 0 else ""
        )

    def lines(self):
        """Return the calls, with one line for the same call on several bricks in a row."""
        merged = []
        for brick, text in self.calls:
            if merged and merged[-1][1] == text and brick not in merged[-1][0]:
                merged[-1][0] += brick
            else:
                merged.append([brick, text])
        return [f"{bricks:<4}{text}" for bricks, text in merged]


def short(key):
    return key.removeprefix("trusted.afr.").removeprefix("m.").removesuffix(".volgraph-id").replace("volgraph-", "")


# --- scenarios --------------------------------------------------------------------------------------------------------
# Each starts with /f, /d/g and an empty /e on all replicas. `stage.start()` discards what has been recorded so far.

SCENARIOS = {}


def scenario(replicas="ab", served=False, **options):
    def register(function):
        SCENARIOS[function.__name__] = function, replicas, served, options
        return function

    return register


class Stage:
    def __init__(self, vol, bricks, trace):
        self.vol, self.bricks, self.trace = vol, bricks, trace

    async def start(self):
        await anyio.sleep(SETTLE_SECONDS)
        self.trace.calls.clear()

    @asynccontextmanager
    async def offline(self, name):
        brick = self.bricks[name]
        brick.rise(ChildDown(brick, "offline"))
        await self.start()
        yield
        await anyio.sleep(SETTLE_SECONDS)
        recorded = len(self.trace.calls)
        brick.rise(ChildUp(brick))
        await anyio.sleep(SETTLE_SECONDS)
        del self.trace.calls[recorded:]  # the replicas get their generation numbers concurrently, in any order

    async def heal(self, **how):
        await self.start()
        assert (await self.vol.heal(**how)).clean

    async def overwrite(self, path="/f", data=b"NEW"):
        async with await self.vol.open(path, "r+b") as file:
            await file.pwrite(data, 0)

    async def entry_operations(self):
        await self.vol.mkdir("/new")
        await self.vol.rename("/f", "/renamed")
        await self.vol.unlink("/d/g")
        await self.vol.rmdir("/e")


@scenario()
async def create_and_write(stage):
    await stage.vol.write_bytes("/small", b"text")
    await stage.vol.write_bytes("/large", b"x" * 200_000)


@scenario()
async def overwrite(stage):
    await stage.overwrite()


@scenario(eager_lock=False)
async def appends_without_eager_lock(stage):
    async with await stage.vol.open("/f", "r+b") as file:
        await file.pwrite(b"one", 8)
        await file.pwrite(b"two", 11)


@scenario()
async def truncate_and_chmod(stage):
    await stage.vol.truncate("/f", 1)
    await stage.vol.chmod("/f", 0o600)


@scenario()
async def entry_operations(stage):
    await stage.entry_operations()


@scenario(eager_entry_lock="off")
async def entry_operations_without_eager_lock(stage):
    await stage.entry_operations()


@scenario()
async def rename_across_directories(stage):
    await stage.vol.rename("/f", "/d/g")


@scenario(served=True)
async def create_and_chmod_on_servers(stage):
    await stage.vol.write_bytes("/new", b"text")
    await stage.vol.chmod("/f", 0o600)


@scenario()
async def missed_writes(stage):
    async with stage.offline("b"):
        await stage.overwrite()
        await stage.vol.write_bytes("/new", b"text")
        await stage.vol.utime("/d/g", ns=(1, 1))


@scenario("abc")
async def missed_entry_operations(stage):
    async with stage.offline("c"):
        await stage.entry_operations()


@scenario()
async def missed_rename_across_directories(stage):
    async with stage.offline("b"):
        await stage.vol.rename("/f", "/d/g")


@scenario()
async def write_to_a_stale_copy(stage):
    async with stage.offline("b"):
        await stage.overwrite()
    await stage.start()
    await stage.overwrite()


@scenario()
async def heal_of_data_and_metadata(stage):
    async with stage.offline("b"):
        await stage.overwrite()
        await stage.vol.chmod("/f", 0o600)
    await stage.heal()


@scenario()
async def heal_of_a_batch_of_stale_files(stage):
    async with stage.offline("b"):
        await stage.overwrite()
        await stage.overwrite("/d/g")
    await stage.heal()


@scenario()
async def heal_of_a_missing_small_file(stage):
    async with stage.offline("b"):
        await stage.vol.write_bytes("/new", b"text")
    await stage.heal()


@scenario()
async def heal_of_a_missing_large_file(stage):
    async with stage.offline("b"):
        await stage.vol.write_bytes("/new", b"x" * 70_000)
    await stage.heal()


@scenario()
async def heal_of_a_removed_tree(stage):
    async with stage.offline("b"):
        await stage.vol.unlink("/d/g")
        await stage.vol.rmdir("/d")
    await stage.heal()


@scenario()
async def heal_of_a_rename_across_directories(stage):
    async with stage.offline("b"):
        await stage.vol.rename("/f", "/e/f")
    await stage.heal()


@scenario("abc")
async def heal_while_a_third_replica_is_offline(stage):
    async with stage.offline("b"):
        await stage.overwrite()
    async with stage.offline("c"):
        await stage.overwrite()
        await stage.start()
        assert (await stage.vol.heal()).pending


@scenario(quorum_type="none")
async def heal_of_an_out_of_band_edit(stage):
    async with stage.offline("b"):
        await stage.overwrite()
    fd = Fd(next(gfid for gfid, name in stage.trace.names.items() if name == "f"), os.O_RDWR)
    await stage.bricks["b"].writev(Call(), fd, b"edited out of band", 0)
    await stage.heal()


@scenario("abc", replicate="*.big:2,*:3")
async def rename_that_adds_a_replica(stage):
    await stage.vol.write_bytes("/x.big", b"text")
    await stage.start()
    await stage.vol.rename("/x.big", "/x")


# --- the test ---------------------------------------------------------------------------------------------------------


async def record_scenario(name, trace):
    function, replicas, served, options = SCENARIOS[name]
    network, bricks = FixedLatencyNetwork(), {replica: Memory(replica) for replica in replicas}

    def seams():
        found = simulated(1)
        found.network = network
        return found

    async with AsyncExitStack() as stack:
        children = dict(bricks)
        for port, replica in enumerate(replicas if served else (), 7000):
            server = Server(f"{replica}-server", [bricks[replica]], listen_port=port, auth={replica: "*"})
            await stack.enter_async_context(Graph(server, seams()))
            children[replica] = Client(replica, remote_host="far", remote_port=port, remote_subvolume=replica)
        afr = blame_mirror("m", list(children.values()), self_heal_daemon=False, **options)
        vol = await stack.enter_async_context(volgraph.open(afr, seams=seams(), wait=60))
        await vol.write_bytes("/f", b"old text")
        await vol.mkdir("/d")
        await vol.write_bytes("/d/g", b"other")
        await vol.mkdir("/e")
        stage = Stage(vol, bricks, trace)
        await stage.start()
        await function(stage)
        await anyio.sleep(SETTLE_SECONDS)
        return trace.lines()


def golden():
    sections = GOLDEN.read_text("utf-8").split("== ")[1:] if GOLDEN.exists() else []
    return {name: lines for name, *lines in (section.strip().splitlines() for section in sections)}


@pytest.mark.parametrize("name", SCENARIOS)
def test_fop_sequence_matches_golden_trace(name, monkeypatch):
    trace, lines = Trace(monkeypatch), []

    async def main():
        lines.extend(await record_scenario(name, trace))

    run(main, seed=1)
    if os.environ.get("REGENERATE"):
        traces = golden() | {name: lines}
        GOLDEN.write_text("\n".join("\n".join((f"== {each}", *traces.get(each, ()), "")) for each in SCENARIOS))
    diff = "\n".join(difflib.unified_diff(golden()[name], lines, GOLDEN.name, "now", lineterm=""))
    if diff:
        pytest.fail(f"{diff}\n\nIf the change is intended, run this test with REGENERATE=1.", pytrace=False)
    assert lines
