"""Search the models of slices and ties for a violation, with all clauses or without one."""

import argparse
import gc
import random
import sys
from collections import defaultdict
from typing import NamedTuple

import attrs

from tests.support.models.strict_name_slices import NameSliceModel
from tests.support.models.strict_object_search import Result, exhaust, replay
from tests.support.models.strict_slices import SliceModel
from tests.support.models.strict_ties import TieModel

WALK_STEPS = 100


class Clause(NamedTuple):
    wrong_version: str
    schedule: str  # a counterexample, which begins with the label of an initial state
    model: SliceModel | TieModel | NameSliceModel = SliceModel(events=2)


FIRST_SLICE = "X locks abc; X visits block 0; X unlocks"
LAST_SLICE = "X locks abc; X visits block 1; X finishes"
EMPTY_SLICE = "X locks abc; X unlocks"
LATE_BLOCK = (
    f"stale; {FIRST_SLICE}; X reads block 1 of a; W writes 2 to block 1 on ab; W recovers abc from a;"
    " X writes without the lock"
)
FAILURE_IN_SLICE = (
    f"failed-sync; X locks abc; X visits block 0; c fails a sync; X unlocks; Y locks abc; Y unlocks; {LAST_SLICE}"
)

SLICE_CLAUSES = {
    "watch-sources": Clause(
        "the heal relies on writers to write to the sink",
        f"stale; {FIRST_SLICE}; W writes 2 to block 0 on ab; {LAST_SLICE}",
    ),
    "write-under-lock": Clause("the sink is written without the lock", LATE_BLOCK),
    "no-guarded-write": Clause("the sink is written without the lock, provided that its data is unchanged", LATE_BLOCK),
    "restart-voids-watch": Clause(
        "a watch belongs to an fd, and is reopened empty", f"stale; {FIRST_SLICE}; c loses power; {LAST_SLICE}"
    ),
    "watch-sinks": Clause("the sink is not watched", f"stale; {FIRST_SLICE}; c loses power; {LAST_SLICE}"),
    "watch-resizes": Clause(
        "a truncate is not watched",
        "stale; X locks abc; X visits block 1; X unlocks; W truncates to 1 on ab; W truncates to 2 on ab;"
        " X locks abc; X visits block 0; X finishes",
    ),
    "watch-recoveries": Clause(
        "the writes of a recovery are not watched",
        "placeholder; X locks abce; X visits block 0; X unlocks; W writes 2 to block 0 on abcd and dies after d;"
        " W recovers abcd from d; X locks abce; X visits block 1; X finishes",
        SliceModel(replicas=5, events=2),
    ),
    "current-source": Clause(
        "the first source is kept, even if it is no longer current",
        "stale; X locks abcde; X unlocks; W writes 2 to block 0 on bcd;"
        " X locks abcde; X visits block 0; X visits block 1; X finishes",
        SliceModel(replicas=5),
    ),
    "compare-between-polls": Clause(
        "a comparison spans a poll",
        f"dirty; {EMPTY_SLICE}; X reads block 0 of c; W writes 2 to block 0 on ab; W recovers abc from a;"
        f" W writes 1 to block 0 on ab; {EMPTY_SLICE}; X compares; {LAST_SLICE}",
        SliceModel(events=3),
    ),
    "forget-absent": Clause(
        "a copy that has missed a slice still counts as watched",
        f"stale; {EMPTY_SLICE}; X locks ab; X visits block 0; X unlocks; {LAST_SLICE}",
    ),
    "rewrite-uncompared": Clause(
        "a sink whose sync has failed is compared",
        f"failed-sync; {EMPTY_SLICE}; X reads block 0 of a; X compares; {LAST_SLICE}",
    ),
    "failed-sync-voids-watch": Clause("a watch outlasts a failed sync", FAILURE_IN_SLICE, SliceModel(healers=2)),
    "watch-before-rewrite": Clause("a rewrite begins without a watch", FAILURE_IN_SLICE, SliceModel(healers=2)),
    "void-in-slice": Clause('the closing poll also discards "everything"', FAILURE_IN_SLICE, SliceModel(healers=2)),
}

WRONG_GUESS = "rot on a, stale sink; X heals abc"
LOST_WRITE = "lost write on a, stale sink; X heals abc"
OUTAGE = "W writes to ac; X heals abc"

TIE_CLAUSES = {
    name: Clause(wrong_version, schedule, TieModel())
    for name, wrong_version, schedule in (
        ("compare-current", "a heal copies from one source", WRONG_GUESS),
        ("compare-uncopied", "only blocks that the sink lacks are compared", LOST_WRITE),
        ("sink-abstains", "the sink breaks a tie", LOST_WRITE),
        ("guess", "a heal refuses a tie", WRONG_GUESS),
        ("record-first", "a tie is recorded after the stamps", f"{WRONG_GUESS} and dies after STAMP c"),
        ("record-on-majority", "a tie is recorded on one replica", WRONG_GUESS),
        ("save", "a tie is only recorded", f"{WRONG_GUESS}; {OUTAGE}"),
        (
            "save-again",
            "a recorded tie counts as saved",
            f"{WRONG_GUESS} and dies after saving a; X heals abc; {OUTAGE}",
        ),
        ("recorded-conflict", "a scrub ignores the record", f"{WRONG_GUESS}; X scrubs abc"),
        ("full-record", "a scrub trusts a full record", f"{WRONG_GUESS}; the record overflows; X scrubs abc"),
        ("clear-after-all", "a scrub clears the record during an outage", f"{WRONG_GUESS}; X scrubs ac"),
        ("single-source", "a known limit: one source is all that a heal has", "rot on a, stale sink; X heals ac"),
    )
}

