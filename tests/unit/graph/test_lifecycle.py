"""A graph starts children first, stops in reverse order, and tracks which nodes are up."""

import asyncio
import contextlib
import errno
import inspect
from pathlib import Path

import anyio
import anyio.lowlevel
import attrs
import pytest

from tests.support.leaf import Leaf, Pair
from tests.support.waiting import HANG_SECONDS
from volgraph.graph import ROOT_LOC, Call, ChildDown, ChildUp, Event, Graph, State, Translator
from volgraph.graph.graph import DEPTH_MAX
from volgraph.graph.runtime.tasks import DRAIN_SECONDS
from volgraph.translators.storage.posix import Posix

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]


@attrs.define(eq=False)
class Pass(Translator):
    """Overrides no fop."""


async def test_children_start_first_and_stop_last() -> None:
    log: list[str] = []
    top = Pair("top", (Leaf("a", log=log), Pass("p", (Leaf("b", log=log),))))
    async with Graph(top) as graph:
        assert [node.name for node in graph.nodes] == ["a", "b", "p", "top"]
    assert log == ["start a", "start b", "stop b", "stop a"]


async def test_failed_start_stops_what_was_started() -> None:
    log: list[str] = []
    top = Pair("top", (Leaf("a", log=log), Leaf("b", log=log, startup="fail")))
    with pytest.raises(OSError):
        async with Graph(top):
            pass
    assert log == ["start a", "start b", "stop b", "stop a"]


@attrs.define(eq=False)
class EventRecorder(Translator):
    """Records the events that its parents send down."""

    events: list[str] = attrs.field(factory=list)

    def notify(self, event: Event) -> None:
        if not event.rises:
            self.events.append(type(event).__name__)
        super().notify(event)


async def test_parent_down_is_sent_only_after_parent_up() -> None:
    """A node that never got ParentUp may not have created what it would tear down."""
    begun = EventRecorder("top", (Leaf("a"),))
    async with Graph(begun):
        assert begun.events == ["ParentUp"]
    assert begun.events == ["ParentUp", "ParentDown"]
    failed = EventRecorder("top", (Leaf("a", startup="fail"),))
    with pytest.raises(OSError):
        async with Graph(failed):
            pass
    assert failed.events == []


async def test_shared_child_is_one_node_with_two_parents() -> None:
    log: list[str] = []
    shared = Leaf("a", log=log)
    top = Pair("top", (Pass("p", (shared,)), Pass("q", (shared,))))
    async with Graph(top) as graph:
        assert [node.name for node in graph.nodes] == ["a", "p", "q", "top"]
        assert [parent.name for parent in shared.parents] == ["p", "q"]
        assert {node.state for node in graph.nodes} == {State.UP}
    assert log == ["start a", "stop a"]


async def test_child_state_propagates_through_pass_through_nodes() -> None:
    leaf = Leaf("a", startup="down")
    async with Graph(Pass("p", (leaf,))) as graph:
        await graph.heard_from_top(1)
        assert (graph.top.state, graph.top.down_reason) == (State.DOWN, "says so")
        leaf.rise(ChildUp(leaf))
        assert await graph.up(1)
        leaf.rise(ChildDown(leaf))
        assert not await graph.up(0)


async def test_wait_for_silent_child_times_out() -> None:
    async with Graph(Leaf("a", startup="nothing")) as graph:
        with anyio.fail_after(HANG_SECONDS):
            await graph.heard_from_top(0.01)
        assert graph.top.state is State.UNKNOWN


async def test_inherited_fop_is_bound_directly_to_child() -> None:
    leaf = Leaf("a", size=9)
    top = Pass("p", (Pass("q", (leaf,)),))
    async with Graph(top):
        assert top.stat == leaf.stat
        assert (await top.stat(Call(), ROOT_LOC)).iatt.size == 9


