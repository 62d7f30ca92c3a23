"""Checks of a simulated history that hold for a tree of mirrors, but not for every translator that the kit may run."""

import math
from itertools import permutations

from volgraph.testing.simulation.history import HEALER, view
from volgraph.testing.simulation.plan import Do, Go

HARMLESS = (Go.LATENCY, Go.SKEW, Go.CLIENT_SKEW, Go.CURED, Go.SNAPSHOT)
"""The faults that make no call fail or hang."""
FENCED_SECONDS = 10.0
"""The longest that a step may take beside a straggler."""


def broken_rules(history):
    rules = {
        "heal-converges": files_are_readable_after_heal,
        "differences-recorded": healthy_replicas_are_equal,
        "acked-writes-kept": files_are_not_lost,
        "no-resurrection": replaced_files_stay_removed,
        "clock-independent": times_are_in_order,
        "posix-semantics": open_files_keep_working,
        "bounded-time": hung_disk_is_fenced,
    }
    return [f"{name}: {text}" for name, rule in rules.items() for text in rule(history)]


def _first_fault(history, *ignored):
    """Return the time of the first fault that is neither harmless nor of an ignored kind."""
    return min((fault.when for fault in history.faults if fault.what not in HARMLESS + ignored), default=math.inf)


def _changes(history, *kinds):
    return [event for event in history.events if event.do in kinds and event.tried]


def files_are_readable_after_heal(history):
    for event in history.events:
        if event.client == HEALER and event.error not in ("", "ENOENT") and not history.split:
            yield f"failed after the heal: {event}"


def healthy_replicas_are_equal(history):
    """The last heal of a simulation is a scrub, which also repairs differences that no brick has recorded."""
    if not any(brick.needs_heal for brick in history.left.values()):
        yield from view(history.tree, {name: brick.image for name, brick in history.left.items()})[1]


def _names_after_changes(history):
    """Yield each create or rename with each later step on the name that it made, if that cannot have changed since."""
    changes = _changes(history, Do.CREATE, Do.RENAME, Do.UNLINK)
    for made in changes:
        if made.do is Do.UNLINK or not made.acked or made.name == made.target:
            continue
        name = made.target or made.name
        rivals = [
            each.called
            for each in changes
            if each is not made and each.error != "EEXIST" and {each.name, each.target} & {name, made.name}
            if each.returned > made.called or not each.acked
        ]
        until = min([history.undo_from(made), *rivals])
        for seen in history.events:
            if seen.name == name and made.returned < seen.called and seen.returned < until:
                yield made, seen


def files_are_not_lost(history):
    for made, seen in _names_after_changes(history):
        if seen.error == "ENOENT" and seen.gfid is None:
            yield f"{seen}, after: {made}"


def replaced_files_stay_removed(history):
    for made, seen in _names_after_changes(history):
        if seen.gfid not in (None, made.gfid):
            yield f"another file in: {seen}, after: {made}"


def times_are_in_order(history):
    """While all replicas are online and no server's clock jumps, a file that was changed later has no older mtime."""
    until, changes = _first_fault(history), _changes(history, Do.CREATE, Do.WRITE)
    jumps = [fault.when for fault in history.faults if fault.what is Go.SKEW]
    stamps = set()
    for seen in history.events:
        earlier = [each for each in changes if each.gfid == seen.gfid and each.called < seen.returned]
        if earlier and seen.mtime_ns and seen.returned < until and all(each.returned < seen.called for each in earlier):
            last = max(earlier, key=lambda each: each.called)
            if last.acked:
                stamps.add((last.called, max(each.returned for each in earlier), seen.mtime_ns))
    for (start, end, mtime), (next_start, next_end, next_mtime) in permutations(sorted(stamps), 2):
        if end < next_start and next_mtime < mtime and not any(start <= when <= next_end for when in jumps):
            yield f"the change at {next_start:.6f} has an older mtime than that at {start:.6f}"


def open_files_keep_working(history):
    """A shortage of descriptors fails neither a lookup, nor the fsync of a file that was open before it."""
    start, until = _first_fault(history), _first_fault(history, Go.EXHAUST)
    for event in history.events:
        needs_no_open = event.do is Do.LOOKUP or (event.hold and event.tried and event.called + 1 < start)
        if needs_no_open and event.returned < until and event.error not in ("", "ENOENT", "ESTALE"):
            yield f"failed although all disks work: {event}"


def hung_disk_is_fenced(history):
    until = _first_fault(history, Go.HANG)
    for event in history.events if history.tree.laggard_timeout else ():
        if event.called + event.hold + FENCED_SECONDS < min(event.returned, until):
            yield f"waited for a hung disk: {event}"
