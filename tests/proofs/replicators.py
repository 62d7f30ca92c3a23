"""The benchmark of `check_replicator`: which planted bugs it finds in five replicators, and in what time.

    python -m tests.proofs.replicators                  # every bug, and the correct versions with five seeds
    python -m tests.proofs.replicators merkle --seed 7 --correct 0
    python -m tests.proofs.replicators strict           # the planted bugs of strict-writes, in the strict mirror

Times are CPU seconds, without shrinking. The run fails if a correct version does. With seed 0, it also fails if the
bugs that are missed are not exactly those in `MISSED` and `UNSHOWN`.
"""

import argparse
import time
from collections.abc import Callable, Mapping
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack
from functools import partial
from typing import NamedTuple
from unittest import mock

import hypothesis

from tests.proofs import chain, logged, merkle, merkle_bugs, paged, paged_bugs, quorum_bugs
from tests.proofs.mutants.strict import STRICT, without_assertions
from volgraph import testing
from volgraph.testing import machine
from volgraph.testing.simulation import consistency
from volgraph.translators import Afr


class Replicator(NamedTuple):
    correct: Callable
    bugs: Mapping[str, Callable]
    """The factory for each bug."""


def chain_with(transaction):
    return partial(chain.Chain, "chain", transaction_class=transaction)


recommended = partial(Afr.recommended, "mirror")
PATCHES = {mutant.id: mutant.plant for mutant in STRICT}
REPLICATORS = {
    "quorum": Replicator(
        quorum_bugs.replicator(), {bug.__name__: quorum_bugs.replicator(bug) for bug in quorum_bugs.BUGS}
    ),
    "chain": Replicator(chain_with(chain.Transaction), {bug.__name__: chain_with(bug) for bug in chain.BUGS}),
    "merkle": Replicator(merkle.factory, merkle_bugs.BUGS),
    "paged": Replicator(paged.factory, paged_bugs.BUGS),
    "logged": Replicator(logged.factory, logged.BUGS),
    "strict": Replicator(recommended, dict.fromkeys(PATCHES, recommended)),
}
USUAL = ("quorum", "chain", "merkle", "paged", "logged")
MISSED = {"dedup-skips-sync", "unbuffered-resync", "one-sided-bitmap"}
"""The bugs that seed 0 does not find. tests/properties/testing/test_missed_bugs.py has a scene for each."""
UNSHOWN = {"LongestLogWins"}
"""The planted changes that no known scene shows."""


class Case(NamedTuple):
    replicator: str
    bug: str
    """The name of the bug, or "" for the correct version."""
    seed: int


class Outcome(NamedTuple):
    stage: str
    """The stage that failed, or "" if none did."""
    replay: str
    seconds: float


def run(arguments: Mapping[str, int], case: Case) -> Outcome:
    replicator, started = REPLICATORS[case.replicator], time.process_time()
    factory = replicator.bugs[case.bug] if case.bug else replicator.correct
    with ExitStack() as patches:
        if case.bug:
            only_generate = hypothesis.settings(machine.SETTINGS, phases=[hypothesis.Phase.generate])
            patches.enter_context(mock.patch.object(machine, "SETTINGS", only_generate))
            patches.enter_context(mock.patch.object(consistency, "PLAYS_MAX", 0))
        if case.bug in PATCHES:
            patches.enter_context(without_assertions())
            patches.enter_context(PATCHES[case.bug]())
        try:
            testing.check_replicator(factory, seed=case.seed, **arguments)
        except testing.CheckFailed as error:
            return Outcome(error.replay.partition(":")[0], error.replay, time.process_time() - started)
    return Outcome("", "", time.process_time() - started)


def describe(case: Case, outcome: Outcome) -> str:
    if case.bug:
        verdict = f"found by {outcome.stage}" if outcome.stage else "MISSED"
    else:
        verdict = f"FAILED: {outcome.replay}" if outcome.stage else "passed"
    return f"{case.replicator:7} {case.bug or f'correct, seed {case.seed}':32} {outcome.seconds:6.1f} s  {verdict}"


def is_expected(case: Case, outcome: Outcome) -> bool:
    if not case.bug:
        return not outcome.stage
    is_recorded = case.seed == 0 and case.replicator in USUAL
    return not is_recorded or (case.bug in MISSED | UNSHOWN) == (not outcome.stage)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("replicators", nargs="*", default=USUAL, help=f"any of {', '.join(REPLICATORS)}")
    parser.add_argument("--seed", type=int, default=0, help="the seed for the bugs, and the first for the correct ones")
    parser.add_argument("--correct", type=int, default=5, metavar="SEEDS", help="the runs of each correct version")
    parser.add_argument("--no-bugs", action="store_true", help="run only the correct versions")
    parser.add_argument("--examples", type=int, help="the size of the search, if not the default")
    parser.add_argument("--jobs", type=int, help="the number of processes")
    args = parser.parse_args()
    if unknown := set(args.replicators) - REPLICATORS.keys():
        parser.error(f"there is no replicator {min(unknown)!r}")
    cases = [
        Case(name, bug, args.seed) for name in args.replicators for bug in REPLICATORS[name].bugs if not args.no_bugs
    ]
    cases += [Case(name, "", args.seed + number) for number in range(args.correct) for name in args.replicators]
    outcomes, arguments = {}, {"examples": args.examples} if args.examples else {}
    with ProcessPoolExecutor(args.jobs) as pool:
        for case, outcome in zip(cases, pool.map(partial(run, arguments), cases), strict=True):
            outcomes[case] = outcome
            print(describe(case, outcome), "" if is_expected(case, outcome) else "(unexpected)", flush=True)
    for name in () if args.no_bugs else args.replicators:
        own = [outcome for case, outcome in outcomes.items() if case.replicator == name and case.bug]
        found = [outcome.seconds for outcome in own if outcome.stage]
        print(f"{name}: {len(found)} of {len(own)} found, the last after {max(found, default=0):.0f} s")
    raise SystemExit(not all(is_expected(case, outcome) for case, outcome in outcomes.items()))


if __name__ == "__main__":
    main()