async def test_relay_sees_every_fop_that_class_does_not_override() -> None:
    seen: list[str] = []

    @attrs.define(eq=False)
    class FopRecorder(Translator):
        def relay(self, fop, *args, **kwargs):  # type: ignore[no-untyped-def]
            seen.append(fop.__name__)
            return super().relay(fop, *args, **kwargs)

    async with Graph(FopRecorder("d", (Leaf("a"),))) as graph:
        await graph.top.stat(Call(), ROOT_LOC)

    assert seen == ["stat"]


async def test_unimplemented_fop_fails_with_eopnotsupp() -> None:
    top = Pair("top", (Leaf("a"), Leaf("b")))
    async with Graph(top):
        for node in (top, *top.children):
            with pytest.raises(OSError) as caught:
                await node.lookup(Call(), ROOT_LOC)
            assert caught.value.errno == errno.EOPNOTSUPP


async def test_relink_inserts_and_removes_node() -> None:
    leaf, seen = Leaf("a", size=3), []

    @attrs.define(eq=False)
    class StatRecorder(Translator):
        async def stat(self, call, loc):  # type: ignore[no-untyped-def]
            seen.append(self.name)
            return await self.child.stat(call, loc)

    top = Pass("p", (leaf,))
    async with Graph(top) as graph:
        top.children = (StatRecorder("s", (leaf,)),)
        graph.relink()
        await top.stat(Call(), ROOT_LOC)
        top.children = (leaf,)
        graph.relink()
        await top.stat(Call(), ROOT_LOC)

        assert seen == ["s"]
        assert [node.name for node in graph.nodes] == ["a", "p"]


async def test_translator_cannot_join_second_graph() -> None:
    leaf = Leaf("a")
    Graph(leaf)
    with pytest.raises(OSError) as caught:
        Graph(leaf)
    assert caught.value.errno == errno.EBUSY


async def test_too_deep_graph_fails_with_eloop() -> None:
    node: Translator = Leaf("leaf")
    for number in range(DEPTH_MAX):
        node = Pass(f"p{number}", (node,))
    with pytest.raises(OSError) as caught:
        async with Graph(node):
            pass
    assert caught.value.errno == errno.ELOOP


async def test_too_deep_graph_does_not_lock_its_brick(tmp_path: Path) -> None:
    """It would keep the lock: a graph that was never entered is never left."""
    node: Translator = Posix("brick", directory=str(tmp_path))
    for number in range(DEPTH_MAX):
        node = Pass(f"p{number}", (node,))
    with pytest.raises(OSError) as caught:
        Graph(node).claim()
    assert caught.value.errno == errno.ELOOP
    async with Graph(Posix("brick", directory=str(tmp_path))):
        pass


async def test_graph_with_exponentially_many_paths_is_refused() -> None:
    left, right = Leaf("left"), Leaf("right")
    nodes: tuple[Translator, ...] = (left, right)
    for number in range(40):
        nodes = (Pair(f"a{number}", nodes), Pair(f"b{number}", nodes))
    with pytest.raises(OSError, match="paths from its top to leaves") as caught:
        async with Graph(Pair("top", nodes)):
            pass
    assert caught.value.errno == errno.ELOOP
    assert State.UP not in (left.state, right.state)


async def test_close_awaits_tasks_and_cancels_daemons() -> None:
    done: list[str] = []

    async def work() -> None:
        await anyio.sleep(0.01)
        done.append("work")

    async def loop() -> None:
        await anyio.sleep_forever()

    async with Graph(Leaf("a")) as graph:
        graph.tasks.start(work())
        graph.tasks.start_daemon(loop())
    assert done == ["work"]


def test_only_parent_events_and_subscriptions_travel_down() -> None:
    down = {kind.__name__ for kind in Event.__subclasses__() if not kind.rises}
    assert down == {"ParentUp", "ParentDown", "ChangesWanted"}


async def test_nodes_are_found_by_class_and_by_name() -> None:
    top = Pair("top", (Pass("p", (Leaf("a"),)), Leaf("b")))
    async with Graph(top) as graph:
        assert [node.name for node in graph.find(Leaf)] == ["a", "b"]
        assert graph.node("p") is top.children[0]
        with pytest.raises(KeyError):
            graph.node("nobody")


