"""The command line of `python -m tests.properties.partitions`."""

import argparse
import random

from tests.support.partitions.faults import ALL_FAULTS, FAULTS, SINGLE_OUTAGES, TREE_FAULTS
from tests.support.partitions.runner import PING_TIMEOUT, Plan
from tests.support.partitions.workloads import MOUNT_WORKLOADS, WORKLOADS

DESCRIPTION = "Run the partition test for a time or a number of faults. A failure keeps the history, logs and bricks."


def parse_arguments(argv):
    """Return the `Plan`, and whether to keep the files after a success."""
    parser = argparse.ArgumentParser("python -m tests.properties.partitions", description=DESCRIPTION)
    parser.add_argument("--seconds", type=float, help="the minimum duration (default: 20 minutes, or --min-faults)")
    parser.add_argument("--min-faults", type=int, default=1, help="the minimum number of faults")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="determines the faults")
    parser.add_argument("--faults", nargs="+", choices=ALL_FAULTS, help="inject only these")
    parser.add_argument("--workloads", nargs="+", choices=MOUNT_WORKLOADS, help="run only these")
    parser.add_argument("--mount", nargs="*", metavar="FLAG", help="work through mounts with these flags (as root)")
    parser.add_argument("--strict-writes", "--recommended", action="store_true", help="instead of the blame rules")
    parser.add_argument("--leaves", type=int, default=0, choices=range(6), help="run three sites of that many leaves")
    parser.add_argument("--strict-reads", action="store_true", help="add that option to the blame rules")
    parser.add_argument("--progress", action="store_true", help="check that calls with a majority succeed")
    parser.add_argument("--options", nargs="+", default=(), metavar="'KEY VALUE'", help="further afr options")
    parser.add_argument("--default-timeouts", action="store_true", help="set no ping-timeout, as in a deployment")
    parser.add_argument("--no-heal-wait", dest="wait_for_heal", action="store_false", help="let outages overlap")
    parser.add_argument("--keep", action="store_true", help="keep the files after a success too")
    arguments = vars(parser.parse_args(argv))
    arguments["ping_timeout"] = None if arguments.pop("default_timeouts") else PING_TIMEOUT
    if arguments["progress"] and not arguments["strict_writes"]:
        parser.error("--progress needs --strict-writes")
    if arguments["progress"] and arguments["mount"] is not None:
        parser.error("--progress cannot judge the calls of a mount")
    if arguments["leaves"] and (not arguments["strict_writes"] or arguments["mount"] is not None):
        parser.error("--leaves needs --strict-writes, and no --mount")
    possible = TREE_FAULTS if arguments["leaves"] else FAULTS
    if not set(arguments["faults"] or ()) <= {*possible, "overload"}:
        parser.error("the faults of leaves and sites need --leaves")
    workloads = WORKLOADS if arguments["mount"] is None else MOUNT_WORKLOADS
    arguments["workloads"] = arguments["workloads"] or tuple(workloads)
    if not workloads.keys() >= set(arguments["workloads"]):
        parser.error("catalog and spool need --mount")
    if arguments["seconds"] is None:
        arguments["seconds"] = 0 if arguments["min_faults"] > 1 else 1200
    if arguments["faults"] is None:
        arguments["faults"] = possible if arguments["strict_writes"] else SINGLE_OUTAGES
    if arguments["strict_writes"]:
        arguments["wait_for_heal"] = False
    keep = arguments.pop("keep")
    return Plan(**arguments), keep
