"""Usage: python -m tests.support.models.strict_names {clauses,exhaustive,random,replay} [--runs N]"""

import argparse
import sys

from . import CLAUSES, PROFILES, PROGRESS_CLAUSES, SCENARIOS
from .client import Violation
from .replay import replay_random
from .search import exhaust, run_random

parser = argparse.ArgumentParser(description="Search the model of directory entries.")
parser.add_argument("search", choices=["clauses", "exhaustive", "random", "replay"])
parser.add_argument("--runs", type=int, default=1000, help="random histories for each profile")
args = parser.parse_args()

if args.search == "clauses":
    for clause, scenario in (CLAUSES | PROGRESS_CLAUSES).items():
        try:
            exhaust(scenario, without=clause)
        except Violation as violation:
            print(f"without {clause}:\n{violation}\n")
        else:
            sys.exit(f"no counterexample without {clause}")
elif args.search == "exhaustive":
    for name, scenario in SCENARIOS.items():
        print(f"{name}: {exhaust(scenario)} states", flush=True)
else:
    for name, profile in PROFILES.items():
        if args.search == "random" or profile.can_replay:
            for seed in range(args.runs):
                (run_random if args.search == "random" else replay_random)(profile, seed)
            print(f"{name}: {args.runs} histories", flush=True)
