"""A change is not sent if the fcntl lock of its fd is lost while the change waits."""

import errno
from contextlib import suppress

import anyio
import pytest

from tests.support.cluster.strict_healing import strict_volume
from volgraph.graph import Call, Flock, LockCommand
from volgraph.testing import LATE, OK, run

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
            await s.vol.write_bytes("/f", b"later")

    run(main, seed=1)
