"""A mirror's server is replaced or reconfigured while clients run."""

import errno
from collections.abc import AsyncIterator, Callable
from contextlib import AbstractAsyncContextManager, AsyncExitStack, asynccontextmanager
from typing import Any

import anyio
import pytest
from anyio.abc import TaskGroup, TaskStatus

import volgraph
from tests.support.rules import blame_mirror
from volgraph import Volume
from volgraph.daemon.daemon import log_state_changes
from volgraph.graph import Graph, State
from volgraph.graph.status.diagnosis import diagnose
from volgraph.graph.status.problems import Impact
from volgraph.testing.in_place import write_in_place
from volgraph.text import SpecWords
from volgraph.translators import Client, Memory, Server
from volgraph.translators.cluster.afr.mirror.membership import clients

pytestmark = [pytest.mark.anyio, pytest.mark.both_loops]


class Served:
    """A brick behind a server, which runs in a task of its own."""

    def __init__(self, tasks: TaskGroup) -> None:
        self.tasks, self.port = tasks, 0

    async def start(self, **options: Any) -> None:
        """Start the server with an empty brick."""
        self.brick, self.ends, self.has_ended = Memory("brick"), anyio.Event(), anyio.Event()
        options = options or {"auth": {"brick": "*"}}
        server = Server("server", [self.brick], bind_address="127.0.0.1", listen_port=self.port, **options)
        await self.tasks.start(self._run, server)
        self.port = server.port

    async def _run(self, server: Server, task_status: TaskStatus[None]) -> None:
        async with Graph(server):
            task_status.started()
            await self.ends.wait()
        self.has_ended.set()

    async def stop(self) -> None:
        self.ends.set()
        await self.has_ended.wait()


@asynccontextmanager
async def servers(count: int) -> AsyncIterator[list[Served]]:
    async with anyio.create_task_group() as tasks, AsyncExitStack() as ends:
        found = [Served(tasks) for _ in range(count)]
        for each in found:
            await each.start()
            ends.push_async_callback(each.stop)
        yield found


def open_mirror(*served: Served) -> AbstractAsyncContextManager[Volume]:
    how = {"remote_host": "127.0.0.1", "remote_subvolume": "brick", "reconnect_interval": 0.05}
    replicas = [Client(name, remote_port=each.port, **how) for name, each in zip("ab", served, strict=True)]
    return volgraph.open(blame_mirror("mirror", replicas))


async def until(holds: Callable[[], object]) -> None:
    with anyio.fail_after(30):
        while not holds():  # noqa: ASYNC110 (several clients, and no event for all of them)
            await anyio.sleep(0.01)


@pytest.mark.slow
async def test_replacement_is_refused_while_client_uses_old_server(monkeypatch: pytest.MonkeyPatch) -> None:
    """That client's changes would not be journaled as missed by the new server, which would serve stale files."""
    async with servers(3) as (a, old, new), open_mirror(a, old) as overlooked:
        await overlooked.write_bytes("/f", b"one")
        async with open_mirror(a, new) as admin, open_mirror(a, new):
            with monkeypatch.context() as patch, pytest.raises(OSError, match="still use the old disk of b") as caught:
                patch.setattr(clients, "RETRY_SECONDS", 0.01)
                await admin.heal(accept="b")
            assert caught.value.errno == errno.EBUSY
            await write_in_place(overlooked, "/f", b"two")

            await old.stop()
            await admin.heal(accept="b")
            await until(lambda: new.brick.image() == a.brick.image())


@pytest.mark.slow
async def test_open_file_uses_replaced_server_after_heal() -> None:
    async with servers(2) as (a, b), open_mirror(a, b) as vol, vol.open("/log", "ab") as log:
        afr = vol.graph.top
        await log.write(b"1")
        await a.stop()
        await a.start()
        await until(lambda: any(problem.impact is Impact.QUARANTINED for problem in diagnose(afr)))
        await vol.heal(accept="a")

        await log.write(b"2")
        await log.flush()
        assert a.brick.image()["/log"].content == b"12"
        await b.stop()
        await until(lambda: afr.children[1].state is State.DOWN)
        await log.write(b"3")
        assert await vol.read_bytes("/log") == b"123"


async def test_client_logs_refusal_by_restarted_server(caplog: pytest.LogCaptureFixture) -> None:
    async with servers(2) as both, open_mirror(*both) as vol:
        vol.graph.tasks.start_daemon(log_state_changes(vol.graph, SpecWords("m.vol")))
        for each in both:
            await each.stop()
        await until(lambda: "mirror is down" in caplog.text)
        await both[0].start(auth={"brick": "192.0.2.1"})
        await until(lambda: "set username and password of a" in caplog.text)
