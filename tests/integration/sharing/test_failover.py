"""Calls of an attached program, with owners that come and go at the worst moment."""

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
    """It has no bricks, and so never finds an owner by itself."""
    return FailoverClient("mirror", [OwnerClient("owner", remote_host="pid-0", remote_subvolume="mirror")])


@on_the_virtual_clock
async def test_an_owner_that_ends_as_soon_as_it_has_come_is_waited_for_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.1)
    node = attached()
    async with Graph(node):
        node.notify(ChildDown(node.client))
        node.notify(ChildUp(node.client))
        node.notify(ChildDown(node.client))  # in the same turn of the event loop
        assert not node._back.settled  # else the call below would never let the loop go on
        with pytest.raises(OSError, match="open the volume again") as caught, anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert caught.value.errno == errno.ENOTCONN


@on_the_virtual_clock
async def test_an_owner_that_is_about_to_come_is_waited_for(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine `volgraph keep` needs many seconds to load."""
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.1)
    monkeypatch.setattr(client, "LOOK_SECONDS", 0.05)
    node, looks = attached(), [False, *[True] * 9]

    class Starting(WithDisks):
        def start(self) -> bool:
            return bool(looks) and looks.pop(0)

    node._successor = Starting()
    async with Graph(node):
        node.notify(ChildDown(node.client))
        with pytest.raises(OSError, match="open the volume again"), anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert looks == []


@on_the_virtual_clock
async def test_a_next_owner_that_cannot_start_is_not_tried_for_ever(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "OWNER_SECONDS", 1.0)
    monkeypatch.setattr(client, "LOOK_SECONDS", 0.01)
    node, started = attached(), list[bool]()

    class Failing(WithDisks):
        """Each second look finds the process that the last one has started."""

        def start(self) -> bool:
            started.append(len(started) % 2 == 1)
            return started[-1]

    node._successor = Failing()
    async with Graph(node):
        with pytest.raises(OSError, match="open the volume again"), anyio.fail_after(20):
            await node.lookup(Call(), ROOT_LOC)
    assert started.count(False) == client.STARTS_MAX


@on_the_virtual_clock
async def test_an_answer_counts_though_the_owner_has_ended_since(monkeypatch: pytest.MonkeyPatch) -> None:
    """Asked again, the next owner would say the same of a file that was never there; the call would take it for its own
    work, and report that it has removed the file."""
    node = attached()
    calls = Calls(node.client, lambda: 0.0, 0, 0)
    asked = list[Loc]()

    async def unlink(call: Call, loc: Loc, flags: int) -> None:
        assert not asked
        asked.append(loc)
        calls.ended.resolve("the owner has ended")
        raise FileNotFoundError(errno.ENOENT, "no such file")

    async with Graph(node):
        monkeypatch.setattr(OwnerClient, "connection", calls)
        monkeypatch.setitem(node.client.__dict__, "unlink", unlink)
        with pytest.raises(FileNotFoundError):
            await node.unlink(Call(), ROOT_LOC)


@on_the_virtual_clock
async def test_a_call_that_waits_for_an_owner_ends_with_the_volume(monkeypatch: pytest.MonkeyPatch) -> None:
    """Else a program that gets Ctrl-C meanwhile waits for it, half a minute long."""
    node = attached()
    monkeypatch.setattr(client, "OWNER_SECONDS", 100.0)
    with anyio.fail_after(10):
        async with Graph(node) as graph:
            node.notify(ChildUp(node.client))
            node.notify(ChildDown(node.client))
            coming = graph.tasks.start(node.lookup(Call(), ROOT_LOC))
            await anyio.wait_all_tasks_blocked()
    with pytest.raises(OSError, match="closed while it waited"):
        coming.result()


@on_the_virtual_clock
async def test_a_disk_that_returns_just_as_the_volume_goes_down_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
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
