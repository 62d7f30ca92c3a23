"""How names are made, moved and removed on all copies. There are three cases:

- The changes of one directory's names share an open transaction, which locks the whole directory. Each change costs one
  round.
- For some time after another client has wanted to change the same directory, each change has a transaction of its own.
  It locks only the names that it touches.
- A change that concerns two directories, or removes one, always has a transaction of its own.
"""

from __future__ import annotations

import errno
import os
from collections.abc import Awaitable, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate, ParamSpec, TypeVar

import attrs

from volgraph.graph import (
    NULL_GFID,
    Answers,
    Call,
    Gfid,
    Iatt,
    Loc,
    Made,
    Outcome,
    Removed,
    Renamed,
    ReplyFuture,
    Translator,
    fail,
    is_outcome_unknown,
    outcome_unknown,
)
from volgraph.graph.answers import answers_of, replies_at_once
from volgraph.graph.free_paths import FREE_PATH_KEY
from volgraph.graph.lazy_attrs import define, field
from volgraph.graph.missed import (
    MOVED,
    NOTHING,
    STOOD_KEY,
    UNKNOWN,
    Stood,
    copy_tag,
    empty,
    expected_by,
    expecting,
    ours,
    unpack,
)
from volgraph.graph.whole_files import CONTENTS_KEY

from ..changelog import NOBODY, Keys, Kind
from ..copies import NO_GENERATION
from ..locks.child_locks import EntryLock
from ..reads.inspecting import look, readable_for
from ..reads.lookup import lookup
from ..reads.reading import read
from ..reads.sure_look import disagree
from ..replica_set import ReplicaSet
from .change import Change, carried_out_alone
from .last_names import would_lose_it
from .one_message import may_lock_and_mark
from .open_transaction import Claim, OpenTransaction
from .open_transactions import OpenTransactions
from .phases import Outcomes, Phase, Phases
from .plain_reply import plain_reply, without_stood
from .transaction import Transaction

R = TypeVar("R")
M = TypeVar("M", Made, Renamed)
P = ParamSpec("P")

MAKERS = (Translator.create, Translator.mknod, Translator.mkdir, Translator.symlink)
MAY_BE_DECLINED = frozenset((CONTENTS_KEY, FREE_PATH_KEY))
"""The shortcuts with which a file is made."""
GONE = b""
"""The entry name under which bricks report the object that a change removed or replaced (`volgraph.stood`)."""


class HalfMade(OSError):
    """Nothing was changed: an earlier change of these names has to be settled first (see `healing.half_made`)."""


