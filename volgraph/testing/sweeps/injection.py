"""Inject planned faults between a translator and its child.

    child = FaultInjector("a", [Memory("a-disk")], fates={Where(Phase.OP): REQUEST_LOST, Where("writev", 3): short(1)})

`Where` selects a fop by its phase in a replicated change or by its name, and by its ordinal among those. If the child
replies synchronously, so does `FaultInjector` (a `ReadyReply` stays a `ReadyReply`), so a change can be swept
without an event loop.
"""

import errno
import itertools
from collections.abc import Awaitable, Callable, Iterable, Mapping
from enum import Enum
from typing import Any, ClassVar, Concatenate, Final

import attrs

from volgraph.graph import (
    FOPS,
    Buffer,
    Call,
    ChildDown,
    ChildUp,
    EntryLockCommand,
    Event,
    Fd,
    Features,
    Flock,
    FopKind,
    LockType,
    ReadyReply,
    ReplyFuture,
    Translator,
    fail,
    host,
)
from volgraph.translators.storage.changelog import NO_COUNTERS

from ..runtime.transcript import note

CHANGING_KINDS = FopKind.DATA, FopKind.METADATA, FopKind.ENTRY


class Phase(Enum):
    """The phases of a replicated change, as seen by one child."""

    LOCK = "lock"
    PRE_OP = "pre-op"
    OP = "op"
    FSYNC = "fsync"
    POST_OP = "post-op"
    UNLOCK = "unlock"
    OUTSIDE = "outside"

    __hash__ = object.__hash__  # Enum's hash is slow, and a sweep counts every fop by its phase


class FateKind(Enum):
    """What happens to one fop. Each kind has a constant or a function that gives its `Fate`."""

    OK = "ok"
    REQUEST_LOST = "request lost"
    REPLY_LOST = "reply lost"
    REPLY_LATE = "reply late"
    LATE = "late"
    ERROR = "error"
    SHORT = "short"


@attrs.frozen(repr=False)
class Fate:
    """What happens to one fop.

    `code` is the errno of an injected failure, and `missing` is the number of bytes that a short write omits.
    """

    kind: FateKind
    code: int = 0
    missing: int = 0

    def __repr__(self) -> str:
        """Return Python source for this fate, so that a printed schedule can be replayed."""
        name = f"errno.{host.errorcode[self.code]}" if self.code in host.errorcode else str(self.code)
        if self.kind is FateKind.ERROR:
            return f"failing({name})"
        if self.kind is FateKind.LATE and self.code:
            return f"failing_late({name})"
        return f"short({self.missing})" if self.kind is FateKind.SHORT else self.kind.name

    def __str__(self) -> str:
        if self.kind is FateKind.ERROR:
            return host.errorcode.get(self.code, str(self.code))
        if self.kind is FateKind.LATE and self.code:
            return f"{host.errorcode.get(self.code, str(self.code))}, late"
        return f"{self.missing} bytes short" if self.kind is FateKind.SHORT else self.kind.value


OK: Final = Fate(FateKind.OK)
"""The child executes the fop and replies normally."""
REQUEST_LOST: Final = Fate(FateKind.REQUEST_LOST)
"""The fop never reaches the child. The caller gets ENOTCONN, and the child releases the caller's locks."""
REPLY_LOST: Final = Fate(FateKind.REPLY_LOST)
"""The child executes the fop, but the caller gets ENOTCONN. The caller's locks are released here as well."""


REPLY_LATE: Final = Fate(FateKind.REPLY_LATE)
"""The child executes the fop, but the reply is held until the test calls `catch_up`."""
LATE: Final = Fate(FateKind.LATE)
"""The child neither executes the fop nor replies until the test calls `catch_up`."""


def failing(code: int) -> Fate:
    """Return a fate in which the fop fails with errno `code` and has no effect. The connection stays up."""
    return Fate(FateKind.ERROR, code)


def failing_late(code: int) -> Fate:
    """Like `failing`, but the error is held until the test calls `catch_up`."""
    return Fate(FateKind.LATE, code)


def short(missing: int = 1) -> Fate:
    """Return a fate in which a writev is short by `missing` bytes, and reports that. Other fops are unaffected."""
    return Fate(FateKind.SHORT, missing=missing)


@attrs.frozen
class Where:
    """Selects the fop at index `ordinal` (from 0) among those of one phase or name. The name `*` matches any fop."""

    what: Phase | str
    ordinal: int = 0


@attrs.define
class Moment:
    """The record of one fop: its phase, its ordinal in that phase, its fate, and the result that the caller saw."""

    child: str
    phase: Phase
    ordinal: int
    fop: str
    owner: bytes
    tells: bool = False
    """Whether this is a post-op that blames a replica for missing a change."""
    fate: Fate = OK
    error: OSError | None = None
    answered: bool = False
    owing: bool = False
    """Whether the child had a late reply outstanding when this fop arrived."""
    serial: int = attrs.field(factory=itertools.count().__next__)
    """A sequence number that orders the records of different children."""

    @property
    def succeeded(self) -> bool:
        return self.answered and self.error is None

    def __str__(self) -> str:
        heard = "no reply" if not self.answered else "ok" if self.error is None else self.error.strerror
        return f"{self.child} {self.phase.value} {self.fop}: {self.fate}, {heard}"


