"""Run the partition test for a time or a number of faults. After a failure, the history, logs and bricks are kept."""

import argparse
import logging
import random
import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.partitions.availability import SLOW_SECONDS
from tests.support.partitions.faults import FAULTS, SINGLE_OUTAGES
from tests.support.partitions.runner import Plan, Violation, run_plan
from tests.support.partitions.workloads import MOUNT_WORKLOADS, WORKLOADS


def main():
    parser = argparse.ArgumentParser("python -m tests.properties.partitions", description=__doc__)
    parser.add_argument("--seconds", type=float, help="the minimum duration (default: 20 minutes, or --min-faults)")
    parser.add_argument("--min-faults", type=int, default=1, help="the minimum number of faults")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="determines the faults")
    parser.add_argument("--faults", nargs="+", choices=FAULTS, help="inject only these")
    parser.add_argument("--workloads", nargs="+", choices=MOUNT_WORKLOADS, help="run only these")
    parser.add_argument("--mount", nargs="*", metavar="FLAG", help="work through mounts with these flags (as root)")
    parser.add_argument("--strict-reads", action="store_true", help="set the option, and check its guarantees")
    parser.add_argument("--strict-writes", action="store_true", help="set the option, and let outages overlap")
    parser.add_argument("--progress", action="store_true", help="check that calls with a majority succeed")
    parser.add_argument("--options", nargs="+", default=(), metavar="'KEY VALUE'", help="further afr options")
    parser.add_argument("--no-heal-wait", dest="wait_for_heal", action="store_false", help="let outages overlap")
    parser.add_argument("--keep", action="store_true", help="keep the files after a success too")
    arguments = vars(parser.parse_args())
    if arguments["progress"] and not arguments["strict_writes"]:
        parser.error("--progress needs --strict-writes")
    if arguments["progress"] and arguments["mount"] is not None:
        parser.error("--progress cannot judge the calls of a mount")
    workloads = WORKLOADS if arguments["mount"] is None else MOUNT_WORKLOADS
    arguments["workloads"] = arguments["workloads"] or tuple(workloads)
    if not workloads.keys() >= set(arguments["workloads"]):
        parser.error("catalog and spool need --mount")
    if arguments["seconds"] is None:
        arguments["seconds"] = 0 if arguments["min_faults"] > 1 else 1200
    if arguments["faults"] is None:
        arguments["faults"] = tuple(FAULTS) if arguments["strict_writes"] else SINGLE_OUTAGES
    if arguments["strict_writes"]:
        arguments["wait_for_heal"] = False
    keep, plan = arguments.pop("keep"), Plan(**arguments)
    directory = Path(tempfile.mkdtemp(prefix="volgraph-partitions-"))
    print(f"seed {plan.seed}, in {directory}", flush=True)
    logging.basicConfig(filename=directory / "operator.log", level=logging.INFO)
    try:
        faults, counts, availability, exemptions = run_plan(plan, directory)
    except Violation as violation:
        sys.exit("\n".join([str(violation), *violation.__notes__]))
    if not keep:
        shutil.rmtree(directory)
    for kind in sorted({kind for kind, _ in counts}):
        outcomes = (f"{count} {key[1] or 'unfinished'}" for key, count in counts.most_common() if key[0] == kind)
        print(f"{kind}: {', '.join(outcomes)}")
    errors = (f"{count} {error} in {kind}" for (kind, error), count in availability.errors.most_common())
    print(f"errors with a majority: {', '.join(errors) or 'none'}")
    for exemption, count in exemptions.most_common():
        print(f"{count} calls were allowed to fail: {exemption.value}")
    print(f"time failing with a majority: {availability.failing:.2%}")
    print(f"time waiting beyond {SLOW_SECONDS} s with a majority: {availability.waiting:.2%}")
    print(f"{faults} faults, no anomalies")


if __name__ == "__main__":
    main()
