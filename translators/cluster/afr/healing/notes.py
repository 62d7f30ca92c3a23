"""Healing of translator xattrs ("notes"): the bookkeeping that translators store on an object.

No user has set them, and no operator could tell which copy is right, so a copy that merely lacks some receives them.
For example, a disk that was added after another replica was removed has no counters for that replica.
"""

from __future__ import annotations

from collections.abc import Iterable

from volgraph.graph import Iatt, Xdata
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.cluster.kept_from_above import KEPT_FROM_ABOVE
from volgraph.translators.storage.heal_index import AFR_PREFIX, XATTROP, marked

from ..changelog import ZEROS, Keys, highest
from ..on_record import journal_from_above
from .comparing import device, xattrs_to_share
from .healing import Healing
from .report import difference

ENTRIES_PER_CALL = 200
NOTES = ("trusted.afr.", "trusted.volgraph.disk", *KEPT_FROM_ABOVE)
"""Prefixes of translator xattrs. The second is for the ids of a unify above, which predate a disk's mirroring."""


@frozen
class Seen:
    """The attributes of one copy."""

    iatt: Iatt
    xattrs: Xdata


def has_all(keys: Keys, one: Seen, others: Iterable[Seen]) -> bool:
    """Return whether the `others` equal this copy, or differ only by lacking translator xattrs."""
    return all(_lacks_only_notes(keys, one, other) for other in others)


def _lacks_only_notes(keys: Keys, one: Seen, other: Seen) -> bool:
    have, left = xattrs_to_share(keys, one.xattrs, other.xattrs)
    expected = {key: value for key, value in have.items() if key in left or not key.startswith(NOTES)}
    same_object = device(one.iatt) == device(other.iatt) and not difference("", one.iatt, "", other.iatt)
    return same_object and left == expected


def differ_only_in_afr_keys(keys: Keys, one: Seen, other: Seen) -> bool:
    """Return whether two replicas have equal attributes, apart from their times and the keys of mirrors above."""
    first, second = xattrs_to_share(keys, one.xattrs, other.xattrs)
    differing = (name for name in {*first, *second} if first.get(name) != second.get(name))
    return not difference("", one.iatt, "", other.iatt) and all(name.startswith(AFR_PREFIX) for name in differing)


async def copy_journal_from_above(healing: Healing, source: int, sink: int) -> None:
    """Copy the journal entries that belong to the pending counters of mirrors above.

    With the counters alone, the sink could not tell such a mirror which objects were removed, and they would return.
    """
    keys = healing.afr.copies.keys
    xattrs, _ = xattrs_to_share(keys, healing.xattrs[source], healing.xattrs[sink])
    if XATTROP in marked(xattrs):
        entries = await journal_from_above(healing.afr, healing.call, source, healing.gfid)
        for start in range(0, len(entries), ENTRIES_PER_CALL):
            await healing.add(sink, healing.loc, {keys.dirty: ZEROS}, entries[start : start + ENTRIES_PER_CALL])


async def keep_keys_from_above(healing: Healing, winner: int) -> None:
    """Give the winner of a split-brain in the attributes what mirrors above have stored on the other replicas.

    To this afr those keys are ordinary attributes, which the heal would overwrite. A lost pending counter would hide a
    missed change, and a lower generation number would make the mirror above take this one for a restored backup.
    """
    keys, own = healing.afr.copies.keys, healing.xattrs[winner]
    stored = [xattrs_to_share(keys, healing.xattrs[child], own)[0] for child in sorted(healing.copies)]
    lacking = {name: value for xattrs in stored for name, value in xattrs.items() if name not in own}
    merged = lacking | highest(stored)
    changed = {name: value for name, value in merged.items() if name.startswith(AFR_PREFIX) and value != own.get(name)}
    if changed:
        await healing.child(winner).setxattr(healing.call, healing.loc, changed)
        own.update(changed)
