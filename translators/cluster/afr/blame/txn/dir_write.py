"""Entry operations: creating, renaming and removing directory entries on all replicas.

Locking depends on the case:

- Operations in one directory normally share an open transaction that locks the whole directory, so each costs one round
  trip.
- For a while after another client has contended for the directory, each operation has its own transaction and locks
  only the names it touches.
- An operation on two directories has its own transaction. So does the removal of a directory, unless that directory is
  still eagerly locked.
"""

import errno
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Concatenate

import attrs
from attrs import define, field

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
    State,
    Translator,
    fail,
    features_of,
    is_outcome_unknown,
    outcome_unknown,
)
from volgraph.graph.errors import ABSENT
from volgraph.graph.xdata import CHECKED_CREATE_KEY, CONTENTS_KEY, PRE_IMAGE_KEY
from volgraph.translators.cluster.afr.mirror.changelog import NO_REPLICAS, Keys, Kind
from volgraph.translators.cluster.afr.mirror.heal.decisions import HealStep
from volgraph.translators.cluster.afr.mirror.lock_types import EntryLock
from volgraph.translators.cluster.afr.mirror.locks.open_fds import short_of_descriptors
from volgraph.translators.cluster.afr.mirror.replicas import NO_EPOCH
from volgraph.translators.common.data_loss import changed_directories
from volgraph.translators.common.missed_changes import (
    LACKED,
    MOVED,
    NOTHING,
    UNKNOWN,
    PreImage,
    empty,
    expected_by,
    expecting,
    ours,
    unpack,
)

from ..inspection import inspect, look, readable_for
from ..journal import merged_journal, pre_images_at
from ..read.inode_read import read
from ..read.lookup import disagree, lookup
from ..state import BlameMirror
from ..tombstones import require_existing
from .change import Change, run_single_change, without_pre_images
from .eager_lock import Claim, OpenTransaction, OpenTransactions
from .runner import Outcomes, Phases
from .transaction import InDoubt, Transaction

# --- protection of a file's last name on a replica that missed a hard link --------------------------------------------
# Applications, including `mv` in a mount, may move a file by linking a new name and unlinking the old one. A full
# replica may miss the link. If it applied the unlink, it would lose a complete file and other files would take the
# space. It therefore keeps the old name and is blamed, and the heal moves the file.


async def would_lose_last_name(afr: BlameMirror, call: Call, directory: Gfid, gfid: Gfid) -> frozenset[int]:
    """Return the replicas that missed a link and would lose their last name of a file that the others keep.

    The result is empty if the unlink needs one of them for a quorum, or as the directory's only good copy.
    """
    replicas, state = afr.replicas, afr.replicas.inodes[gfid]
    outcomes = await afr.fencing.fan_out(Translator.stat, replicas.own_call(), Loc(gfid))
    names = {replicas.index[each.child]: each.value.iatt.nlink for each in outcomes if each.value is not None}
    if len(names) == len(afr.children) and len(set(names.values())) == 1:
        state.missed_link = NO_REPLICAS  # a heal has created the link
    losing = frozenset(child for child in state.missed_link if names.get(child) == 1)
    others = replicas.up - losing
    if not losing or max(names.values()) == 1 or not replicas.quorum.met(others):
        return NO_REPLICAS
    return NO_REPLICAS if others.isdisjoint(await readable_for(afr, call, Loc(directory))) else losing


# --- entry operations -------------------------------------------------------------------------------------------------


CREATING_FOPS = (Translator.create, Translator.mknod, Translator.mkdir, Translator.symlink)
MAY_BE_DECLINED = frozenset((CONTENTS_KEY, CHECKED_CREATE_KEY))
"""The xdata keys of file-creation shortcuts, which a replica may decline."""
GONE = b""
"""The entry name under which bricks report the object that a change removed or replaced (`volgraph.stood`)."""


@define(eq=False)
class EntryRequest[R]:
    """An entry operation before it has a transaction. Each attempt makes a new `NameChange` from it."""

    call: Call
    fop: Callable[..., Awaitable[R]]
    args: Sequence[Any]
    touched: Sequence[Loc]
    """One name, or the old and new names of a rename."""
    expected: bytes | None
    """The encoded objects that the caller expects at the names, if the operation removes or moves something."""
    removed_directory: Loc | None = None
    """The directory being removed or replaced. No other operation may touch its entries meanwhile."""