@define(eq=False)
class NameChange(Change[R]):
    """A change of the names `touched`: one name, or the old and the new name of a rename."""

    touched: Sequence[Loc] = ()
    removed: Sequence[Gfid] = ()
    """The directory that the change removes or replaces, if there is one."""
    begin_newborn: Callable[[Gfid], None] | None = None
    """For a `create`: called when it was sent, with the gfid of the new file."""
    settled: bool = field(kw_only=True, default=False)
    """A healer has just done what it can about half-made changes."""
    let_go: Callable[[], None] | None = field(init=False, default=None)
    """For the removal of a directory in an open transaction: gives back the directory itself, which was kept locked."""

    @property
    def behind(self) -> frozenset[int]:
        """Also the copies that have missed names in a directory that is to be removed. It may be empty only there."""
        behind = self.transaction.behind
        for gfid in self.removed:
            good = self.transaction.afr.copies.last_readable(gfid) - behind
            if good & self.transaction.live:
                behind |= self.transaction.live - good
        return behind

    def operate(self) -> Phases[None]:
        if self.transaction.in_doubt and not self.settled and (yield from self._may_be_half_made()):
            self.error = HalfMade(errno.ESTALE, os.strerror(errno.ESTALE))
        else:
            yield from super().operate()

    def _may_be_half_made(self) -> Phases[bool]:
        """The names are locked, so good copies differ in them only if a change has ended half way."""
        transaction = self.transaction

        def ask(place: Loc, to: Answers[Any], nodes: Sequence[Translator]) -> None:
            to.wind(nodes, Translator.lookup, transaction.afr.copies.own_call(), place)

        for place in [Loc(parent=loc.parent, name=loc.name) for loc in self.touched]:
            if disagree((yield transaction.phase("look", transaction.good & transaction.live, partial(ask, place)))):
                return True
        return transaction.has_unblamed_away

    def conclude(self) -> None:
        self.over = True
        if self.let_go is not None:
            self.let_go()

    def done_at_once(self) -> bool:
        if self.call.asked(FREE_PATH_KEY) and len(self.transaction.live) < len(self.transaction.afr.children):
            self.error = fail(errno.EOPNOTSUPP, FREE_PATH_KEY)  # a copy lacks the directory, and a look finds out why
            return True
        done = Change.done_at_once(self)
        if self.begin_newborn is not None and (gfid := self.call.asked("gfid-req")) is not None:
            self.begin_newborn(Gfid(gfid))
        return done

    def done_behind(self, outcomes: Outcomes, behind: Sequence[int]) -> Phases[Outcomes]:
        """The others remove or move only the object that the good copies have removed or moved. What a `create` has
        made is made on them, too. It must not open there, or even empty, what still has the name."""
        done: list[Any] = [outcome.reply for outcome in outcomes.values() if outcome.ok]
        if done and self.makes_object and done[0].iatt.gfid != self.call.asked("gfid-req"):
            return {}
        copies = self.transaction.afr.copies
        if stood := _told_by_bricks(copies.keys, {child: each.reply for child, each in outcomes.items() if each.ok}):
            gone = stood.get(GONE, {}).get("", NOTHING).gfid
            if gone != NULL_GFID:  # they may have it at another name
                copies.inodes[gone].missed_removal |= frozenset(behind)
            moved = done[0].iatt.gfid if isinstance(done[0], Renamed) else None
            self.asks = {STOOD_KEY: expecting(gone, moved)}
        if self.fop is Translator.create:
            loc, flags, *others = self.args
            self.args = loc, flags | os.O_EXCL, *others
        return (yield from super().done_behind(outcomes, behind))

    def _judge(self, outcomes: Outcomes) -> Phases[None]:
        if self.makes_object and not MAY_BE_DECLINED.isdisjoint(self.call.xdata or ()):
            yield from self._everywhere_or_nowhere(outcomes)
        yield from super()._judge(outcomes)

    def _everywhere_or_nowhere(self, outcomes: Outcomes) -> Phases[None]:
        """A healthy copy may decline a shortcut: it cannot make a file with its contents, as its folder passes on a
        group; or the path is not free there. Then the file is taken back on the others, and the caller goes the usual
        way. Else the file would have too few copies, or would take the name of another one."""
        refusal = next((each.error for each in outcomes.values() if each.errno == errno.EOPNOTSUPP), None)
        made = [child for child, outcome in outcomes.items() if outcome.ok]
        if refusal is None or not made:
            return
        call, place = self.transaction.call, Loc(parent=self.touched[0].parent, name=self.touched[0].name)
        undo = self.transaction.phase("op", made, lambda to, nodes: to.wind(nodes, Translator.unlink, call, place))
        for child, undone in (yield undo).items():
            error = refusal if undone.error is None else outcome_unknown(undone.error)
            outcomes[child] = Outcome(undone.child, error=error)

    @property
    def reply(self) -> R:
        return without_stood(self.call, super().reply)

    def note_missed(self) -> None:
        """The copies that missed the change still have at each name what stood there before:

        - what the bricks tell, if they can;
        - else nothing, if the change made an object;
        - else something unknown.
        """
        done: Any = self.any_reply
        if self.makes_object and not self.object_is_new:
            return  # `create` found it: no name has changed
        stood = self._told_by(self._done_anywhere())
        if (gone := stood.get(GONE, {}).get("")) is not None:
            self.transaction.afr.copies.inodes[gone.gfid].missed_removal |= self.blame
        for loc, which in zip(self.touched, (MOVED, GONE) if isinstance(done, Renamed) else (GONE,), strict=True):
            told = self._with_stand_ins(which, stood.get(which, {}))
            otherwise = NOTHING if stood or isinstance(done, Made) else UNKNOWN
            self.note(loc.parent, loc.name, told.get("", otherwise), told)

    def _done_anywhere(self) -> frozenset[int]:
        """A copy that is behind in this directory may be the one that has the latest state of the file."""
        answered = self._outcomes if isinstance(self._outcomes, dict) else ()
        return self.done_on | frozenset(answered) - self.blame

    def _told_by(self, children: Iterable[int]) -> dict[bytes, dict[str, Stood]]:
        replies = {child: self.outcome_on(child).reply for child in children}
        return _told_by_bricks(self.transaction.afr.copies.keys, replies)

    def _with_stand_ins(self, which: bytes, told: Mapping[str, Stood]) -> Mapping[str, Stood]:
        """What stood there, by copy, if some copies of the file are to hold no bytes: the others tell its size."""
        copies = self.transaction.afr.copies
        stand_ins = copies.stand_ins(told[""].gfid) if "" in told else NOBODY
        if not stand_ins:
            return told
        gfid, holders = told[""].gfid, self._done_anywhere() - stand_ins
        told = self._told_by(holders).get(which, {})
        without_bytes = {copy_tag(copies.keys.pending[child]): empty(gfid) for child in stand_ins}
        return {"": ours(gfid), **told, **without_bytes}


