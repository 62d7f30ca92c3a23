"""`FaultInjector`: the effect of each fate on the caller and on the brick."""

import errno
from collections.abc import Iterator

import anyio
import pytest

from tests.support.kit.inline import opened_inline
from volgraph.graph import (
    ROOT_GFID,
    Call,
    EntryLockCommand,
    Fd,
    Flock,
    Gfid,
    Graph,
    Loc,
    LockCommand,
    LockType,
    ReadyReply,
    ReplyFuture,
    State,
    Translator,
    XattropKind,
    Xattrs,
)
from volgraph.testing.runtime.network import simulated
from volgraph.testing.sweeps.harness import Suspended, run_inline
from volgraph.testing.sweeps.injection import (
    LATE,
    OK,
    REPLY_LATE,
    REPLY_LOST,
    REQUEST_LOST,
    Fate,
    FaultInjector,
    Moment,
    Phase,
    Where,
    failing,
    failing_late,
    short,
)
from volgraph.testing.sweeps.operations import CALL, FILE_GFID, OLD, PATH, a_file, contents
from volgraph.translators.storage.memory import Memory

LOCK, UNLOCK = Flock(LockType.WRITE), Flock(LockType.UNLOCK)
COUNTERS = {"trusted.afr.b": bytes(11) + b"\1"}


@pytest.fixture
def injector() -> Iterator[FaultInjector]:
    """An injector over a brick with one file."""
    top = FaultInjector("a", [Memory("disk")])
    with opened_inline(top):
        run_inline(a_file(top))
        yield top


def owned(owner: bytes) -> Call:
    return Call(client="c", lk_owner=owner)


def errno_of(fop: object) -> int:
    with pytest.raises(OSError) as caught:
        fop()  # type: ignore[operator]
    return caught.value.errno or 0


def write(top: Translator, data: bytes = b"new!") -> object:
    return top.writev(owned(b"w"), Fd(FILE_GFID), data, 0)


def test_synchronous_reply_stays_synchronous(injector: FaultInjector) -> None:
    assert type(write(injector)) is ReadyReply


def test_lost_request_never_reaches_child(injector: FaultInjector) -> None:
    injector.fates = {Where("writev"): REQUEST_LOST}

    assert errno_of(lambda: write(injector)) == errno.ENOTCONN
    assert run_inline(contents(injector.child)) == OLD


def test_lost_reply_fails_although_child_executed_fop(injector: FaultInjector) -> None:
    injector.fates = {Where("writev"): REPLY_LOST}

    assert errno_of(lambda: write(injector)) == errno.ENOTCONN
    assert run_inline(contents(injector.child)) == b"new!" + OLD[4:]


def test_injected_error_leaves_brick_unchanged(injector: FaultInjector) -> None:
    injector.fates = {Where("writev"): failing(errno.ENOSPC)}

    assert errno_of(lambda: write(injector)) == errno.ENOSPC
    assert run_inline(contents(injector.child)) == OLD


def late(injector: FaultInjector, fate: Fate) -> ReplyFuture[object]:
    injector.fates = {Where("writev"): fate}
    reply = write(injector)
    assert isinstance(reply, ReplyFuture)
    assert not reply.settled
    assert injector.owing
    return reply


@pytest.mark.parametrize("fate", [LATE, REPLY_LATE])
def test_late_reply_arrives_on_catch_up(injector: FaultInjector, fate: Fate) -> None:
    reply = late(injector, fate)
    before = run_inline(contents(injector.child)) or b""
    injector.catch_up()

    assert before[:4] == (b"new!" if fate is REPLY_LATE else OLD[:4])
    assert (run_inline(contents(injector.child)) or b"")[:4] == b"new!"
    assert reply.settled
    assert not injector.owing


def test_late_error_leaves_brick_unchanged(injector: FaultInjector) -> None:
    reply = late(injector, failing_late(errno.ENOSPC))
    injector.catch_up()

    assert errno_of(reply.result) == errno.ENOSPC
    assert (run_inline(contents(injector.child)) or b"")[:4] == OLD[:4]


