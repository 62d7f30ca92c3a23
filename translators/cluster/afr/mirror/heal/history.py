"""The heal history and the scrub cursor. Both are in the superblock, so that any process can read them.

In a strict mirror, the conflicts in the history protect data, and only `strict.conflict_record` may write it.
"""

import errno
from collections.abc import Collection, Iterator, Mapping
from itertools import chain

import attrs
from attrs import define, field

from volgraph.graph import Call, Gfid, children_first
from volgraph.graph.logs import best_effort, get_logger, ignoring
from volgraph.translators.common.gfid_set import GfidSet

from ..replica_set import ReplicaSet
from ..superblock import History, Root, Superblock

log = get_logger("afr")

# --- heal history -----------------------------------------------------------------------------------------------------


async def _load_all(afr: ReplicaSet, name: str) -> list[Superblock]:
    """Read one field from the root of each replica that is online and reachable."""
    replicas, found = afr.replicas, []
    for child in sorted(replicas.up):
        with ignoring(log, errno.ENOTCONN):
            found.append(await afr.fencing.ask(child, lambda node: replicas.root(replicas.index[node]).load(name)))
    return found


async def history_of(afr: ReplicaSet) -> History:
    """Return the merged history of the online replicas, each of which may have missed updates.

    Raise the error of one that cannot be read: it may have the only record of a conflict.
    """
    found = [History(), *(root.history for root in await _load_all(afr, "history"))]
    latest = max(found, key=lambda each: (each.compared_at, len(each.undecided)))
    return History(max(each.healed_at for each in found), latest.compared_at, latest.undecided)


async def heal_ended(afr: ReplicaSet, compared: bool, undecided: Collection[Gfid]) -> None:
    """Record that a volume-wide heal has just ended. `undecided` is used only if all files were `compared`."""
    now = afr.seams.clock.time_ns() // 10**9
    if compared:
        await _store(afr, History(now, now, tuple(undecided)))
        return
    with best_effort(log):  # only the time would change
        await _store(afr, attrs.evolve(await history_of(afr), healed_at=now))


async def note_undecided(afr: ReplicaSet, found: Collection[Gfid]) -> None:
    """Add the conflicts left by a heal that did not compare everything."""
    before = await history_of(afr)
    if new := set(found).difference(before.undecided):
        await _store(afr, attrs.evolve(before, undecided=(*sorted(new), *before.undecided)))


async def _store(afr: ReplicaSet, history: History) -> None:
    for root in afr.replicas.online_roots():
        with best_effort(log):  # a full or read-only disk misses the update
            await root.store(history=history)


async def stored_leaves(afr: ReplicaSet) -> dict[str, int]:
    """Return the recorded number of replicas behind each protocol client that is still below the mirror."""
    clients, found = {node.name for node in children_first(afr) if node.remote}, dict[str, int]()
    if not clients:
        return {}
    for root in await _load_all(afr, "leaves"):
        found |= root.leaves
    return {name: count for name, count in found.items() if name in clients}


async def store_leaves(afr: ReplicaSet, counts: Mapping[str, int]) -> None:
    """Update the recorded numbers on each online replica. A mirror of plain bricks never gets a record."""
    leaves = {name: count for name, count in {**await stored_leaves(afr), **counts}.items() if count > 1}
    for root in afr.replicas.online_roots():
        with best_effort(log):  # a full or read-only disk misses the update
            if (await root.load("leaves")).leaves != leaves:
                await root.store(leaves=leaves)


def configured_rules(afr: ReplicaSet) -> tuple[str, ...]:
    """Return the option `replicate` as `Superblock.replica_rules` stores it."""
    return afr.wanted_copies.stamp(afr.replicas.ordered_keys)


async def has_configured_copies(afr: ReplicaSet) -> bool:
    """Return whether the last heal left every file with the replica count that is configured now."""
    for root in afr.replicas.online_roots():
        if (await root.load("replica_rules")).replica_rules != configured_rules(afr):
            return False
    return True


# --- scrub cursor -----------------------------------------------------------------------------------------------------
# A scrub may take days and be interrupted. The next one resumes at the cursor and then wraps around, so every file is
# eventually compared even if no scrub ever finishes.

CURSOR_SECONDS = 10.0
"""The minimum interval between two writes of the cursor."""


@define(eq=False)
class ScrubCursor:
    """The scrub cursor, stored on the first online child."""

    _afr: ReplicaSet
    _call: Call
    _stored_at: float = field(init=False)

    def __attrs_post_init__(self) -> None:
        self._stored_at = self._afr.seams.clock.monotonic()

    async def in_turn(self, gfids: Collection[Gfid]) -> Iterator[Gfid]:
        """Return the objects in ascending order, starting with those that the last scrub did not reach."""
        order, last = GfidSet(gfids), b""
        with best_effort(log):
            last = (await self._root.load("scrub_cursor")).scrub_cursor
        return chain((gfid for gfid in order if gfid > last), (gfid for gfid in order if gfid <= last))

    async def reached(self, gfid: Gfid) -> None:
        """Move the cursor to this object, unless it was written recently."""
        now = self._afr.seams.clock.monotonic()
        if now - self._stored_at >= CURSOR_SECONDS:
            self._stored_at = now
            with best_effort(log):
                await self._root.store(scrub_cursor=gfid)

    async def ended(self) -> None:
        """Remove the cursor at the end of a scrub."""
        with best_effort(log):
            await self._root.erase("scrub_cursor")

    @property
    def _root(self) -> Root:
        return Root(self._afr.replicas.first_up(), self._call, self._afr.stored_name)
