"""How many rounds over the network a change of a served mirror takes: the messages that its caller waits for."""

import os

import pytest

from tests.support.protocol.round_trips import CALL, far_mirror, rounds
from volgraph.graph import NULL_GFID, ROOT_GFID, Fd, Gfid, Loc
from volgraph.testing.runtime.loop import run
from volgraph.translators import Afr
from volgraph.translators.protocol.wire import handshake


async def every_change(mirror: Afr) -> dict[str, float]:
    gfid, fd = Gfid(bytes([7] * 16)), Fd(flags=os.O_RDWR)
    at, moved = Loc(gfid, ROOT_GFID, b"f"), Loc(gfid, ROOT_GFID, b"g")
    making = CALL.with_xdata({"gfid-req": gfid})
    found = {"create": await rounds(mirror.create(making, at, os.O_RDWR | os.O_EXCL, 0o644, 0, fd))}
    fd.gfid = gfid
    found["write"] = await rounds(mirror.writev(CALL, fd, b"data", 0))
    found["write again"] = await rounds(mirror.writev(CALL, fd, b"data", 4))
    found["flush"] = await rounds(mirror.flush(CALL, fd))
    mirror.release(fd)
    found["rename"] = await rounds(mirror.rename(CALL, at, Loc(parent=ROOT_GFID, name=b"g")))
    found["unlink"] = await rounds(mirror.unlink(CALL, moved))
    return found


ONE_NAME_AFTER_THE_OTHER = {
    "create": 2,  # lock and pre-op; create, and behind it lock and pre-op of the file
    "write": 1,
    "write again": 1,
    "flush": 1,  # post-op, unlock and flush
    "rename": 2,  # lock and pre-op; rename
    "unlink": 2,  # lock and pre-op; unlink
}
IN_A_DIRECTORY_THAT_STAYS_LOCKED = ONE_NAME_AFTER_THE_OTHER | {
    "rename": 1,
    "unlink": 1,
}


@pytest.mark.parametrize(
    ("eager", "expected"), [("off", ONE_NAME_AFTER_THE_OTHER), ("auto", IN_A_DIRECTORY_THAT_STAYS_LOCKED)]
)
def test_lock_and_mark_leave_together_and_are_given_back_without_a_wait(eager: str, expected: object) -> None:
    async def main() -> dict[str, float]:
        async with far_mirror(eager_entry_lock=eager, post_op_delay=60) as (mirror, bricks):
            found = await every_change(mirror)
            await mirror.rest()
            assert [brick.store.marks() for brick in bricks] == [{}, {}]
            assert [brick.locks.held for brick in bricks] == [0, 0]
            return found

    assert run(main, 1).value == expected


def test_a_server_that_takes_no_chain_gets_one_call_after_the_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """As a brick of GlusterFS does."""
    told = handshake.Limits.as_options
    monkeypatch.setattr(
        handshake.Limits,
        "as_options",
        lambda limits: {key: value for key, value in told(limits).items() if key != handshake.CHAIN_KEY},
    )

    async def main() -> dict[str, float]:
        async with far_mirror() as (mirror, bricks):
            found = await every_change(mirror)
            assert [brick.store.marks() for brick in bricks] == [
                {},
                {},
            ]  # nothing is on its way: the caller may now compute
            return found

    assert run(main, 1).value == {"create": 5, "write": 3, "write again": 1, "flush": 2, "rename": 7, "unlink": 5}


@pytest.mark.parametrize("named", [True, False])
def test_the_versions_of_what_a_rename_replaces_are_spared(named: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also if the caller does not say what it has seen there, as clients of a server do."""
    spared: list[Gfid] = []

    async def spare(_: Afr, gfid: Gfid) -> None:
        spared.append(gfid)

    monkeypatch.setattr(Afr, "_protect_versions", spare)
    one, other = (Gfid(bytes([number] * 16)) for number in (7, 8))

    async def main() -> None:
        async with far_mirror() as (mirror, _):
            for gfid, name in ((one, b"f"), (other, b"g")):
                making = CALL.with_xdata({"gfid-req": gfid})
                await mirror.mknod(making, Loc(parent=ROOT_GFID, name=name), 0o100644, 0, 0)
            new = Loc(other if named else NULL_GFID, ROOT_GFID, b"g")
            await mirror.rename(CALL, Loc(one, ROOT_GFID, b"f"), new)
            assert (await mirror.lookup(CALL, Loc(parent=ROOT_GFID, name=b"g"))).iatt.gfid == one

    run(main, 1)
    assert spared == [other]
