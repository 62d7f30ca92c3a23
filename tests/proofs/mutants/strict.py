"""Planted bugs in strict-writes: in one object (S01 to S10), names (to S20), receipts (to S35) and syncs (to S41).

Those from S90 are in a series of moves. Each is found by the simulation's check of linearizability and progress, in a
schedule of `tests.support.simulation.schedules`. S25 to S27, for silent replicas, are in `fencing`.
"""

from contextlib import contextmanager
from functools import partial
from unittest import mock

from tests.proofs.mutants.detectors import Mutant, by_scenario
from tests.support.simulation.schedules import failures, without_plain_reads
from volgraph.graph import ROOT_GFID, Loc
from volgraph.translators.cluster.afr.mirror.quorum import Quorum
from volgraph.translators.cluster.afr.strict import names, recovery, rules
from volgraph.translators.cluster.afr.strict.batches import Batch
from volgraph.translators.cluster.afr.strict.changes import Change
from volgraph.translators.cluster.afr.strict.copying import Copier, find
from volgraph.translators.cluster.afr.strict.holds import Hold
from volgraph.translators.cluster.afr.strict.names import Names
from volgraph.translators.cluster.afr.strict.reads import Reader
from volgraph.translators.cluster.afr.strict.recovery import Hints, Recovery
from volgraph.translators.cluster.afr.strict.rules import Action
from volgraph.translators.cluster.afr.strict.sweep import Sweeper
from volgraph.translators.cluster.afr.strict.transaction import Sent
from volgraph.translators.storage.strict.marks import RecentChanges
from volgraph.translators.storage.strict.parking import CopyState, Request


def wrapping(owner, name, wrapper):
    """Replace a function by `wrapper`, which gets the original as its first argument."""

    def plant():
        real = getattr(owner, name)
        return mock.patch.object(owner, name, lambda *args, **options: wrapper(real, *args, **options))

    return plant


def returning(owner, name, value=None):
    return partial(mock.patch.object, owner, name, return_value=value)


@contextmanager
def without_assertions():
    """Disable the assertions that a planted bug would trip, so that the simulation has to find it by its effect."""
    with (
        mock.patch.multiple(Hold, assert_reservation=mock.DEFAULT, assert_committed=mock.DEFAULT),
        mock.patch.multiple(Copier, assert_source=mock.DEFAULT, assert_flagged=mock.DEFAULT),
        mock.patch.multiple(Batch, assert_step=mock.DEFAULT, assert_synced=mock.DEFAULT),
        mock.patch.multiple(RecentChanges, assert_marked=mock.DEFAULT, assert_dirty_kept=mock.DEFAULT),
    ):
        yield


def by_effect(scenario):
    """Like `by_scenario`, for a bug that an assertion would find first."""
    return without_assertions()(by_scenario(scenario))


def by_schedule(schedule):
    @without_assertions()
    def detect():
        return next(iter(failures(schedule)), "")

    return detect


def complete(copies):
    return {replica: copy for replica, copy in copies.items() if not copy.record.partial}


def take_without_parent_lock():
    async def take(copier, replica, directory):
        hold = copier._hold
        _, state = await find(hold, replica, Loc(directory))
        if not state.parked:
            call = hold.call.with_xdata(Request.FORCE.xdata)
            await hold.ask(replica, lambda node: node.rmdir(call, Loc(parent=state.parent, name=state.name)))

    no_parent = mock.AsyncMock(return_value=CopyState(parked=True))
    return mock.patch.multiple(Copier, _take_from_parent=take, _state=no_parent)


def without_sync_of_intent(*, before, after):
    """Omit the sync of a record that changes nothing else, if there is an intent `before` and `after` as given."""

    def store(real, hold, records, request, *args):
        pairs = [(hold.seen[replica].copy.record, record) for replica, record in records.items()]
        matches = all(
            (bool(old.intent), bool(new.intent)) == (before, after) and old._replace(intent=new.intent) == new
            for old, new in pairs
        )
        return real(hold, records, Request.PLAIN if matches else request, *args)

    return wrapping(Hold, "store", store)


def without_sync_of_entries(*, has_intent):
    """Omit a move's sync of a directory that has an intent, or of one that has none."""

    async def sync(real, transaction, directory):
        if bool(directory.record.intent) != has_intent:
            await real(transaction, directory)

    return wrapping(names, "sync_entries", sync)


async def all_parked(real, sweeper, limit):
    return 0, await sweeper.parked()


def constant(owner, name, value):
    """Give an attribute of all instances one value, and ignore assignments."""
    return partial(mock.patch.object, owner, name, property(lambda _: value, lambda *_: None))


