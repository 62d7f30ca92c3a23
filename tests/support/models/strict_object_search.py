"""Search the model of one object in a strict mirror for a violation, with all clauses or without one."""

import argparse
import gc
import random
import re
import sys
from collections import deque
from contextlib import contextmanager, nullcontext
from pathlib import Path
from typing import NamedTuple
from unittest import mock

import attrs

from tests.support.models import strict_object_calls as calls
from tests.support.models.quorums import majority_of
from tests.support.models.strict_object import WRITERS, Model
from tests.support.models.strict_object_calls import CallModel
from tests.support.models.strict_object_reads import READS, ReadModel
from volgraph.translators.cluster.afr.strict import rules
from volgraph.translators.cluster.afr.strict.rules import (
    Action,
    TermStep,
    is_clean,
    next_term,
    plan_term,
    sources,
    syncs,
)
from volgraph.translators.storage.strict.parking import Request

WALK_STEPS = 500
FAULT_WORDS = "(", "dies", "gives up", "loses power", "is replaced"
COUNTEREXAMPLES = Path(__file__).with_name("strict_object_counterexamples.txt")
"""A line `clause: schedule` for each clause, which CI replays. The option --record rewrites the file."""


class Result(NamedTuple):
    states: int
    violation: str = ""
    schedule: tuple[str, ...] = ()

    def __str__(self):
        if self.violation:
            return f"{self.violation}: {'; '.join(self.schedule)}"
        return f"no violation in {self.states:,} states"


# --- searches ---------------------------------------------------------------------------------------------------------


def exhaust(model, allows=None):
    """Visit all states breadth first, so that a counterexample is short. `allows(label, state)` selects the steps."""
    parents = {model.canonical(state): None for _, state in model.births()}
    queue = deque(parents)
    while queue:
        state = queue.popleft()
        for label, after in model.steps(state):
            if (allows is None or allows(label, after)) and (after := model.canonical(after)) not in parents:
                parents[after] = state
                queue.append(after)
                if violation := model.violation(after):
                    path = [after]
                    while parent := parents[path[-1]]:
                        path.append(parent)
                    return Result(len(parents), violation, tuple(labels_of(model, reversed(path))))
    return Result(len(parents))


def labels_of(model, path):
    """Yield the steps along a path of canonical states, with fixed names for replicas and writers."""
    steps = model.births()
    for goal in path:
        label, state = next(step for step in steps if model.canonical(step[1]) == goal)
        yield label
        steps = model.steps(model.renamed(state), any_order=True)


def walk(model, walks, seed):
    """Take random walks. Each has its own rates of faults and of switches between clients."""
    rng, visited = random.Random(seed), 0
    for _ in range(walks):
        fault_rate, switch_rate = rng.choice((0.01, 0.04, 0.15)), rng.choice((0.003, 0.02, 0.2))
        steps, schedule, client = list(model.births()), [], ""
        for _ in range(WALK_STEPS):
            weights = [
                (fault_rate if any(word in label for word in FAULT_WORDS) else 1)
                * (1 if label[0] == client else switch_rate)
                for label, _ in steps
            ]
            label, state = rng.choices(steps, weights)[0]
            client = label[0] if label[0] in WRITERS else client
            state, visited = model.renamed(state), visited + 1
            schedule.append(label)
            if violation := model.violation(state):
                return Result(visited, violation, tuple(schedule))
            if not (steps := list(model.steps(state))):
                break
    return Result(visited)


def replay(model, schedule):
    """Follow a schedule, with every choice that its labels leave open, for as long as the model allows it."""
    steps, visited = model.births(), 0
    for done, wanted in enumerate(schedule, 1):
        states = dict.fromkeys(model.renamed(state) for label, state in steps if label == wanted)
        visited += len(states)
        if violation := max(map(model.violation, states), default=""):
            return Result(visited, violation, tuple(schedule[:done]))
        steps = [step for state in states for step in model.steps(state, any_order=True)]
    return Result(visited)


# --- clauses ----------------------------------------------------------------------------------------------------------


def no_loss(label, state):
    return "(" not in label


def two_terms(label, state):
    """Bound the search of `ReadModel`. Writers still take any majority, and die after any request."""
    return no_loss(label, state) and len(state.terms()) <= 2


