"""What translators keep on an object, in extended attributes: their notes.

No person has set them, and none could tell which copy is right. So a copy that only lacks some gets them. Such a copy
is on a disk that came after another one was forgotten: it has no record of that one.
"""

from __future__ import annotations

from collections.abc import Iterable

from volgraph.graph import Iatt, Xdata
from volgraph.graph.lazy_attrs import frozen
from volgraph.translators.cluster.kept_from_above import KEPT_FROM_ABOVE

from ..changelog import Keys
from .comparing import device, xattrs_to_share
from .report import difference

NOTES = ("trusted.afr.", "trusted.volgraph.disk", *KEPT_FROM_ABOVE)
"""Their names begin so. The second is for the ids of a unify above: a disk had them before it got a twin."""


@frozen
class Seen:
    """The attributes of one copy."""

    iatt: Iatt
    xattrs: Xdata


def has_all(keys: Keys, one: Seen, others: Iterable[Seen]) -> bool:
    """Do the others differ from this copy in nothing, or only in that they lack notes?"""
    return all(_lacks_only_notes(keys, one, other) for other in others)


def _lacks_only_notes(keys: Keys, one: Seen, other: Seen) -> bool:
    have, left = xattrs_to_share(keys, one.xattrs, other.xattrs)
    expected = {key: value for key, value in have.items() if key in left or not key.startswith(NOTES)}
    same_object = device(one.iatt) == device(other.iatt) and not difference("", one.iatt, "", other.iatt)
    return same_object and left == expected