async def acknowledge_after_recovery(_, change, sent):
    await change._settle(sent.hold.gfid, sent)
    return sent.definite


async def confirm_without_new_object(real, change, sent):
    settle = Change._settle
    with mock.patch.object(Change, "_settle", lambda change, *_: settle(change, sent.hold.gfid, sent)):
        return await real(change, sent)


async def confirm_any_success(real, change, sent):
    return await real(change, sent) or {replica: each for replica, each in sent.outcomes.items() if each.ok}


def request_receipts_with_one_id(real, hold, *args):
    hold.receipt_id = ROOT_GFID
    return real(hold, *args)


def steps_without_sync(real, *given):
    return [(fop, (call.with_xdata(Request.PLAIN.xdata), *args)) for fop, (call, *args) in real(*given)]


def open_only_if_equal(real, directories):
    return real(directories) if len({rules.shared_intent(each) for each in directories.values()}) == 1 else None


def names_of_new_directory(real, directories):
    return real(directories) and rules.shared_intent(next(iter(directories.values())))


async def open_intent_in_reverse(_, transaction, intent, moved):
    for directory in intent.new_parent, intent.old_parent:
        await names.store_intent(transaction, [transaction[directory]], intent)


WRITE_LOSES_B = "ab: write d/x; abc: write d/x, b<writev"
WRITE_ON_A = "abc: write d/x, a>writev, bc<writev"
MOVE_ON_A = "abc: rename d/x e/x, a>rename, bc<rename"
SECOND_MOVE_ON_A = "abc: create d/y, rename d/y e/y, rename d/x e/x, a>rename#2, bc<rename#2"
UNLINK_OF_CURRENT_COPIES = "bc: write d/x; abc: unlink d/x, a<unlink, bc>unlink"
TERM_ON_A = "ab: write d/x, b<stamp/d/x"
WRITE_ON_BC_THEN_RECOVER = "bc: write d/x, sync d/x; bc: write d/x, bc<writev; ab: read d/x"