def only(*faults):
    """Allow a request to fail only if its label matches one of these patterns."""
    return lambda label, state: "(" not in label or any(re.search(fault, label) for fault in faults)


def one_power_loss(label, state):
    """Allow only holds on two replicas that end in a crash. Between the holds, one brick at a time loses power."""
    if any(word in label for word in ("lost)", "reads", "releases", "gives up")):
        return False
    links = sum(link.live for link in state.writers[0].links)
    return links <= (2 if label[0] in WRITERS else 0) and sum(disk.copy.unverified for disk in state.disks) <= 1


class Clause:
    """A part of the protocol, and a search that fails without it.

    `substitutes` replace functions of `rules`. If there are none, the model itself omits the clause.
    """

    def __init__(self, text, model=None, allows=no_loss, schedule="", **substitutes):
        self.text, self.model, self.allows, self.substitutes = text, model or Model(), allows, substitutes
        self.schedule = schedule  # a counterexample that is too long for a search


def clean_copies(copies):
    return frozenset(at for at, copy in copies.items() if is_clean(copy))


def highest_term(copies):
    return max(copy.record.term for copy in copies.values())


def plan_without(action):
    return lambda *args: [step for step in plan_term(*args) if step.action is not action]


def plan_all_sinks_together(copies, sinks, unflagged):
    together = [TermStep(action, frozenset(sinks)) for action in (Action.FLAG, Action.OVERWRITE, Action.STAMP)]
    return plan_term(copies, sinks)[:2] + together


def syncs_without(action, request):
    return lambda each: syncs(each) & ~request if each is action else syncs(each)


def readable_if(has_quorum, current):
    return lambda copies, quorum, is_dir: current(copies) if has_quorum(copies, quorum) else ()


def complete_copies(copies):
    return [at for at, copy in rules.newest(copies).items() if not copy.record.partial]


POWER, QUIET, FENCE = Model(power=True), Model(quiet=True), Model(fence=True)
FSYNC_MISSES_A_HOLDER = (
    "born on abc of abc; X locks a; X locks b; X locks c; X uses abc; X writes; X write a; X write b; X write c; "
    "c loses power; X syncs; X fdatasync a; X fdatasync b; X fdatasync c is refused; X dies; a loses power; "
    "X locks a; X locks c; X recovers from c; X reserve a; X reserve c; X stamp c; X flag a; X half-overwrite a; "
    "X overwrite a; X stamp a"
)
BALLOT_IS_LOST = (
    "born on abc of abc; X locks a; X locks b; X uses ab; X begins a term; X reserve a; X reserve b; X stamp a; "
    "X dies; b loses power; X locks b; X locks c; X recovers from c; X reserve b; X reserve c; X stamp b; X stamp c; "
    "X writes; X write b; X write c; X syncs; X fdatasync b; X fdatasync c; X dies; X locks a; X locks b; "
    "X recovers from a; X reserve a; X reserve b; X stamp a; X flag b; X half-overwrite b; X overwrite b; X stamp b"
)
FLAG_IS_LOST = (
    "born on ab of ab; X locks a; X locks b; X uses ab; X writes; X write a; X dies; X locks a; X locks b; "
    "X recovers from b; X reserve a; X reserve b; X stamp b; X flag a; X half-overwrite a; X dies; a loses power; "
    "X locks a; X locks c; X recovers from a; X reserve a; X reserve c; X stamp a; X flag c; X half-overwrite c; "
    "X overwrite c; X stamp c"
)
TWO_REPLACEMENTS_DURING_A_LOOKUP = (
    "born on abc of abc; X locks a; X locks b; X uses ab; X begins a term; X reserve a; X reserve b; X stamp a; "
    "X stamp b; X writes; X write a; X write b; X dies; a is replaced; R asks a; R asks c; X locks a; X locks b; "
    "X locks c; X recovers from b; X reserve a; X reserve b; X reserve c; X stamp b; X flag a; X half-overwrite a; "
    "X overwrite a; X stamp a; a ends its resync; b is replaced; R asks b; R returns c"
)
STALE_COPY_IS_STAMPED_FIRST = (
    "born on abc of abc; X locks a; X locks b; X uses ab; X begins a term; X reserve a; X reserve b; X stamp a; "
    "X stamp b; X releases; X post-op a; X post-op b; X locks a to read; X locks b to read; X locks c to read; "
    "X heals; X pre-op c; X recovers from a; X reserve a; X reserve b; X reserve c; X stamp a (lost); X stamp c; "
    "X dies; X locks a; X locks b; X uses ab; X writes; X write a; X write b; X dies; X locks a; X locks c; "
    "X recovers from c; X reserve a; X reserve c; X stamp c; X flag a; X half-overwrite a; X overwrite a; X stamp a; "
    "X reads; X confirm a; X confirm c"
)

