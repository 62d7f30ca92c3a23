"""Simulate host faults on flat mirrors and served trees for a given time, and list the runs that fail."""

import argparse
import logging
import sys
import time
import traceback
from itertools import count, cycle

from tests.support.rules import blame_plan
from tests.support.simulation.mirror_rules import broken_rules
from volgraph.testing import afr, brick, served, simulate
from volgraph.testing.simulation.history import violations
from volgraph.testing.simulation.simulate import code, draw_plan, shrink


def sites(first, second, **options):
    return blame_plan("top", *(served(blame_plan(names, *map(brick, names), **options)) for names in (first, second)))


TREES = {
    "pair": blame_plan("mirror", *map(brick, "ab")),
    "three": blame_plan("mirror", *map(brick, "abc")),
    "strict-reads": blame_plan("mirror", *map(brick, "abc"), strict_reads=True),
    "strict": afr("mirror", *map(brick, "abc"), strict_writes=True, laggard_timeout=0),
    "stragglers": blame_plan("mirror", *map(brick, "abc"), strict_reads=True, laggard_timeout=2),
    "linearizable": afr("mirror", *map(brick, "abc"), strict_writes=True, laggard_timeout=0),
    "served": served(blame_plan("mirror", *map(brick, "abc"))),
    "served-strict": served(afr("mirror", *map(brick, "abc"), strict_writes=True, laggard_timeout=0)),
    "sites": sites("ab", "cd"),
    "sites-without-quorum": sites("ab", "cd", quorum="none"),
    "strict-sites": sites("abc", "def", strict_writes=True, laggard_timeout=0),
}


def run(tree, seed, kinds="all"):
    linearizable = tree == "linearizable"
    return simulate(TREES[tree], *draw_plan(seed, TREES[tree], kinds, linearizable), seed, linearizable=linearizable)


def findings(history):
    return violations(history) + broken_rules(history)


def failure(tree, seed, kinds="all", shrunk=False):
    """Return why a run fails, or ""."""
    try:
        history = run(tree, seed, kinds)
    except Exception as error:  # such as a livelock; the search continues
        return traceback.format_exc() if shrunk else f"{error!r:.300}"
    if not (found := findings(history)):
        return ""
    if not shrunk:
        return f"{found[0]:.300} ({', '.join(history.happened)})"
    invariant = found[0].partition(":")[0]
    small = shrink(history, lambda tried: any(each.startswith(invariant) for each in findings(tried)))
    return "\n".join([*findings(small), str(small), code(small)])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=float, default=1800, help="0 runs one seed")
    parser.add_argument("--seed", type=int, default=0, help="the first seed")
    parser.add_argument("--trees", nargs="+", choices=TREES, default=[*TREES])
    parser.add_argument("--faults", nargs="+", default=["all"])
    parser.add_argument("--shrink", action="store_true", help="print the smallest plan of each failure")
    args = parser.parse_args()
    logging.disable()
    deadline, failures = time.monotonic() + args.seconds, 0
    for seed, tree in zip(count(args.seed), cycle(args.trees)):
        if report := failure(tree, seed, args.faults, args.shrink):
            failures += 1
            print(f"--trees {tree} --seed {seed}: {report}", flush=True)
        if time.monotonic() >= deadline:
            break
    print(f"{failures} of {seed - args.seed + 1} runs failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
