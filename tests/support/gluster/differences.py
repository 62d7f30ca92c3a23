"""How volgraph's changelog differs from GlusterFS's: each difference, its reason, and what still holds.

`python -m tests.support.gluster.differences` writes them into docs/reference/glusterfs-differences.md.
"""

from collections.abc import Callable, Mapping

import attrs

from tests.support.gluster.changelogs import Counters, Found, Marks
from tests.support.gluster.histories import HISTORIES, WHILE_OPEN, History
from tests.support.paths import ROOT


@attrs.frozen
class Difference:
    """A known difference. `holds(theirs, ours)` returns whether it fully explains the states of one object."""

    name: str
    why: str
    holds: Callable[[Found, Found], bool]


# --- everywhere ------------------------------------------------------------------------------------------------------

NAMES_TWICE = "entry operations also count as data"
NAMES_TWICE_WHY = (
    "GlusterFS's healer checks only the entries in its `entry-changes` index, unless the directory's data counter is "
    "set. volgraph's bricks do not expose that index, so volgraph sets the data counter."
)


def names_twice(found: Found) -> Found:
    """Convert GlusterFS's counters to volgraph's, in which entry changes also count as data."""
    if found.kind != "directory":
        return found
    marks: Marks = {
        key: (counters[2] or counters[0], *counters[1:]) if key != "dirty" else counters
        for key, counters in found.marks.items()
    }
    return Found(found.kind, marks)


PARTS_MARKED = "incomplete files are flagged"
PARTS_MARKED_WHY = (
    "A copy that refused a write, or missed one and then takes more, is flagged until it is healed, and is never "
    "read alone. GlusterFS reads it if no other replica is reachable."
)


def without_mark_of_parts(found: Found) -> Found:
    """Remove volgraph's `incomplete` flag."""
    return Found(found.kind, {key: counters for key, counters in found.marks.items() if key != "incomplete"})


# --- single objects --------------------------------------------------------------------------------------------------


def sign(counters: Counters) -> tuple[bool, ...]:
    return tuple(map(bool, counters))


def same_signs(theirs: Marks, ours: Marks) -> bool:
    return {key: sign(value) for key, value in theirs.items()} == {key: sign(value) for key, value in ours.items()}


def counted_once(theirs: Found, ours: Found) -> bool:
    doubled = {key: (2 * data, 2 * metadata, 2 * entry) for key, (data, metadata, entry) in ours.marks.items()}
    return theirs == Found(ours.kind, doubled)


def told_once(theirs: Found, ours: Found) -> bool:
    """Return whether volgraph's counter is exactly 1 wherever GlusterFS's is nonzero."""
    return same_signs(theirs.marks, ours.marks) and all(sum(counters) == 1 for counters in ours.marks.values())


def only_ours_dirty(theirs: Found, ours: Found) -> bool:
    dirty = ours.marks.get("dirty", (0, 0, 0))
    return theirs == Found(ours.kind, without_dirty(ours)) and sum(dirty) == 1


def only_theirs_dirty(theirs: Found, ours: Found) -> bool:
    return ours == Found(theirs.kind, without_dirty(theirs))


def without_dirty(found: Found) -> Marks:
    return {key: counters for key, counters in found.marks.items() if key != "dirty"}


