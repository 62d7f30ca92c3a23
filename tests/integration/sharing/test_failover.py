"""Calls of an attached client while owners start and exit at the worst moments."""

import errno
import functools

import anyio
import pytest

from volgraph.graph import ROOT_LOC, Call, ChildDown, ChildUp, Graph, Loc
from volgraph.sharing import client
from volgraph.sharing.client import FailoverClient, OwnerClient
from volgraph.testing import run
from volgraph.translators.protocol.client.connection import Calls


def on_the_virtual_clock(test):
    """Run an async test on both event loops, in simulated time."""

    @pytest.mark.parametrize("backend", ["asyncio", "trio"])
    def simulated(backend: str, monkeypatch: pytest.MonkeyPatch) -> None:
        run(functools.partial(test, monkeypatch), 1, backend)

    return simulated


class WithDisks:
    def has_available_brick(self) -> bool:
        return True


def attached() -> FailoverClient:
    """Return a client without bricks, which never finds an owner by itself."""
    return FailoverClient("mirror", [OwnerClient("owner", remote_host="pid-0", remote_subvolume="mirror")])


@on_the_virtual_clock
async def test_client_waits_again_when_new_owner_exits_immediately(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.1)
    node = attached()
    async with Graph(node):
        node.notify(ChildDown(node.client))
        node.notify(ChildUp(node.client))
        node.notify(ChildDown(node.client))  # in the same turn of the event loop
        assert not node._back.settled  # otherwise the call below would spin without yielding
        with pytest.raises(OSError, match="open the volume again") as caught, anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert caught.value.errno == errno.ENOTCONN


@on_the_virtual_clock
async def test_client_keeps_waiting_while_successor_is_starting(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine `volgraph keep` needs many seconds to load."""
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.1)
    monkeypatch.setattr(client, "LOOK_SECONDS", 0.05)
    node, polls = attached(), [False, *[True] * 9]

    class Starting(WithDisks):
        def start(self) -> bool:
            return bool(polls) and polls.pop(0)

    node._successor = Starting()
    async with Graph(node):
        node.notify(ChildDown(node.client))
        with pytest.raises(OSError, match="open the volume again"), anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert polls == []


@on_the_virtual_clock
async def test_failing_successor_is_started_limited_number_of_times(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "OWNER_SECONDS", 1.0)
    monkeypatch.setattr(client, "LOOK_SECONDS", 0.01)
    node, started = attached(), list[bool]()

    class Failing(WithDisks):
        """Every second poll finds the process that the previous one started."""

        def start(self) -> bool:
            started.append(len(started) % 2 == 1)
            return started[-1]

    node._successor = Failing()
    async with Graph(node):
        with pytest.raises(OSError, match="open the volume again"), anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert started.count(False) == client.STARTS_MAX


@on_the_virtual_clock
async def test_error_reply_is_not_retried_after_owner_exits(monkeypatch: pytest.MonkeyPatch) -> None:
    node = attached()
    calls = Calls(node.client, lambda: 0.0, 0, 0)
    requests = list[Loc]()

    async def unlink(call: Call, loc: Loc, flags: int) -> None:
        assert not requests
        requests.append(loc)
        calls.ended.resolve("the owner has ended")
        raise FileNotFoundError(errno.ENOENT, "no such file")

    async with Graph(node):
        monkeypatch.setattr(OwnerClient, "connection", calls)
        monkeypatch.setitem(node.client.__dict__, "unlink", unlink)
        with pytest.raises(FileNotFoundError):
            await node.unlink(Call(), ROOT_LOC)


@on_the_virtual_clock
async def test_closing_volume_fails_call_waiting_for_owner(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a process would take half a minute to exit after Ctrl-C."""
    node = attached()
    monkeypatch.setattr(client, "OWNER_SECONDS", 100.0)
    with anyio.fail_after(10):
        async with Graph(node) as graph:
            node.notify(ChildUp(node.client))
            node.notify(ChildDown(node.client))
            future = graph.tasks.start(node.lookup(Call(), ROOT_LOC))
            await anyio.wait_all_tasks_blocked()
    with pytest.raises(OSError, match="closed while it waited"):
        future.result()


@on_the_virtual_clock
async def test_disk_returning_as_volume_goes_down_starts_successor(monkeypatch: pytest.MonkeyPatch) -> None:
    node, starts_with_a_disk = attached(), []

    class Successor:
        def has_available_brick(self) -> bool:
            return "open the volume again" in node.down_reason

        def start(self) -> bool:
            starts_with_a_disk.append(self.has_available_brick())
            return False

    node._successor = Successor()
    async with Graph(node):
        node.notify(ChildDown(node.client))
        await anyio.sleep(client.OWNER_SECONDS_MAX + 10 * client.DISK_SECONDS)
    assert any(starts_with_a_disk)