@define(eq=False)
class NameChange[R](Change[R]):
    """An entry operation on `touched`: one name, or the old and new names of a rename."""

    touched: Sequence[Loc] = ()
    removed: Sequence[Gfid] = ()
    """The directory that the operation removes or replaces, if any."""
    release_removed: Callable[[], None] | None = field(init=False, default=None)
    """When removing a directory within an open transaction: releases the eager lock on the removed directory."""
    era: int = field(kw_only=True)
    """The value of `UnsyncedWrites.era` before the operation was sent."""

    def acknowledge(self) -> Change[R]:
        """Raise the error of a finished operation, or track it until its directories are synced."""
        if self.error is not None:
            raise self.error
        if not self.makes_object or self.object_is_new:
            directories = changed_directories(self.fop.__name__, self.call, self.args)
            _track_unsynced(self.transaction, self.call, directories, self.era, self.done_on)
        return self

    @property
    def stale_replicas(self) -> frozenset[int]:
        """Also includes replicas that missed entries in the directory to be removed, which may be empty only there."""
        participants = self.transaction.participants
        stale_replicas = participants.stale_entries
        for gfid in self.removed:
            good = self.transaction.afr.replicas.last_readable(gfid) - stale_replicas
            if good & participants.live:
                stale_replicas |= participants.live - good
        return stale_replicas

    def operate(self) -> Phases[None]:
        if self.transaction.in_doubt and not self.transaction.settled and (yield from self._may_be_in_doubt()):
            self.error = InDoubt()
        else:
            yield from super().operate()

    def _may_be_in_doubt(self) -> Phases[bool]:
        """Return whether an earlier operation on these names may have been interrupted.

        The names are locked, so that is the only way in which good replicas can differ on them.
        """
        transaction = self.transaction

        def ask(place: Loc, to: Answers[Any], nodes: Sequence[Translator]) -> None:
            to.wind(nodes, Translator.lookup, transaction.afr.replicas.own_call(), place)

        for place in [Loc(parent=loc.parent, name=loc.name) for loc in self.touched]:
            outcomes = yield transaction.phase("look", transaction.participants.live_good, partial(ask, place))
            if disagree(outcomes):
                return True
        return transaction.has_unblamed_offline

    def conclude(self) -> None:
        self.over = True
        if self.release_removed is not None:
            self.release_removed()

    def try_sync(self) -> bool:
        live, children = self.transaction.participants.live, self.transaction.afr.children
        if self.call.asked(CHECKED_CREATE_KEY) and len(live) < len(children):
            # a replica lacks the directory; a lookup will find out why
            self.error = fail(errno.EOPNOTSUPP, CHECKED_CREATE_KEY)
            return True
        return Change.try_sync(self)

    def apply_to_stale(self, outcomes: Outcomes, stale_replicas: Sequence[int]) -> Phases[Outcomes]:
        """Repeat the good replicas' operation on the stale ones.

        They may remove or move only the same object as the good replicas did. A `create` is repeated only if it made a
        new file, and must not open or truncate whatever still has the name there.
        """
        done: list[Any] = [outcome.reply for outcome in outcomes.values() if outcome.ok]
        if done and self.makes_object and done[0].iatt.gfid != self.call.asked("gfid-req"):
            return {}
        replicas = self.transaction.afr.replicas
        if pre_images := _reported_pre_images(
            replicas.keys, {child: each.reply for child, each in outcomes.items() if each.ok}
        ):
            gone = pre_images.get(GONE, {}).get("", NOTHING).gfid
            if gone != NULL_GFID:  # they may have it under another name
                replicas.inodes[gone].missed_removal |= frozenset(stale_replicas)
            moved = done[0].iatt.gfid if isinstance(done[0], Renamed) else None
            self.asks = {PRE_IMAGE_KEY: expecting(gone, moved)}
        if self.fop is Translator.create:
            loc, flags, *others = self.args
            self.args = loc, flags | os.O_EXCL, *others
        return (yield from super().apply_to_stale(outcomes, stale_replicas))

    def _judge(self, outcomes: Outcomes) -> Phases[None]:
        if self.fop is Translator.create and (short := short_of_descriptors(self.transaction.afr.replicas, outcomes)):
            create, call = self.transaction.afr.files.create_unopened, self.transaction.owned(self.call, self.asks)
            outcomes |= yield self.transaction.phase(
                "op", short, lambda to, nodes: to.call(nodes, create, call, *self.args)
            )
        if self.makes_object and not MAY_BE_DECLINED.isdisjoint(self.call.xdata or ()):
            yield from self._undo_if_declined(outcomes)
        if self.fop is Translator.create and self.args[-1] in self.transaction.afr.absence.unverified_creates:
            yield from self._undo_if_declined(outcomes, errno.EEXIST)
        yield from super()._judge(outcomes)
        if self.missed_by and not self.makes_object and not self.removed:
            yield from self._mark_link_count()

    def _mark_link_count(self) -> Phases[None]:
        """Record the replicas that missed the operation on the file that gained a name, or lost one of several.

        The file may lose its last name meanwhile, and an unlink must work on a full disk. Any other failure drops the
        replica. GlusterFS bricks get no record, as their healer would never clear it.
        """
        transaction, afr = self.transaction, self.transaction.afr
        if isinstance(reply := self.any_reply, Made):
            file = Loc(reply.iatt.gfid)
        else:
            file = Loc(self._pre_images_from(self.done_on).get(GONE, {}).get("", NOTHING).gfid)
        uses_glusterfs = any(node.state is State.UP and not features_of(node).native_server for node in afr.servers)
        if file.gfid == NULL_GFID or uses_glusterfs:
            return
        stats = yield transaction.phase(
            "look", transaction.participants.live, partial(transaction.ask_for_attributes, target=file)
        )
        if named := [child for child, each in stats.items() if each.value is not None and each.value.iatt.nlink]:
            marked = yield transaction.update_phase(
                "post-op", named, file, afr.replicas.keys.link_blame(self.missed_by)
            )
            harmless = (*ABSENT, errno.ENOSPC, errno.EDQUOT)
            transaction.drop({child: each for child, each in marked.items() if each.errno not in harmless})
            afr.replicas.expire(file.gfid)
        afr.replicas.inodes[file.gfid].stale_links |= self.blame

    def _undo_if_declined(self, outcomes: Outcomes, code: int = errno.EOPNOTSUPP) -> Phases[None]:
        """Undo a creation on all replicas if any of them declined a shortcut with the errno `code`.

        A healthy replica may be unable to create a file with its contents because the directory passes on its group, or
        may find that the path is not free. The caller then falls back to the regular path. Without the undo, the file
        would have too few copies or would take another file's name.
        """
        refusal = next((each.error for each in outcomes.values() if each.errno == code), None)
        made = [child for child, outcome in outcomes.items() if outcome.ok]
        if refusal is None or not made:
            return
        call, place = self.transaction.call, Loc(parent=self.touched[0].parent, name=self.touched[0].name)
        rule = "its creation is rolled back, because a replica declined a shortcut"
        self.transaction.afr.heal_log.record(HealStep.REMOVE, place, made, outcomes.keys() - made, rule)
        undo = self.transaction.phase("op", made, lambda to, nodes: to.wind(nodes, Translator.unlink, call, place))
        for child, undone in (yield undo).items():
            error = refusal if undone.error is None else outcome_unknown(undone.error)
            outcomes[child] = Outcome(undone.child, error=error)

    @property
    def reply(self) -> R:
        return without_pre_images(self.call, super().reply)

    def journal_missed(self) -> None:
        """Journal the pre-image of each name for the replicas that missed the operation.

        The pre-image is what the bricks report, if they can. Otherwise it is `NOTHING` for an operation that created an
        object, and `UNKNOWN` for the rest.
        """
        done: Any = self.any_reply
        if self.makes_object and not self.object_is_new:
            return  # `create` opened an existing file, so no entry changed
        keys, pre_images = self.transaction.afr.replicas.keys, self._pre_images_from(self._done_anywhere())
        if (gone := pre_images.get(GONE, {}).get("")) is not None:
            self.transaction.afr.replicas.missed_removal(gone.gfid, self.blame)
        for loc, which in zip(self.touched, (MOVED, GONE) if isinstance(done, Renamed) else (GONE,), strict=True):
            reported = self._with_arbiters(which, pre_images.get(which, {}))
            otherwise = NOTHING if pre_images or isinstance(done, Made) else UNKNOWN
            exceptions = {child: reported[keys.tag(child)] for child in self.missed_by if keys.tag(child) in reported}
            self.queue_pre_image(loc.parent, loc.name, reported.get("", otherwise), exceptions)

    def _done_anywhere(self) -> frozenset[int]:
        """Return all replicas that applied the operation. One with a stale directory may have the newest file."""
        answered = self._outcomes if isinstance(self._outcomes, dict) else ()
        return self.done_on | frozenset(answered) - self.blame

    def _pre_images_from(self, children: Iterable[int]) -> dict[bytes, dict[str, PreImage]]:
        replies = {child: self.outcome_on(child).reply for child in children}
        return _reported_pre_images(self.transaction.afr.replicas.keys, replies)

    def _with_arbiters(self, which: bytes, reported: Mapping[str, PreImage]) -> Mapping[str, PreImage]:
        """Adjust the pre-images of a file that has arbiters: its size must come from the data replicas."""
        replicas = self.transaction.afr.replicas
        file_arbiters = replicas.file_arbiters(reported[""].gfid) if "" in reported else NO_REPLICAS
        if not file_arbiters:
            return reported
        gfid, holders = reported[""].gfid, self._done_anywhere() - file_arbiters
        reported = self._pre_images_from(holders).get(which, {})
        on_arbiters = {replicas.keys.tag(child): empty(gfid) for child in file_arbiters}
        return {"": ours(gfid), **reported, **on_arbiters}


