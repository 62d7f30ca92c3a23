"""The lock table compared with a naive model."""

import errno
from collections.abc import Iterable
from typing import Any

import attrs
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from volgraph.graph import Call, EntryLockCommand, Flock, Gfid, LockCommand, LockType, ReadyReply, ReplyFuture
from volgraph.graph.xdata import WITHDRAW_KEY
from volgraph.translators.storage.locks import LockTable

GFIDS = [Gfid(bytes([n]) * 16) for n in (1, 2)]
BYTES = 4
"""All ranges lie within a few bytes, so that they often overlap."""

owners = st.tuples(st.sampled_from(["one", "two"]), st.sampled_from([b"a", b"b"]))
places = st.sampled_from(GFIDS)
domains = st.sampled_from(["d", "e"])
ranges = st.tuples(st.integers(0, BYTES - 1), st.integers(1, BYTES)).map(
    lambda each: frozenset(range(each[0], min(each[0] + each[1], BYTES)))
)
names = st.sampled_from([None, b"n", b"m"])


@attrs.define(eq=False)
class StackingRequest:
    """A stacking lock in the model: `units` are the bytes or names it covers, one by one."""

    owner: tuple[str, bytes]
    place: tuple[str, Gfid, str]
    units: frozenset[Any]
    write: bool
    reply: ReplyFuture[Any] | None = None

    def excludes(self, other: StackingRequest) -> bool:
        return (
            self.owner != other.owner
            and self.place == other.place
            and (self.write or other.write)
            and bool(self.units & other.units)
        )


