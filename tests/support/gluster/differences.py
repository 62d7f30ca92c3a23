"""How volgraph's changelog differs from GlusterFS's: each difference, its reason, and what still holds.

`python -m tests.support.gluster.differences` writes them into docs/design/glusterfs.md.
"""

from collections.abc import Callable, Mapping

import attrs

from tests.support.gluster.changelogs import Counters, CountersByKey, ObjectState
from tests.support.gluster.histories import WHILE_OPEN, History
from tests.support.paths import ROOT


@attrs.frozen
class Difference:
    """A known difference. `holds(theirs, ours)` returns whether it fully explains the states of one object."""

    name: str
    why: str
    holds: Callable[[ObjectState, ObjectState], bool]


# --- everywhere ------------------------------------------------------------------------------------------------------

ENTRIES_AS_DATA = "entry operations also count as data"
ENTRIES_AS_DATA_WHY = (
    "GlusterFS's healer checks only the entries in its `entry-changes` index, unless the directory's data counter is "
    "set. volgraph's bricks do not expose that index, so volgraph sets the data counter."
)


def with_entries_as_data(found: ObjectState) -> ObjectState:
    """Convert GlusterFS's counters to volgraph's, in which entry changes also count as data."""
    if found.kind != "directory":
        return found
    converted: CountersByKey = {
        key: (counters[2] or counters[0], *counters[1:]) if key != "dirty" else counters
        for key, counters in found.counters.items()
    }
    return ObjectState(found.kind, converted)


INCOMPLETE_FLAG = "incomplete files are flagged"
INCOMPLETE_FLAG_WHY = (
    "A copy that refused a write, or missed one and then takes more, is flagged until it is healed, and is never "
    "read alone. GlusterFS reads it if no other replica is reachable."
)


def without_incomplete_flag(found: ObjectState) -> ObjectState:
    """Remove volgraph's `incomplete` flag."""
    return ObjectState(found.kind, {key: counters for key, counters in found.counters.items() if key != "incomplete"})


# --- single objects --------------------------------------------------------------------------------------------------


def sign(counters: Counters) -> tuple[bool, ...]:
    return tuple(map(bool, counters))


def same_signs(theirs: CountersByKey, ours: CountersByKey) -> bool:
    return {key: sign(value) for key, value in theirs.items()} == {key: sign(value) for key, value in ours.items()}


def counted_once(theirs: ObjectState, ours: ObjectState) -> bool:
    doubled = {key: (2 * data, 2 * metadata, 2 * entry) for key, (data, metadata, entry) in ours.counters.items()}
    return theirs == ObjectState(ours.kind, doubled)


def blamed_once(theirs: ObjectState, ours: ObjectState) -> bool:
    """Return whether volgraph's counter is exactly 1 wherever GlusterFS's is nonzero."""
    return same_signs(theirs.counters, ours.counters) and all(sum(counters) == 1 for counters in ours.counters.values())


def only_ours_dirty(theirs: ObjectState, ours: ObjectState) -> bool:
    dirty = ours.counters.get("dirty", (0, 0, 0))
    return theirs == ObjectState(ours.kind, without_dirty(ours)) and sum(dirty) == 1


def only_theirs_dirty(theirs: ObjectState, ours: ObjectState) -> bool:
    return ours == ObjectState(theirs.kind, without_dirty(theirs))


def without_dirty(found: ObjectState) -> CountersByKey:
    return {key: counters for key, counters in found.counters.items() if key != "dirty"}


RENAMED_ONCE = Difference(
    "a rename counts once",
    "GlusterFS counts a rename within one directory twice, once for each name.",
    counted_once,
)
BLAMED_ONCE = Difference(
    "missed writes count once",
    "A replica that misses several writes to an open file is blamed once, before the first returns. GlusterFS counts "
    "each write that does not join another.",
    blamed_once,
)
PRE_OP_REQUIRED = Difference(
    "optimistic changes need good replicas",
    "With `optimistic-change-log` on, volgraph skips the pre-op only while all replicas are good. So a brick that "
    "refuses a second entry operation keeps a dirty flag.",
    only_ours_dirty,
)
STAYS_DIRTY = Difference(
    "failed changes stay dirty",
    "With `optimistic-change-log` on, a change that misses its quorum leaves a dirty flag on every replica involved. "
    "GlusterFS sets one only where an entry operation succeeded, so no healer finds attributes that changed on too "
    "few replicas.",
    lambda theirs, ours: only_ours_dirty(theirs, ours) or counted_once(theirs, ours),
)
FSYNC_ENDS = Difference(
    "fsync clears the dirty flag",
    "GlusterFS's fsync leaves a dirty flag for `post-op-delay-secs`.",
    only_theirs_dirty,
)
TRUNCATE_JOINS = Difference(
    "ftruncate joins the eager lock",
    "All data changes share one lock and dirty flag. In GlusterFS, ftruncate ends them immediately.",
    only_ours_dirty,
)
HEALED_BY_LOOKUP = Difference(
    "lookups do not heal entries",
    "GlusterFS heals an entry on lookup, so the next change succeeds on both replicas. volgraph leaves that to the "
    "healer, and blames the replica again.",
    lambda theirs, ours: theirs != ours,
)
RESURRECTED = Difference(
    "a refused unlink stays removed",
    "If one brick refuses an unlink, GlusterFS then treats the entry as existing (EEXIST), and may recreate it on "
    "the other replica. volgraph follows the blame on the directory.",
    lambda theirs, ours: theirs != ours,
)