type Decide = Callable[[Moment], Fate]


@attrs.define(eq=False)
class FaultInjector(Translator):
    """Forwards each fop to its child, with the fate that `fates` plans for it, or that `decide` returns."""

    fates: Mapping[Where, Fate] = attrs.field(factory=dict)
    decide: Decide | None = None
    reachable: bool = attrs.field(default=True, kw_only=True)
    moments: list[Moment] = attrs.field(factory=list, init=False, repr=False)
    """All fops since `watch`. They are recorded only while `decide` is set."""
    _passed: dict[Phase | str, int] = attrs.field(factory=dict, init=False, repr=False)
    _operating: set[bytes] = attrs.field(factory=set, init=False, repr=False)
    _clients: set[str] = attrs.field(factory=set, init=False, repr=False)
    _delayed: list[tuple[Moment, Callable[[], Any], ReplyFuture[Any]]] = attrs.field(
        factory=list, init=False, repr=False
    )
    """Outstanding late replies: the fop, a function that produces the reply, and the future that the caller awaits."""

    _simulates_link: ClassVar[bool] = True

    def watch(self, decide: Decide | None = None) -> None:
        """Take fates from `decide` from now on (from `fates` if it is None), and reset `moments` and the ordinals."""
        self.decide = decide
        self.moments = []
        self._passed.clear()

    def go_down(self, reason: str = "taken down by the test") -> None:
        """Disconnect the child and notify the parents. The child releases the locks of all clients."""
        note(f"{self.name} goes down")
        self.reachable = False
        self.lose_locks()
        self.rise(ChildDown(self, reason))

    def lose_locks(self) -> None:
        """Break the connection to the child.

        The child releases the locks of all clients that used the connection, and outstanding late replies are lost.
        """
        for client in sorted(self._clients):
            self.child.disconnect(client)
        owed, self._delayed = self._delayed, []
        for moment, _, coming in owed:
            coming.reject(self._record_reply(moment, fail(errno.ENOTCONN, self.name)))

    @property
    def owing(self) -> bool:
        """Whether the child has a late reply outstanding."""
        return bool(self._delayed)

    def catch_up(self, heard: bool = True) -> None:
        """Execute and reply to the delayed fops, in order. `heard` says whether the caller is still waiting."""
        owed, self._delayed = self._delayed, []
        for moment, act, coming in owed:
            note(f"{moment} comes")
            moment.answered = heard
            try:
                answer = act()
            except OSError as error:
                moment.error = error
                coming.reject(error)
            else:
                _forward_outcome(self.tasks.coming(answer) if type(answer) is not ReadyReply else answer, coming)

    def come_up(self) -> None:
        """Make the child reachable again, and report that to the parents."""
        note(f"{self.name} comes up")
        self.reachable = True
        self.rise(ChildUp(self))

    def notify(self, event: Event) -> None:
        if self.reachable or not event.rises:
            super().notify(event)
        else:
            self.rise(ChildDown(self, self.down_reason))

    def features(self, inherited: Features) -> Features:
        return inherited.only("watches", "name_watches")

    def relay[**P, R](
        self, fop: Callable[Concatenate[Any, P], Awaitable[R]], *args: P.args, **kwargs: P.kwargs
    ) -> Awaitable[R]:
        call: Any = args[0]
        self._clients.add(call.client)
        if self.decide is None and not self.fates and self.reachable:
            plain: Awaitable[R] = getattr(self.child, fop.__name__)(*args, **kwargs)
            return plain
        phase = self._phase(fop.__name__, call, args)
        moment = Moment(self.name, phase, 0, fop.__name__, call.lk_owner, phase is Phase.POST_OP and _adds_blame(args))
        moment.owing = self.owing
        if self.decide is not None:
            self.moments.append(moment)
        if not self.reachable:
            raise self._record_reply(moment, fail(errno.ENOTCONN, self.name))
        moment.fate = self._fate(moment)
        kind = moment.fate.kind
        if kind is not FateKind.OK:
            note(str(moment))
        if kind is FateKind.REQUEST_LOST:
            raise self._connection_lost(moment)
        if kind is FateKind.ERROR:
            raise self._record_reply(moment, fail(moment.fate.code, self.name))
        if kind in (FateKind.LATE, FateKind.REPLY_LATE):
            return self._late(moment, lambda: getattr(self.child, fop.__name__)(*args, **kwargs))
        if kind is FateKind.SHORT and moment.fop == "writev":
            args = _shortened(moment.fate.missing, *args)  # type: ignore[assignment,arg-type]
        try:
            answer: Any = getattr(self.child, fop.__name__)(*args, **kwargs)
        except OSError as error:
            if kind is FateKind.REPLY_LOST:
                raise self._connection_lost(moment) from None
            raise self._record_reply(moment, error) from None
        if type(answer) is not ReadyReply:
            return self._later(moment, answer)
        if kind is FateKind.REPLY_LOST:
            raise self._connection_lost(moment)
        moment.answered = True
        return answer

    def _late(self, moment: Moment, act: Callable[[], Any]) -> ReplyFuture[Any]:
        if moment.fate.kind is FateKind.REPLY_LATE:
            act = _done(act)
        elif moment.fate.code:
            act = _raising(fail(moment.fate.code, self.name))
        self._delayed.append((moment, act, ReplyFuture()))
        return self._delayed[-1][2]

    async def _later[R](self, moment: Moment, answer: Awaitable[R]) -> R:
        """Finish `relay` for a child that replies asynchronously."""
        lost = moment.fate.kind is FateKind.REPLY_LOST
        try:
            value = await answer
        except OSError as error:
            if lost:
                raise self._connection_lost(moment) from None
            raise self._record_reply(moment, error) from None
        if lost:
            raise self._connection_lost(moment)
        moment.answered = True
        return value

    def _fate(self, moment: Moment) -> Fate:
        if self.decide is not None:
            moment.ordinal = self._count(moment.phase)
            return self.decide(moment)
        ordinals = {key: self._count(key) for key in (moment.phase, moment.fop, "*")}
        moment.ordinal = ordinals[moment.phase]
        for what, ordinal in ordinals.items():
            fate = self.fates.get(Where(what, ordinal))
            if fate is not None:
                return fate
        return OK

    def _count(self, what: Phase | str) -> int:
        ordinal = self._passed.get(what, 0)
        self._passed[what] = ordinal + 1
        return ordinal

    def _phase(self, fop: str, call: Call, args: tuple[Any, ...]) -> Phase:
        """Return the phase of a fop.

        Each change has its own lock owner, which distinguishes its fops from those of concurrent changes.
        """
        owner = call.lk_owner
        kind = FOPS[fop]
        if kind is FopKind.LOCK and fop != "lk":
            if unlocks(args):
                self._operating.discard(owner)
                return Phase.UNLOCK
            return Phase.LOCK
        if fop in ("xattrop", "setxattr") and _is_membership_update(args):
            return Phase.OUTSIDE
        if fop in ("xattrop", "fxattrop") and _counts_changes(args):
            return Phase.POST_OP if owner in self._operating else Phase.PRE_OP
        if fop == "fsync" and owner in self._operating:
            return Phase.FSYNC
        if kind in CHANGING_KINDS:
            self._operating.add(owner)
            return Phase.OP
        return Phase.OUTSIDE

    def _connection_lost(self, moment: Moment) -> OSError:
        self.lose_locks()
        return self._record_reply(moment, fail(errno.ENOTCONN, self.name))

    def _record_reply(self, moment: Moment, error: OSError) -> OSError:
        moment.answered = True
        moment.error = error
        return error


