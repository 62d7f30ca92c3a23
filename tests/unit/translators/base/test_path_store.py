"""`PathStore` is a complete brick, and what it reports never differs from what its store holds."""

import errno
import math
import posixpath
from contextlib import asynccontextmanager, suppress
from itertools import count

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.storage.buckets import Bucket, BucketBrick
from volgraph import Graph, Volume, testing
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, State, host
from volgraph.translators import Memory, Shard
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

OLD, NEW = testing.payload(9000), testing.payload(5000, 7)
RETRY_SECONDS = 11


@asynccontextmanager
async def opened(bucket, **options):
    async with Graph(BucketBrick("bucket", bucket=bucket, **options)) as graph:
        await graph.heard_from_all(5)
        yield Volume(graph, umask=0o022)


async def files_of(vol):
    found = {}
    async for directory, _, names in vol.walk("/"):
        for path in (posixpath.join(directory, name) for name in names):
            found[path[1:]] = await vol.read_bytes(path)
    return found


def problems_of(vol):
    return [problem.code for problem in vol.graph.node("bucket").diagnose()]


def after_kill(bucket):
    """Return the store as a process that is killed now would leave it."""
    return Bucket(dict(bucket.objects))


# --- the layout -------------------------------------------------------------------------------------------------------


async def test_files_are_stored_at_their_paths():
    bucket = Bucket()
    async with opened(bucket) as vol:
        await vol.makedirs("/d/e")
        for path in ("/d/e/f", "/gone", "/replaced"):
            await vol.write_bytes(path, OLD)
        await vol.write_bytes("/empty", b"")
        await vol.write_bytes("/new", NEW)
        await vol.link("/d/e/f", "/link")
        await vol.write_bytes("/link", NEW + NEW)
        await vol.rename("/d", "/moved")
        await vol.rename("/new", "/replaced")
        await vol.unlink("/gone")

        assert bucket.files == {"moved/e/f": NEW + NEW, "link": NEW + NEW, "empty": b"", "replaced": NEW}
    assert len(bucket.objects) == len(bucket.files) + 1  # one snapshot


async def test_concurrent_renames_may_swap_two_files():
    bucket = Bucket()
    async with opened(bucket) as vol:
        await vol.write_bytes("/x", OLD)
        await vol.write_bytes("/y", NEW)
        top, call = vol.graph.top, Call()
        x, y, t = (Loc(parent=ROOT_GFID, name=name) for name in (b"x", b"y", b"t"))
        for reply in [top.rename(call, x, t), top.rename(call, y, x), top.rename(call, t, y)]:
            await reply

        assert bucket.files == {"x": NEW, "y": OLD}


async def test_data_and_metadata_survive_process_kill():
    async def state(vol):
        stats = [await vol.lstat(path) for path in ("/", "/d", "/d/f", "/link", "/symlink", "/fifo", "/sparse")]
        async with vol.open("/sparse") as file:
            far = await file.pread(10_000, (1 << 33) - 5)
        return stats, far, await vol.getxattr("/d/f", "user.k"), await vol.readlink("/symlink")

    bucket = Bucket()
    async with opened(bucket) as vol:
        await vol.mkdir("/d", 0o750)
        await vol.write_bytes("/d/f", OLD)
        await vol.link("/d/f", "/link")
        await vol.symlink("d/f", "/symlink")
        await vol.mknod("/fifo", 0o010600)
        await vol.setxattr("/d/f", "user.k", b"\xff\0")
        async with vol.open("/sparse", "wb") as file:
            await file.pwrite(NEW, 1 << 33)

        async with opened(after_kill(bucket)) as again:
            assert await state(again) == await state(vol)
            assert await again.read_bytes("/link") == OLD
            assert problems_of(again) == []


async def test_paths_refused_by_store_are_stored_under_other_keys():
    bucket, odd = Bucket(), host.fsdecode(b"\xff")
    async with opened(bucket) as vol:
        await vol.write_bytes(odd, OLD)
        await vol.mkdir("/.volgraph")
        await vol.write_bytes("/.volgraph/owner", NEW)
        assert (problems_of(vol), bucket.files) == (["path-refused"], {})

    async with opened(bucket) as vol:
        assert await files_of(vol) == {odd: OLD, ".volgraph/owner": NEW}
        await vol.rename(odd, "/plain")
        assert (problems_of(vol), bucket.files) == ([], {"plain": OLD})


