"""A test bench for afr: fops by path on a mirror of memory bricks, whose links can go down or delay replies."""

import errno
import os
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Iterator
from contextlib import asynccontextmanager, contextmanager
from typing import Any, ClassVar

import anyio
import anyio.abc
import anyio.lowlevel
import attrs
import pytest

from tests.support.cluster.path_fops import PathFops
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import (
    ROOT_GFID,
    Call,
    Fd,
    Graph,
    Loc,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
)
from volgraph.graph.features import Features
from volgraph.graph.runtime.seams import Seams
from volgraph.graph.xdata import XATTR_BARRIER_KEY
from volgraph.testing import FaultInjector
from volgraph.translators.cluster.afr import Afr
from volgraph.translators.storage.memory import Memory


@attrs.define(eq=False)
class FaultyLink(FaultInjector):
    """A `FaultInjector` that behaves like one client's connection to a brick.

    It hides the brick's fast paths, and gives its callers their own identity, so that going down releases only their
    locks. `refuse(fop name, args)` may return an error to inject; unlike `decide`, it sees the arguments. `received`
    lists the names of all fops.
    """

    refuse: Callable[[str, tuple[Any, ...]], OSError | None] = attrs.field(default=lambda name, args: None)
    received: list[str] = attrs.field(factory=list, init=False)
    inline_contents: ClassVar[bool] = False
    """Whether `mknod` may carry the file's contents. GlusterFS bricks do not support that."""

    def features(self, inherited: Features) -> Features:
        return inherited.only("inline_contents") if self.inline_contents else inherited.only()

    def _current_features(self) -> Features:
        """Keep the watches, as a connection does. A plugin's `features` cannot."""
        below = self.child._current_features()
        return super()._current_features()._replace(watches=below.watches, name_watches=below.name_watches)

    def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        name, args = fop.__name__, (attrs.evolve(args[0], client=self._caller(args[0].client)), *args[1:])
        self.received.append(name)
        if not self.reachable:
            raise fail(errno.ENOTCONN, self.name)
        error = self.refuse(name, args)
        if error is not None:
            raise error
        return super().relay(fop, *args, **kwargs)

    def go_down(self, reason: str = "switched off") -> None:
        super().go_down(reason)

    def set_reachable(self, reachable: bool) -> None:
        if reachable:
            self.come_up()
        else:
            self.go_down()

    def disconnect(self, client: str) -> None:
        super().disconnect(self._caller(client))

    def _caller(self, client: str) -> str:
        return f"{id(self)}/{client}"


class ReplyGate:
    """Holds one child's replies to the given fops, which the child still executes. Xattr barriers are not held."""

    def __init__(self, link: FaultyLink, *fops: str) -> None:
        self.closed = True
        self._waiting: list[tuple[ReplyFuture[Any], ReadyReply[Any]]] = []

        def relay_and_hold(fop: Any, *args: Any, **kwargs: Any) -> Any:
            reply: Any = FaultyLink.relay(link, fop, *args, **kwargs)
            if not self.closed or fop.__name__ not in fops or args[0].asked(XATTR_BARRIER_KEY):
                return reply
            future: ReplyFuture[Any] = ReplyFuture()
            self._waiting.append((future, reply))
            return future

        link.relay = relay_and_hold  # type: ignore[method-assign]

    def release_held(self) -> None:
        waiting, self._waiting = self._waiting, []
        for future, reply in waiting:
            future.resolve(reply.value)

    def open(self) -> None:
        self.closed = False
        self.release_held()

    @property
    def count(self) -> int:
        """The number of held replies."""
        return len(self._waiting)

    def fail(self, number: int, error: OSError) -> None:
        """Replace a held reply with an error, although the child has executed the fop."""
        future, _ = self._waiting.pop(number)
        future.reject(error)

    @property
    def busy(self) -> bool:
        return bool(self._waiting)

    @asynccontextmanager
    async def holding(self, fop: Callable[..., Awaitable[object]], *args: Any) -> AsyncIterator[anyio.abc.TaskGroup]:
        """Run a fop in a task, and enter the block once one of its replies is held. Leaving waits for the task."""
        async with anyio.create_task_group() as group:
            group.start_soon(awaiting, fop, *args)
            await self.wait_for_reply()
            yield group

    async def wait_for_reply(self) -> None:
        """Wait until a reply is held."""
        with anyio.fail_after(HANG_SECONDS):
            while not self._waiting:
                await anyio.lowlevel.checkpoint()


async def awaiting(fop: Callable[..., Awaitable[object]], *args: Any) -> None:
    """Wrap a fop in a coroutine, for `group.start_soon(awaiting, bench.top.writev, ...)`."""
    await fop(*args)