STRICT = (
    Mutant(
        "S01",
        "a transaction continues on a minority",
        wrapping(Quorum, "met", lambda _, quorum, present: len(present) + 1 >= quorum.count),
        by_schedule("abc: write d/x, bc<writev; bc: read d/x"),
    ),
    Mutant(
        "S02",
        "a dirty copy is used without a recovery",
        wrapping(rules, "is_clean", lambda real, copy: real(copy._replace(dirty=False))),
        by_schedule(f"{WRITE_ON_A}; ab: read d/x; bc: read d/x"),
    ),
    Mutant(
        "S03",
        "a change is acknowledged although a holder of the term has missed it",
        returning(rules, "lacks_holder", False),
        by_schedule("bc: write d/x; ab: read d/x"),
    ),
    Mutant(
        "S04",
        "the choice of the source ignores the terms of partial copies",
        wrapping(rules, "sources", lambda real, copies: real(complete(copies))),
        by_schedule(
            "bc: write d/x; bc: write d/x, b>writev, c<writev; bc: read d/x, c>flag; ac: read d/x; abc: read d/x"
        ),
    ),
    Mutant(
        "S05",
        "a new term ignores the ballots",
        wrapping(rules, "next_term", lambda _, copies: 1 + max(copy.record.term for copy in copies.values())),
        by_schedule(f"{TERM_ON_A}; {WRITE_ON_BC_THEN_RECOVER}"),
    ),
    Mutant(
        "S06",
        "a sink is overwritten without the partial flag",
        wrapping(rules, "plan_term", lambda real, *args: [step for step in real(*args) if step.action != Action.FLAG]),
        by_schedule("abc: rename d/x d/y, a>rename, bc<rename; ab: list d, b>unlink; bc: list d"),
    ),
    Mutant(
        "S07",
        "a post-op follows a change that was not committed",
        returning(Hold, "abandon"),
        by_schedule("abc: write d/x, bc<writev; ab: read d/x; bc: read d/x"),
    ),
    Mutant(
        "S08",
        "a read without a lock is not confirmed",
        returning(Reader, "confirm", True),
        without_plain_reads()(by_schedule(f"1 ab: read d/x, a~readv; {WRITE_ON_A}; bc: read d/x")),
    ),
    Mutant(
        "S09",
        "a ballot is not synced",
        wrapping(rules, "syncs", lambda real, action: Request.PLAIN if action is Action.RESERVE else real(action)),
        by_schedule(f"{TERM_ON_A}; power b; {WRITE_ON_BC_THEN_RECOVER}"),
    ),
    Mutant(
        "S10",
        "a replaced disk counts before its copy is stamped",
        returning(rules, "votes", True),
        by_schedule("bc: create y; replace b; ab: list /; abc: list /"),
    ),
    Mutant(
        "S11",
        "rmdir goes to a replica whose copy of the removed directory is stale",
        wrapping(Names, "_settle_with_victim", lambda real, *args: real(*args[:-1], None)),
        by_schedule("bc: create e/y; abc: rmdir e, bc<rmdir; ab: list /"),
    ),
    Mutant(
        "S12",
        "a brick destroys a file with its last name",
        wrapping(names, "_strict", lambda _, call: call),
        by_schedule(f"{UNLINK_OF_CURRENT_COPIES}; ab: read d/x"),
    ),
    Mutant(
        "S13",
        "the sweep destroys a file whose removal is undecided",
        wrapping(Sweeper, "_removed", all_parked),
        by_schedule(f"{UNLINK_OF_CURRENT_COPIES}; bc: create e/y, unlink e/y; ab: read d/x"),
    ),
    Mutant(
        "S14",
        "a directory is recovered although no path leads to it",
        returning(Recovery, "_parent_of", ROOT_GFID),
        by_schedule("abc: rmdir e, create @e/y"),
    ),
    Mutant(
        "S15",
        "a move stores no intent",
        returning(names, "store_intent"),
        by_schedule(f"{MOVE_ON_A}; ab: stat e; bc: list d"),
    ),
    Mutant(
        "S16",
        "the old directory of a move does not follow the new one",
        returning(Recovery, "_correct_old_entry"),
        by_schedule(f"{MOVE_ON_A}; ab: list e, ab<reserve/d; bc: list d, list e"),
    ),
    Mutant(
        "S17",
        "a directory moves below stale ancestors",
        returning(Recovery, "ancestors", []),
        by_schedule(
            "abc: mkdir d/d, mkdir e/e; bc: rename d/d e/e/d; abc: rename @e/e d/d/e, bc<rename; ab: list e, list d"
        ),
    ),
    Mutant(
        "S18",
        "a cycle on a sink is not cut",
        returning(Copier, "_cut_cycle"),
        by_schedule(
            "abc: mkdir d/f, create y; bc: rename d/f e/f, rename d e/f/d; bc: rename y e/f/y, bc<rename; ab: list /"
        ),
    ),
    Mutant(
        "S19",
        "a recovery takes a directory from a parent that it has not locked",
        take_without_parent_lock,
        by_schedule(
            "abc: mkdir d/d, mkdir e/e, mkdir d/d/f; bc: rename d/d/f e/e/f; ab: chmod /, chmod e;"
            "ab: chmod e/e, a~rmdir; 1 ac: mkdir d/d/f; 1 ac: list d/d"
        ),
    ),
    Mutant(
        "S20",
        "the intent of a move is not synced",
        without_sync_of_intent(before=False, after=True),
        by_schedule(f"{MOVE_ON_A}; power abc entries; ab: stat e; bc: list d"),
    ),
    Mutant(
        "S21",
        "an interrupted change is acknowledged after any recovery",
        wrapping(Change, "_confirm", acknowledge_after_recovery),
        by_schedule(f"{WRITE_LOSES_B}, a~receipt; 1 bc: read d/x; abc: read d/x"),
    ),
    Mutant(
        "S22",
        "an interrupted change is sent again",
        returning(Change, "_confirm"),
        by_schedule("ab: create log; abc: append log, b<writev"),
    ),
    Mutant(
        "S23",
        "no receipt is stored",
        returning(Hold, "_receipt", []),
        by_schedule(WRITE_LOSES_B),
    ),
    Mutant(
        "S24",
        "a receipt is valid in any term",
        wrapping(rules, "valid_receipt", lambda _, copy: copy.receipt),
        by_schedule(f"{WRITE_LOSES_B}, a~~receipt; 1 bc: read d/x; 2 abc: heal; abc: read d/x"),
    ),
    Mutant(
        "S28",
        "a stamp does not renew the receipt",
        returning(rules, "renewed_receipt"),
        by_schedule(WRITE_LOSES_B),
    ),
    Mutant(
        "S29",
        "another client's recovery does not prefer the copy with the receipt",
        returning(rules, "preferred_sources", frozenset()),
        by_schedule("ab: create log; abc: append log, a<writev, b~receipt; 1 abc: append log"),
    ),
    Mutant(
        "S30",
        "a receipt is stored without a sync",
        wrapping(Hold, "_receipt", steps_without_sync),
        by_schedule(f"{WRITE_LOSES_B}, c~xattrop/d/x#2; power a xattrs; ac: read d/x"),
    ),
    Mutant(
        "S31",
        "the receipt of an earlier hold confirms a change",
        wrapping(Hold, "request_receipts", request_receipts_with_one_id),
        by_schedule(f"{WRITE_LOSES_B}; {WRITE_LOSES_B}, a~receipt; 1 bc: read d/x; abc: read d/x"),
    ),
    Mutant(
        "S32",
        "a change is confirmed by the reply of a replica whose copy was overwritten",
        wrapping(Change, "_confirm", confirm_any_success),
        by_schedule("ab: write d/x; abc: write d/x, b$writev"),
    ),
    Mutant(
        "S33",
        "a confirmed creation leaves the new object on one replica",
        wrapping(Change, "_confirm", confirm_without_new_object),
        by_schedule("ab: chmod d; abc: create d/y, b<create; bc: write d/y"),
    ),
    Mutant(
        "S34",
        "a creation under its intent leaves a receipt",
        returning(rules, "takes_receipt", True),
        by_schedule("ab: chmod d; abc: mkdir d/f, b<mkdir"),
    ),
    Mutant(
        "S35",
        "an fsync is repeated on the disk that has failed it",
        constant(Sent, "failed_disks", {}),
        by_schedule("ab: write d/x; abc: sync d/x, b!fsync"),
    ),
    Mutant(
        "S36",
        "a repeated creation counts as the first with its gfid",
        constant(Hints, "was_sent", False),
        by_schedule("ab: chmod d; abc: create d/y, b$create"),
    ),
    Mutant(
        "S37",
        "a move is not synced before its intent is cleared",
        without_sync_of_entries(has_intent=True),
        by_schedule("abc: rename d/x e/x, a>clear, bc*clear; power abc xattrs; ab: stat e; bc: list d"),
    ),
    Mutant(
        "S38",
        "the clearing of an intent is not synced",
        without_sync_of_intent(before=True, after=False),
        by_schedule("abc: rename d/x e/x, rename e/x e/y, abc<clear/d; power abc entries; abc: list d"),
    ),
    Mutant(
        "S39",
        "a fresh file is born with a majority as its holders, although more replicas have it",
        wrapping(Names, "_first_xattrs", lambda real, *args: real(*args[:-1], args[-1]._replace(holders=3))),
        by_schedule("abcd: create y; bcd: write y; abe: read y"),
    ),
    Mutant(
        "S40",
        "the new directory gets the intent of a move first",
        wrapping(names, "_open_intent", open_intent_in_reverse),
        by_schedule("abc: rename d/x d/y, rename d/y e/x, abc*intent/d; power abc xattrs lossy; abc: list d, list e"),
    ),
    Mutant(
        "S41",
        "a move of a file with several links does not sync the new directory before its intent",
        without_sync_of_entries(has_intent=False),
        by_schedule(
            "abc: link d/x e/x, sync e, rename e/x e/z, rename d/x e/x, abc*intent/e; power abc xattrs lossy;"
            "abc: list d, list e"
        ),
    ),
    Mutant(
        "S90",
        "a directory changes under the finished intent of a move",
        returning(recovery, "clear_finished_intents"),
        by_schedule("abc: rename d/x e/x, rename e/x e/y, abc<clear; abc: list d, list e"),
    ),
    Mutant(
        "S91",
        "a release clears a finished intent without a sync",
        wrapping(Hold, "_clear_finished_intent", steps_without_sync),
        by_schedule("abc: rename d/x e/x; abc: rename e/x e/y; power abc entries; abc: list d"),
    ),
    Mutant(
        "S92",
        "a move relies on an intent of the new directory that leads to another old one",
        wrapping(names, "_continues_series", lambda _, new, intent: new.finished_intent is not None),
        by_schedule("abc: create y, rename y e/y, rename d/x e/x, a>rename#2, bc<rename#2; ab: stat e; bc: list d"),
    ),
    Mutant(
        "S93",
        "an intent is open only if both directories have the same names",
        wrapping(rules, "open_intent", open_only_if_equal),
        by_schedule(f"{SECOND_MOVE_ON_A}; ab: list e, ab<reserve/d; bc: list d, list e"),
    ),
    Mutant(
        "S94",
        "a recovery takes the names of a move from the new directory",
        wrapping(rules, "open_intent", names_of_new_directory),
        by_schedule(f"{SECOND_MOVE_ON_A}; ab: list e, ab<reserve/d; bc: list d, list e"),
    ),
    Mutant(
        "S95",
        "a series continues without a sync of the other changes to the old directory",
        without_sync_of_entries(has_intent=False),
        by_schedule(
            "abc: create d/y, rename d/y e/y, rename d/x d/y, rename d/y e/x, abc*intent/d#2;"
            "power abc xattrs lossy; abc: list d, list e"
        ),
    ),
)