@pytest.mark.parametrize("odd", ["e\u0301", "é.", "é:b", "..\\é", "LONGNA~1.TXT"], ids=ascii)
@pytest.mark.parametrize("is_linux", [False, pytest.param(True, marks=pytest.mark.linux)])
async def test_path_that_the_host_may_misread_never_reaches_the_store(monkeypatch, odd, is_linux):
    bucket, files = Bucket(), {"é": OLD, odd: NEW, f"d/{odd}/f": NEW}
    deleted, delete = [], BucketBrick.delete
    monkeypatch.setattr(BucketBrick, "delete", lambda self, path: deleted.append(path) or delete(self, path))
    monkeypatch.setattr(host, "IS_LINUX", is_linux)
    monkeypatch.setattr(host, "IS_WINDOWS", not is_linux)
    async with opened(bucket) as vol:
        await vol.makedirs(f"d/{odd}")
        for path, data in files.items():
            await vol.write_bytes(path, data)
        assert (problems_of(vol), bucket.files) == (([], files) if is_linux else (["path-refused"], {"é": OLD}))

    assert files.keys().isdisjoint(deleted)
    async with opened(bucket) as vol:
        assert await files_of(vol) == files


@pytest.mark.slow
async def test_index_is_compacted_and_reads_write_nothing():
    bucket = Bucket()
    async with opened(bucket) as vol:
        for _ in range(200):
            await vol.write_bytes("/f", OLD)
        assert len(bucket.objects) < 60
    bucket.calls.clear()

    async with opened(bucket) as vol:
        assert await vol.read_bytes("/f") == OLD
    assert [method for method, _ in bucket.calls] == ["list", "get", "get"]


# --- limits -----------------------------------------------------------------------------------------------------------


async def test_write_beyond_size_limit_is_refused():
    async with opened(Bucket(), max_file_size=16384) as vol, vol.open("/f", "w+b") as file:
        await file.write(OLD)
        with pytest.raises(OSError, match="too large"):
            await file.write(OLD)
        assert await file.pread(20_000, 0) == OLD


async def test_contents_leave_the_cache_unless_they_are_open():
    bucket = Bucket()
    async with opened(bucket, cache_size=0) as vol:
        for name in "xyz":
            await vol.write_bytes(name, OLD)
        async with vol.open("/x") as file:
            await vol.unlink("/x")
            bucket.calls.clear()
            assert [await vol.read_bytes("/y"), await vol.read_bytes("/z"), await file.read()] == [OLD] * 3
        assert bucket.calls == [("get", "y"), ("get", "z")]


async def test_store_with_foreign_files_is_refused_and_unchanged():
    bucket = Bucket({"photo": OLD})
    async with opened(bucket) as vol:
        assert "not empty" in vol.graph.top.down_reason
    assert bucket.objects == {"photo": OLD}


async def test_store_that_ignores_case_is_refused():
    class IgnoresCase(BucketBrick):
        async def get(self, path):
            return await super().get(path.lower())

    async with volgraph.open(IgnoresCase("bucket")) as vol:
        with pytest.raises(OSError, match="ignores case"):
            await vol.write_bytes("/A", OLD)


async def test_store_method_returning_none_is_reported():
    class NoReturn(BucketBrick):
        async def list(self, directory):
            pass

    async with Graph(NoReturn("bucket")) as graph:
        await graph.heard_from_all(5)
        assert "returned None" in graph.top.down_reason


async def test_superseded_writer_is_fenced():
    bucket = Bucket()
    async with opened(bucket) as first:
        await first.write_bytes("/f", OLD)
        async with opened(bucket) as second, opened(bucket) as third:
            await second.write_bytes("/f", NEW)
            for late in (first, third):
                with pytest.raises(OSError, match="another process"):
                    await late.unlink("/f")

    async with opened(bucket) as vol:
        assert await files_of(vol) == {"f": NEW}


# --- failures ---------------------------------------------------------------------------------------------------------


async def overwrite(vol):
    async with vol.open("/d/f", "r+b") as file:
        await file.write(NEW)


async def create(vol):
    async with vol.open("/new", "wb") as file:
        await file.write(NEW)


BEFORE = {"d/f": OLD, "g": NEW}
CHANGES = {  # the change, its result, and the states that it may pass through
    "overwrite": (overwrite, {"d/f": NEW + OLD[len(NEW) :], "g": NEW}),
    "create": (create, {**BEFORE, "new": NEW}, {**BEFORE, "new": b""}),
    "replace": (lambda vol: vol.rename("/g", "/d/f"), {"d/f": NEW}),
    "rename directory": (lambda vol: vol.rename("/d", "/e"), {"e/f": OLD, "g": NEW}),
    "truncate": (lambda vol: vol.truncate("/d/f", 5), {"d/f": OLD[:5], "g": NEW}),
    "unlink": (lambda vol: vol.unlink("/g"), {"d/f": OLD}),
}