def test_disconnect_discards_delayed_fop(injector: FaultInjector) -> None:
    reply = late(injector, LATE)
    injector.lose_locks()
    injector.catch_up()

    assert errno_of(reply.result) == errno.ENOTCONN
    assert (run_inline(contents(injector.child)) or b"")[:4] == OLD[:4]


def test_moments_record_outstanding_late_reply(injector: FaultInjector) -> None:
    fates = iter([LATE, OK])
    injector.watch(lambda moment: next(fates))
    write(injector)
    write(injector)
    injector.catch_up(heard=False)

    assert [(moment.owing, moment.answered) for moment in injector.moments] == [(False, False), (True, True)]


def test_short_write_returns_actual_count(injector: FaultInjector) -> None:
    injector.fates = {Where("writev"): short(3)}
    reply = write(injector)

    assert isinstance(reply, ReadyReply)
    assert reply.value.count == 1
    assert run_inline(contents(injector.child)) == b"n" + OLD[1:]


def test_lost_connection_releases_locks_but_error_does_not(injector: FaultInjector) -> None:
    injector.fates = {Where("writev", 0): failing(errno.EIO), Where("writev", 1): REQUEST_LOST}
    injector.inodelk(owned(b"w"), "d", Loc(FILE_GFID), LockCommand.SET, LOCK)

    errno_of(lambda: write(injector))
    assert (
        errno_of(lambda: injector.inodelk(owned(b"other"), "d", Loc(FILE_GFID), LockCommand.SET, LOCK)) == errno.EAGAIN
    )
    errno_of(lambda: write(injector))
    injector.inodelk(owned(b"other"), "d", Loc(FILE_GFID), LockCommand.SET, LOCK)


def test_ordinals_count_by_fop_by_phase_and_over_all(injector: FaultInjector) -> None:
    injector.fates = {Where("writev", 1): failing(1), Where(Phase.OP, 2): failing(2), Where("*", 4): failing(3)}

    write(injector)  # writev 0, op 0, any 0
    assert errno_of(lambda: write(injector)) == 1
    assert errno_of(lambda: write(injector)) == 2
    write(injector)
    assert errno_of(lambda: injector.lookup(CALL, PATH)) == 3
    write(injector)


def test_phases_are_inferred_from_lock_owner_and_order(injector: FaultInjector) -> None:
    injector.watch(lambda _: OK)
    for owner in (b"1", b"2"):  # two overlapping transactions
        injector.inodelk(owned(owner), owner.decode(), Loc(FILE_GFID), LockCommand.SET, LOCK)
        injector.xattrop(owned(owner), Loc(FILE_GFID), XattropKind.ADD_ARRAY, COUNTERS)
    injector.writev(owned(b"1"), Fd(FILE_GFID), b"x", 0)
    injector.xattrop(owned(b"2"), Loc(FILE_GFID), XattropKind.ADD_ARRAY, COUNTERS)
    injector.xattrop(owned(b"1"), Loc(FILE_GFID), XattropKind.ADD_ARRAY, COUNTERS)
    injector.lookup(owned(b"1"), PATH)
    injector.inodelk(owned(b"1"), "1", Loc(FILE_GFID), LockCommand.SET, UNLOCK)

    phases = [(moment.owner, moment.phase) for moment in injector.moments]

    assert phases == [
        (b"1", Phase.LOCK),
        (b"1", Phase.PRE_OP),
        (b"2", Phase.LOCK),
        (b"2", Phase.PRE_OP),
        (b"1", Phase.OP),
        (b"2", Phase.PRE_OP),
        (b"1", Phase.POST_OP),
        (b"1", Phase.OUTSIDE),
        (b"1", Phase.UNLOCK),
    ]
    assert [moment.ordinal for moment in injector.moments if moment.phase is Phase.PRE_OP] == [0, 1, 2]


def test_entry_locks_map_to_lock_and_unlock_phases(injector: FaultInjector) -> None:
    injector.watch(lambda _: OK)
    for command in (EntryLockCommand.TRY, EntryLockCommand.UNLOCK, EntryLockCommand.LOCK):
        injector.entrylk(owned(b"1"), "d", Loc(ROOT_GFID), b"x", command, LockType.WRITE)

    assert [moment.phase for moment in injector.moments] == [Phase.LOCK, Phase.UNLOCK, Phase.LOCK]