async def test_tasks_finish_despite_cancellation_around_graph() -> None:
    done: list[str] = []

    async def work() -> None:
        for _ in range(5):
            await anyio.lowlevel.checkpoint()
        done.append("work")

    with anyio.CancelScope() as scope:
        async with Graph(Leaf("a")) as graph:
            graph.tasks.start(work())
            scope.cancel()
            await anyio.sleep_forever()
    assert done == ["work"]


@pytest.fixture
def drain_timeouts(monkeypatch: pytest.MonkeyPatch) -> list[anyio.CancelScope]:
    """Collect the cancel scopes that limit how long a closing graph waits for its tasks."""
    scopes, move_on_after = [], anyio.move_on_after

    def record(seconds, shield=False):
        scope = move_on_after(seconds, shield)
        if seconds == DRAIN_SECONDS:
            scopes.append(scope)
        return scope

    monkeypatch.setattr(anyio, "move_on_after", record)
    return scopes


async def test_cancelled_graph_does_not_wait_for_unstarted_daemon(drain_timeouts) -> None:
    async def loop() -> None:
        await anyio.sleep_forever()

    early, late = loop(), loop()
    with anyio.CancelScope() as scope:
        async with Graph(Leaf("a")) as graph:
            scope.cancel()
            graph.tasks.start_daemon(early)
            try:
                await anyio.lowlevel.checkpoint()
            finally:
                graph.tasks.start_daemon(late)

    assert inspect.getcoroutinestate(early) == inspect.getcoroutinestate(late) == inspect.CORO_CLOSED
    assert [scope.cancel_called for scope in drain_timeouts] == [False]


@pytest.mark.parametrize("anyio_backend", ["asyncio"])
async def test_task_cancelled_before_start_fails_with_enotconn() -> None:
    async def work() -> None:
        raise AssertionError("never begun")

    async with Graph(Leaf("leaf")) as graph:
        before = asyncio.all_tasks()
        future = graph.tasks.start(work())
        for task in asyncio.all_tasks() - before:
            task.cancel()
        with anyio.fail_after(HANG_SECONDS), pytest.raises(OSError) as raised:
            await future
        assert raised.value.errno == errno.ENOTCONN
        with anyio.fail_after(HANG_SECONDS):
            await graph.tasks.finish()


@pytest.mark.parametrize("turns", range(4))
def test_loop_shutdown_does_not_wait_for_unstarted_daemon(turns: int, drain_timeouts) -> None:
    """`asyncio.run` cancels all tasks together, `turns` loop iterations after the daemon was started."""

    async def loop() -> None:
        await anyio.sleep_forever()

    async def hold() -> None:
        async with Graph(Leaf("a")) as graph:
            for _ in range(5):
                await asyncio.sleep(0)  # the task that starts daemons waits now
            graph.tasks.start_daemon(loop())
            for _ in range(turns):
                await asyncio.sleep(0)
            asyncio.get_running_loop().stop()
            await anyio.sleep_forever()

    with pytest.raises(RuntimeError, match="stopped before"):
        asyncio.run(hold())
    assert [scope.cancel_called for scope in drain_timeouts] == [False]


def test_failed_task_group_does_not_cancel_graph_shutdown() -> None:
    async def fail() -> None:
        raise FileNotFoundError

    async def main() -> str:
        async with Graph(Leaf("a")):
            with contextlib.suppress(ExceptionGroup):
                async with asyncio.TaskGroup() as group:
                    group.create_task(fail())
        return "done"

    assert asyncio.run(main()) == "done"


def test_cancellation_during_graph_shutdown_is_propagated() -> None:
    async def main() -> None:
        task = asyncio.current_task()
        assert task is not None
        async with Graph(Leaf("a")) as graph:
            graph.tasks.start(anyio.sleep(0.01))
            asyncio.get_running_loop().call_soon(task.cancel)

    with pytest.raises(asyncio.CancelledError):
        asyncio.run(main())