async def filled():
    bucket = Bucket()
    async with opened(bucket) as vol:
        await vol.mkdir("/d")
        for path, data in BEFORE.items():
            await vol.write_bytes(path, data)
    return bucket


@pytest.mark.slow
@pytest.mark.parametrize("last_change", ["none", "torn", "whole"])
@pytest.mark.parametrize("name", CHANGES)
async def test_change_is_atomic_whichever_call_fails(name, last_change):
    change, after, *between = CHANGES[name]
    start = await filled()
    for calls in count():
        bucket, acknowledged = Bucket(dict(start.objects), calls, last_change), False
        async with opened(bucket) as vol:
            with suppress(OSError):
                await change(vol)
                acknowledged = True
            killed, failed = after_kill(bucket), bucket.changes_left < 0
            assert (vol.graph.top.state is State.DOWN) == failed
            bucket.changes_left = math.inf
            await anyio.sleep(RETRY_SECONDS)
            assert await files_of(vol) == bucket.files

        for store in (bucket, killed):
            async with opened(store) as vol:
                assert await files_of(vol) in ([after] if acknowledged else [BEFORE, after, *between]), calls
                await vol.chmod("/", 0o700)  # the first change finishes interrupted moves
                assert await files_of(vol) == store.files, calls
            if store is killed:  # its successor has kept a copy of what a late request could destroy
                async with opened(store) as vol:
                    await vol.chmod("/", 0o755)
            assert not [path for path in store.objects if path.startswith(".volgraph/data/")]
        if not failed:
            break
    assert acknowledged
    assert calls > 2


async def test_kill_with_unsynced_writes_makes_brick_suspect():
    bucket = await filled()
    async with opened(bucket) as vol, vol.open("/g", "r+b") as file:
        await file.write(OLD)
        unsynced = after_kill(bucket)
        await file.fsync()
        synced = after_kill(bucket)

    for store, expected in ((unsynced, (["suspect"], NEW)), (synced, ([], OLD))):
        async with opened(store) as vol:
            assert (problems_of(vol), await vol.read_bytes("/g")) == expected


async def test_shards_are_stored_when_file_is_closed():
    def sharded(bucket):
        return volgraph.open(Shard("shard", [BucketBrick("bucket", bucket=bucket)], shard_block_size=4 << 20))

    bucket = Bucket()
    async with sharded(bucket) as vol:
        async with vol.open("/f", "wb") as file:
            await file.pwrite(NEW, 5 << 20)
        killed = after_kill(bucket)

    async with sharded(killed) as vol, vol.open("/f") as file:
        assert await file.pread(len(NEW), 5 << 20) == NEW


async def test_writes_through_an_anonymous_fd_are_buffered_within_limits():
    bucket = await filled()
    async with opened(bucket, cache_size=0) as vol:
        top = vol.graph.top
        fd = Fd((await top.lookup(Call(), Loc(parent=ROOT_GFID, name=b"g"))).iatt.gfid)
        await top.writev(Call(), fd, OLD, 0)
        await anyio.sleep(RETRY_SECONDS)
        assert bucket.files["g"] == OLD

        for number in range(20):
            await top.writev(Call(), fd, bytes(1 << 20), number << 20)
        assert len(bucket.files["g"]) >= 16 << 20


async def test_hanging_put_takes_brick_offline_until_it_returns():
    bucket = await filled()
    async with opened(bucket, store_timeout=5) as vol:
        bucket.put_seconds = 100
        with pytest.raises(OSError, match="more than 5 seconds"):
            await vol.unlink("/g")
        bucket.put_seconds = 0
        await anyio.sleep(50)
        assert problems_of(vol) == ["unreachable"]
        await anyio.sleep(100)
        assert await files_of(vol) == bucket.files == {"d/f": OLD}


async def test_vanished_store_is_reported_as_missing():
    bucket = await filled()
    async with opened(bucket) as vol:
        bucket.objects.clear()
        with pytest.raises(OSError, match="store is missing"):
            await vol.read_bytes("/g")
    assert bucket.objects == {}


async def test_gap_in_index_keeps_brick_offline():
    bucket = await filled()
    async with opened(bucket) as vol:
        await overwrite(vol)
        killed = after_kill(bucket)
    del killed.objects[sorted(path for path in killed.objects if "/index/" in path)[-2]]

    async with opened(killed) as vol:
        assert "index is damaged" in vol.graph.top.down_reason


# --- below a mirror ---------------------------------------------------------------------------------------------------


