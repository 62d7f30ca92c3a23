"""Usage: python -m tests.support.models.strict_names {clauses,exhaustive,random,reads,replay} [--runs N]"""

import argparse
import sys

from . import CLAUSES, PROFILES, PROGRESS_CLAUSES, READ_CLAUSES, READ_LIMITS, READ_PROFILES, READ_SCENARIOS, SCENARIOS
from .client import Violation
from .replay import replay_random
from .search import exhaust, run_random

parser = argparse.ArgumentParser(description="Search the model of directory entries.")
parser.add_argument("search", choices=["clauses", "exhaustive", "random", "reads", "replay"])
parser.add_argument("--runs", type=int, default=1000, help="random histories for each profile")
args = parser.parse_args()

if args.search == "clauses":
    of_reads = READ_CLAUSES | READ_LIMITS
    for clause, scenario in (CLAUSES | PROGRESS_CLAUSES | of_reads).items():
        try:
            exhaust(scenario, without=clause, readers=clause in of_reads)
        except Violation as violation:
            print(f"without {clause}:\n{violation}\n")
        else:
            sys.exit(f"no counterexample without {clause}")
elif args.search == "exhaustive":
    for name, scenario in SCENARIOS.items():
        print(f"{name}: {exhaust(scenario)} states", flush=True)
elif args.search == "reads":
    for name, scenario in READ_SCENARIOS.items():
        print(f"{name}: {exhaust(scenario, readers=True)} states", flush=True)
    for name, profile in READ_PROFILES.items():
        for seed in range(args.runs):
            run_random(profile, seed)
        print(f"{name}: {args.runs} histories", flush=True)
else:
    for name, profile in PROFILES.items():
        if args.search == "random" or profile.can_replay:
            for seed in range(args.runs):
                (run_random if args.search == "random" else replay_random)(profile, seed)
            print(f"{name}: {args.runs} histories", flush=True)
