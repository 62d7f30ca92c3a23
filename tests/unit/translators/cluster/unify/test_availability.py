"""An offline child or namespace causes an error, never ENOENT or a short listing (offline-is-error)."""

import errno
import os
from collections.abc import Awaitable, Callable

import pytest

from tests.support.cluster.unify_bench import Bench, FaultyBrick, all_paths, placement_violations, unified
from volgraph.graph import (
    ROOT_LOC,
    ChildChanged,
    ChildDown,
    ChildUp,
    Event,
    Fd,
    Graph,
    Loc,
    NewAttributes,
    State,
    Translator,
)
from volgraph.translators.cluster.unify import Unify
from volgraph.translators.storage import permissions
from volgraph.translators.storage.memory import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

type Step = Callable[[Bench], Awaitable[object]]


async def populate(bench: Bench) -> None:
    """`on0` and `d/on0` are on the first child, `on1` and `d/on1` on the second."""
    await bench.mkdir("d")
    await bench.mkdir("empty")
    for path in ("on0", "on1", "d/on0", "d/on1"):
        await bench.write(path, path.encode())
    bench.gfid = (await bench.find("on0")).gfid


NEEDS_THE_FIRST_CHILD: dict[str, Step] = {
    "open": lambda bench: bench.open("on0"),
    "link": lambda bench: bench.link("on0", "new"),
    "create over it": lambda bench: bench.create("on0", os.O_RDWR),
    "truncate": lambda bench: bench.top.truncate(bench.call, Loc(bench.gfid), 0),
    "touch": lambda bench: bench.top.setattr(bench.call, Loc(bench.gfid), NewAttributes(mtime_ns=1)),
}
WORKS_WITHOUT_FIRST_CHILD: dict[str, Step] = {
    "lookup of another file": lambda bench: bench.find("on1"),
    "lookup of a directory": lambda bench: bench.find("d"),
    "read": lambda bench: bench.read("d/on1"),
    "write": lambda bench: bench.write("on1", b"x"),
    "create": lambda bench: bench.write("new", b"x"),
    "symlink": lambda bench: bench.symlink("t", "new"),
    "unlink": lambda bench: bench.unlink("on1"),
    "rename": lambda bench: bench.rename("on1", "d/new"),
    "rename over": lambda bench: bench.rename("on1", "d/on1"),
    "link": lambda bench: bench.link("on1", "new"),
    "chmod of a directory": lambda bench: bench.chmod("d", 0o700),
    "lookup of its file": lambda bench: bench.find("on0"),
    "unlink of its file": lambda bench: bench.unlink("on0"),
    "rename of its file": lambda bench: bench.rename("on0", "new"),
    "rename over its file": lambda bench: bench.rename("on1", "on0"),
    "rename of its file over another": lambda bench: bench.rename("on0", "on1"),
    "chmod of its file": lambda bench: bench.chmod("on0", 0o600),
    "mkdir": lambda bench: bench.mkdir("new"),
    "rmdir": lambda bench: bench.rmdir("empty"),
    "rename of a directory": lambda bench: bench.rename("d", "new"),
    "rename of a directory over another": lambda bench: bench.rename("d", "empty"),
    "statfs": lambda bench: bench.top.statfs(bench.call, ROOT_LOC),
}


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
@pytest.mark.parametrize("operation", NEEDS_THE_FIRST_CHILD)
async def test_fops_needing_offline_child_fail_cleanly_with_enotconn(operation: str, known: bool) -> None:
    async with unified() as bench:
        await populate(bench)
        before = await bench.tree()
        if not known:
            bench.top.members.inodes.clear()
        bench.children[0].go_down()
        with pytest.raises(OSError) as caught:
            await NEEDS_THE_FIRST_CHILD[operation](bench)
        assert caught.value.errno == errno.ENOTCONN

        bench.children[0].come_up()
        assert await bench.tree() == before
        assert placement_violations(bench.disks) == []


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
@pytest.mark.parametrize("operation", WORKS_WITHOUT_FIRST_CHILD)
async def test_fops_not_needing_offline_child_succeed(operation: str, known: bool) -> None:
    async with unified() as bench:
        await populate(bench)
        if not known:
            bench.top.members.inodes.clear()
        bench.children[0].go_down()
        await WORKS_WITHOUT_FIRST_CHILD[operation](bench)
        names = await all_paths(bench)

        bench.children[0].come_up()
        await bench.refresh_members()
        assert sorted(await bench.tree()) == names
        assert placement_violations(bench.disks) == []


async def test_fd_on_offline_child_fails_with_enotconn() -> None:
    async with unified() as bench:
        await populate(bench)
        fd = await bench.open("on0")
        bench.children[0].go_down()
        attempts: tuple[Callable[[], Awaitable[object]], ...] = (
            lambda: bench.top.readv(bench.call, fd, 10, 0),
            lambda: bench.top.writev(bench.call, fd, b"x", 0),
            lambda: bench.top.fstat(bench.call, fd),
            lambda: bench.top.fsync(bench.call, fd),
            lambda: bench.top.fsetattr(bench.call, fd, NewAttributes(mode=0)),
        )
        for attempt in attempts:
            with pytest.raises(OSError) as caught:
                await attempt()
            assert caught.value.errno == errno.ENOTCONN


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
async def test_files_on_offline_child_are_listed_without_attributes(known: bool) -> None:
    async with unified() as bench:
        await populate(bench)
        if not known:
            bench.top.members.inodes.clear()
        bench.children[0].go_down()
        entries = await bench.entries()
        assert sorted(entries) == ["d", "empty", "on0", "on1"]
        assert {name for name, iatt in entries.items() if iatt is None} == {"on0"}


