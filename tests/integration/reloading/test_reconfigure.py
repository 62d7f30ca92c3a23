"""`Volume.reconfigure` on real disks, within one process."""

import errno
import fcntl
import os
from contextlib import nullcontext
from pathlib import Path
from unittest import mock

import anyio
import attrs
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.forked.process import forked_command
from tests.support.sharing.client_processes import (
    BLAME_SPEC,
    RECOMMENDED_SPEC,
    SPEC,
    write_mirror_spec,
    write_recommended_spec,
)
from tests.support.waiting import until
from volgraph.graph import ROOT_GFID, ROOT_LOC, Acknowledged, Call, Fd, ReadyReply, Translator, Written, fail
from volgraph.graph.features import features_of
from volgraph.graph.net.asyncio import Sockets
from volgraph.reloading import reloadable
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory
from volgraph.translators.base import exchange
from volgraph.volspec import SpecError

pytestmark = pytest.mark.anyio

OPTION = SPEC.replace("subvolumes", "option read-subvolume b\n subvolumes")
NOWHERE = SPEC.replace("directory ", "directory missing/")
RECOMMENDED_OPTION = RECOMMENDED_SPEC.replace("subvolumes", "option read-subvolume b\n subvolumes")
RECOMMENDED_NOWHERE = RECOMMENDED_SPEC.replace("directory ", "directory missing/")


def on_top(kind, below=SPEC):
    return f"{below}volume top\n type {kind}\n subvolumes mirror\nend-volume\n"


def saved(text):
    """Return the name of a file with this spec, so that its relative paths have a base."""
    Path("saved.vol").write_text(text)
    return "saved.vol"