def _told_by_bricks(keys: Keys, replies: Mapping[int, Any]) -> dict[bytes, dict[str, Stood]]:
    """What stood at the names before the change, by copy. The tag `""` stands for all copies that had missed nothing
    before. A child that has missed a change of the file itself had old contents, so what the others tell comes first.
    Bricks of GlusterFS tell nothing."""
    told = {
        child: [*unpack(reply.xdata[STOOD_KEY])]
        for child, reply in sorted(replies.items())
        if reply.xdata and STOOD_KEY in reply.xdata
    }
    behind = {(entry.name, entry.copy) for entries in told.values() for entry in entries}
    found: dict[bytes, dict[str, Stood]] = {}
    for name in {name for name, _ in behind}:
        parts = found[name] = {}
        for child in sorted(told, key=lambda child: (name, copy_tag(keys.pending[child])) in behind):
            for entry in told[child]:
                if entry.name == name:
                    parts[entry.copy] = parts.get(entry.copy, entry.stood).joined(entry.stood)
        if "" in parts:  # a heal that the witness has not seen may have given a copy the latest state
            parts |= {tag: parts[tag].joined(parts[""]) for tag in parts if not parts[tag].is_ours}
    return found


def _marked(touched: Sequence[Loc]) -> list[Gfid]:
    """The directories that carry the changelog, the new one of a rename first. After a crash between the two, the mark
    `moved` on the object decides."""
    return [*dict.fromkeys(loc.parent for loc in reversed(touched))]


class LookFirst(Exception):
    """A move must know what stands at the new name before it takes its locks. There are three cases: that is a folder,
    which must be locked, too; or it is an object of which the caller may not have seen all versions; or another client
    has changed the name while this move looked at it."""


def _is_stale(error: OSError) -> bool:
    """True if the copies have refused a change, because other objects stand there than this client has seen."""
    return error.errno == errno.ESTALE and not is_outcome_unknown(error)


@define(eq=False)
class Move(NameChange[Renamed]):
    """A rename that was begun while a child is still asked what stands at the new name."""

    seen: Gfid | None = field(kw_only=True)
    """What the caller has seen at the new name. None: it replaces whatever stands there, in all its versions."""
    old: Loc = field(kw_only=True)
    looking: ReplyFuture[Iatt | None] = field(kw_only=True)
    in_the_way: bool = field(init=False, default=False)
    """The move has to look first. It has changed nothing."""

    def operate(self) -> Phases[None]:
        answers: Answers[Iatt | None] = Answers()
        answers.expect(self.transaction.afr.children[0], self.looking)
        found = (yield Phase("look", lambda: answers))[0]
        self.error, replaced = found.error, found.value
        if replaced is not None:
            unseen = self.seen is not None and _may_be_unseen(self.transaction.afr, replaced, self.seen)
            self.in_the_way = replaced.is_dir or unseen
        if self.error is None and not self.in_the_way:
            gone = NULL_GFID if replaced is None else replaced.gfid
            self.asks = {STOOD_KEY: expected_by(self.call) or expecting(gone, self.old.gfid)}
            yield from super().operate()


def _may_be_unseen(afr: ReplicaSet, replaced: Iatt, seen: Gfid) -> bool:
    """Can a copy hold a version of the object that the caller has not seen? The lookup of a rename may find an edit."""
    return replaced.gfid != seen or not afr.copies.all_good(replaced.gfid)


@define(eq=False)
class SomeNames:
    """The names that a change touches."""

    names: Sequence[bytes | None]
    """One or two; or None, for all names of a directory."""

    def overlaps(self, other: Claim) -> bool:
        assert isinstance(other, SomeNames)
        return None in self.names or None in other.names or any(name in other.names for name in self.names)