async def test_missing_entry_gives_enoent_while_child_is_offline() -> None:
    async with unified() as bench:
        bench.children[0].go_down()
        with pytest.raises(FileNotFoundError):
            await bench.find("none")


async def test_offline_namespace_gives_enotconn_instead_of_enoent() -> None:
    async with unified() as bench:
        await populate(bench)
        bench.namespace.go_down()
        steps: dict[str, Step] = {
            **NEEDS_THE_FIRST_CHILD,
            **WORKS_WITHOUT_FIRST_CHILD,
            "list": lambda bench: bench.entries(),
        }
        for operation in ("statfs", "touch", "truncate"):  # these need no name
            del steps[operation]
        for operation, step in steps.items():
            with pytest.raises(OSError) as caught:
                await step(bench)
            assert caught.value.errno == errno.ENOTCONN, operation
        bench.namespace.come_up()
        assert placement_violations(bench.disks) == []


async def test_fsyncdir_requires_every_child_online() -> None:
    async with unified() as bench:
        fd = Fd(ROOT_LOC.gfid, is_dir=True)
        await bench.top.opendir(bench.call, ROOT_LOC, fd)
        await bench.top.fsyncdir(bench.call, fd)
        bench.children[1].go_down()
        with pytest.raises(OSError) as caught:
            await bench.top.fsyncdir(bench.call, fd)
        assert caught.value.errno == errno.ENOTCONN


async def test_new_files_skip_offline_child() -> None:
    async with unified(3) as bench:
        bench.children[1].go_down()
        for name in "abcd":
            await bench.write(name, b"")
        assert [bench.holders(name) for name in "abcd"] == [[0], [2], [0], [2]]


async def test_create_without_writable_child_fails_and_leaves_no_entry() -> None:
    async with unified(read_only_subvolumes="c0") as bench:
        bench.children[1].go_down()
        with pytest.raises(OSError) as caught:
            await bench.create("f")
        assert caught.value.errno == errno.ENOTCONN
        assert "/f" not in bench.disks.namespace.image()


async def test_lookup_heals_directory_mode_that_child_missed() -> None:
    async with unified() as bench:
        await bench.mkdir("d")
        bench.children[0].go_down()
        await bench.chmod("d", 0o700)
        bench.children[0].come_up()
        assert placement_violations(bench.disks) == ["/d: child 0 has another mode or owner"]
        await bench.find("d")
        assert placement_violations(bench.disks) == []


async def test_lookup_heals_default_acl_that_child_missed() -> None:
    entries = [
        (permissions.USER_OBJ, 7),
        (permissions.USER, 7, 1000),
        (permissions.GROUP_OBJ, 5),
        (permissions.MASK, 7),
        (permissions.OTHER, 0),
    ]
    value = permissions.packed([permissions.AclEntry(*each) for each in entries])
    async with unified() as bench:
        loc = Loc(await bench.mkdir("d"))
        bench.children[0].go_down()
        await bench.top.setxattr(bench.call, loc, {permissions.DEFAULT: value})
        bench.children[0].come_up()
        await bench.find("d")
        for child in bench.disks.children:
            assert child.inodes[loc.gfid].xattrs[permissions.DEFAULT] == value


# --- events --------------------------------------------------------------------------------------------------------


class Listener(Translator):
    """Records the state events of its child."""

    def notify(self, event: Event) -> None:
        if isinstance(event, (ChildUp, ChildDown, ChildChanged)):
            self.__dict__.setdefault("events", []).append(type(event))
        super().notify(event)


async def test_unify_reports_up_with_namespace_and_any_one_child() -> None:
    nodes = [FaultyBrick(f"g{number}", (Memory(f"m{number}"),)) for number in range(3)]
    names, first, second = nodes
    listener = Listener("top", (Unify("u", [first, second], namespace=names),))
    async with Graph(listener):
        events: list[type[Event]] = listener.__dict__["events"]
        assert events == [ChildUp]
        for child, on, wanted in (
            (first, False, [ChildChanged]),
            (second, False, [ChildDown]),
            (first, True, [ChildUp]),
            (names, False, [ChildDown]),
            (second, True, []),
            (names, True, [ChildUp]),
        ):
            events.clear()
            child.set_reachable(on)
            assert events == wanted, (child.name, on)
        assert listener.state is State.UP


class Silent(Memory):
    """Never reports its state."""

    def notify(self, event: Event) -> None:
        pass


class NoWaitUnify(Unify):
    async def _stop_waiting(self) -> None:
        self._waits_for_members = False
        self._notify_parents()


async def test_silent_child_does_not_block_startup_forever() -> None:
    top = NoWaitUnify("u", [Memory("a"), Silent("b")], namespace=Memory("n"))
    async with Graph(top) as graph:
        assert top.state is State.UNKNOWN
        assert await graph.up(5)
    down = NoWaitUnify("u", [Memory("a"), Memory("b")], namespace=Silent("n"))
    async with Graph(down) as graph:
        await graph.heard_from_top(5)
        assert (down.state, down.down_reason) == (State.DOWN, "n is offline")


async def test_lookup_by_gfid_finds_uncached_file() -> None:
    async with unified() as bench:
        await bench.write("f", b"x")
        gfid = (await bench.find("f")).gfid
        bench.top.members.inodes.clear()
        assert (await bench.top.lookup(bench.call, Loc(gfid))).iatt.size == 1
        with pytest.raises(FileNotFoundError):
            await bench.top.lookup(bench.call, Loc(bench.graph.seams.new_gfid()))