def _track_unsynced(
    transaction: Transaction, call: Call, directories: Iterable[Gfid], era: int, done_on: frozenset[int]
) -> None:
    """Track an entry operation. If all replicas are blamed, none is a holder, since each may lack an earlier one."""
    afr = transaction.afr
    if not afr.is_inner:
        holders = (done_on & transaction.participants.initially_unblamed) - afr.suspects.children
        for gfid in directories:
            afr.replicas.unsynced.written(gfid, call.client, era, holders)


def _reported_pre_images(keys: Keys, replies: Mapping[int, Any]) -> dict[bytes, dict[str, PreImage]]:
    """Return the pre-images that the bricks reported, by name and replica tag.

    The tag `""` covers all replicas that had missed nothing before. A replica that missed a change to the file itself
    had stale contents, so the others' reports take precedence. GlusterFS bricks report nothing.
    """
    reported = {
        child: [*unpack(reply.xdata[PRE_IMAGE_KEY])]
        for child, reply in sorted(replies.items())
        if reply.xdata and PRE_IMAGE_KEY in reply.xdata
    }
    stale_replicas = {(entry.name, entry.copy) for entries in reported.values() for entry in entries}
    found: dict[bytes, dict[str, PreImage]] = {}
    for name in {name for name, _ in stale_replicas}:
        parts = found[name] = {}
        for child in sorted(reported, key=lambda child: (name, keys.tag(child)) in stale_replicas):
            for entry in reported[child]:
                if entry.name == name:
                    parts[entry.copy] = parts.get(entry.copy, entry.pre_image).joined(entry.pre_image)
        if "" in parts:  # a heal that the reporting replica has not seen may have brought a copy up to date
            parts |= {tag: parts[tag].joined(parts[""]) for tag in parts if not parts[tag].is_ours}
    return found


