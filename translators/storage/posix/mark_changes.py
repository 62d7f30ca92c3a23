"""What a change of extended attributes means for the marks of an object. Pure functions."""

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
    """Many objects may share one, so nothing in it may be changed."""

    before: Mapping[str, bytes]
    """All counters of the object."""
    values: Mapping[str, bytes]
    """The attributes to set, in this order."""
    after: dict[str, bytes]
    """All counters afterwards."""
    indexes: Collection[str]
    """Those that must list the object afterwards."""
    touches_blame: bool


def setting(before: Mapping[str, bytes], values: Mapping[str, bytes]) -> MarkChange:
    """The change that sets these attributes."""
    after = {key: value for key, value in {**before, **values}.items() if index_of(key)}
    return MarkChange(before, values, after, marked(after), XATTROP in map(index_of, values))


@lru_cache(maxsize=64)
def counting(kind: XattropKind, before: Pairs, sent: Pairs) -> tuple[dict[str, bytes], MarkChange] | None:
    """The answer to an xattrop, and its change. Nearly all transactions count alike, so the last results are kept.

    None: not all keys are marks of replication. EPERM ERANGE EINVAL: no xattrop may change one of them.
    """
    for key, _ in sent:
        check_counter_name(key)
    if not all(index_of(key) for key, _ in sent):
        return None
    answer, wanted = join_all(kind, dict(before), dict(sent))
    return answer, setting(dict(before), wanted)
