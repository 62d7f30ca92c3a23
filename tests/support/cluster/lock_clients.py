"""Helpers for two clients of a mirror that lock the same file, in virtual time."""

import errno
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

import anyio
import pytest

from tests.proofs.mutants.clients import MirrorClient
from volgraph.graph import Fd, Flock, LockCommand, LockType, NewAttributes, ReplyFuture, host
from volgraph.testing.runtime.loop import BACKENDS, run

SET, WAIT, GET = LockCommand.SET, LockCommand.WAIT, LockCommand.GET
WHOLE_FILE = Flock(LockType.WRITE)
UNLOCK = Flock(LockType.UNLOCK)
SECONDS_MAX = 600


def in_virtual_time(scenario: Callable[..., Coroutine[Any, Any, None]]) -> Callable[..., None]:
    """Turn a coroutine function into a test that runs on the simulated loops of both backends."""

    @pytest.mark.parametrize("backend", BACKENDS)
    def test(backend: str) -> None:
        async def bounded() -> None:
            with anyio.fail_after(SECONDS_MAX):
                await scenario()

        run(bounded, 0, backend)

    test.__name__, test.__doc__ = scenario.__name__, scenario.__doc__
    return test


async def errno_of(reply: Awaitable[object]) -> int:
    """Return the errno of a fop, or 0 if it succeeds."""
    try:
        await reply
    except OSError as error:
        return error.errno or errno.EIO
    return 0


async def lock(client: MirrorClient, fd: Fd, flock: Flock = WHOLE_FILE, command: LockCommand = SET) -> int:
    return await errno_of(client.afr.lk(client.call, fd, command, flock))


async def disconnect(child: int, *clients: MirrorClient) -> None:
    for client in clients:
        client.connections[child].go_down()
    await anyio.sleep(0.1)


async def reconnect(child: int, *clients: MirrorClient) -> None:
    for client in clients:
        client.connections[child].come_up()
    await anyio.sleep(0.1)


async def open_on_both(one: MirrorClient, two: MirrorClient) -> tuple[Fd, Fd]:
    """Create a file, and open it on both clients."""
    return await one.make(b"f", b"text"), await two.open(b"f")


def locks_held_by(client: MirrorClient, fd: Fd) -> list[int]:
    """Return the number of locks that this client holds on each brick."""
    return [sum(lock.owner == client.call.lk_owner for lock in b.locks.holders(fd.gfid)) for b in client.bricks]


async def is_lost(client: MirrorClient, fd: Fd) -> bool:
    """Return whether the fd fails with EBADFD. Assert that either all fops do or none does."""
    call, afr = client.call, client.afr
    fops: list[Callable[[], Awaitable[Any]]] = [
        lambda: afr.readv(call, fd, 1, 0),
        lambda: afr.writev(call, fd, b"T", 0),
        lambda: afr.ftruncate(call, fd, 4),
        lambda: afr.fsync(call, fd),
        lambda: afr.fsetattr(call, fd, NewAttributes(mode=0o644)),
        lambda: afr.fstat(call, fd),
        lambda: afr.lk(call, fd, GET, WHOLE_FILE),
        lambda: afr.lk(call.owned_by(b"another"), fd, SET, UNLOCK),
    ]
    errnos = {await errno_of(fop()) for fop in fops}
    assert errnos in ({0}, {host.EBADFD})
    return errnos == {host.EBADFD}


def start_blocking_lock(client: MirrorClient, fd: Fd, flock: Flock = WHOLE_FILE) -> ReplyFuture[int]:
    return client.afr.tasks.start(lock(client, fd, flock, WAIT))