CLAUSES = {
    "majority": Clause("a hold stops without a majority", has_quorum=lambda copies, quorum: bool(copies)),
    "fencing": Clause("no request is executed after its lock is gone", Model(writers=2)),
    "pre-op": Clause("a copy is dirty before it is changed"),
    "recover-dirty": Clause("a dirty copy is not current", is_clean=lambda copy: is_clean(copy._replace(dirty=False))),
    "recover-stale": Clause("a copy of a lower term is not current", current=clean_copies),
    "all-holders": Clause("a change needs a new term if a holder is missing", lacks_holder=lambda *_: False),
    "write-holders": Clause("a change needs a new term if it loses a holder", allows=None),
    "fsync-holders": Clause("an fsync needs all holders, like a change", POWER, schedule=FSYNC_MISSES_A_HOLDER),
    "birth-holders": Clause("every replica to which a creation is sent is a holder"),
    "highest-term": Clause(
        "partial copies count for the highest term",
        sources=lambda copies: sources({at: copy for at, copy in copies.items() if not copy.record.partial}),
    ),
    "heal-term": Clause(
        "a recovery begins a new term even if no replica is missing",
        Model(reader=True),
        next_term=lambda copies: highest_term(copies) if len(copies) == 3 else next_term(copies),
    ),
    "above-ballots": Clause("a new term exceeds every ballot", next_term=lambda copies: highest_term(copies) + 1),
    "reserve": Clause("a majority stores the ballot first", plan_term=plan_without(Action.RESERVE)),
    "flag-partial": Clause("a sink is flagged before it is overwritten", plan_term=plan_without(Action.FLAG)),
    "one-sink": Clause("sinks are overwritten one at a time", allows=None, plan_term=plan_all_sinks_together),
    "worst-first": Clause(
        "the worst sink is overwritten first",
        allows=None,
        plan_term=lambda copies, sinks, unflagged: plan_term(dict.fromkeys(copies, rules.Copy()), sinks),
    ),
    "stale-first": Clause("a recovery that overwrites a copy leaves no stale one out"),
    "stay-dirty": Clause("a stamped copy is dirty until the post-op"),
    "withdraw-own": Clause("a withdrawal leaves the dirty flags of other holds"),
    "withdraw-unchanged": Clause("a pre-op is withdrawn only where nothing was stored", allows=None),
    "read-majority": Clause("a read asks a majority", readable=readable_if(lambda *_: True, rules.current)),
    "read-highest": Clause("a read uses the highest term", readable=readable_if(rules.has_quorum, clean_copies)),
    "read-clean": Clause("a read uses a clean copy", readable=readable_if(rules.has_quorum, sources)),
    "read-same-term": Clause(
        "a copy has the same term before and after a read",
        Model(reader=True),
        confirms_read=lambda at, term, after, quorum, is_dir: at in rules.readable(after, quorum, is_dir),
    ),
    "read-votes": Clause(
        "a read without a lock needs a majority of votes, even if all replicas reply",
        Model(reader=True, replace=True, interleave=True),
        schedule=TWO_REPLACEMENTS_DURING_A_LOOKUP,
        readable=readable_if(rules.has_quorum, rules.current),
    ),
    "confirm-locked-read": Clause("a majority still replies after a read under a lock", Model(writers=2)),
    "sync-ballot": Clause(
        "the ballot is synced", POWER, schedule=BALLOT_IS_LOST, syncs=syncs_without(Action.RESERVE, Request.SYNC_AFTER)
    ),
    "sync-flag": Clause(
        "the partial flag is synced", POWER, schedule=FLAG_IS_LOST, syncs=syncs_without(Action.FLAG, Request.SYNC_AFTER)
    ),
    "sync-data": Clause(
        "contents are synced before a stamp",
        POWER,
        one_power_loss,
        syncs=syncs_without(Action.STAMP, Request.SYNC_BEFORE),
    ),
    "sync-stamp": Clause(
        "the stamp is synced", POWER, one_power_loss, syncs=syncs_without(Action.STAMP, Request.SYNC_AFTER)
    ),
    "unverified": Clause(
        "no copy is clean after a power loss", POWER, is_clean=lambda copy: is_clean(copy._replace(unverified=False))
    ),
    "replaced": Clause("a replaced disk votes only once it is stamped", Model(replace=True), votes=lambda copy: True),
    "quiet-heal": Clause("a heal leaves the current copies clean", QUIET),
    "quiet-unchanged": Clause("no change is sent under the hold of such a heal", QUIET),
    "current-first": Clause(
        "copies without a dirty flag are stamped before the others",
        QUIET,
        schedule=STALE_COPY_IS_STAMPED_FIRST,
        plan_term=lambda copies, sinks, unflagged: plan_term(copies, sinks),
    ),
    "attributes-agree": Clause("copies that are not clean answer a lookup only if they agree", Model(attributes=True)),
    "attributes-holders": Clause(
        "those copies are all holders of their term",
        Model(attributes=True),
        attribute_witnesses=lambda copies, quorum: complete_copies(copies),
    ),
    "kept-lock": Clause("a fenced replica keeps its lock until it has replied", FENCE, only("write.*fenced")),
    "fenced-dirty": Clause("a fenced replica gets no post-op", FENCE, only("write.*fenced")),
}

