"""Simulate strict trees and resized mirrors for a range of seeds: `python -m tests.proofs.strict_clusters 0 100`."""

import argparse
import logging
import sys
from collections import Counter

from tests.support.simulation.resizing import SHAPES as RESIZED_SHAPES
from tests.support.simulation.resizing import run_resize
from tests.support.simulation.strict_trees import PLANS, SHAPES, run_tree

SCENARIOS = {
    **{f"{shape}-{plan}": (run_tree, shape, plan) for shape in SHAPES for plan in PLANS},
    **{f"resize-{shape}": (run_resize, shape) for shape in RESIZED_SHAPES},
}


def main():
    parser = argparse.ArgumentParser("python -m tests.proofs.strict_clusters", description=__doc__)
    parser.add_argument("first", type=int, help="the first seed")
    parser.add_argument("end", type=int, help="the seed after the last")
    parser.add_argument("--only", nargs="+", choices=SCENARIOS, default=SCENARIOS, help="run only these")
    parser.add_argument("--history", action="store_true", help="print the plan and the calls of a failed run")
    arguments = parser.parse_args()
    logging.disable(logging.CRITICAL)
    totals = Counter()
    for seed in range(arguments.first, arguments.end):
        for name in arguments.only:
            run, *scenario = SCENARIOS[name]
            history, violations, counts = run(*scenario, seed)
            totals += counts + Counter({"runs": 1, "failed runs": bool(violations)})
            print(f"{name}, seed {seed}: {'FAILED' if violations else 'ok'}", *violations, sep="\n  ", flush=True)
            if violations and arguments.history:
                print(history)
    for what, count in totals.items():
        print(count, what if isinstance(what, str) else f"calls failed because {what.value}")
    sys.exit(bool(totals["failed runs"]))


if __name__ == "__main__":
    main()
