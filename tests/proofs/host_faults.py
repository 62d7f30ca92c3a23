"""Simulate host faults on flat mirrors and served trees for a given time, and list the runs that fail."""

import argparse
import logging
import sys
import time
from itertools import count

from volgraph.testing import afr, brick, draw_host_faults, draw_host_workload, served, simulate
from volgraph.testing.simulation.history import violations
from volgraph.testing.simulation.simulate import shrunk_report


def sites(first, second, **options):
    return afr("top", *(served(afr(names, *map(brick, names), **options)) for names in (first, second)))


TREES = {
    "pair": afr("mirror", *map(brick, "ab")),
    "three": afr("mirror", *map(brick, "abc")),
    "strict-reads": afr("mirror", *map(brick, "abc"), strict_reads=True),
    "strict": afr("mirror", *map(brick, "abc"), strict_reads=True, strict_writes=True),
    "sites": sites("ab", "cd"),
    "sites-without-quorum": sites("ab", "cd", quorum="none"),
    "strict-sites": sites("abc", "def", strict_reads=True, strict_writes=True),
}


def run(tree, seed, kinds="all"):
    return simulate(TREES[tree], draw_host_workload(seed), draw_host_faults(seed, TREES[tree], kinds), seed)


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
    for seed in count(args.seed):
        for tree in args.trees:
            history = run(tree, seed, args.faults)
            if found := violations(history):
                failures += 1
                report = shrunk_report(history) if args.shrink else f"{found[0]:.300}"
                print(f"--trees {tree} --seed {seed} ({', '.join(history.happened)}): {report}", flush=True)
        if time.monotonic() >= deadline:
            break
    print(f"{failures} of {(seed - args.seed + 1) * len(args.trees)} runs failed")
    return int(failures > 0)


if __name__ == "__main__":
    sys.exit(main())