def test_moments_record_result_seen_by_caller(injector: FaultInjector) -> None:
    def decide(moment: Moment) -> Fate:
        return REPLY_LOST if moment.fop == "xattrop" else OK

    injector.watch(decide)
    write(injector)
    errno_of(lambda: injector.xattrop(owned(b"w"), Loc(FILE_GFID), XattropKind.ADD_ARRAY, COUNTERS))
    errno_of(lambda: injector.writev(owned(b"w"), Fd(Gfid(b"n" * 16)), b"x", 0))

    assert [moment.succeeded for moment in injector.moments] == [True, False, False]
    assert [moment.error and moment.error.errno for moment in injector.moments] == [None, errno.ENOTCONN, errno.ESTALE]


def test_go_down_fails_fops_and_releases_locks(injector: FaultInjector) -> None:
    injector.inodelk(owned(b"w"), "d", Loc(FILE_GFID), LockCommand.SET, LOCK)
    injector.go_down("unplugged")

    assert (injector.state, injector.down_reason) == (State.DOWN, "unplugged")
    assert errno_of(lambda: write(injector)) == errno.ENOTCONN

    injector.come_up()

    assert injector.state is State.UP
    write(injector)
    injector.inodelk(owned(b"other"), "d", Loc(FILE_GFID), LockCommand.SET, LOCK)  # the first one's lock is gone


def test_initially_unreachable_injector_is_down() -> None:
    top = FaultInjector("a", [Memory("disk")], reachable=False)

    with opened_inline(top):
        assert top.state is State.DOWN


class AsyncXattrop(Translator):
    """Replies in the next loop iteration, and counts the fops that it has executed."""

    done = 0

    async def xattrop(self, call: Call, loc: Loc, kind: XattropKind, values: object) -> Xattrs:
        await anyio.lowlevel.checkpoint()
        self.done += 1
        if kind is XattropKind.OR:
            raise OSError(errno.ENOSPC, "full")
        return Xattrs({})


@pytest.mark.anyio
@pytest.mark.parametrize(
    ("fate", "kind", "expected", "done"),
    [
        (OK, XattropKind.ADD_ARRAY, 0, 1),
        (OK, XattropKind.OR, errno.ENOSPC, 1),
        (REQUEST_LOST, XattropKind.ADD_ARRAY, errno.ENOTCONN, 0),
        (REPLY_LOST, XattropKind.ADD_ARRAY, errno.ENOTCONN, 1),
        (REPLY_LOST, XattropKind.OR, errno.ENOTCONN, 1),
    ],
)
async def test_fates_apply_to_asynchronous_child(fate: Fate, kind: XattropKind, expected: int, done: int) -> None:
    below = AsyncXattrop("later", [Memory("disk")])
    top = FaultInjector("a", [below], fates={Where(Phase.PRE_OP): fate})
    async with Graph(top, simulated(1)):
        try:
            await top.xattrop(owned(b"w"), Loc(ROOT_GFID), kind, COUNTERS)
            code = 0
        except OSError as error:
            code = error.errno or 0

    assert (code, below.done) == (expected, done)


def test_manual_stepping_raises_if_coroutine_suspends() -> None:
    async def work() -> None:
        await anyio.lowlevel.checkpoint()

    async def main() -> None:
        with pytest.raises(Suspended, match="work"):
            run_inline(work())

    anyio.run(main)


def test_manually_stepped_graph_runs_tasks_eagerly_without_daemons(injector: FaultInjector) -> None:
    async def work(value: int) -> int:
        if not value:
            raise OSError(errno.EIO, "none")
        return value

    async def daemon() -> None:
        raise AssertionError("daemons do not run")

    good: ReplyFuture[int] = injector.tasks.start(work(7))
    bad: ReplyFuture[int] = injector.tasks.start(work(0))
    injector.tasks.start_daemon(daemon())

    assert good.result() == 7
    assert errno_of(bad.result) == errno.EIO
