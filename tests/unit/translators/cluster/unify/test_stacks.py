"""Unify over mirrors, and mirrors over unify: a brick that was offline is healed when it returns."""

from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from random import Random

import anyio
import pytest

import volgraph
from tests.support.cluster import pool_admin
from tests.support.cluster.path_fops import PathFops
from tests.support.cluster.unify_bench import Disks, FaultyBrick, RemoteFaultyBrick, placement_violations
from tests.support.rules import blame_mirror
from volgraph.graph import Flock, Graph, LockCommand, LockType, Translator
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.protocol.client.client import Client
from volgraph.translators.protocol.server.server import Server
from volgraph.translators.storage.memory import Memory, MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

type Gates = dict[str, FaultyBrick]


def brick(name: str, children: Gates) -> FaultyBrick:
    children[name] = FaultyBrick(name, (Memory(f"m-{name}"),))
    return children[name]


def store_of(child: FaultyBrick) -> MemoryStore:
    memory = child.child
    assert isinstance(memory, Memory)
    return memory.store


def disks_of(side: str, children: Gates) -> Disks:
    return Disks(store_of(children[f"{side}-names"]), [store_of(children[f"{side}-{child}"]) for child in "01"])


def without_placement(disks: Disks) -> dict[str, object]:
    """All files and directories of the volume. The unifies below a mirror may put a file on different children."""
    files: dict[str, object] = {}
    for store in disks.children:
        files |= {path: item for path, item in store.image().items() if item.kind != "directory"}
    return files | {path: item for path, item in disks.namespace.image().items() if item.kind == "directory"}


@asynccontextmanager
async def mirror_of_unifies() -> AsyncIterator[tuple[PathFops, Gates, Afr]]:
    children: Gates = {}
    unifies = [
        Unify(side, [brick(f"{side}-{child}", children) for child in "01"], namespace=brick(f"{side}-names", children))
        for side in ("left", "right")
    ]
    top = blame_mirror("mirror", unifies, self_heal_daemon=False, known_children=False)
    async with Graph(top) as graph:
        yield PathFops(graph, top), children, top


@asynccontextmanager
async def unify_of_mirrors() -> AsyncIterator[tuple[PathFops, Gates, list[Afr]]]:
    children: Gates = {}
    mirrors = [
        blame_mirror(
            name, [brick(f"{name}-{copy}", children) for copy in "ab"], self_heal_daemon=False, known_children=False
        )
        for name in ("names", "first", "second")
    ]
    top = Unify("one", mirrors[1:], namespace=mirrors[0])
    async with Graph(top) as graph:
        yield PathFops(graph, top), children, mirrors


async def fill(bench: PathFops) -> None:
    await bench.mkdir("d")
    await bench.mkdir("d/deep")
    await bench.mkdir("gone")
    for path in ("one", "two", "d/three", "d/four", "d/deep/five", "gone/six"):
        await bench.write(path, path.encode())
    await bench.symlink("one", "d/sym")
    await bench.link("two", "d/two")


async def change(bench: PathFops) -> None:
    await bench.write("one", b"changed")
    await bench.rename("d/three", "d/deep/three")
    await bench.rename("two", "d/four")
    await bench.unlink("gone/six")
    await bench.rmdir("gone")
    await bench.mkdir("new")
    await bench.write("new/seven", b"7")
    await bench.rename("d/deep", "deep")
    await bench.chmod("one", 0o600)


AFTER = {
    "one": b"changed",
    "d": None,
    "d/four": b"two",
    "d/two": b"two",
    "d/sym": "one",
    "deep": None,
    "deep/five": b"d/deep/five",
    "deep/three": b"d/three",
    "new": None,
    "new/seven": b"7",
}


@pytest.mark.slow
async def test_mirror_over_unify_and_unify_over_mirror_show_same_tree() -> None:
    for stack in (mirror_of_unifies, unify_of_mirrors):
        async with stack() as (bench, _, _):
            await fill(bench)
            await change(bench)
            assert await bench.tree() == AFTER


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["right-names", "right-0", "right-1", "left-names", "left-0", "left-1"])
async def test_mirror_of_unifies_survives_brick_outage_and_heals(lost: str) -> None:
    async with mirror_of_unifies() as (bench, children, mirror):
        await fill(bench)
        children[lost].go_down()
        await change(bench)
        assert await bench.tree() == AFTER
        children[lost].come_up()

        report = await mirror.heal()
        assert (report.pending, report.split_brain, report.failed) == ([], [], [])
        left, right = disks_of("left", children), disks_of("right", children)
        assert without_placement(left) == without_placement(right)
        assert placement_violations(left) == placement_violations(right) == []
        assert await bench.tree() == AFTER


@pytest.mark.slow
@pytest.mark.parametrize("lost", ["names-a", "first-b", "second-a"])
async def test_unify_of_mirrors_survives_brick_outage_and_heals(
    lost: str,
) -> None:
    async with unify_of_mirrors() as (bench, children, mirrors):
        await fill(bench)
        children[lost].go_down()
        await change(bench)
        assert await bench.tree() == AFTER
        children[lost].come_up()

        for mirror in mirrors:
            report = await mirror.heal()
            assert (report.pending, report.split_brain, report.failed) == ([], [], [])
            one, other = [store_of(children[f"{mirror.name}-{copy}"]).image() for copy in "ab"]
            assert one == other
        assert await bench.tree() == AFTER
        disks = Disks(store_of(children["names-b"]), [store_of(children["first-a"]), store_of(children["second-b"])])
        assert placement_violations(disks) == []