class Stacking(RuleBasedStateMachine):
    """inodelk and entrylk: two lists, and the rule that a request is granted once nothing held or ahead excludes it."""

    def __init__(self) -> None:
        super().__init__()
        self.table = LockTable(self.contended)
        self.held: list[StackingRequest] = []
        self.waiting: list[StackingRequest] = []
        self.withdrawing = False

    def contended(self, gfid: Gfid, domain: str, name: bytes | None, client: str) -> None:
        assert any(lock.client == client and lock.domain == domain for lock in self.table.holders(gfid))

    def call(self, owner: tuple[str, bytes]) -> Call:
        return Call(client=owner[0], lk_owner=owner[1], xdata={WITHDRAW_KEY: 1} if self.withdrawing else None)

    def wind(self, request: StackingRequest, command: str) -> Any:
        """Call the table, and return its reply or errno."""
        try:
            return (
                self.entrylk_fop(request, command)
                if request.place[0] == "entry"
                else self.inodelk_fop(request, command)
            )
        except OSError as error:
            return error.errno

    def inodelk_fop(self, request: StackingRequest, command: str) -> Any:
        _, gfid, domain = request.place
        type = LockType.UNLOCK if command == "unlock" else LockType.WRITE if request.write else LockType.READ
        flock = Flock(type, min(request.units), len(request.units))
        blocking = LockCommand.WAIT if command == "wait" else LockCommand.SET
        return self.table.inodelk(self.call(request.owner), domain, gfid, blocking, flock)

    def entrylk_fop(self, request: StackingRequest, command: str) -> Any:
        _, gfid, domain = request.place
        name = None if len(request.units) > 1 else next(iter(request.units))
        commands = {"try": EntryLockCommand.TRY, "wait": EntryLockCommand.LOCK, "unlock": EntryLockCommand.UNLOCK}
        type = LockType.WRITE if request.write else LockType.READ
        return self.table.entrylk(self.call(request.owner), domain, gfid, name, commands[command], type)

    def blocked(self, request: StackingRequest, ahead: list[StackingRequest]) -> bool:
        if any(other.excludes(request) for other in self.held):
            return True
        if any(other.owner == request.owner and other.place == request.place for other in self.held):
            return False
        return any(other.excludes(request) for other in ahead)

    def grant(self) -> None:
        changed = True
        while changed:
            ahead: list[StackingRequest] = []
            for request in self.waiting:
                if self.blocked(request, ahead):
                    ahead.append(request)
                else:
                    self.held.append(request)
            changed = len(ahead) < len(self.waiting)
            self.waiting = ahead

    def lock(self, request: StackingRequest, wait: bool) -> None:
        reply = self.wind(request, "wait" if wait else "try")
        if not self.blocked(request, self.waiting):
            assert not isinstance(reply, int | ReplyFuture)
            self.held.append(request)
            self.grant()
        elif wait:
            assert isinstance(reply, ReplyFuture)
            request.reply = reply
            self.waiting.append(request)
        else:
            assert reply == errno.EAGAIN

    def unlock(self, request: StackingRequest) -> None:
        reply = self.wind(request, "unlock")

        def same(other: StackingRequest) -> bool:
            return (other.owner, other.place, other.units) == (request.owner, request.place, request.units)

        for owned in (self.held, self.waiting):
            found = next((each for each in reversed(owned) if same(each)), None)
            if found is not None:
                assert not isinstance(reply, int)
                owned.remove(found)
                if owned is self.waiting:
                    assert found.reply is not None
                    assert found.reply.settled
                self.grant()
                return
        assert reply == errno.EINVAL

    @rule(owner=owners, gfid=places, domain=domains, units=ranges, write=st.booleans(), wait=st.booleans())
    def inodelk(self, owner: Any, gfid: Gfid, domain: str, units: Any, write: bool, wait: bool) -> None:
        self.lock(StackingRequest(owner, ("inode", gfid, domain), units, write), wait)

    @rule(owner=owners, gfid=places, name=names, write=st.booleans(), wait=st.booleans())
    def entrylk(self, owner: Any, gfid: Gfid, name: bytes | None, write: bool, wait: bool) -> None:
        units = frozenset([b"n", b"m"]) if name is None else frozenset([name])
        self.lock(StackingRequest(owner, ("entry", gfid, "d"), units, write), wait)

    @precondition(lambda self: self.held or self.waiting)
    @rule(data=st.data())
    def unlock_existing(self, data: st.DataObject) -> None:
        chosen = data.draw(st.integers(0, len(self.held) + len(self.waiting) - 1))
        self.unlock((self.held + self.waiting)[chosen])

    @rule(owner=owners, gfid=places, domain=domains, units=ranges)
    def unlock_arbitrary(self, owner: Any, gfid: Gfid, domain: str, units: Any) -> None:
        self.unlock(StackingRequest(owner, ("inode", gfid, domain), units, False))

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        """Withdraw a waiting request. The locks that its owner already holds must stay."""
        request = self.waiting[data.draw(st.integers(0, len(self.waiting) - 1))]
        same = [each for each in self.waiting if (each.owner, each.place, each.units) == _key(request)]
        self.withdrawing = True
        reply = self.wind(request, "unlock")
        self.withdrawing = False
        assert not isinstance(reply, int)
        assert same[-1].reply is not None
        assert same[-1].reply.settled
        self.waiting.remove(same[-1])
        self.grant()

    @rule(client=st.sampled_from(["one", "two"]))
    def disconnect(self, client: str) -> None:
        gone = [request for request in self.waiting if request.owner[0] == client]
        self.table.disconnect(client)
        self.held = [request for request in self.held if request.owner[0] != client]
        self.waiting = [request for request in self.waiting if request.owner[0] != client]
        self.grant()
        assert all(request.reply is not None and request.reply.settled for request in gone)

    @invariant()
    def contended_holders_were_notified(self) -> None:
        for lock, queue in self.table._waiting.items():
            assert not [holder for holder in queue.held if holder.excludes(lock) and holder.notified_at < 0]

    @invariant()
    def client_counts_match(self) -> None:
        clients = [request.owner[0] for request in self.held + self.waiting]
        assert self.table._tally.by_client == {client: clients.count(client) for client in clients}

    @invariant()
    def held_and_waiting_locks_match(self) -> None:
        assert self.table.conflicting() == []
        assert self.table.held == len(self.held)
        assert self.table.waiting == len(self.waiting)
        assert all(request.reply is None or request.reply.settled for request in self.held)
        assert not any(request.reply is None or request.reply.settled for request in self.waiting)
        for gfid in GFIDS:
            locks = self.table.holders(gfid)
            mine = [request for request in self.held if request.place[1] == gfid]
            assert sorted((lock.client, lock.owner) for lock in locks) == sorted(request.owner for request in mine)