TWO_FAULTS, OTHER_CLIENT = CallModel(faults=2), CallModel(other_holds=1)
CHANGE_IS_LOST = "[PQ] .*link lost"
SINK_IS_LOST = (
    "current on ab; X reaches abc and uses ab; X sends; X P a; X P b (link lost, not done); X receipt a; "
    "X reaches ab and recovers from a; X reserve a; X reserve b; X stamp a; X flag b (link lost, done); "
    "X reaches bc and gives up"
)

OUTCOME_CLAUSES = {
    "no-resend": Clause("a change of unknown outcome is not sent again", OTHER_CLIENT, only(CHANGE_IS_LOST)),
    "check-receipt": Clause("a recovery alone confirms no change", OTHER_CLIENT, only(CHANGE_IS_LOST)),
    "unique-id": Clause("each hold has its own id", OTHER_CLIENT, only(CHANGE_IS_LOST)),
    "origin": Clause("the outcome is the reply of the receipt's origin", CallModel(), None),
    "receipt-term": Clause(
        "a receipt is valid in one term", OTHER_CLIENT, only(CHANGE_IS_LOST), valid_receipt=lambda copy: copy.receipt
    ),
    "renew-valid": Clause(
        "only a valid receipt is renewed",
        OTHER_CLIENT,
        only(CHANGE_IS_LOST),
        renewed_receipt=lambda source, term: source.receipt and source.receipt._replace(term=term, preferred=False),
    ),
    "sync-receipt": Clause("contents are synced before a receipt", TWO_FAULTS, only(CHANGE_IS_LOST)),
    "receipt-last": Clause(
        "a receipt follows all changes of its hold", CallModel(changes=2, faults=2), only("P b.*link")
    ),
    "shared-fate": Clause(
        "once a hold is abandoned, its other changes need the receipt even if a majority agrees",
        CallModel(changes=2, faults=2),
        only("P b.*link", "[PQ] c.*ENOSPC"),
    ),
}
PROGRESS_CLAUSES = {
    "receipt": Clause("survivors store a receipt", CallModel(), None, takes_receipt=lambda record: False),
    "renew": Clause("a stamp renews the receipt", CallModel(), None, renewed_receipt=lambda source, term: None),
    "prefer": Clause("a recovery prefers the survivors", CallModel(), None, preferred_sources=lambda copies: ()),
    "avoid-failed": Clause("the next attempt leaves out a disk that has failed", CallModel(), only("b .EIO")),
}
LISTED_CASES = {
    case: Clause("a call may fail in this case", model, only(CHANGE_IS_LOST, *faults))
    for case, model, *faults in (
        (calls.NO_SURVIVOR, TWO_FAULTS),
        (calls.OUTNUMBERED, TWO_FAULTS),
        (calls.TORN_STAMP, TWO_FAULTS, "record only"),
        (calls.KEEP_FAILING, TWO_FAULTS, "P .*EIO"),
        (calls.OTHER_MAJORITY, OTHER_CLIENT),
        (calls.OLD_CLIENT, OTHER_CLIENT),
        (calls.LATER_RECEIPT, OTHER_CLIENT),
    )
}
LISTED_CASES[calls.ONLY_PARTIAL] = Clause("a call may fail in this case", CallModel(faults=4), schedule=SINK_IS_LOST)
CLAUSES |= OUTCOME_CLAUSES | PROGRESS_CLAUSES | LISTED_CASES