ALL_NAMES = SomeNames([None])


class NameChanges:
    """Changes names in the directories of one afr, on all copies."""

    def __init__(self, afr: ReplicaSet, transactions: OpenTransactions, begin_newborn: Callable[[Gfid], None]) -> None:
        self._afr = afr
        self._transactions = transactions
        self._begin_newborn = begin_newborn

    async def make(self, loc: Loc, fop: Callable[..., Awaitable[Made]], call: Call, *args: Any) -> Made:
        """Make a new object at `loc`."""
        done = self.attempt((loc,), None, fop, call, args)
        return done if isinstance(done, Made) else self.learn(await done)

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        done = await self.change((new,), None, None, Translator.link, call, old, new)
        if done.blame:
            self._afr.copies.inodes[old.gfid].missed_link |= done.blame
        return await self.about_older_object(call, done)

    async def unlink(self, call: Call, loc: Loc, gfid: Gfid, xflags: int) -> Removed:
        """`gfid`: the object at the name, as far as that is known."""
        afr = self._afr
        seen, state = expected_by(call) or expecting(loc.gfid), afr.copies.inodes.known(gfid)
        if state is not None and state.missed_link and (losing := await would_lose_it(afr, call, loc.parent, gfid)):
            how = call, Translator.unlink, (loc, xflags), False, {STOOD_KEY: seen}, (loc,)
            spared: Change[Removed] = await self._change_alone(call, (loc,), None, how, losing)
            return spared.reply
        done = self.attempt((loc,), seen, Translator.unlink, call, (loc, xflags))
        return done if isinstance(done, Removed) else (await done).reply

    async def about_older_object(self, call: Call, done: Change[M]) -> M:
        """The reply about an object that was there before the change. A copy that is good for the directory may have
        missed a write to the object itself: then the attributes that it tells are old."""
        there = Loc(done.any_reply.iatt.gfid)
        try:
            good = self._afr.copies.known_readable(there.gfid) or await readable_for(self._afr, call, there)
            if done.done_on & good:
                done.tell_from(good)
                return done.reply
            found = await read(self._afr, call.with_xdata(None), there, lambda child: child.stat(call, there))
        except OSError:
            return done.reply  # the change is made, and no copy can tell more
        return attrs.evolve(done.reply, iatt=found.iatt)

    def attempt(
        self,
        touched: Sequence[Loc],
        seen: bytes | None,
        fop: Callable[..., Awaitable[R]],
        call: Call,
        args: Sequence[Any],
    ) -> R | Awaitable[Change[R]]:
        """As `change`, if no directory is removed. Where nothing is unusual, the change is made at once, and the result
        is its reply. Otherwise the caller must await the result right away."""
        afr, directory = self._afr, touched[0].parent
        shared = self._transactions.joined_plainly(directory) if touched[-1].parent == directory else None
        if shared is None:
            return self.change(touched, None, seen, fop, call, *args)
        asks, generation = None if seen is None else {STOOD_KEY: seen}, afr.copies.generation
        replies = replies_at_once(afr.children, fop.__name__, (shared.owned(call, asks), *args))
        try:
            reply: R | None = plain_reply(shared, call, generation, replies) if type(replies) is list else None
        except Exception:  # a bug: the marks stay, and a healer compares the copies
            shared.leave_unknown()
            self._transactions.count_out(shared)
            raise
        if reply is not None:
            self._transactions.count_out(shared)
            return reply
        change: Change[R] = NameChange(shared, call, fop, args, fop in MAKERS, asks, touched)
        change.was_wound(generation, answers_of(afr.children, replies))
        names = SomeNames((touched[0].name, touched[-1].name))
        shared.enter_at_once(names)
        return self._finished(shared, names, change)

    async def _finished(self, shared: OpenTransaction, names: SomeNames, change: Change[R]) -> Change[R]:
        await self._transactions.finish(shared, names, change)
        if change.error is not None:
            raise change.error
        return change

    async def change(
        self,
        touched: Sequence[Loc],
        emptied: Loc | None,
        seen: bytes | None,
        fop: Callable[Concatenate[Any, Call, P], Awaitable[R]],
        call: Call,
        *args: P.args,
        **_: P.kwargs,
    ) -> Change[R]:
        """Change one name, or the old and the new name of a rename. Raises the error if the change failed.

        `emptied` is the directory that is removed or replaced, if there is one: no other change may touch a name in it
        meanwhile. `seen` are the objects that the caller expects at the names, if it removes or moves something.

        An entry that was added out of band may exist only on a replica that is blamed for other entries. A lookup shows
        it, but the good replicas cannot remove or move it. Then the entry is healed and the change is retried.
        """
        try:
            return await self._change(touched, emptied, seen, fop, call, args)
        except FileNotFoundError as error:
            if seen is None or is_outcome_unknown(error) or self._afr.copies.all_good(touched[0].parent):
                raise
            if not await self._settle(touched[:1]):
                raise
        return await self._change(touched, emptied, seen, fop, call, args)

    async def _change(
        self,
        touched: Sequence[Loc],
        emptied: Loc | None,
        seen: bytes | None,
        fop: Callable[..., Awaitable[R]],
        call: Call,
        args: Sequence[Any],
    ) -> Change[R]:
        first, last = touched[0], touched[-1]
        directory, names = last.parent, SomeNames((first.name, last.name))
        asks = None if seen is None else {STOOD_KEY: seen}
        removed = () if emptied is None else (emptied.gfid,)
        how: tuple[Any, ...] = call, fop, args, fop in MAKERS, asks, touched, removed
        if fop is Translator.create and self._afr.servers:
            how += (self._begin_newborn,)
        if first.parent == directory and self._sharing_is_on and self._transactions.may_keep(directory):
            if seen is not None and self._transactions.goes_on_without_a_child(directory):
                # That child may have the latest bytes of the file. If it missed the removal, the file would come back.
                await self._transactions.close(directory)
            if emptied is None:
                shared = self._transactions.entered(directory, names) or await self._enter(call, Loc(directory), names)
                settled_in = NO_GENERATION
                while shared.needs_blamed_copy and settled_in != self._afr.copies.generation:
                    self._transactions.leave(shared, names)
                    settled_in = self._afr.copies.generation
                    await self._settle(touched)
                    shared = await self._enter(call, Loc(directory), names)
                if shared.in_doubt:
                    self._transactions.leave(shared, names)
                    self._transactions.contended(directory, is_dir=True)
                    self._afr.healer.wake_later()
                    return await self._change_alone(call, touched, emptied, how)
                change: Change[R] = NameChange(shared, *how)
                if not self._transactions.try_at_once(shared, names, change):
                    await self._transactions.finish(shared, names, change)
                if change.error is not None:
                    raise change.error
                return change
            if (both := await self._enter_both(call, Loc(directory), names, emptied.gfid)) is not None:
                return await self._remove_directory(*both, names, NameChange(both[0], *how))
        return await self._change_alone(call, touched, emptied, how)

    async def _know_and_settle(self, call: Call, touched: Sequence[Loc]) -> None:
        """Find out which copies of the directories are good, and settle the names where that is needed."""
        copies = self._afr.copies
        while True:
            generation = copies.generation
            for gfid in _marked(touched):
                await readable_for(self._afr, call, Loc(gfid))
            states = [(loc, copies.inodes[loc.parent]) for loc in touched]
            unsettled = [loc for loc, state in states if state.split or not copies.quorum.met(state.readable)]
            await self._settle(unsettled)
            await self._make_one_copy_good_in_both(call, _marked(touched))
            if generation == copies.generation:  # else other copies take part now
                return

    async def _make_one_copy_good_in_both(self, call: Call, directories: Sequence[Gfid]) -> None:
        """A move needs a copy that has all names of both directories. If each copy has missed some in one of them, the
        names are healed first."""
        afr = self._afr
        for gfid in directories if len(directories) > 1 else ():
            one, other = [await readable_for(afr, call, Loc(each)) for each in directories]
            if one and other and one.isdisjoint(other):
                await afr.healer.heal_now(gfid)

    async def _settle(self, touched: Sequence[Loc]) -> bool:
        """The change needs a copy that has missed names here: the others are no quorum, or have missed some, too. So
        the copies have to agree about these names first. Otherwise one would make the change, and another refuse it.
        Returns whether anything was healed."""
        healed = False
        for loc in touched:
            outcomes = await look(self._afr, self._afr.copies.own_call(), Loc(parent=loc.parent, name=loc.name))
            if disagree(outcomes):
                # A directory has one place only, so its other name has to be settled with it.
                is_dir = any(each.value is not None and each.value.iatt.is_dir for each in outcomes.values())
                healed |= await self._afr.healer.settle(loc.parent, b"" if is_dir else loc.name, frees=True)
        return healed

    async def _change_alone(
        self,
        call: Call,
        touched: Sequence[Loc],
        emptied: Loc | None,
        how: Sequence[Any],
        without: frozenset[int] = NOBODY,
        settled: bool = False,
    ) -> Change[Any]:
        """The same in a transaction of its own. `how`: the arguments of the `NameChange`, after the transaction.
        `without`: the copies that are to miss the change."""
        locks = [*map(EntryLock.on, touched), *([] if emptied is None else [EntryLock(emptied, None)])]
        directories = _marked(touched)
        locked = sorted({lock.target.gfid for lock in locks})
        with self._transactions.released(() if len(locked) == 1 and emptied is None else locked):
            for gfid in locked:
                await self._transactions.close(gfid)
            if not may_lock_and_mark(self._afr, directories):  # else the pre-op will tell which copies are good
                await self._know_and_settle(call, touched)
            if emptied is not None:
                await readable_for(self._afr, call, Loc(emptied.gfid))
            transaction = Transaction(self._afr, Kind.ENTRY, locks, [*map(Loc, directories)])
            transaction.live -= without
            with suppress(HalfMade):
                return await carried_out_alone(NameChange(transaction, *how, settled=settled))
        await self._afr.healer.settle_half_made(directories)
        return await self._change_alone(call, touched, emptied, how, without, settled=True)

    async def move(
        self, call: Call, old: Loc, new: Loc, spare: Callable[[Gfid], Awaitable[None]] | None = None
    ) -> Renamed:
        """Rename an object. A good copy tells what it replaces. If that is a folder, no client may put a name into it
        until it is gone. `spare` is called with the gfid of what is replaced, unless the caller has seen all of it.

        If the caller has seen nothing at the new name, our bricks are not asked first: they refuse the move if
        something stands there.
        """
        afr, place = self._afr, Loc(NULL_GFID, new.parent, new.name)
        are_good = self._transactions.holds_good_copies(new.parent) or may_lock_and_mark(afr, (new.parent,))
        is_taken_for_free = new.gfid == NULL_GFID and are_good and afr.children_refuse_others
        # A strict read of a directory waits for its lock, which this move would hold: it would wait for itself.
        at_once = afr.servers and not afr.strict_reads and not self._sharing_is_on and not is_taken_for_free
        if at_once and may_lock_and_mark(afr, (old.parent, new.parent)):
            try:
                looking = self.replaced(call, place, may_wait=False)
                return await self._move_while_looking(call, old, new, looking, spare is not None)
            except LookFirst:
                pass
        replaced = None if is_taken_for_free else await self.replaced(call, place)
        while True:
            if spare is not None and replaced is not None and _may_be_unseen(self._afr, replaced, new.gfid):
                await spare(replaced.gfid)
            folder = Loc(replaced.gfid) if replaced is not None and replaced.is_dir else None
            gone = NULL_GFID if replaced is None else replaced.gfid
            touched, seen = (old, new), expected_by(call) or expecting(gone, old.gfid)
            try:
                if folder is None:
                    done = self.attempt(touched, seen, Translator.rename, call, touched)
                else:
                    done = self.change(touched, folder, seen, Translator.rename, call, old, new)
                return done if isinstance(done, Renamed) else await self.about_older_object(call, await done)
            except OSError as error:
                if not _is_stale(error):
                    raise
                replaced = await self.replaced(call, place)
                if gone == (NULL_GFID if replaced is None else replaced.gfid):
                    raise  # the object at the new name is still the same: the caller has to look for the old one again

    async def _move_while_looking(
        self, call: Call, old: Loc, new: Loc, looking: Coroutine[Any, Any, Iatt | None], spares: bool
    ) -> Renamed:
        """Lock the names and ask what stands at the new one in the same round."""
        locks, marked = [EntryLock.on(old), EntryLock.on(new)], [*map(Loc, _marked((old, new)))]
        move = Move(
            Transaction(self._afr, Kind.ENTRY, locks, marked),
            call,
            Translator.rename,
            (old, new),
            touched=(old, new),
            old=old,
            seen=new.gfid if spares else None,
            looking=self._afr.tasks.start(looking),
        )
        try:
            done = await carried_out_alone(move)
        except OSError as error:
            if not _is_stale(error):
                raise
            raise LookFirst from None
        if move.in_the_way:
            raise LookFirst
        return await self.about_older_object(call, done)

    def learn(self, done: Change[Made]) -> Made:
        """Remember which copies of a new object are good. If `create` found an older object, or if a copy has missed a
        later change already, the copies are asked before the next read."""
        afr, made = self._afr, done.reply
        state = afr.copies.inodes[made.iatt.gfid]
        if made.iatt.gfid == done.call.asked("gfid-req") and state.changed_at <= done.transaction.began:
            state.generation, state.readable = done.generation, done.done_on
            keys = afr.copies.keys
            stand_ins = keys.arbiters | keys.said_to_stand_in(done.call.xdata)
            if stand_ins and made.iatt.is_file and not done.done_on <= stand_ins:
                state.stand_ins, state.witnesses = stand_ins, stand_ins & done.done_on
                state.readable -= stand_ins
        else:
            if state.generation == NO_GENERATION and not state.readable:
                # Valid until the copies are asked. If the object loses its last name first, they never can be.
                state.readable = done.done_on
            state.generation = NO_GENERATION
        return made

    async def replaced(self, call: Call, place: Loc, may_wait: bool = True) -> Iatt | None:
        """The object that a rename is about to replace at `place`. Mostly there is none, and then only one good copy is
        asked. `may_wait`: see `lookup`."""
        call = call.with_xdata(None)

        async def stands(child: Translator) -> bool:
            try:
                await child.lookup(call, place)
            except FileNotFoundError:
                return False
            return True

        try:
            if await read(self._afr, call, Loc(place.parent), stands):
                return (await lookup(self._afr, call, place, may_wait=may_wait)).iatt
        except FileNotFoundError:
            pass
        return None

    # --- in an open transaction --------------------------------------------------------------------------------------

    @property
    def _sharing_is_on(self) -> bool:
        """By default names share transactions only on bricks of volgraph, where the mark of the directory is one that
        healers of GlusterFS do not know. A brick that goes down meanwhile keeps the mark. If they knew it, they would
        merge the copies because of it, and removed names would come back."""
        asked = self._afr.eager_entry_lock
        return asked == "on" or (asked == "auto" and self._afr.has_only_our_bricks)

    async def _enter(self, call: Call, directory: Loc, names: SomeNames) -> OpenTransaction:
        """Join the open transaction of a directory, or begin one."""

        def begin() -> OpenTransaction:
            own_mark = bool(self._afr.servers) and self._afr.has_only_our_bricks
            return OpenTransaction(self._afr, Kind.ENTRY, [EntryLock(directory, None)], [directory], own_mark=own_mark)

        transactions = self._transactions
        return transactions.entered(directory.gfid, names) or await transactions.enter(call, directory, names, begin)

    # --- the removal of a directory ----------------------------------------------------------------------------------

    async def _enter_both(
        self, call: Call, directory: Loc, names: SomeNames, removed: Gfid
    ) -> tuple[OpenTransaction, OpenTransaction] | None:
        """Join the open transactions of a directory, and of one in it that is to be removed. Names in that one were
        mostly removed just before, so it is still locked: no other client can put a new name there.

        None: it is not, or an earlier change has its turn there. That must not be waited for while the outer one is
        held, because another client may do so the other way round.
        """
        transactions = self._transactions
        if not (self._afr.has_only_our_bricks and transactions.is_open(removed)):
            return None
        outer = await self._enter(call, directory, names)
        inner = transactions.entered(removed, ALL_NAMES)
        if inner is not None and outer.live <= inner.live and not outer.in_doubt:
            return outer, inner
        if inner is not None:
            transactions.leave(inner, ALL_NAMES)
        transactions.leave(outer, names)
        return None

    async def _remove_directory(
        self, outer: OpenTransaction, inner: OpenTransaction, names: SomeNames, change: NameChange[Any]
    ) -> Change[Any]:
        def let_go() -> None:
            if change.error is None and change.done_on == inner.live:
                inner.announced = False  # its marks have gone with the directory
            self._transactions.leave(inner, ALL_NAMES, closes=change.error is None)

        change.let_go = let_go
        try:
            if not self._transactions.try_at_once(outer, names, change):
                await self._transactions.finish(outer, names, change)
        except Exception:
            if not change.over:  # it could not begin, or met a bug: nothing else gives the directory back
                let_go()
            raise
        if change.error is not None:
            raise change.error
        return change