async def test_background_heal_starts_when_brick_below_unify_reconnects() -> None:
    children: Gates = {}
    unifies = [
        Unify(side, [brick(f"{side}-{child}", children) for child in "01"], namespace=brick(f"{side}-names", children))
        for side in ("left", "right")
    ]
    top = blame_mirror("mirror", unifies, known_children=False)
    async with Graph(top) as graph:
        bench = PathFops(graph, top)
        await fill(bench)
        children["right-0"].go_down()
        await change(bench)
        children["right-0"].come_up()
        await top.healer.rest()
        await unifies[1]._refresh_members()  # it replays its backlog concurrently with the heal
        assert without_placement(disks_of("left", children)) == without_placement(disks_of("right", children))


@pytest.mark.parametrize("served", ["the bricks", "the unify"])
async def test_unify_works_on_client_and_server_side(served: str) -> None:
    bricks = [Memory(name) for name in ("names", "left", "right")]
    exports: list[Translator] = list(bricks)
    if served == "the unify":
        exports = [Unify("one", bricks[1:], namespace=bricks[0])]
    server = Server("server", exports, listen_port=0, auth={export.name: ("*",) for export in exports})
    async with Graph(server):
        far = [
            Client(f"far-{export.name}", remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=export.name)
            for export in exports
        ]
        top = far[0] if served == "the unify" else Unify("one", far[1:], namespace=far[0])
        async with Graph(top) as graph:
            assert await graph.up(10)
            bench = PathFops(graph, top)
            await fill(bench)
            await change(bench)
            assert await bench.tree() == AFTER
    assert placement_violations(Disks(bricks[0].store, [brick.store for brick in bricks[1:]])) == []


async def test_mirror_reacquires_lock_dropped_by_brick_below_unify() -> None:
    """The unify stays up, so afr gets no event. It learns of the lost lock from the fd."""
    async with mirror_of_unifies() as (bench, children, _):
        fd = await bench.create("f")
        await bench.top.writev(bench.call, fd, b"text", 0)
        flock = Flock(LockType.WRITE)
        await bench.top.lk(bench.call, fd, LockCommand.SET, flock)
        bricks = [child.child for child in children.values() if isinstance(child.child, Memory)]
        holder = next(brick for brick in bricks if brick.locks.lk_count(fd.gfid))
        holder.crash()
        holder.restart()
        await bench.top.writev(bench.call, fd, b"T", 0)

        assert holder.locks.lk_count(fd.gfid) == 1
        assert await bench.read("f") == b"Text"
        with pytest.raises(BlockingIOError):
            await bench.top.lk(bench.call.owned_by(b"another"), fd, LockCommand.SET, flock)


async def test_lock_on_unreplicated_brick_is_lost_when_it_restarts() -> None:
    children: Gates = {}
    top = Unify("one", [brick("0", children), brick("1", children)], namespace=brick("names", children))
    async with Graph(top) as graph:
        bench = PathFops(graph, top)
        fd, other = await bench.create("f"), await bench.open("f")
        await top.lk(bench.call, fd, LockCommand.SET, Flock(LockType.WRITE))
        for child in children.values():
            assert isinstance(child.child, Memory)
            child.child.crash()
            child.child.restart()
        await top.lk(bench.call.owned_by(b"another"), other, LockCommand.SET, Flock(LockType.WRITE))

        with pytest.raises(OSError, match="locks held through this fd were lost"):
            await top.writev(bench.call, fd, b"x", 0)
        await top.writev(bench.call, other, b"y", 0)


@pytest.mark.slow
@pytest.mark.both_loops
@pytest.mark.parametrize("stack", [mirror_of_unifies, unify_of_mirrors])
async def test_drain_above_or_below_mirror_keeps_concurrent_writes(
    stack: Callable[[], AbstractAsyncContextManager[tuple[PathFops, Gates, object]]],
) -> None:
    async with stack() as (bench, children, _):
        for member in children.values():
            member.jitter = Random(1)
        (unify, *_others) = bench.graph.find(Unify)
        fds = [await bench.create(f"{number}") for number in range(3)]
        written, over = 0, anyio.Event()

        async def write() -> None:
            nonlocal written
            while not over.is_set():
                for fd in fds:
                    await bench.top.writev(bench.call, fd, b"%07d\n" % written, 8 * written)
                written += 1

        async with anyio.create_task_group() as group:
            group.start_soon(write)
            moved = 0
            for child in (*unify.children, unify.children[0]):
                moved += (await pool_admin.drain(unify, child.name)).files
                await pool_admin.undo_drain(unify, child.name)
            over.set()
        assert moved >= 3
        whole = b"".join(b"%07d\n" % number for number in range(written))
        assert await bench.tree() == {f"{number}": whole for number in range(3)}
        for fd in fds:
            await bench.top.flush(bench.call, fd)
        for afr in bench.graph.find(Afr):
            assert not (await afr.heal()).healed


async def test_shared_pool_removes_and_renames_offline_files_of_an_inner_pool() -> None:
    """Only a mirror above needs the description of a file, which an offline disk cannot supply."""
    disk = RemoteFaultyBrick("disk", [Memory("a")])
    inner = Unify("inner", [disk, Memory("b")], namespace=Memory("inner-names"), read_only_subvolumes=("b",))
    async with volgraph.open(Unify("outer", [inner], namespace=Memory("outer-names"))) as vol:
        for name in "fg":
            await vol.write_bytes(name, b"data")
        disk.go_down()
        await vol.unlink("/f")
        await vol.rename("/g", "/h")
        disk.come_up()
        assert (await vol.listdir("/"), await vol.read_bytes("/h")) == (["h"], b"data")