WRITE_REACHES = "born on [abc] of [abc]; X locks {abc}; X uses [abc]; X writes; X write "
C_MISSES_A_WRITE = (
    "born on [abc] of [abc]; X locks {ab}; X uses [ab]; X begins a term; X reserve {ab}; X stamp {ab}; X writes; "
    "X write {ab}; "
)
MAJORITY_AGREES, COPIES_DIFFER = WRITE_REACHES + "{ab}; R asks {ab}", WRITE_REACHES + "{a}; R asks {abc}"


def read_clause(text, read, schedule, **substitutes):
    return Clause(text, ReadModel(reads=[read], replace=True, interleave=True), schedule=schedule, **substitutes)


def bare_majority(conditions, replicas):
    return replicas // 2 + 1


def confirms_entry_as(change):
    original = rules.confirms_entry
    return lambda at, copy, listed, after, quorum: original(at, *change(copy, listed, after, quorum))


READ_CLAUSES = {
    "name-holders": read_clause("dirty copies need all holders", "name", MAJORITY_AGREES, replies_needed=bare_majority),
    "name-majority": read_clause("clean copies need a majority", "name", C_MISSES_A_WRITE + "R asks {c}"),
    "current-majority": read_clause(
        "one clean copy does not suffice",
        "current",
        C_MISSES_A_WRITE + "R asks {c}",
        readable=readable_if(lambda *_: True, rules.current),
    ),
    "state-with-data": read_clause(
        "a brick reads the state and the data in one step",
        "current",
        "born on [abc] of [abc]; R asks {a}; X locks {abc}; X uses [abc]; X writes; X write {a}; R asks {b}",
    ),
    "shared-holders": read_clause(
        "a majority that agrees does not suffice",
        "witnesses",
        MAJORITY_AGREES,
        lacks_holder=lambda record, count, replicas: not rules.is_majority(count, replicas),
    ),
    "shared-answer": read_clause("equal terms do not suffice", "witnesses", COPIES_DIFFER),
    "entry-majority": read_clause(
        "a majority confirms a clean entry",
        "entry",
        C_MISSES_A_WRITE + "R asks {c}",
        confirms_entry=confirms_entry_as(lambda copy, listed, after, _: (copy, listed, after, majority_of(len(after)))),
    ),
    "entry-term": read_clause("it has the entry's term", "entry", C_MISSES_A_WRITE + "R asks {cb}"),
    "entry-complete": read_clause(
        "its copies are complete", "entry", C_MISSES_A_WRITE + "{b} is replaced; R asks {cb}"
    ),
    "entry-clean": read_clause(
        "it does not confirm a dirty entry",
        "entry",
        COPIES_DIFFER,
        confirms_entry=confirms_entry_as(lambda copy, *others: (copy._replace(dirty=False), *others)),
    ),
    "entry-holders": read_clause(
        "all holders confirm a dirty entry", "entry", MAJORITY_AGREES, replies_needed=bare_majority
    ),
    "entry-agree": read_clause("they have its attributes", "entry", COPIES_DIFFER),
}


