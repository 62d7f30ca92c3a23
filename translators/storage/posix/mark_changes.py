"""Pure functions that compute the effect of an xattr update on an object's changelog counters."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from functools import lru_cache
from typing import TypeAlias

from volgraph.graph import XattropKind
from volgraph.graph.lazy_attrs import define

from ..heal_index import XATTROP, index_of, marked
from ..name_rules import check_counter_name
from ..xattrop import join_all

Pairs: TypeAlias = tuple[tuple[str, bytes], ...]


@define(eq=False)
class MarkChange:
    """A planned xattr update. Instances are shared between objects and must not be modified."""

    before: Mapping[str, bytes]
    """All counters of the object before the update."""
    values: Mapping[str, bytes]
    """The xattrs to set, in order."""
    after: dict[str, bytes]
    """All counters after the update."""
    indexes: Collection[str]
    """The heal indexes that must list the object after the update."""
    touches_blame: bool


def setting(before: Mapping[str, bytes], values: Mapping[str, bytes]) -> MarkChange:
    """Return the change that sets `values` on an object with the counters `before`."""
    after = {key: value for key, value in {**before, **values}.items() if index_of(key)}
    return MarkChange(before, values, after, marked(after), XATTROP in map(index_of, values))


@lru_cache(maxsize=64)
def counting(kind: XattropKind, before: Pairs, sent: Pairs) -> tuple[dict[str, bytes], MarkChange] | None:
    """Return the reply to an xattrop and the change it makes, or None if a key is not a changelog counter.

    Results are cached, because nearly all transactions apply the same deltas. Raises EPERM, ERANGE or EINVAL for a key
    that xattrop may not change.
    """
    for key, _ in sent:
        check_counter_name(key)
    if not all(index_of(key) for key, _ in sent):
        return None
    answer, wanted = join_all(kind, dict(before), dict(sent))
    return answer, setting(dict(before), wanted)