RENAMED_ONCE = Difference(
    "a rename counts once",
    "GlusterFS counts a rename within one directory twice, once for each name.",
    counted_once,
)
TOLD_ONCE = Difference(
    "missed writes count once",
    "A replica that misses several writes to an open file is blamed once, before the first returns. GlusterFS counts "
    "each write that does not join another.",
    told_once,
)
ANNOUNCED = Difference(
    "optimistic changes need good replicas",
    "With `optimistic-change-log` on, volgraph skips the pre-op only while all replicas are good. So a brick that "
    "refuses a second entry operation keeps a dirty flag.",
    only_ours_dirty,
)
MARKED = Difference(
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
COMES_BACK = Difference(
    "a refused unlink stays removed",
    "If one brick refuses an unlink, GlusterFS then treats the entry as existing (EEXIST), and may recreate it on "
    "the other replica. volgraph follows the blame on the directory.",
    lambda theirs, ours: theirs != ours,
)


def blamed_for_the_sync(theirs: Found, ours: Found) -> bool:
    data, metadata, entry = theirs.marks.get("1", (0, 0, 0))
    return ours == Found(theirs.kind, {**theirs.marks, "1": (data + 1, metadata, entry)})


UNSYNCED = Difference(
    "an unsynced replica is blamed",
    "A replica that disconnects between an overwrite and its fsync may have lost the data, so volgraph blames it. "
    "GlusterFS assumes that it kept the data.",
    blamed_for_the_sync,
)
MISSED_LINK = Difference(
    "a missed link is counted on the file",
    "On its own bricks, volgraph records which replica has a stale link count, so that readers avoid it.",
    lambda theirs, ours: ours == Found(theirs.kind, {**theirs.marks, "1 moved": (0, 0, 1)}),
)

DIFFERENCES = (
    RENAMED_ONCE,
    TOLD_ONCE,
    ANNOUNCED,
    MARKED,
    FSYNC_ENDS,
    TRUNCATE_JOINS,
    HEALED_BY_LOOKUP,
    COMES_BACK,
    UNSYNCED,
    MISSED_LINK,
)
OTHER_ANSWERS = (COMES_BACK,)
"""The differences that change the result of a call."""

ALL = "*"
"""Matches every path that has no entry of its own."""

RENAMES = {"rename": RENAMED_ONCE, "rename-over": RENAMED_ONCE}
LINKS = dict.fromkeys(
    ("link/f", "link/g", "link-elsewhere/f", "link-elsewhere/d/g", "unlink-one-of-two/g"), MISSED_LINK
)
MISSING_LINKS = ("second_copy_away", "one_refuses", "brick_killed_in_the_midst")
"""The histories in which a link succeeds without the second replica."""
REFUSED = {
    **RENAMES,
    "one-open-file/f": TOLD_ONCE,
    "unlink-and-create": COMES_BACK,
    "unlink-and-create/f": COMES_BACK,
}
WITHOUT_SHORTCUT: Mapping[str, Mapping[str, Difference]] = {
    "second_copy_away": RENAMES,
    "first_copy_away": RENAMES,
    "third_copy_away": RENAMES,
    "away_and_back": dict.fromkeys(("create-and-write/f", "rename", "rename/h"), HEALED_BY_LOOKUP),
    "one_away_then_the_other": {"rename": RENAMED_ONCE},
    "open_files_lose_a_copy": dict.fromkeys((f"{name}/f" for name in WHILE_OPEN), UNSYNCED),
    "client_killed_after_writes": {
        "fsync/f": FSYNC_ENDS,
        "write-and-fsync/f": FSYNC_ENDS,
        "ftruncate/f": TRUNCATE_JOINS,
    },
    "one_refuses": REFUSED,
    "both_refuse_differently": RENAMES,
    "brick_killed_in_the_midst": RENAMES,
    "brick_and_client_killed_in_the_midst": RENAMES,
    "two_of_three_refuse": RENAMES,
    "one_of_three_away_one_refuses": RENAMES,
}
WITH_SHORTCUT: Mapping[str, Mapping[str, Difference]] = {
    "second_copy_away": RENAMES,
    "one_refuses": {**REFUSED, "create-two": ANNOUNCED, "create-and-unlink": ANNOUNCED},
    "both_refuse_differently": {ALL: MARKED},
    "two_of_three_refuse": {ALL: MARKED},
}


def differences_of(history: History, optimistic: bool) -> Mapping[str, Difference]:
    """Return the expected differences of a history, by path."""
    known = (WITH_SHORTCUT if optimistic else WITHOUT_SHORTCUT).get(history.name, {})
    return {**known, **LINKS} if history.troubled and history.name in MISSING_LINKS else known


# --- the page --------------------------------------------------------------------------------------------------------

PAGE = ROOT / "docs/reference/glusterfs-differences.md"
BEGIN, END = "<!-- generated by `python -m tests.support.gluster.differences` -->\n", "<!-- end -->\n"


def page() -> str:
    """Return the page with its generated part up to date."""
    before, _, rest = PAGE.read_text().partition(BEGIN)
    return before + BEGIN + tables() + END + rest.partition(END)[2]


def tables() -> str:
    rows = ["| scenario | replicas | bricks | `optimistic-change-log` | differences |", "|---|---|---|---|---|"]
    for history in HISTORIES:
        for optimistic in history.optimistic:
            names = sorted({each.name for each in differences_of(history, optimistic).values()})
            cells = (
                history.told,
                str(history.copies),
                "volgraph" if history.troubled else "GlusterFS",
                "on" if optimistic else "off",
                "; ".join(names),
            )
            rows.append(f"| {' | '.join(cells)} |")
    everywhere = ((NAMES_TWICE, NAMES_TWICE_WHY), (PARTS_MARKED, PARTS_MARKED_WHY))
    explanations = [f"- **{name}** (in all scenarios). {why}" for name, why in everywhere]
    explanations += [f"- **{each.name}**. {each.why}" for each in DIFFERENCES]
    return "\n" + "\n".join(rows) + "\n\n### Explanations\n\n" + "\n".join(explanations) + "\n\n"


if __name__ == "__main__":
    PAGE.write_text(page())