def with_replicas(schedule, replicas):
    """Return the steps for three or five replicas. `[ab]` names replicas, and `{ab}` repeats a step for each."""
    letters, steps = str.maketrans({3: {}, 5: {"a": "ab", "b": "c", "c": "de"}}[replicas]), []
    for step in re.sub(r"\[(\w+)]", lambda match: match[1].translate(letters), schedule).split("; "):
        match = re.search(r"{(\w+)}", step)
        steps += [step.replace(match[0], each) for each in match[1].translate(letters)] if match else [step]
    return steps


ALL_CLAUSES = CLAUSES | READ_CLAUSES


@contextmanager
def without(name, model):
    """Yield the model without one clause."""
    substitutes = ALL_CLAUSES[name].substitutes
    with mock.patch.multiple(rules, **substitutes) if substitutes else nullcontext():
        yield attrs.evolve(model, without=name)


def counterexample(name, replicas=3):
    clause = ALL_CLAUSES[name]
    with without(name, attrs.evolve(clause.model, replicas=replicas)) as model:
        return (
            replay(model, with_replicas(clause.schedule, replicas))
            if clause.schedule
            else exhaust(model, clause.allows)
        )


def recorded_schedules():
    lines = (line.partition(": ") for line in COUNTEREXAMPLES.read_text().splitlines())
    return {name: schedule.split("; ") for name, _, schedule in lines}


def record_schedules():
    COUNTEREXAMPLES.write_text("".join(f"{name}: {'; '.join(counterexample(name).schedule)}\n" for name in CLAUSES))


def main():
    parser = argparse.ArgumentParser("python -m tests.support.models.strict_object_search", description=__doc__)
    parser.add_argument("--replicas", type=int, choices=range(3, 8), default=3)
    parser.add_argument("--writers", type=int, choices=range(1, 4), default=1, help="the number of overlapping holds")
    parser.add_argument("--reader", action="store_true", help="let a read without a lock overlap with them")
    parser.add_argument(
        "--reads", action="store_const", const=READS, help="let reads in one round trip overlap with them"
    )
    parser.add_argument("--power", action="store_true", help="let bricks lose power")
    parser.add_argument("--replace", action="store_true", help="replace disks")
    parser.add_argument("--quiet", action="store_true", help="let heals leave the current copies clean")
    parser.add_argument("--attributes", action="store_true", help="answer lookups from copies that are not clean")
    parser.add_argument("--fence", action="store_true", help="let fenced replicas run late requests")
    group = parser.add_argument_group("the model of calls, which also takes --replicas, --walks and --seed")
    group.add_argument("--changes", type=int, choices=(1, 2), help="search it, with this number of concurrent changes")
    group.add_argument("--faults", type=int, default=1)
    group.add_argument("--other-holds", type=int, default=0, help="the number of holds of other clients")
    parser.add_argument("--walks", type=int, help=f"take random walks of {WALK_STEPS} steps, in any interleaving")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--without", nargs="*", metavar="CLAUSE", help="print a counterexample for each (default: all)")
    parser.add_argument("--record", action="store_true", help=f"search for all, and rewrite {COUNTEREXAMPLES.name}")
    args = parser.parse_args()
    if args.record:
        return record_schedules()
    if args.without is None:
        if not args.walks:
            gc.disable()  # states have no cycles
        kind, options = (
            CallModel if args.changes else ReadModel if args.reads else Model,
            vars(args) | {"interleave": bool(args.walks), "reader": bool(args.reader or args.reads), "without": ""},
        )
        model = kind(**{name: options[name] for name in attrs.fields_dict(kind)})
        allows = two_terms if args.reads else None
        print(result := walk(model, args.walks, args.seed) if args.walks else exhaust(model, allows))
        return bool(result.violation)
    if not ALL_CLAUSES.keys() >= set(args.without):
        parser.error(f"the clauses are: {', '.join(ALL_CLAUSES)}")
    results = []
    for name in args.without or ALL_CLAUSES:
        results.append(counterexample(name))
        print(f"without {name} ({ALL_CLAUSES[name].text})\n  {results[-1]}", flush=True)
    return not all(result.violation for result in results)


if __name__ == "__main__":
    sys.exit(main())