def _done(act: Callable[[], Any]) -> Callable[[], Any]:
    """Call `act` now, and return a function that delivers its result or error later."""
    try:
        answer = act()
    except OSError as error:
        return _raising(error)
    return lambda: answer


def _raising(error: OSError) -> Callable[[], Any]:
    def refuse() -> Any:
        raise error

    return refuse


def _forward_outcome(answer: Any, to: ReplyFuture[Any]) -> None:
    """Settle `to` with the outcome of `answer`, now or when it arrives."""
    if isinstance(answer, ReadyReply):
        to.resolve(answer.value)
        return

    def settled() -> None:
        try:
            to.resolve(answer.result())
        except Exception as error:
            to.reject(error)

    answer.when_settled(settled)


def _shortened(missing: int, call: Call, fd: Fd, data: Buffer, *rest: Any) -> tuple[Any, ...]:
    return call, fd, memoryview(data)[: max(0, len(data) - missing)], *rest


def _is_membership_update(args: tuple[Any, ...]) -> bool:
    """Return whether the fop only stores replica identities or generation numbers, which is not part of a change."""
    keys = next(argument for argument in args if isinstance(argument, Mapping))
    return all(key.endswith(NO_COUNTERS) for key in keys)


def _counts_changes(args: tuple[Any, ...]) -> bool:
    """Return whether this xattrop updates the changelog. An xattrop on any other key is a change in its own right."""
    return any(key.startswith("trusted.afr.") for key in args[-1])


def _adds_blame(args: tuple[Any, ...]) -> bool:
    """Return whether this xattrop adds blame against other replicas."""
    return any(_adds(value) for key, value in args[-1].items() if not key.endswith("dirty"))


def _adds(counters: bytes) -> bool:
    return any(any(counters[at : at + 4]) and counters[at] < 0x80 for at in range(0, len(counters), 4))


def unlocks(args: Iterable[object]) -> bool:
    """Return whether a fop with these arguments releases a lock."""
    return any(
        arg.type == LockType.UNLOCK if isinstance(arg, Flock) else arg is EntryLockCommand.UNLOCK for arg in args
    )
