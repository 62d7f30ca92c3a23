"""A change is not sent if the fcntl lock of its fd is lost while the change waits."""

import errno
import os
from contextlib import suppress

import anyio
import pytest

from tests.proofs.mutants.clients import mirror_clients
from tests.support.cluster.lock_clients import disconnect, errno_of, lock, open_on_both, reconnect
from tests.support.cluster.strict_healing import strict_volume
from volgraph.graph import FOPS, Call, Flock, LockCommand, NewAttributes
from volgraph.testing import LATE, OK, failing, run
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Shard

CHANGES = {
    "write": ("r+", lambda file: file.write(b"new")),
    "append": ("a", lambda file: file.write(b"new")),
    "truncate": ("r+", lambda file: file.truncate(1)),
}


async def lose_lock(s):
    """Replace a by c before the lock is reacquired there, and then let b reply."""
    s.links["c"].watch(lambda moment: LATE if moment.fop == "open" else OK)
    await anyio.sleep(0.1)
    s.links["c"].come_up()
    await anyio.sleep(0.1)
    s.links["a"].go_down()
    for name in "cb":
        await anyio.sleep(0.1)
        s.links[name].watch(None)
        s.links[name].catch_up()


async def earlier_change(s):
    with suppress(OSError):  # it may lose its quorum
        await s.vol.truncate("/f", 3)


@pytest.mark.parametrize(("strict", "waits_for"), [(True, "inodelk"), (True, "truncate"), (False, "truncate")])
@pytest.mark.parametrize(("mode", "change"), CHANGES.values(), ids=CHANGES)
def test_waiting_change_fails_without_effect(strict, waits_for, mode, change):
    async def main():
        async with strict_volume(strict_writes=strict) as s, anyio.create_task_group() as tasks:
            await s.vol.write_bytes("/f", b"old")
            await s.cut("c")
            file = await s.vol.open("/f", mode)
            await s.afr.lk(Call(lk_owner=b"owner"), file._fd, LockCommand.SET, Flock())
            s.links["b"].watch(lambda moment: LATE if moment.fop == waits_for else OK)
            if waits_for == "truncate":
                tasks.start_soon(earlier_change, s)
                await anyio.sleep(0.1)
            tasks.start_soon(lose_lock, s)
            with pytest.raises(OSError) as failure:
                await change(file)
            assert failure.value.errno == errno.EBADFD
            assert await s.vol.read_bytes("/f") == b"old"
            with pytest.raises(OSError):
                await file.close()
            await write_in_place(s.vol, "/f", b"later")

    run(main, seed=1)


async def lock_on_two_of_three(one, two):
    """Return an fd of each client. That of `one` has the lock, except on the last replica, which is online."""
    ours, theirs = await open_on_both(one, two)
    await disconnect(2, one)
    assert await lock(one, ours) == 0
    one.connections[2].refuses["lk"] = failing(errno.ENOLCK)
    await reconnect(2, one)
    return ours, theirs


@pytest.mark.parametrize("strict", [False, True])
@pytest.mark.parametrize(
    ("fop", "args"),
    [("writev", (b"1", 0, os.O_APPEND)), ("fsetattr", (NewAttributes(mode=0o600),)), ("fsetxattr", ({"user.x": b""},))],
)
@pytest.mark.parametrize("round_trips", range(4))
def test_change_is_not_sent_after_a_loss_in_any_round_trip(strict, fop, args, round_trips):
    async def main():
        async with mirror_clients(3, clients=2, strict_writes=strict) as (one, two):
            fd, _ = await lock_on_two_of_three(one, two)
            for connection in one.connections:
                connection.before = dict.fromkeys(FOPS.keys() - {"lk", fop}, 1)
            changing = one.afr.tasks.start(errno_of(getattr(one.afr, fop)(one.call, fd, *args)))
            await anyio.sleep(round_trips + 0.5)
            await disconnect(1, one)
            sent = []
            one.connections[2].watch(lambda moment: sent.append(moment.fop) or OK)
            assert await changing in (0, errno.EBADFD)
            await one.afr.rest()
            assert fop not in sent
            assert one.locks == 0

    run(main, seed=0)


@pytest.mark.parametrize("strict", [False, True])
def test_write_is_not_sent_if_its_lock_depends_on_a_silent_replica(strict):
    async def main():
        async with mirror_clients(3, clients=2, strict_writes=strict, laggard_timeout=1) as (one, two):
            ours, theirs = await lock_on_two_of_three(one, two)
            one.connections[0].lose_locks()
            one.connections[0].watch(lambda _: LATE)
            await disconnect(1, two)
            assert await lock(two, theirs) == 0
            await two.write(theirs, b"2222")
            await two.afr.fsync(two.call, theirs)
            assert await errno_of(one.afr.writev(one.call, ours, b"1111", 0)) == errno.ENOTCONN
            one.connections[0].go_down()
            assert one.on_disk(2, b"f") == b"2222"

    run(main, seed=0)


@pytest.mark.parametrize("strict", [False, True])
def test_shard_overwrites_no_block_through_an_fd_that_has_lost_its_lock(strict):
    async def main():
        async with strict_volume(above=lambda afr: Shard("s", [afr], shard_block_size=512), strict_writes=strict) as s:
            await s.vol.write_bytes("/f", bytes(1024))
            await s.cut("c")
            file = await s.vol.open("/f", "r+")
            await s.vol.graph.top.lk(Call(lk_owner=b"owner"), file._fd, LockCommand.SET, Flock())
            await lose_lock(s)
            assert await errno_of(file.pwrite(b"new", 512)) == errno.EBADFD
            assert await s.vol.read_bytes("/f") == bytes(1024)
            assert await errno_of(file.close()) == errno.EBADFD

    run(main, seed=1)
