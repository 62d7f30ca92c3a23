"""Run the partition test for a time or a number of faults. After a failure, the history, logs and bricks are kept."""

import logging
import shutil
import sys
import tempfile
from pathlib import Path

from tests.support.partitions.arguments import parse_arguments
from tests.support.partitions.availability import SLOW_SECONDS
from tests.support.partitions.load import describe_timeouts
from tests.support.partitions.runner import Violation, run_plan


def main():
    plan, keep = parse_arguments(sys.argv[1:])
    directory = Path(tempfile.mkdtemp(prefix="volgraph-partitions-"))
    print(f"seed {plan.seed}, in {directory}", flush=True)
    logging.basicConfig(filename=directory / "operator.log", level=logging.INFO)
    try:
        faults, counts, availability, exemptions = run_plan(plan, directory)
    except Violation as violation:
        sys.exit("\n".join([str(violation), *violation.__notes__]))
    print(describe_timeouts(directory))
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