@attrs.define(eq=False)
class Bench(PathFops):
    links: list[FaultyLink]
    bricks: list[Memory]
    call: Call = attrs.field(factory=lambda: Call(client="test", lk_owner=b"owner000"))

    async def write(self, path: str, data: bytes) -> None:
        """Create or overwrite a whole file."""
        try:
            fd = await self.open(path)
        except FileNotFoundError:
            fd = await self.create(path)
        else:
            await self.top.ftruncate(self.call, fd, 0)
        await self.top.writev(self.call, fd, data, 0)
        await self.top.flush(self.call, fd)
        self.top.release(fd)

    async def names(self, path: str = "") -> list[str]:
        gfid = (await self.find(path)).gfid if path else ROOT_GFID
        fd = Fd(gfid, is_dir=True)
        await self.top.opendir(self.call, Loc(gfid), fd)
        reply = await self.top.readdirp(self.call, fd, 1 << 20, 0)
        self.top.release(fd)
        return sorted(entry.name.decode() for entry in reply.entries)

    @contextmanager
    def offline(self, child: int) -> Iterator[None]:
        """Take a child offline during the block."""
        self.links[child].go_down()
        yield
        self.links[child].come_up()

    def reconnect_all(self) -> None:
        for link in self.links:
            if not link.reachable:
                link.come_up()

    def fop_counts(self) -> list[int]:
        """Return the number of fops that each child has received, for `fops_since`."""
        return [len(link.received) for link in self.links]

    def fops_since(self, counts: list[int]) -> list[list[str]]:
        """Return the names of the fops that each child has received since `fop_counts`."""
        return [link.received[start:] for link, start in zip(self.links, counts, strict=True)]

    def images_equal(self) -> bool:
        first, *others = [brick.image() for brick in self.bricks]
        return all(image == first for image in others)

    def pending_counters(self) -> list[dict[str, tuple[int, ...]]]:
        """Return the nonzero changelog counters of each brick, merged over all objects."""
        return [
            {key: value for keys in brick.marks().values() for key, value in keys.items() if any(value)}
            for brick in self.bricks
        ]


NO_BACKGROUND: dict[str, Any] = {"self_heal_daemon": False, "eager_entry_lock": "off"}
"""The default options of a bench. No fops follow a reply, except on open files."""


@attrs.define(eq=False)
class MultiClientRoot(Translator):
    """A root that joins several clients of the same bricks in one graph."""

    children_allowed = (1, None)


@asynccontextmanager
async def clients(count: int = 2, copies: int = 2, **options: Any) -> AsyncIterator[list[Bench]]:
    """Yield one bench per client. The clients share the memory bricks, and each has its own links."""
    options = NO_BACKGROUND | options
    bricks = [Memory(f"m{number}") for number in range(copies)]
    links = [[FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)] for _ in range(count)]
    afrs = [blame_mirror("mirror", each, **options) for each in links]
    async with Graph(MultiClientRoot("clients", afrs)) as graph:
        yield [
            Bench(graph, afr, each, bricks, Call(client=f"client-{number}", lk_owner=b"owner%03d" % number))
            for number, (afr, each) in enumerate(zip(afrs, links, strict=True))
        ]


@asynccontextmanager
async def mirror(
    count: int = 2, offline: Iterable[int] = (), seams: Seams | None = None, **options: Any
) -> AsyncIterator[Bench]:
    """Yield a bench with an afr over `count` memory bricks, each behind its own link."""
    options = NO_BACKGROUND | options
    bricks = [Memory(f"m{number}") for number in range(count)]
    links = [FaultyLink(f"b{number}", (brick,)) for number, brick in enumerate(bricks)]
    top = blame_mirror("mirror", links, **options)
    async with Graph(top, seams or Seams()) as graph:
        for number in offline:
            links[number].go_down()
        yield Bench(graph, top, links, bricks)


async def heal_and_check(bench: Bench) -> None:
    """Heal, and assert that the bricks are equal and have no pending counters."""
    report = await afr_of(bench).heal()

    assert report.clean, report
    assert bench.images_equal()
    assert not any(bench.pending_counters())


async def kill_heal_at(bench: Bench, fop: str) -> None:
    """Start a heal, and cancel it when it sends `fop` to the second replica."""
    gate = ReplyGate(bench.links[1], fop)
    async with anyio.create_task_group() as group:
        group.start_soon(afr_of(bench).heal)
        await gate.wait_for_reply()
        group.cancel_scope.cancel()
    gate.open()


def lock_count(bench: Bench) -> int:
    """Return the number of held and blocked locks on all bricks."""
    return sum(brick.locks.held + brick.locks.waiting for brick in bench.bricks)


async def create_open_file(bench: Bench, content: bytes = b"0123456789", flags: int = os.O_RDWR) -> Fd:
    """Create the file `f`, and open it."""
    await bench.write("f", content)
    return await bench.open("f", flags)


def afr_of(bench: Bench) -> Afr:
    assert isinstance(bench.top, Afr)
    return bench.top


@pytest.fixture(params=[False, True], ids=["step by step", "whole"])
def inline_contents(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> bool:
    """Whether `mknod` may carry the contents of a new file. GlusterFS bricks create it empty."""
    monkeypatch.setattr(FaultyLink, "inline_contents", request.param)
    return bool(request.param)