def _key(request: StackingRequest) -> tuple[Any, Any, Any]:
    return request.owner, request.place, request.units


@attrs.define(eq=False)
class FcntlRequest:
    """An fcntl request that waits in the model."""

    owner: tuple[str, bytes]
    units: frozenset[int]
    write: bool
    reply: ReplyFuture[Any]


class Fcntl(RuleBasedStateMachine):
    """fcntl locks: the model is a table of bytes, each with its readers and its writer, and a queue."""

    def __init__(self) -> None:
        super().__init__()
        self.table = LockTable()
        self.bytes: list[dict[tuple[str, bytes], bool]] = [{} for _ in range(BYTES)]
        self.waiting: list[FcntlRequest] = []

    def wind(self, owner: tuple[str, bytes], command: LockCommand, flock: Flock, withdraw: bool = False) -> Any:
        """Call the table, and return its reply or errno."""
        call = Call(client=owner[0], lk_owner=owner[1], xdata={WITHDRAW_KEY: 1} if withdraw else None)
        try:
            return self.table.lk(call, GFIDS[0], command, flock)
        except OSError as error:
            return error.errno

    def blocked(self, owner: tuple[str, bytes], units: frozenset[int], write: bool) -> bool:
        return any(other != owner and (write or theirs) for at in units for other, theirs in self.bytes[at].items())

    def must_queue(self, request: FcntlRequest, ahead: list[FcntlRequest]) -> bool:
        if self.blocked(request.owner, request.units, request.write):
            return True
        if any(request.owner in each for each in self.bytes):
            return False
        return any(
            other.owner != request.owner and (request.write or other.write) and request.units & other.units
            for other in ahead
        )

    def hold(self, owner: tuple[str, bytes], units: frozenset[int], write: bool) -> None:
        for at in units:
            self.bytes[at][owner] = write

    def drop(self, owner: tuple[str, bytes], units: Iterable[int] = range(BYTES)) -> None:
        for at in units:
            self.bytes[at].pop(owner, None)

    def grant(self) -> None:
        changed = True
        while changed:
            ahead: list[FcntlRequest] = []
            for request in self.waiting:
                if self.must_queue(request, ahead):
                    ahead.append(request)
                else:
                    self.hold(request.owner, request.units, request.write)
            changed = len(ahead) < len(self.waiting)
            self.waiting = ahead

    @rule(owner=owners, units=ranges, write=st.booleans())
    def set(self, owner: Any, units: Any, write: bool) -> None:
        flock = Flock(LockType.WRITE if write else LockType.READ, min(units), len(units))
        reply = self.wind(owner, LockCommand.SET, flock)
        if self.blocked(owner, units, write):
            assert reply == errno.EAGAIN
            return
        assert isinstance(reply, ReadyReply)
        self.hold(owner, units, write)
        self.grant()

    @rule(owner=owners, units=ranges, write=st.booleans())
    def wait(self, owner: Any, units: Any, write: bool) -> None:
        flock = Flock(LockType.WRITE if write else LockType.READ, min(units), len(units))
        reply = self.wind(owner, LockCommand.WAIT, flock)
        request = FcntlRequest(owner, units, write, reply)
        if not self.must_queue(request, self.waiting):
            assert isinstance(reply, ReadyReply)
            self.hold(owner, units, write)
            self.grant()
        elif reply != errno.EDEADLK:  # for EDEADLK the model has no rule: examples test it
            assert isinstance(reply, ReplyFuture)
            assert not reply.settled
            self.waiting.append(request)

    @rule(owner=owners, units=ranges)
    def unlock(self, owner: Any, units: Any) -> None:
        holds = any(owner in self.bytes[at] for at in units)
        assert isinstance(self.wind(owner, LockCommand.SET, Flock(LockType.UNLOCK, min(units), len(units))), ReadyReply)
        if holds:
            self.drop(owner, units)
        else:
            self.withdraw(owner, units)
        self.grant()

    @precondition(lambda self: self.waiting)
    @rule(data=st.data())
    def cancel(self, data: st.DataObject) -> None:
        """Withdraw a waiting request. The locks that its owner already holds must stay."""
        request = self.waiting[data.draw(st.integers(0, len(self.waiting) - 1))]
        flock = Flock(LockType.UNLOCK, min(request.units), len(request.units))
        assert isinstance(self.wind(request.owner, LockCommand.SET, flock, withdraw=True), ReadyReply)
        assert self.withdraw(request.owner, request.units)
        self.grant()

    def withdraw(self, owner: tuple[str, bytes], units: frozenset[int]) -> bool:
        found = [request for request in self.waiting if (request.owner, request.units) == (owner, units)]
        if found:
            self.waiting.remove(found[-1])
            assert found[-1].reply.settled
        return bool(found)

    @rule(owner=owners, units=ranges, write=st.booleans())
    def get(self, owner: Any, units: Any, write: bool) -> None:
        flock = Flock(LockType.WRITE if write else LockType.READ, min(units), len(units))
        found = self.wind(owner, LockCommand.GET, flock).value.flock
        assert (found.type != LockType.UNLOCK) == self.blocked(owner, units, write)

    @rule(owner=owners)
    def close(self, owner: Any) -> None:
        self.table.release_owner(Call(client=owner[0], lk_owner=owner[1]), GFIDS[0])
        self.drop(owner)
        self.grant()

    @rule(owner=owners)
    def release_the_fd(self, owner: Any) -> None:
        self.table.abandon(owner[0], owner[1], GFIDS[0])
        self.drop(owner)
        gone = [request for request in self.waiting if request.owner == owner]
        self.waiting = [request for request in self.waiting if request.owner != owner]
        self.grant()
        assert all(request.reply.settled for request in gone)

    @rule(client=st.sampled_from(["one", "two"]))
    def disconnect(self, client: str) -> None:
        self.table.disconnect(client)
        self.bytes = [{owner: write for owner, write in each.items() if owner[0] != client} for each in self.bytes]
        gone = [request for request in self.waiting if request.owner[0] == client]
        self.waiting = [request for request in self.waiting if request.owner[0] != client]
        self.grant()
        assert all(request.reply.settled for request in gone)

    @invariant()
    def every_byte_has_the_same_locks(self) -> None:
        found: list[dict[tuple[str, bytes], bool]] = [{} for _ in range(BYTES)]
        locks = self.table.holders(GFIDS[0])
        for lock in locks:
            for at in range(lock.start, lock.end):
                assert (lock.client, lock.owner) not in found[at], "an owner has one lock on a byte"
                found[at][lock.client, lock.owner] = lock.exclusive
        assert found == self.bytes
        assert self.table.held == len(locks)
        assert self.table.lk_count(GFIDS[0]) == len(locks) + len(self.waiting)
        assert sum(self.table._tally.by_client.values()) == len(locks) + len(self.waiting)

    @invariant()
    def waiting_requests_match(self) -> None:
        assert self.table.waiting == len(self.waiting)
        assert not any(request.reply.settled for request in self.waiting)


TestStackingLocks = Stacking.TestCase
TestFcntlLocks = Fcntl.TestCase
