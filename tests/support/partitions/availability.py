"""Measure how well the clients that reach a majority are served during faults. Nothing here does I/O."""

from collections import Counter
from typing import NamedTuple

from tests.support.partitions.checks import grouped
from tests.support.partitions.workloads import is_served, shows_progress, workload_of
from volgraph.testing.linearizable import NEVER

SLOW_SECONDS = 1


class Availability(NamedTuple):
    failing: float
    """The share of the time in which some workload of a client has had an error, and has made no progress since."""
    waiting: float
    """The share in which some call has been running for over `SLOW_SECONDS`, usually until a silent peer times out."""
    errors: Counter
    """The number of errors, by kind of call and errno."""


def measure(ops, periods):
    """`periods` maps each client to the disjoint (start, end) in which it reached a majority. Other calls may fail."""
    total, failing, waiting, errors = 0, 0, 0, Counter()
    by_client = grouped(filter(workload_of, sorted(ops, key=lambda op: op.called)), lambda op: op.client)
    for client, own_periods in periods.items():
        own_periods, outages, waits, next_progress = merged(own_periods), [], [], {}
        for op in reversed(by_client[client]):
            if shows_progress(op):
                next_progress[workload_of(op)] = op.returned
            waits.append((op.called + SLOW_SECONDS, op.returned))
            if not is_served(op) and any(start <= op.called and op.returned <= end for start, end in own_periods):
                errors[op.kind, op.outcome] += 1
                outages.append((op.called, next_progress.get(workload_of(op), NEVER)))
        total += sum(end - start for start, end in own_periods)
        failing += overlap(merged(outages), own_periods)
        waiting += overlap(merged(waits), own_periods)
    return Availability(failing / total, waiting / total, errors)


def merged(intervals):
    union = []
    for start, end in sorted(intervals):
        if union and start <= union[-1][1]:
            union[-1][1] = max(union[-1][1], end)
        elif start < end:
            union.append([start, end])
    return union


def overlap(intervals, periods):
    return sum(max(0, min(end, last) - max(start, first)) for start, end in intervals for first, last in periods)