def _marked(touched: Sequence[Loc]) -> list[Gfid]:
    """Return the directories that carry the changelog, with the destination of a rename first.

    After a crash between the two, the `moved` counter on the object decides.
    """
    return [*dict.fromkeys(loc.parent for loc in reversed(touched))]


def _is_stale(error: OSError) -> bool:
    """Return whether the replicas refused an operation because the names refer to other objects than expected."""
    return error.errno == errno.ESTALE and not is_outcome_unknown(error)


def _may_be_unseen(afr: BlameMirror, replaced: Iatt, expected: Gfid) -> bool:
    """Return whether a replica may hold a version that the caller has not seen. The lookup may have found an edit."""
    return replaced.gfid != expected or not afr.replicas.all_good(replaced.gfid)


@define(eq=False)
class EntryClaim:
    """The names that an operation touches."""

    names: Sequence[bytes | None]
    """One or two names, or None for all names in the directory."""

    def overlaps(self, other: Claim) -> bool:
        assert isinstance(other, EntryClaim)
        return None in self.names or None in other.names or any(name in other.names for name in self.names)


ALL_NAMES = EntryClaim([None])


class EntryWriter:
    """Applies entry operations on all replicas of an afr."""

    def __init__(self, afr: BlameMirror, transactions: OpenTransactions) -> None:
        self._afr = afr
        self._transactions = transactions

    async def make(self, loc: Loc, fop: Callable[..., Awaitable[Made]], call: Call, *args: Any) -> Made:
        """Create a new object at `loc`."""
        return self.learn(await self.change((loc,), None, None, fop, call, *args))

    async def link(self, call: Call, old: Loc, new: Loc) -> Made:
        afr = self._afr
        may_be_outdated = afr.may_have_other_clients and not afr.replicas.quorum.overlaps
        if may_be_outdated or afr.replicas.known_readable(old.gfid) != afr.replicas.up:
            await require_existing(afr, old.gfid)  # the transaction checks only the directory
        done = await self.change((new,), None, None, Translator.link, call, old, new)
        if done.blame:
            afr.replicas.inodes[old.gfid].missed_link |= done.blame
        return await self.reply_for_existing(call, done)

    async def unlink(self, call: Call, loc: Loc, gfid: Gfid, xflags: int) -> Removed:
        """Remove an entry. `gfid` is the object at the name, if known."""
        afr = self._afr
        expected, state = expected_by(call) or expecting(loc.gfid), afr.replicas.inodes.known(gfid)
        if (
            state is not None
            and state.missed_link
            and (losing := await would_lose_last_name(afr, call, loc.parent, gfid))
        ):
            request = EntryRequest(call, Translator.unlink, (loc, xflags), (loc,), expected)
            return (await self._change_unshared(request, without=losing)).reply
        return (await self.change((loc,), None, expected, Translator.unlink, call, loc, xflags)).reply

    async def reply_for_existing[M: (Made, Renamed)](self, call: Call, done: Change[M]) -> M:
        """Return the reply about an existing object, with attributes from a replica that is good for that object.

        A replica that is good for the directory may have missed a write to the object, and would report stale
        attributes.
        """
        there = Loc(done.any_reply.iatt.gfid)
        try:
            good = self._afr.replicas.known_readable(there.gfid) or await readable_for(self._afr, call, there)
            if done.done_on & good:
                done.reply_from(good)
                return done.reply
            found = await read(self._afr, call.with_xdata(None), there, lambda child: child.stat(call, there))
        except OSError:
            return done.reply  # the operation succeeded, and no better attributes are available
        return attrs.evolve(done.reply, iatt=found.iatt)

    async def change[**P, R](
        self,
        touched: Sequence[Loc],
        removed_directory: Loc | None,
        expected: bytes | None,
        fop: Callable[Concatenate[Any, Call, P], Awaitable[R]],
        call: Call,
        *args: P.args,
        **_: P.kwargs,
    ) -> Change[R]:
        """Apply an operation to one name, or to the old and new names of a rename. Raise its error if it fails.

        See `EntryRequest` for the arguments.

        An entry that was added out of band may exist only on a replica that is blamed for other entries. A lookup shows
        it, but the good replicas cannot remove or move it. Then the entry is healed and the change is retried.
        """
        if fop not in (Translator.unlink, Translator.rmdir):
            await self._free_name(touched[-1])
        if removed_directory is not None:
            await self._empty_directory(call, removed_directory.gfid)
        request = EntryRequest(call, fop, args, touched, expected, removed_directory)
        try:
            return await self._change(request)
        except FileNotFoundError as error:
            if expected is None or is_outcome_unknown(error) or self._afr.replicas.all_good(touched[0].parent):
                raise
            if not await self._settle(touched[:1]):
                raise
        return await self._change(request)

    async def _free_name(self, loc: Loc) -> None:
        """Heal a new name if a good replica still has a removed object there, which lookups hide.

        Otherwise that replica would refuse the operation, or a `create` would open the removed file.
        """
        afr, replicas = self._afr, self._afr.replicas
        if not replicas.may_hold_removed(loc.parent) or not (stale := replicas.last_stale(loc.parent)):
            return  # if all replicas are blamed, every touched name is healed anyway
        outcomes = await look(afr, replicas.own_call(), Loc(parent=loc.parent, name=loc.name))
        if holders := [child for child, outcome in outcomes.items() if outcome.ok and child not in stale]:
            missed = await pre_images_at(afr, replicas.own_call(), loc.parent, loc.name, stale)
            if any(missed.get(child, LACKED) != LACKED for child in holders):
                await afr.protocol.repairs.settle_ancestors(loc.parent)
                await self._settle([loc])

    async def _empty_directory(self, call: Call, gfid: Gfid) -> None:
        """Heal a directory that is about to be removed, if a good replica has removed entries, which listings hide."""
        afr, replicas = self._afr, self._afr.replicas
        if replicas.may_hold_removed(gfid):
            good = (await inspect(afr, call, gfid)).readable
            journal = await merged_journal(afr, replicas.own_call(), gfid, replicas.last_stale(gfid))
            if any(missed.get(child, LACKED) != LACKED for missed in journal.values() for child in good):
                await afr.protocol.repairs.settle_ancestors(gfid)
                await afr.protocol.repairs.settle(gfid, b"")

    def _new_change[R](self, transaction: Transaction, request: EntryRequest[R]) -> NameChange[R]:
        return NameChange(
            transaction,
            request.call,
            request.fop,
            request.args,
            makes_object=request.fop in CREATING_FOPS,
            asks=None if request.expected is None else {PRE_IMAGE_KEY: request.expected},
            touched=request.touched,
            removed=() if request.removed_directory is None else (request.removed_directory.gfid,),
            era=self._afr.replicas.unsynced.era,
        )

    async def _change[R](self, request: EntryRequest[R]) -> Change[R]:
        """Apply an operation in its directory's open transaction if possible, and otherwise in one of its own."""
        first, last = request.touched[0], request.touched[-1]
        directory, names = last.parent, EntryClaim((first.name, last.name))
        may_share = first.parent == directory and self._sharing_is_on and self._transactions.may_keep(directory)
        if not may_share:
            return await self._change_unshared(request)
        if request.expected is not None and self._transactions.has_dropped_replica(directory):
            # That replica may have the file's newest data. If it missed the removal, the file would be resurrected.
            await self._transactions.close(directory)
        if request.removed_directory is None:
            return await self._change_shared(request, directory, names)
        both = await self._enter_both(request.call, Loc(directory), names, request.removed_directory.gfid)
        if both is None:
            return await self._change_unshared(request)
        outer, inner = both
        return await self._remove_directory(outer, inner, names, self._new_change(outer, request))

    async def _change_shared[R](self, request: EntryRequest[R], directory: Gfid, names: EntryClaim) -> Change[R]:
        """Apply an operation in the directory's open transaction, unless that is in doubt."""
        transactions = self._transactions
        shared = transactions.entered(directory, names) or await self._enter(request.call, Loc(directory), names)
        settled_in = NO_EPOCH
        while shared.needs_blamed_copy and settled_in != self._afr.replicas.epoch:
            transactions.leave(shared, names)
            settled_in = self._afr.replicas.epoch
            await self._settle(request.touched)
            shared = await self._enter(request.call, Loc(directory), names)
        if shared.in_doubt:
            transactions.leave(shared, names)
            transactions.contended(directory, is_dir=True)
            self._afr.healer.wake_later()
            return await self._change_unshared(request)
        change = self._new_change(shared, request)
        if not transactions.try_complete(shared, names, change):
            await transactions.finish(shared, names, change)
        return change.acknowledge()

    async def _inspect_and_settle(self, call: Call, touched: Sequence[Loc]) -> None:
        """Find the good copies of the directories, and heal the touched names where necessary."""
        replicas = self._afr.replicas
        while True:
            epoch = replicas.epoch
            for gfid in _marked(touched):
                await readable_for(self._afr, call, Loc(gfid))
            states = [(loc, replicas.inodes[loc.parent]) for loc in touched]
            unsettled = [loc for loc, state in states if state.split or not replicas.quorum.met(state.readable)]
            await self._settle(unsettled)
            await self._make_one_copy_good_in_both(call, _marked(touched))
            if epoch == replicas.epoch:  # otherwise the membership changed meanwhile
                return

    async def _make_one_copy_good_in_both(self, call: Call, directories: Sequence[Gfid]) -> None:
        """Heal the directories of a rename until one replica is good in both, if none is yet."""
        afr = self._afr
        if len(directories) < 2:
            return
        for gfid in directories:
            one, other = [await readable_for(afr, call, Loc(each)) for each in directories]
            if one and other and one.isdisjoint(other):
                await afr.protocol.repairs.heal_now(gfid)

    async def _settle(self, touched: Sequence[Loc]) -> bool:
        """Heal the touched names on which the replicas disagree. Return whether anything was healed.

        This is needed when the operation depends on a replica that missed entries here, because the others are not a
        quorum or have missed some too. Otherwise one replica would apply the operation and another refuse it.
        """
        healed = False
        for loc in touched:
            outcomes = await look(self._afr, self._afr.replicas.own_call(), Loc(parent=loc.parent, name=loc.name))
            if disagree(outcomes):
                # A directory has only one location, so its other name must be healed with it.
                is_dir = any(each.value is not None and each.value.iatt.is_dir for each in outcomes.values())
                healed |= await self._afr.protocol.repairs.settle(loc.parent, b"" if is_dir else loc.name, frees=True)
        return healed

    async def _change_unshared[R](
        self, request: EntryRequest[R], without: frozenset[int] = NO_REPLICAS, settled: bool = False
    ) -> Change[R]:
        """Apply an operation in a transaction of its own. `without` are replicas that must miss it."""
        call, touched, removed_directory = request.call, request.touched, request.removed_directory
        locks = [*map(EntryLock.on, touched)]
        if removed_directory is not None:
            locks.append(EntryLock(removed_directory, None))
        directories = _marked(touched)
        locked = sorted({lock.target.gfid for lock in locks})
        with self._transactions.released(() if len(locked) == 1 and removed_directory is None else locked):
            for gfid in locked:
                await self._transactions.close(gfid)
            await self._inspect_and_settle(call, touched)
            if removed_directory is not None:
                await readable_for(self._afr, call, Loc(removed_directory.gfid))
            transaction = Transaction(self._afr, Kind.ENTRY, locks, [*map(Loc, directories)], settled=settled)
            transaction.participants.live -= without
            change = self._new_change(transaction, request)
            with suppress(InDoubt):
                await run_single_change(change)
                return change.acknowledge()
        await self._afr.protocol.repairs.settle_in_doubt(directories)
        return await self._change_unshared(request, without, settled=True)

    async def move(
        self, call: Call, old: Loc, new: Loc, protect: Callable[[Gfid], Awaitable[None]] | None = None
    ) -> Renamed:
        """Rename an object.

        A good replica is asked what the rename replaces. If that is a directory, no client may add an entry to it until
        it is gone. `protect` is called with the replaced object's gfid, unless the caller has seen all its versions.

        If the caller saw nothing at the destination, volgraph bricks are not asked first, because they refuse the
        rename if the name is taken.
        """
        afr, place = self._afr, Loc(NULL_GFID, new.parent, new.name)
        are_good = self._transactions.holds_good_copies(new.parent)
        assume_target_absent = new.gfid == NULL_GFID and are_good and afr.children_check_expected
        replaced = None if assume_target_absent else await self.replaced(call, place)
        while True:
            if protect is not None and replaced is not None and _may_be_unseen(self._afr, replaced, new.gfid):
                await protect(replaced.gfid)
            directory = Loc(replaced.gfid) if replaced is not None and replaced.is_dir else None
            gone = NULL_GFID if replaced is None else replaced.gfid
            touched, expected = (old, new), expected_by(call) or expecting(gone, old.gfid)
            try:
                done = await self.change(touched, directory, expected, Translator.rename, call, old, new)
                return await self.reply_for_existing(call, done)
            except OSError as error:
                if not _is_stale(error):
                    raise
                replaced = await self.replaced(call, place)
                if gone == (NULL_GFID if replaced is None else replaced.gfid):
                    raise  # the destination is unchanged, so the caller must look up the source again

    def learn(self, done: Change[Made]) -> Made:
        """Cache the good copies of a new object, and return the reply.

        If `create` opened an existing object, or a replica has already missed a later change, the next read inspects
        the replicas first.
        """
        afr, made = self._afr, done.reply
        state = afr.replicas.inodes[made.iatt.gfid]
        if made.iatt.gfid == done.call.asked("gfid-req") and state.changed_at <= done.transaction.began:
            state.epoch, state.readable, state.inspected_at = done.epoch, done.done_on, done.transaction.began
            keys = afr.replicas.keys
            file_arbiters = keys.arbiters | keys.requested_arbiters(done.call.xdata)
            if file_arbiters and made.iatt.is_file and not done.done_on <= file_arbiters:
                state.file_arbiters, state.witnesses = file_arbiters, file_arbiters & done.done_on
                state.readable -= file_arbiters
        else:
            if state.epoch == NO_EPOCH and not state.readable:
                # Used until the next inspection, which is impossible if the object loses its last name first.
                state.readable = done.done_on
            state.epoch = NO_EPOCH
        return made

    async def replaced(self, call: Call, place: Loc) -> Iatt | None:
        """Return the object that a rename would replace at `place`, or None.

        Usually there is none, and only one good replica is asked.
        """
        call = call.with_xdata(None)

        async def exists(child: Translator) -> bool:
            try:
                await child.lookup(call, place)
            except FileNotFoundError:
                return False
            return True

        try:
            if await read(self._afr, call, Loc(place.parent), exists):
                return (await lookup(self._afr, call, place)).iatt
        except FileNotFoundError:
            pass
        return None

    # --- in an open transaction --------------------------------------------------------------------------------------

    @property
    def _sharing_is_on(self) -> bool:
        """Whether entry operations share transactions. By default they do so only on volgraph bricks.

        There the directory's dirty flag uses a key unknown to GlusterFS's healer. A brick that goes down keeps the
        flag, and a healer that recognized it would merge the replicas and resurrect removed entries.
        """
        asked = self._afr.eager_entry_lock
        return asked == "on" or (asked == "auto" and self._afr.has_only_our_bricks)

    async def _enter(self, call: Call, directory: Loc, names: EntryClaim) -> OpenTransaction:
        """Join the open transaction of a directory, or begin one."""

        def begin() -> OpenTransaction:
            uses_own_dirty = bool(self._afr.servers) and self._afr.has_only_our_bricks
            return OpenTransaction(
                self._afr, Kind.ENTRY, [EntryLock(directory, None)], [directory], uses_own_dirty=uses_own_dirty
            )

        transactions = self._transactions
        return transactions.entered(directory.gfid, names) or await transactions.enter(call, directory, names, begin)

    # --- directory removal -------------------------------------------------------------------------------------------

    async def _enter_both(
        self, call: Call, directory: Loc, names: EntryClaim, removed: Gfid
    ) -> tuple[OpenTransaction, OpenTransaction] | None:
        """Join the open transactions of a directory and of a subdirectory that is about to be removed.

        The subdirectory's entries were usually just removed, so it is still locked and no other client can add one.
        Return None if it is not locked or an earlier operation is active in it. Waiting for that while holding the
        outer lock could deadlock with a client that locks in the opposite order.
        """
        transactions = self._transactions
        if not (self._afr.has_only_our_bricks and transactions.is_open(removed)):
            return None
        outer = await self._enter(call, directory, names)
        inner = transactions.entered(removed, ALL_NAMES)
        if inner is not None and outer.participants.live <= inner.participants.live and not outer.in_doubt:
            return outer, inner
        if inner is not None:
            transactions.leave(inner, ALL_NAMES)
        transactions.leave(outer, names)
        return None

    async def _remove_directory(
        self, outer: OpenTransaction, inner: OpenTransaction, names: EntryClaim, change: NameChange[Any]
    ) -> Change[Any]:
        def release_removed() -> None:
            if change.error is None and change.done_on == inner.participants.live:
                inner.pre_op_done = False  # its dirty flags were removed with the directory
            self._transactions.leave(inner, ALL_NAMES, closes=change.error is None)

        change.release_removed = release_removed
        try:
            if not self._transactions.try_complete(outer, names, change):
                await self._transactions.finish(outer, names, change)
        except Exception:
            if not change.over:  # it failed to start or hit a bug, and nothing else would release the directory
                release_removed()
            raise
        return change.acknowledge()