def mirror(bucket, disk):
    return volgraph.open(blame_mirror("mirror", [BucketBrick("bucket", bucket=bucket), Memory("disk", store=disk)]))


async def test_unreachable_store_is_offline_replica():
    bucket, disk = Bucket(), MemoryStore()
    async with mirror(bucket, disk) as vol:
        await vol.write_bytes("/gone", OLD)
        await vol.write_bytes("/f", OLD)
        bucket.changes_left = 1
        await vol.write_bytes("/f", NEW)
        await vol.unlink("/gone")
        assert problems_of(vol) == ["unreachable"]

    async with mirror(bucket, disk) as vol:
        assert await files_of(vol) == {"f": NEW}
        bucket.changes_left = math.inf
        await anyio.sleep(3 * RETRY_SECONDS)
        assert bucket.files == {"f": NEW}
        assert (await vol.pending()).clean


@pytest.mark.parametrize("damage", [lambda objects: objects.update(f=NEW), lambda objects: objects.pop("f")])
async def test_damaged_object_is_never_read_and_is_healed(damage):
    bucket, disk = Bucket(), MemoryStore()
    async with mirror(bucket, disk) as vol:
        await vol.write_bytes("/f", OLD)
    damage(bucket.objects)

    async with opened(bucket) as vol:
        with pytest.raises(OSError, match=host.strerror(errno.EBADMSG)):
            await vol.read_bytes("/f")
    async with mirror(bucket, disk) as vol:
        assert (await vol.heal(verify=True)).clean
    assert bucket.files == {"f": OLD}


# --- a second writer --------------------------------------------------------------------------------------------------


@attrs.define(eq=False)
class StallingBrick(BucketBrick):
    """Call number `stall_at` of the store waits for `resume`, before it has any effect or in the middle of a put."""

    stall_at: int = attrs.field(default=0, kw_only=True)
    tears: bool = attrs.field(default=False, kw_only=True)
    stalled: anyio.Event = attrs.field(factory=anyio.Event, kw_only=True)
    resume: anyio.Event = attrs.field(factory=anyio.Event, kw_only=True)

    async def stall(self, path=None, data=b""):
        self.stall_at -= 1
        if self.stall_at == 0:
            if self.tears and path:
                self.bucket.objects[path] = data[: len(data) // 2]
            self.stalled.set()
            await self.resume.wait()

    async def put(self, path, data):
        await self.stall(path, data)
        await super().put(path, data)

    async def delete(self, path):
        await self.stall()
        await super().delete(path)

    async def list(self, directory):
        await self.stall()
        return await super().list(directory)


async def overtaken_at(start, call, tears, resumes_after_open):
    """Stall a writer at one call while a second one runs. Return the store and the acceptable contents, or None."""
    bucket, allowed = Bucket(dict(start.objects)), {"shared": {OLD}}
    brick = StallingBrick("bucket", bucket=bucket, tears=tears)

    async def write(vol, name, data):
        before = set(allowed.get(name, ()))
        try:
            await vol.write_bytes(name, data)
            allowed[name] = (allowed.get(name, set()) - before) | {data}  # a concurrent write may be the later one
        except OSError:
            if name in allowed:
                allowed[name].add(data)

    async def first(vol):
        await write(vol, "first", OLD)
        await write(vol, "shared", b"first")
        brick.stalled.set()
        finished.set()

    async with Graph(brick) as graph, anyio.create_task_group() as tasks:
        await graph.heard_from_all(5)
        brick.stall_at, finished = call, anyio.Event()
        tasks.start_soon(first, Volume(graph, umask=0o022))
        await brick.stalled.wait()
        if finished.is_set():
            brick.stall_at = 0
            return None
        async with opened(bucket) as second:
            if resumes_after_open:
                brick.resume.set()
                await finished.wait()
            await write(second, "second", NEW)
            await write(second, "shared", b"second")
        brick.resume.set()
    return bucket, allowed


@pytest.mark.slow
@pytest.mark.parametrize("resumes_after_open", [False, True])
@pytest.mark.parametrize("tears", [False, True])
async def test_second_writer_loses_no_acknowledged_file_wherever_the_first_stalls(tears, resumes_after_open):
    async with opened(start := Bucket()) as vol:
        await vol.write_bytes("shared", OLD)
    for call in count(1):
        if (outcome := await overtaken_at(start, call, tears, resumes_after_open)) is None:
            break
        bucket, allowed = outcome
        async with opened(bucket) as vol:
            for name, contents in allowed.items():
                assert await vol.read_bytes(name) in contents, (call, name)
    assert call > 20
