"""The age of batches, judged from clocks that may be wrong.

One reading cannot tell a clock that has jumped from a volume that was idle. So the trash stores readings, and:

- An age never includes the longest gap between two readings. A jump is one gap, however many commands follow it. On a
  volume that is rarely used, all other gaps count.
- A reading removes the stored ones that are later. So jumps back and forth do not add up, and a batch that a slow clock
  has named gets no credit for the time before it existed.
- The bricks' own times must agree, which no client's clock affects.

Each reading is an empty directory in `READINGS_DIRECTORY`. Unlike a shared record, directory entries need no lock
between clients, and a mirror can merge them.
"""

import errno
import re
from collections.abc import Sequence
from itertools import pairwise

import attrs

from volgraph.graph import Call, Gfid, Iatt, Loc, Translator
from volgraph.graph.errors import ABSENT
from volgraph.graph.logs import get_logger, ignoring
from volgraph.graph.walk import listing

from .layout import READINGS_DIRECTORY, ROOT

log = get_logger("trash")

READINGS_PER_KEEP = 64
READINGS_MAX = READINGS_PER_KEEP + 16  # spans more than `keep`, also without the longest gap
_READING_NAME = re.compile(rb"at-([0-9]{1,12})-[0-9a-f]{8}")


@attrs.frozen(order=True)
class Reading:
    time: int
    """The client's clock, in seconds since the epoch."""
    brick_time: float
    """The mtime that the bricks gave its directory."""
    loc: Loc = attrs.field(order=False)


def reading_interval(keep: float) -> int:
    """Return the least number of seconds between two stored readings."""
    return max(int(keep / READINGS_PER_KEEP), 1)


def proven_age(start: float, mtime: float, readings: Sequence[Reading]) -> float:
    """Return the age that a batch has even if a clock has jumped. `start` is from its name, `mtime` from the bricks."""
    if not readings:
        return 0.0
    latest = readings[-1]
    if start > latest.time:  # it may be from a clock that was years ahead
        start = mtime
    times = [start, *(each.time for each in readings if each.time > start)]
    gaps = [later - earlier for earlier, later in pairwise(times)]
    return min(sum(gaps) - max(gaps, default=0.0), latest.brick_time - mtime)


async def record_reading(node: Translator, trash: Gfid, interval: int) -> list[Reading]:
    """Compare the node's clock with the stored readings, store it if one is due, and return them, oldest first."""
    directory = await _readings_directory(node, trash)
    stored = sorted(
        Reading(int(match[1]), iatt.mtime_ns / 1e9, Loc(iatt.gfid, directory, name))
        for name, iatt in (await listing(node.child, ROOT, directory)).items()
        if (match := _READING_NAME.fullmatch(name))
    )
    now = max(node.seams.clock.time_ns() // 10**9, 0)
    readings = [each for each in stored if each.time <= now][-READINGS_MAX:]
    if stored and stored[-1].time > now + interval:
        message = "%s: this clock is %d s behind an earlier reading, so items may be kept for longer"
        log.warning(message, node.name, stored[-1].time - now)
    for each in stored:
        if each not in readings:
            with ignoring(log, *ABSENT):  # another client was faster
                await node.child.rmdir(ROOT, each.loc)
    if not readings or now >= readings[-1].time + interval:
        with ignoring(log, errno.ENOSPC, errno.EDQUOT):  # what has expired by the others may free the space
            name = b"at-%d-%08x" % (now, node.seams.random.getrandbits(32))
            made = await _mkdir(node, directory, name)
            readings.append(Reading(now, made.mtime_ns / 1e9, Loc(made.gfid, directory, name)))
    return readings


async def _readings_directory(node: Translator, trash: Gfid) -> Gfid:
    loc = Loc(parent=trash, name=READINGS_DIRECTORY)
    with ignoring(log, errno.ENOENT):
        return (await node.child.lookup(_making(node), loc)).iatt.gfid
    with ignoring(log, errno.EEXIST):
        return (await _mkdir(node, trash, READINGS_DIRECTORY)).gfid
    return (await node.child.lookup(_making(node), loc)).iatt.gfid


async def _mkdir(node: Translator, parent: Gfid, name: bytes) -> Iatt:
    return (await node.child.mkdir(_making(node), Loc(parent=parent, name=name), 0o755, 0)).iatt


def _making(node: Translator) -> Call:
    return ROOT.with_xdata({"gfid-req": node.seams.new_gfid()})
