"""After a lost request or reply, a replica may or may not have the write. Neither is an out-of-band edit."""

import os

import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from volgraph.graph import Call, Fd, Loc, NewAttributes
from volgraph.graph.xdata import OUT_OF_BAND
from volgraph.testing import REPLY_LOST, REQUEST_LOST, Fate
from volgraph.testing.runtime.loop import BACKENDS, run


async def append(one: MirrorClient, fd: Fd) -> None:
    await one.write(fd, b"appended", 10)


async def truncate(one: MirrorClient, fd: Fd) -> None:
    await one.afr.ftruncate(one.call, fd, 4)


async def setattr_size(one: MirrorClient, fd: Fd) -> None:
    await one.afr.setattr(one.call, Loc(fd.gfid), NewAttributes(size=4, mode=0o600))


@pytest.mark.parametrize("backend", BACKENDS)
@pytest.mark.parametrize("fate", [REPLY_LOST, REQUEST_LOST], ids=str)
@pytest.mark.parametrize(
    ("change", "edited"),
    [(append, False), (append, True), (truncate, False), (truncate, True), (setattr_size, False)],
)
def test_lost_write_creates_conflict_copy_only_after_real_edit(
    backend: str, fate: Fate, change: object, edited: bool
) -> None:
    async def scenario() -> None:
        async with mirror_clients(2) as (one,):
            fd = await one.make(b"f", b"0123456789")
            one.connections[1].refuses = dict.fromkeys(("writev", "ftruncate", "truncate"), fate)
            await change(one, fd)  # type: ignore[operator]
            one.connections[1].refuses = {}
            await one.afr.rest()
            if edited:
                await one.bricks[1].writev(Call(client=OUT_OF_BAND), Fd(fd.gfid, os.O_RDWR), b"by hand, and longer", 0)
            await one.write_and_flush(fd, b"more")
            await one.afr.rest()
            one.connections[1].go_down()
            one.connections[1].come_up()
            assert (await one.afr.heal()).clean
            assert one.alike
            conflict_copies = [name for name in one.bricks[0].store.image() if name.startswith("/f.conflict-b1")]
            assert len(conflict_copies) == edited

    run(scenario, 0, backend)