LISTING_AB = "stale; X locks abc and polls; " + "; ".join(f"X lists name {n} of {at}" for at in "ab" for n in "01")
LISTING_C = "X lists name 0 of c; X lists name 1 of c; X locks abc and copies name 0"
LOST_NAME = f"{LISTING_AB}; {LISTING_C}; c loses power; X locks abc and finishes"
INTERRUPTED = "equal; W changes name 0 on ab and dies after a"

NAME_CLAUSES = {
    name: Clause(wrong_version, schedule, NameSliceModel(events=3))
    for name, wrong_version, schedule in (
        ("watch-since-clean", "each dirty flag begins the brick's watch again", f"{INTERRUPTED}; W recovers from a ab"),
        ("all-watches", "a recovery asks only its source what has changed", f"{INTERRUPTED}; W recovers from b ab"),
        ("one-term", "the watches also serve copies of different terms", "stale; W recovers from a ac"),
        (
            "no-watch-if-unverified",
            "a brick watches a copy that a power loss may have changed",
            "equal; c loses power; c is trusted; W recovers from a ac",
        ),
        ("restart-voids-names", "a watch that a restart has ended reports no name", LOST_NAME),
        ("watch-sink-names", "the names of a sink are not watched", LOST_NAME),
        (
            "watch-source-names",
            "the names of current copies are not watched",
            f"{LISTING_AB}; W changes name 1 on ab; {LISTING_C}; X locks abc and finishes",
        ),
        (
            "changes-while-listing",
            "a poll is discarded while the listing continues",
            f"{LISTING_AB}; W changes name 1 on ab; X locks abc and polls; {LISTING_C}; X locks abc and finishes",
        ),
    )
}

CLAUSES = SLICE_CLAUSES | TIE_CLAUSES | NAME_CLAUSES


def counterexample(name):
    clause = CLAUSES[name]
    return replay(attrs.evolve(clause.model, without=name), clause.schedule.split("; "))


def random_step(rng, steps):
    """Choose a kind of step first, or the many ways to fail would keep every heal from finishing."""
    kinds = defaultdict(list)
    for label, state in steps:
        actor, verb, *_ = label.split()
        kinds["death" if "dies" in label else "fault" if actor.islower() else verb].append((label, state))
    rates = {"locks": 1, "visits": 1, "demotes": 1, "unlocks": 1, "compares": 1, "finishes": 3, "death": 0.04}
    [steps] = rng.choices([*kinds.values()], [rates.get(kind, 0.15) for kind in kinds])
    held = (max(len(healer.hold) for healer in state.healers) for _, state in steps)
    return rng.choices(steps, [8**count for count in held])[0]  # most holds reach all replicas


def walk(model, walks, seed):
    """Take random walks through a `SliceModel`."""
    rng, visited = random.Random(seed), 0
    for _ in range(walks):
        label, state = rng.choice([*model.births()])
        schedule = [label]
        while len(schedule) <= WALK_STEPS and (steps := [*model.steps(model.renamed(state))]):
            label, state = random_step(rng, steps)
            schedule.append(label)
            visited += 1
            if violation := model.violation(state):
                return Result(visited, violation, tuple(schedule))
    return Result(visited)


def main():
    parser = argparse.ArgumentParser("python -m tests.support.models.strict_slices_search", description=__doc__)
    parser.add_argument("search", choices=("slices", "names", "ties", "clauses"))
    parser.add_argument("--replicas", type=int, choices=(3, 5), default=3)
    parser.add_argument("--without", choices=CLAUSES, default="", metavar="CLAUSE", help="omit a clause")
    group = parser.add_argument_group("the models of slices")
    group.add_argument("--events", type=int, default=1, help="the number of changes, faults and further heals")
    group.add_argument("--healers", type=int, choices=(1, 2), default=1)
    group.add_argument("--start", choices=dict(SliceModel(5).births()), default="", help="the only initial state")
    group.add_argument("--walks", type=int, help=f"take random walks of up to {WALK_STEPS} steps")
    group.add_argument("--seed", type=int, default=1)
    args = parser.parse_args()
    if args.search == "clauses":
        results = {name: counterexample(name) for name in CLAUSES}
        for name, result in results.items():
            print(f"without {name} ({CLAUSES[name].wrong_version})\n  {result}")
        return not all(result.violation for result in results.values())
    gc.disable()  # states have no cycles
    if args.search == "ties":
        result = exhaust(TieModel(args.replicas, args.without))
    elif args.search == "names":
        result = exhaust(NameSliceModel(args.events, args.without, args.replicas))
    else:
        model = SliceModel(args.replicas, args.events, args.healers, args.start, args.without)
        if not any(model.births()):
            parser.error(f"--start {args.start} needs five replicas")
        result = walk(model, args.walks, args.seed) if args.walks else exhaust(model)
    print(result)
    return bool(result.violation)


if __name__ == "__main__":
    sys.exit(main())