def blamed_for_the_sync(theirs: ObjectState, ours: ObjectState) -> bool:
    data, metadata, entry = theirs.counters.get("1", (0, 0, 0))
    return ours == ObjectState(theirs.kind, {**theirs.counters, "1": (data + 1, metadata, entry)})


UNSYNCED = Difference(
    "an unsynced replica is blamed",
    "A replica that disconnects between an overwrite and its fsync may have lost the data, so volgraph blames it. "
    "GlusterFS assumes that it kept the data.",
    blamed_for_the_sync,
)
MISSED_LINK = Difference(
    "a missed link is counted on the file",
    "On its own bricks, volgraph records which replica has a stale link count, so that readers avoid it.",
    lambda theirs, ours: ours == ObjectState(theirs.kind, {**theirs.counters, "1 moved": (0, 0, 1)}),
)

DIFFERENCES = (
    RENAMED_ONCE,
    BLAMED_ONCE,
    PRE_OP_REQUIRED,
    STAYS_DIRTY,
    FSYNC_ENDS,
    TRUNCATE_JOINS,
    HEALED_BY_LOOKUP,
    RESURRECTED,
    UNSYNCED,
    MISSED_LINK,
)
VISIBLE_TO_CALLERS = (RESURRECTED,)
"""The differences that change the result of a call."""

ALL = "*"
"""Matches every path that has no entry of its own."""

RENAMES = {"rename": RENAMED_ONCE, "rename-over": RENAMED_ONCE}
LINKS = dict.fromkeys(
    ("link/f", "link/g", "link-elsewhere/f", "link-elsewhere/d/g", "unlink-one-of-two/g"), MISSED_LINK
)
MISSING_LINKS = ("second_replica_offline", "one_refuses", "brick_killed_mid_change")
"""The histories in which a link succeeds without the second replica."""
REFUSED = {
    **RENAMES,
    "one-open-file/f": BLAMED_ONCE,
    "unlink-and-create": RESURRECTED,
    "unlink-and-create/f": RESURRECTED,
}
PESSIMISTIC: Mapping[str, Mapping[str, Difference]] = {
    "second_replica_offline": RENAMES,
    "first_replica_offline": RENAMES,
    "third_replica_offline": RENAMES,
    "replica_returns_unhealed": dict.fromkeys(("create-and-write/f", "rename", "rename/h"), HEALED_BY_LOOKUP),
    "alternating_outages": {"rename": RENAMED_ONCE},
    "open_files_lose_a_replica": dict.fromkeys((f"{name}/f" for name in WHILE_OPEN), UNSYNCED),
    "client_killed_after_writes": {
        "fsync/f": FSYNC_ENDS,
        "write-and-fsync/f": FSYNC_ENDS,
        "ftruncate/f": TRUNCATE_JOINS,
    },
    "one_refuses": REFUSED,
    "both_refuse_differently": RENAMES,
    "brick_killed_mid_change": RENAMES,
    "brick_and_client_killed_mid_change": RENAMES,
    "two_of_three_refuse": RENAMES,
    "one_of_three_offline_one_refuses": RENAMES,
}
OPTIMISTIC: Mapping[str, Mapping[str, Difference]] = {
    "second_replica_offline": RENAMES,
    "one_refuses": {**REFUSED, "create-two": PRE_OP_REQUIRED, "create-and-unlink": PRE_OP_REQUIRED},
    "both_refuse_differently": {ALL: STAYS_DIRTY},
    "two_of_three_refuse": {ALL: STAYS_DIRTY},
}


def differences_of(history: History, optimistic: bool) -> Mapping[str, Difference]:
    """Return the expected differences of a history, by path."""
    known = (OPTIMISTIC if optimistic else PESSIMISTIC).get(history.name, {})
    return {**known, **LINKS} if history.faulty and history.name in MISSING_LINKS else known


# --- the page --------------------------------------------------------------------------------------------------------

PAGE = ROOT / "docs/design/glusterfs.md"
BEGIN, END = "<!-- generated by `python -m tests.support.gluster.differences` -->\n", "<!-- end -->\n"


def page() -> str:
    """Return the page with its generated part up to date."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    return before + BEGIN + explanations() + END + rest.partition(END)[2]


def explanations() -> str:
    everywhere = ((ENTRIES_AS_DATA, ENTRIES_AS_DATA_WHY), (INCOMPLETE_FLAG, INCOMPLETE_FLAG_WHY))
    items = [f"- **{name}** (in all scenarios). {why}" for name, why in everywhere]
    items += [f"- **{each.name}**. {each.why}" for each in DIFFERENCES]
    return "\n" + "\n".join(items) + "\n\n"


if __name__ == "__main__":
    PAGE.write_text(page())