@pytest.fixture
def spec(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_mirror_spec(tmp_path)


@pytest.fixture
def recommended(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return write_recommended_spec(tmp_path)


async def errno_of(work):
    with pytest.raises(OSError) as caught:
        await work
    return caught.value.errno


async def take(file, **how):
    await file.lock(**how).__aenter__()


@pytest.mark.both_loops
async def test_writers_continue_through_accepted_and_refused_specs(recommended, tmp_path):
    count, done = 0, False

    async def write():
        nonlocal count
        while not done:
            await log.write(b"%d\n" % count)
            await vol.write_bytes(f"/{count}", b"small")
            count += 1
            await anyio.sleep(0.001)

    async with volgraph.open(recommended, reloadable=True) as vol, vol.open("/log", "a") as log:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(write)
            for text in (
                RECOMMENDED_OPTION,
                on_top("features/locks", RECOMMENDED_SPEC),
                RECOMMENDED_SPEC,
                RECOMMENDED_OPTION,
            ):
                await until(lambda before=count: count > before)
                await vol.reconfigure(text)
                assert await errno_of(vol.reconfigure(RECOMMENDED_NOWHERE, anyway=True)) == errno.ENOTCONN
            done = True
        assert vol.graph.top.read_subvolume == "b"
        assert (await vol.pending()).clean
    for brick in "abc":
        assert (tmp_path / brick / "log").read_bytes() == b"".join(b"%d\n" % each for each in range(count))
        assert {(tmp_path / brick / str(each)).read_bytes() for each in range(count)} == {b"small"}


async def test_reloadable_graph_keeps_its_shape_and_fast_paths(spec):
    seen = []
    for may_reload in (False, True):
        async with volgraph.open(spec, reloadable=may_reload) as vol:
            if may_reload:
                await vol.reconfigure(OPTION)
            nodes = [(node.name, [parent.name for parent in node.parents]) for node in vol.graph.nodes]
            seen.append((nodes, vol.status().name, features_of(vol.graph.front)._replace(resolve=None)))
    assert seen[0] == seen[1]
    async with volgraph.open(spec, top="a", reloadable=True) as vol:
        assert type(vol.graph.front.stat(Call(), ROOT_LOC)) is ReadyReply


async def test_reload_keeps_lock_and_its_waiter(recommended):
    order = []

    async def wait():
        async with waiter.lock():
            order.append("granted")

    async with (
        volgraph.open(recommended, reloadable=True) as vol,
        vol.open("/db", "w") as holder,
        vol.open("/db", "w") as waiter,
        anyio.create_task_group() as tasks,
    ):
        async with holder.lock():
            tasks.start_soon(wait)
            await anyio.wait_all_tasks_blocked()
            await vol.reconfigure(RECOMMENDED_OPTION)
            async with vol.open("/db", "w") as third:
                assert await errno_of(take(third, wait=False)) == errno.EAGAIN
            order.append("released")
        await until(lambda: len(order) == 2)
    assert order == ["released", "granted"]


async def test_reload_does_not_reacquire_released_lock(recommended):
    async with (
        volgraph.open(recommended, reloadable=True) as vol,
        vol.open("/db", "w") as one,
        vol.open("/db", "w") as two,
    ):
        async with one.lock():
            pass
        await vol.reconfigure(RECOMMENDED_OPTION)
        await take(two, wait=False)


async def test_reload_reopens_read_only_file_writable_without_truncating(recommended):
    async with volgraph.open(recommended, reloadable=True) as vol:
        async with vol.open("/file", "w", 0o444) as file:
            await file.write(b"one ")
            await vol.rename("/file", "/moved")
            await vol.reconfigure(RECOMMENDED_OPTION)
            await file.write(b"two")
        assert await vol.read_bytes("/moved") == b"one two"


async def test_memory_and_non_reloadable_volumes_refuse_reload(spec):
    memory = "volume m\n type storage/memory\nend-volume\n"
    async with volgraph.open(memory, reloadable=True) as vol:
        await vol.write_bytes("/file", b"kept")
        assert await errno_of(vol.reconfigure(memory.replace(" m\n", " n\n"))) == errno.EOPNOTSUPP
        assert await vol.read_bytes("/file") == b"kept"
    async with volgraph.open(spec) as vol:
        assert await errno_of(vol.reconfigure(OPTION)) == errno.EOPNOTSUPP
    with pytest.raises(TypeError):
        await volgraph.connect(Memory("m"), reloadable=True)


async def test_invalid_or_unchanged_spec_leaves_graph_running(spec):
    async with volgraph.open(spec, reloadable=True) as vol:
        top = vol.graph.top
        with pytest.raises(volgraph.SpecError):
            await vol.reconfigure(SPEC.replace("afr", "arf"))
        assert await errno_of(vol.reconfigure(SPEC.replace("directory b", "directory a"))) == errno.EINVAL
        await vol.reconfigure()
        assert vol.graph.top is top


async def test_reload_to_other_directories_is_refused_with_open_file(spec, tmp_path):
    for name in "ab":
        (tmp_path / "missing" / name).mkdir(parents=True)
    async with volgraph.open(spec, reloadable=True) as vol, vol.open("/file", "w") as file:
        assert await errno_of(vol.reconfigure(NOWHERE, anyway=True)) == errno.ESTALE
        await file.write(b"still here")
    assert (tmp_path / "a/file").read_bytes() == b"still here"


async def test_open_files_recover_after_reload_during_outage(spec, tmp_path):
    async with volgraph.open(spec, reloadable=True) as vol:
        await vol.write_bytes("/file", b"data")
        async with vol.open("/file") as file:
            for name in "ab":
                (tmp_path / name).rename(tmp_path / f"{name}-offline")
            assert await errno_of(vol.reconfigure(OPTION)) == errno.ENOTCONN
            assert await errno_of(file.read()) == errno.ENOTCONN
            for name in "ab":
                (tmp_path / f"{name}-offline").rename(tmp_path / name)
            await vol._caller.check_for_disks()
            assert await vol.graph.up(60)
            assert await file.read() == b"data"


async def test_reload_never_leaves_stale_replica_serving_alone(spec, tmp_path):
    async with volgraph.open(spec, reloadable=True) as vol:
        await vol.write_bytes("/file", b"old")
        await vol.admin.eject("b")
        await write_in_place(vol, "/file", b"new")
        assert await errno_of(vol.reconfigure(SPEC.replace("directory a", "directory typo"))) == errno.ENOTCONN
        assert await vol.read_bytes("/file") == b"new"


@pytest.mark.parametrize("is_online", [False, True])
async def test_last_good_replica_cannot_be_removed_under_the_blame_rules(spec, is_online):
    Path(spec).write_text(both := BLAME_SPEC.replace("subvolumes", "option self-heal-daemon off\n subvolumes"))
    only_b = both.replace("subvolumes a b", "subvolumes b")
    async with volgraph.open(spec, reloadable=True) as vol:
        await vol.mkdir("/dir")
        await vol.write_bytes("/dir/file", b"old")
        await vol.admin.eject("b")
        await write_in_place(vol, "/dir/file", b"new")
        if is_online:
            await vol.reconfigure(both.replace("subvolumes", "option read-subvolume b\n subvolumes"))
        assert await errno_of(vol.reconfigure(only_b)) == errno.EBUSY
        renamed = only_b.replace("volume b", "volume x").replace("subvolumes b", "subvolumes x")
        assert await errno_of(vol.reconfigure(renamed, anyway=True)) == errno.EBUSY
        await vol.reconfigure(BLAME_SPEC)
        await vol.heal()
        await vol.reconfigure(only_b)
        assert await vol.read_bytes("/dir/file") == b"new"


@attrs.define(eq=False)
class Buffer(Translator):
    """Acknowledges writes, and sends them only on flush. It drops them on release."""

    is_full: bool = attrs.field(init=False, default=False)
    ticks: int = attrs.field(init=False, default=0)

    async def start(self):
        self.tasks.start_daemon(self._tick())

    async def _tick(self):
        while True:
            self.ticks += 1
            await anyio.sleep(0.001)

    async def writev(self, call, fd, data, offset, flags=0):
        fd.slots.setdefault(self, []).append((bytes(data), offset))
        return Written(len(data))

    async def flush(self, call, fd):
        if self.is_full:
            raise fail(errno.ENOSPC)
        for data, offset in fd.slots.pop(self, ()):
            await self.child.writev(call, fd, data, offset)
        await self.child.flush(call, fd)
        return Acknowledged()


async def test_reload_flushes_buffered_writes_and_stops_old_tasks(spec):
    async with volgraph.open(saved(on_top("test/buffer")), types={"test/buffer": Buffer}, reloadable=True) as vol:
        old = vol.graph.top
        async with vol.open("/file", "w") as file:
            await file.write(b"acknowledged")
            await vol.reconfigure(on_top("test/buffer").replace("volume top", "volume other"))
            ticks = old.ticks
            await until(lambda: vol.graph.top.ticks > 20)
            assert old.ticks == ticks
        assert await vol.read_bytes("/file") == b"acknowledged"


async def test_failed_flush_refuses_reload_and_reaches_application(spec):
    async with volgraph.open(saved(on_top("test/buffer")), types={"test/buffer": Buffer}, reloadable=True) as vol:
        async with vol.open("/file", "w") as file:
            await file.write(b"acknowledged")
            vol.graph.top.is_full = True
            assert await errno_of(vol.reconfigure(SPEC)) == errno.ENOSPC
            vol.graph.top.is_full = False
            assert await errno_of(file.flush()) == errno.ENOSPC
        assert await vol.read_bytes("/file") == b"acknowledged"


async def keygen(name):
    await anyio.to_thread.run_sync(forked_command, "keygen", name)


def layer(kind, *options, below=SPEC):
    lines = "".join(f" option {each}\n" for each in options)
    return on_top(kind, below).replace(" subvolumes mirror", f"{lines} subvolumes mirror")


POOL = "volume c\n type storage/posix\n option directory c\nend-volume\n" + SPEC.replace(
    "cluster/afr", "cluster/unify\n option namespace c"
)
STACKS = {
    "write-behind": layer("performance/write-behind", "active on", below=RECOMMENDED_SPEC),
    "cipher": layer("features/cipher", "key-file key"),
    "trash": layer("features/trash"),
    "shard": layer("features/shard", below=RECOMMENDED_SPEC),
    "unify": POOL,
}


@pytest.mark.parametrize("stack", STACKS)
async def test_open_file_survives_reload_of_stateful_translator(stack, spec, tmp_path):
    (tmp_path / "c").mkdir()
    if stack == "cipher":
        await keygen("key")
    async with volgraph.open(saved(STACKS[stack]), reloadable=True) as vol:
        async with vol.open("/file", "w+") as file, file.lock():
            await file.write(b"one ")
            await vol.reconfigure(STACKS[stack].replace("directory a", "directory a\n option reserve 0"))
            await file.write(b"two")
            assert await file.pread(100, 0) == b"one two"
        assert await vol.read_bytes("/file") == b"one two"


async def listed_from(front, fd, offset):
    entries = []
    while page := (await front.readdirp(Call(), fd, 1024, offset)).entries:
        entries += page
        offset = page[-1].offset
    return [entry.name for entry in entries]


LISTED = {
    "mirror": SPEC,
    "recommended": RECOMMENDED_SPEC,
    "unify": POOL,
    "distribute": SPEC.replace("cluster/afr", "cluster/distribute"),
}


@pytest.mark.parametrize("stack", LISTED)
@pytest.mark.parametrize(("pages", "removes"), [nightly(1, True), (3, True), (3, False)])
async def test_listing_continues_through_two_reloads(stack, pages, removes, spec, tmp_path):
    (tmp_path / "c").mkdir()
    names = [b"file-%02d" % number for number in range(40)]
    async with volgraph.open(saved(LISTED[stack]), reloadable=True) as vol:
        for name in names:
            await vol.write_bytes(name.decode(), b"")
        front, fd, seen = vol.graph.front, Fd(ROOT_GFID, is_dir=True), []
        await front.opendir(Call(), ROOT_LOC, fd)
        for _ in range(pages):  # like the kernel, use only part of each page
            seen += (await front.readdirp(Call(), fd, 1024, seen[-1].offset if seen else 0)).entries[:2]
        for entry in seen if removes else ():
            await vol.unlink(entry.name.decode())

        await vol.reconfigure(LISTED[stack].replace("directory a", "directory a\n option reserve 0"))
        await vol.reconfigure(LISTED[stack])

        order = [entry.name for entry in seen] + await listed_from(front, fd, seen[-1].offset)
        assert sorted(order) == names
        if not removes:
            assert await listed_from(front, fd, seen[0].offset) == order[1:]
        await front.fsyncdir(Call(), fd)
        await vol.write_bytes("/new", b"")
        assert b"new" in await listed_from(front, fd, 0)
        front.release(fd)


@attrs.define(eq=False)
class FirstPageOnly(Translator):
    async def readdir(self, call, fd, size, offset):
        if offset:
            raise fail(errno.EIO)
        return attrs.evolve(await self.child.readdir(call, fd, size, offset), end=False)


async def test_listing_lost_in_reload_fails_instead_of_truncating(spec, monkeypatch):
    async with volgraph.open(saved(on_top("test/page")), types={"test/page": FirstPageOnly}, reloadable=True) as vol:
        await vol.write_bytes("/file", b"")
        front, fd = vol.graph.front, Fd(ROOT_GFID, is_dir=True)
        await front.opendir(Call(), ROOT_LOC, fd)
        (entry,) = (await front.readdir(Call(), fd, 4096, 0)).entries
        with monkeypatch.context() as patch:
            patch.setattr(exchange, "DRAIN_SECONDS", 0)
            assert await errno_of(vol.reconfigure(SPEC)) == errno.EBUSY
        await vol.reconfigure(SPEC)
        assert await errno_of(listed_from(front, fd, entry.offset)) == errno.EIO
        front.release(fd)


async def test_reload_refuses_wrong_cipher_key(spec):
    await keygen("key")
    await keygen("other")
    async with volgraph.open(saved(STACKS["cipher"]), reloadable=True) as vol:
        await vol.write_bytes("/file", b"secret")
        assert await errno_of(vol.reconfigure(STACKS["cipher"].replace("file key", "file other")))
        assert await vol.read_bytes("/file") == b"secret"


async def test_trash_added_by_reload_keeps_later_deletions(recommended):
    async with volgraph.open(recommended, reloadable=True) as vol:
        await vol.makedirs("/d")
        await vol.write_bytes("/d/file", b"data")
        await vol.reconfigure(on_top("features/trash", RECOMMENDED_SPEC))
        await vol.unlink("/d/file")
        await vol.restore_trash("/d/file")
        assert await vol.read_bytes("/d/file") == b"data"


@attrs.define(eq=False)
class Hook(Translator):
    """Lets a test act while the new nodes start."""

    async def start(self):
        await type(self).on_start()

    async def writev(self, call, fd, data, offset, flags=0):
        return await self.child.writev(call, fd, bytes(data).upper(), offset, flags)


async def test_held_call_does_not_bypass_new_translator(recommended, monkeypatch):
    async def on_start():
        tasks.start_soon(vol.write_bytes, "/small", b"text")
        await anyio.wait_all_tasks_blocked()

    monkeypatch.setattr(Hook, "on_start", on_start, raising=False)
    async with volgraph.open(recommended, types={"test/hook": Hook}, reloadable=True) as vol:
        async with anyio.create_task_group() as tasks:
            await vol.reconfigure(on_top("test/hook", below=RECOMMENDED_SPEC))
        assert await vol.read_bytes("/small") == b"TEXT"


async def test_failed_plugin_start_rolls_back_with_bricks_still_locked(spec, tmp_path, monkeypatch):
    def is_locked():
        with (tmp_path / "a/.glusterfs/volgraph.owner").open() as owner:
            try:
                fcntl.flock(owner, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    async def on_start():
        raise ValueError("a bug")

    async def watch():
        while True:
            seen.add(is_locked())
            await anyio.lowlevel.checkpoint()

    seen = set()
    monkeypatch.setattr(Hook, "on_start", on_start, raising=False)
    async with volgraph.open(spec, types={"test/hook": Hook}, reloadable=True) as vol:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(watch)
            with pytest.raises(ValueError, match="a bug"):
                await vol.reconfigure(on_top("test/hook"))
            tasks.cancel_scope.cancel()
        await vol.write_bytes("/file", b"works")
    assert seen == {True}
    assert not is_locked()


async def test_running_command_or_stuck_call_refuses_reload(recommended, monkeypatch):
    monkeypatch.setattr(reloadable, "COMMANDS_SECONDS", 0.01)
    monkeypatch.setattr(exchange, "DRAIN_SECONDS", 0.01)
    async with volgraph.open(recommended, reloadable=True) as vol:
        async with vol.graph.stable():
            assert await errno_of(vol.reconfigure(RECOMMENDED_OPTION)) == errno.EBUSY
        stuck = vol.graph.front.statfs(Call(), ROOT_LOC)
        assert await errno_of(vol.reconfigure(RECOMMENDED_OPTION)) == errno.EBUSY
        await stuck
        await vol.reconfigure(RECOMMENDED_OPTION)


async def test_reload_completes_despite_cancellation_and_close(recommended):
    async with volgraph.open(recommended, reloadable=True) as vol, anyio.create_task_group() as tasks:
        tasks.start_soon(vol.reconfigure, RECOMMENDED_OPTION)
        while vol.graph.reloading is None:
            await anyio.lowlevel.checkpoint()
        tasks.cancel_scope.cancel()
    assert vol.graph.top.read_subvolume == "b"
    async with volgraph.open(recommended) as again:
        assert (await again.pending()).clean


async def test_reloads_leak_no_descriptors(recommended):
    async with volgraph.open(recommended, reloadable=True) as vol, vol.open("/file", "w"):
        counts = []
        for text in (RECOMMENDED_OPTION, RECOMMENDED_SPEC) * 3:
            await vol.reconfigure(text)
            counts.append(len(os.listdir("/proc/self/fd")))
    assert counts[-1] <= counts[1] + 2


# --- servers ----------------------------------------------------------------------------------------------------------

SERVER = """
volume server
  type protocol/server
  option listen-port 0
  option auth.addr.{export}.allow 127.0.0.1
  subvolumes {export}
end-volume
"""
CLIENT = """
volume far
  type protocol/client
  option remote-host 127.0.0.1
  option remote-port {port}
  option remote-subvolume {export}
  option reconnect-interval 0.05
end-volume
"""


async def test_server_reload_keeps_client_connection_file_and_lock(recommended):
    served = SERVER.format(export="mirror")
    async with volgraph.open(saved(RECOMMENDED_SPEC + served), reloadable=True) as server:
        client = CLIENT.format(port=server.graph.top.port, export="mirror")
        async with volgraph.open(client) as vol, vol.open("/file", "w") as file, file.lock():
            await file.write(b"one ")
            assert await errno_of(server.reconfigure(RECOMMENDED_NOWHERE + served, anyway=True)) == errno.ENOTCONN
            await server.reconfigure(RECOMMENDED_OPTION + served)
            await file.write(b"two")
            assert server.graph.top.accepted == 1
            assert (await vol.probe()).behind.name == "mirror"
            async with volgraph.open(client) as other, other.open("/file", "r+") as same:
                assert await same.read() == b"one two"
                assert await errno_of(take(same, wait=False)) == errno.EAGAIN


@pytest.mark.parametrize("is_served", [False, True])
@pytest.mark.parametrize("cure", ["retry", "reload"])
async def test_volume_is_offline_while_neither_spec_starts(is_served, cure, spec, monkeypatch):
    async def on_start():
        if is_broken:
            raise fail(errno.EIO)

    is_broken = False
    monkeypatch.setattr(Hook, "on_start", on_start, raising=False)
    monkeypatch.setattr(reloadable, "RETRY_SECONDS", 0.05 if cure == "retry" else 3600)
    text = on_top("test/hook") + (SERVER.format(export="top") if is_served else "")
    async with volgraph.open(saved(text), types={"test/hook": Hook}, reloadable=True) as owner:
        client = volgraph.open(CLIENT.format(port=owner.graph.top.port, export="top")) if is_served else None
        async with client or nullcontext(owner) as vol, vol.open("/file", "w+") as file:
            await file.write(b"DATA")
            is_broken = True
            assert await errno_of(owner.reconfigure(text.replace(SPEC, OPTION))) == errno.EIO
            assert await errno_of(file.pread(4, 0)) == errno.ENOTCONN
            assert not (await owner.probe()).is_up
            is_broken = False
            if cure == "reload":
                await owner.reconfigure(text)
            assert await owner.graph.up(60)
            assert await vol.graph.up(60)
            assert await file.pread(4, 0) == b"DATA"


async def test_servers_own_options_change_without_restart(spec):
    served = SPEC + SERVER.format(export="mirror")
    async with volgraph.open(saved(served), reloadable=True) as server:
        node, mirror = server.graph.top, server.graph.node("mirror")
        async with volgraph.open(CLIENT.format(port=node.port, export="mirror")):
            for refused in (served.replace("port 0", "port 1"), SPEC):
                assert await errno_of(server.reconfigure(refused)) == errno.EINVAL
            await server.reconfigure(served.replace("127.0.0.1", "127.0.0.1,127.0.0.2"))
            assert (node.clients, node.accepted) == (1, 1)
            await server.reconfigure(served.replace("127.0.0.1", "127.0.0.2"))
            assert node.clients == 0
        assert server.graph.node("mirror") is mirror


async def test_refused_reload_keeps_the_rules_and_the_published_spec(spec, tmp_path):
    def with_option(line):
        return served.replace("  option listen-port", f"  option {line}\n  option listen-port")

    published, leaky = tmp_path / "public.vol", tmp_path / "leaky.vol"
    served = SPEC + SERVER.format(export="mirror").replace("  subv", f"  option volume-filename {published}\n  subv")
    async with volgraph.open(saved(served), reloadable=True) as server:
        node = server.graph.top
        published.write_text(client := CLIENT.format(port=node.port, export="mirror"))
        leaky.write_text(client.replace("end-volume", "  option password hunter2\nend-volume"))
        url = f"gluster://127.0.0.1:{node.port}/any"
        async with volgraph.open(url) as first:
            for line in ("auth.addr.miror.reject 127.0.0.1", f"volume-filename.any {leaky}"):
                with pytest.raises(SpecError):
                    await server.reconfigure(with_option(line).replace("allow 127.0.0.1", "allow 127.0.0.2"))
            with mock.patch.object(Sockets, "resolve", side_effect=fail(errno.EHOSTUNREACH)):
                unknown_host = with_option("auth.addr.mirror.reject laptop")
                assert await errno_of(server.reconfigure(unknown_host)) == errno.EHOSTUNREACH
            leaky.replace(published)
            with pytest.raises(SpecError, match="contains a secret"):
                await server.reconfigure(served)
            await first.write_bytes("/file", b"data")
            async with volgraph.open(url) as second:
                assert second.graph.top.password is None
                assert await second.read_bytes("/file") == b"data"
            with mock.patch.object(Sockets, "resolve", return_value=["127.0.0.1"]):
                published.write_text(client)
                await server.reconfigure(unknown_host)
            await until(lambda: node.clients == 0)


async def test_mirror_quarantines_server_reloaded_onto_blank_disk(spec, tmp_path):
    (tmp_path / "blank").mkdir()
    brick = "volume b\n type storage/posix\n option directory b\nend-volume\n" + SERVER.format(export="b")
    async with volgraph.open(saved(brick), reloadable=True) as server:
        far = CLIENT.format(port=server.graph.top.port, export="b")
        near = "volume a\n type storage/posix\n option directory a\nend-volume\n"
        async with volgraph.open(
            saved(f"{near}{far}volume m\n type cluster/afr\n subvolumes a far\nend-volume\n")
        ) as vol:
            await vol.write_bytes("/file", b"data")
            await server.reconfigure(brick.replace("directory b", "directory blank"), anyway=True)
            await until(lambda: vol.status().children[1].is_quarantined)
            assert await vol.read_bytes("/file") == b"data"


async def test_first_local_brick_added_by_reload_gets_control_socket(spec, tmp_path):
    brick = "volume {0}\n type storage/posix\n option directory {0}\nend-volume\n"
    async with volgraph.open(saved(brick.format("b") + SERVER.format(export="b"))) as server:
        far = CLIENT.format(port=server.graph.top.port, export="b")
        mirror = "volume m\n type cluster/afr\n subvolumes far\nend-volume\n"
        async with volgraph.open(saved(far + mirror), reloadable=True) as vol:
            await vol.write_bytes("/file", b"data")
            await vol.reconfigure(saved(far + brick.format("a") + mirror.replace("far", "far a")))
            await vol.heal(accept="a")
            await until((tmp_path / "a/.glusterfs/volgraph.sock").exists)
            assert (await anyio.to_thread.run_sync(forked_command, "cat", "saved.vol:/file")).stdout == "data"
    assert (tmp_path / "a/file").read_bytes() == b"data"
