"""Synchronous stat by path, a fast path for objects whose copies are all good and agree."""

from __future__ import annotations

import stat as mode_bits
from collections.abc import Sequence

from volgraph.graph import Call, Iatt, Loc
from volgraph.graph.translator import NO_OBJECT

from ..copies import Copies
from ..replica_set import ReplicaSet


def glance(afr: ReplicaSet, call: Call, loc: Loc, path: bytes) -> Iatt | None:
    """See `Translator.glance`.

    The afr knows the changelog counters, because it alone changes them. It does not know the state of the copies,
    because one may have been changed out of band, so every online replica is asked. All must be good and agree on the
    gfid, the type and, for a file, the size. Otherwise a lookup determines what has happened.
    """
    copies = afr.copies
    up = copies.up
    if afr.strict_reads or not afr.is_alone or not copies.quorum.met(up):
        return None
    if path and copies.known_readable(loc.parent) != up:
        return None
    found: dict[int, Iatt] = {}
    first: Iatt | None = None
    for child in up:
        iatt = afr.children[child].glance(call, loc, path)
        if iatt is None:
            return None
        if not (first is None or first is iatt or alike(first, iatt) or _may_stand_in(copies, first, iatt)):
            return None
        first = found[child] = iatt
    if first is NO_OBJECT or first is None:
        return first
    readable = copies.known_readable(first.gfid)
    if not readable:  # only arbiters are online
        return None
    if readable != up and not (copies.all_good(first.gfid) and _are_alike([found[child] for child in readable])):
        return None
    return found[afr.choice.of(readable, first.gfid)]


def alike(one: Iatt, other: Iatt) -> bool:
    st, other_st = one.st, other.st
    if st.st_mode == other_st.st_mode and st.st_size == other_st.st_size:
        return one.gfid == other.gfid
    return _same_object(one, other) and (st.st_size == other_st.st_size or not one.is_file)


def _same_object(one: Iatt, other: Iatt) -> bool:
    return one.gfid == other.gfid and mode_bits.S_IFMT(one.st.st_mode) == mode_bits.S_IFMT(other.st.st_mode)


def _may_stand_in(copies: Copies, one: Iatt, other: Iatt) -> bool:
    """Return whether these copies may differ in size because the counters show that the file has arbiters.

    Which replicas those are is checked once all have replied.
    """
    return _same_object(one, other) and bool(copies.stand_ins(one.gfid))


def _are_alike(iatts: Sequence[Iatt]) -> bool:
    return all(alike(iatts[0], other) for other in iatts[1:])
