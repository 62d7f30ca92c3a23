"""Fan-out starts a fop on all children before it waits for any, and collects one outcome from each."""

import contextlib
import errno
import types

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.leaf import Leaf, Pair, attributes
from volgraph.graph import (
    ROOT_LOC,
    Answers,
    Attributes,
    Call,
    Fd,
    Graph,
    Loc,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
    fan_out,
    wind,
)

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]


@attrs.define(eq=False)
class AsyncStat(Translator):
    """A plugin's fop: a coroutine that waits for the leaf's `later`."""

    begun: bool = False

    async def stat(self, call: Call, loc: Loc) -> Attributes:
        self.begun = True
        return await self.child.fstat(call, Fd())


@attrs.define(eq=False)
class RaisingStat(Translator):
    error: BaseException = attrs.field(factory=lambda: fail(errno.EIO, "refused"))

    def stat(self, call: Call, loc: Loc) -> ReadyReply[Attributes]:
        raise self.error


async def test_outcomes_are_in_child_order() -> None:
    top = Pair("top", (Leaf("a", size=1), Leaf("b", size=2)))
    async with Graph(top):
        outcomes = await fan_out(top.children, Translator.stat, Call(), ROOT_LOC)

        assert [outcome.reply.iatt.size for outcome in outcomes] == [1, 2]


async def test_oserror_of_one_child_becomes_its_outcome() -> None:
    top = Pair("top", (RaisingStat("r", (Leaf("a"),)), Leaf("b", size=2)))
    async with Graph(top):
        refused, answered = await fan_out(top.children, Translator.stat, Call(), ROOT_LOC)

        assert (refused.ok, refused.errno) == (False, errno.EIO)
        assert answered.reply.iatt.size == 2
        with pytest.raises(OSError):
            _ = refused.reply


async def test_unexpected_exception_is_raised_after_all_children_reply() -> None:
    later = Leaf("a")
    broken = AsyncStat("broken", (RaisingStat("r", (Leaf("b"),), error=ZeroDivisionError()),))
    top = Pair("top", (broken, AsyncStat("s", (later,))))
    broken.child.__dict__["fstat"] = lambda call, fd: broken.child.stat(call, ROOT_LOC)
    async with Graph(top):
        broken.child.__dict__["fstat"] = lambda call, fd: broken.child.stat(call, ROOT_LOC)
        replies = wind(top.children, Translator.stat, Call(), ROOT_LOC)
        later.later.resolve(attributes(1))
        with pytest.raises(ZeroDivisionError):
            await replies.all()

        assert replies.outcomes[1].ok


async def test_synchronous_exception_does_not_skip_other_children() -> None:
    top = Pair("top", (RaisingStat("r", (Leaf("a"),), error=ZeroDivisionError()), Leaf("b", size=2)))
    async with Graph(top):
        replies = wind(top.children, Translator.stat, Call(), ROOT_LOC)
        with pytest.raises(ZeroDivisionError):
            await replies.all()

        broken, answered = replies.outcomes
        assert (broken.errno, answered.reply.iatt.size) == (errno.EIO, 2)


async def test_every_child_is_started_before_any_is_waited_for() -> None:
    first, second = Leaf("a"), Leaf("b")
    top = Pair("top", (AsyncStat("s", (first,)), AsyncStat("t", (second,))))
    async with Graph(top), anyio.create_task_group() as group:

        async def ask() -> None:
            await fan_out(top.children, Translator.stat, Call(), ROOT_LOC)

        group.start_soon(ask)
        while not (top.children[0].begun and top.children[1].begun):  # type: ignore[attr-defined]
            await anyio.lowlevel.checkpoint()
        second.later.resolve(attributes(2))
        first.later.resolve(attributes(1))


async def test_cancelled_wait_leaves_fops_running_and_can_resume() -> None:
    leaf = Leaf("a")
    top = Pair("top", (AsyncStat("s", (leaf,)), Leaf("b")))
    async with Graph(top):
        replies: Answers[Attributes] = wind(top.children, Translator.stat, Call(), ROOT_LOC)
        with anyio.move_on_after(0) as scope:
            await replies.all()
        assert scope.cancelled_caught
        leaf.later.resolve(attributes(7))

        assert [outcome.reply.iatt.size for outcome in await replies.all()] == [7, 0]


async def test_reply_future_wakes_all_waiters_with_first_value() -> None:
    leaf = Leaf("a")
    got: list[int] = []
    async with Graph(leaf), anyio.create_task_group() as group:

        async def ask() -> None:
            got.append((await leaf.fstat(Call(), Fd())).iatt.size)

        group.start_soon(ask)
        group.start_soon(ask)
        await anyio.lowlevel.checkpoint()
        leaf.later.resolve(attributes(3))
        leaf.later.resolve(attributes(4))

    assert got == [3, 3]


@attrs.define(eq=False)
class HeldStat(Translator):
    """Replies to stat when the test settles `answer`."""

    answer: ReplyFuture[Attributes] = attrs.field(factory=ReplyFuture)

    def stat(self, call: Call, loc: Loc) -> ReplyFuture[Attributes]:
        return self.answer


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 2, 0)])
async def test_task_that_waits_for_several_children_wakes_once(order: tuple[int, ...]) -> None:
    children = [HeldStat(f"late{number}", (Leaf(f"leaf{number}"),)) for number in range(3)]
    waits = []

    @types.coroutine
    def counted(work):
        with contextlib.suppress(StopIteration):
            sent = None
            while True:
                waits.append(work.send(sent))
                sent = yield waits[-1]

    async def wait() -> None:
        await counted(replies.all())

    async with Graph(Pair("top", children)), anyio.create_task_group() as group:
        replies = wind(children, Translator.stat, Call(), ROOT_LOC)
        group.start_soon(wait)
        for number in order:
            await anyio.wait_all_tasks_blocked()
            children[number].answer.reject(fail(number + 1))
    assert ([outcome.errno for outcome in replies.outcomes], len(waits)) == ([1, 2, 3], 1)
