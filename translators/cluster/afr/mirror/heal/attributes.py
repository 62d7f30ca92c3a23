"""Which attributes of an object are replicated, and which stay with the host of each copy.

Every comparison and copy of an owner or a mode follows `host_owned`. An unknown owner equals any other, so equality is
not transitive: see `ambiguous`.
"""

import stat
from collections.abc import Mapping
from itertools import combinations

import attrs
from attrs import frozen

from volgraph.graph import ROOT_GFID, Call, Iatt, NewAttributes, Xdata
from volgraph.graph.helpers import attributes_to_copy
from volgraph.graph.xdata import HOST_OWNED_KEY, HostOwned

from ..replica_set import ReplicaSet

SETID_BITS = stat.S_ISUID | stat.S_ISGID
ALL_ATTRIBUTES = {"list-xattr": 1, HOST_OWNED_KEY: 1}
"""The xdata of a lookup whose reply is compared or copied."""
SKIP_HOST_OWNED = {HOST_OWNED_KEY: 1}
"""The xdata of a healer's setattr. Each brick decides what to skip, since those of an inner mirror may differ."""


@frozen
class CopyAttributes:
    """The attributes of one copy. `xattrs` is the xdata of the reply to a lookup with `ALL_ATTRIBUTES`."""

    iatt: Iatt
    xattrs: Xdata

    @classmethod
    def from_stat(cls, afr: ReplicaSet, replica: int, iatt: Iatt) -> CopyAttributes:
        """Describe a copy without its xattrs, by what the replica reported about its root when it connected."""
        of_root = afr.replicas.host_owned.get(replica, HostOwned.NOTHING)
        return cls(iatt, {HOST_OWNED_KEY: of_root if iatt.gfid == ROOT_GFID else of_root & HostOwned.OWNER})


def host_owned(*replies: Xdata) -> HostOwned:
    """Return the attributes that are not replicated among some copies: those that any of their hosts determines."""
    found = HostOwned.NOTHING
    for xdata in replies:
        if HOST_OWNED_KEY in xdata:
            found |= HostOwned.decode(xdata[HOST_OWNED_KEY])
    return found


# --- comparing --------------------------------------------------------------------------------------------------------


def difference(one: str, ours: CopyAttributes, two: str, theirs: CopyAttributes) -> str:
    """Describe the first difference in owner or mode between the replicas `one` and `two`, or return "".

    The set-id bits count as part of the owner.
    """
    first, second, skipped = ours.iatt, theirs.iatt, host_owned(ours.xattrs, theirs.xattrs)
    differing_bits = 0 if first.is_symlink or HostOwned.MODE in skipped else first.mode ^ second.mode
    if HostOwned.OWNER in skipped:
        differing_bits &= ~SETID_BITS
    elif (first.uid, first.gid) != (second.uid, second.gid):
        return f"its owner is {first.uid}:{first.gid} on {one}, {second.uid}:{second.gid} on {two}"
    if differing_bits or first.kind != second.kind:
        return f"its mode is {first.mode & 0o7777:o} on {one}, {second.mode & 0o7777:o} on {two}"
    return ""


def have_same_access(*copies: CopyAttributes) -> bool:
    """Return whether no two copies have a `difference`."""
    return not any(difference("", one, "", other) for one, other in combinations(copies, 2))


def ambiguous(copies: Mapping[int, CopyAttributes]) -> set[int]:
    """Return the copies that equal both sides of a difference in owner or mode. They must not vote for either."""
    return {
        replica
        for replica, copy in copies.items()
        if host_owned(copy.xattrs)
        and not have_same_access(*(other for other in copies.values() if have_same_access(copy, other)))
    }


# --- copying ----------------------------------------------------------------------------------------------------------


def attributes_for(sink: CopyAttributes, source: CopyAttributes, times: bool = True) -> NewAttributes:
    """Return the owner, mode and times that a sink takes from a source. Send them with `SKIP_HOST_OWNED`.

    If the source does not know the owner, the sink keeps its own, and a file gains no set-id bits. Bricks that run as
    the same user do share those bits. A brick without root takes the group if its user belongs to that.
    """
    new, unknown = attributes_to_copy(source.iatt, times), host_owned(source.xattrs)
    if HostOwned.MODE in unknown:
        new.mode = new.gid = None
    if HostOwned.OWNER in unknown:
        new.uid = None
        if sink_knows_owner := HostOwned.OWNER not in host_owned(sink.xattrs):
            new.gid = None
        is_other_user = sink_knows_owner or sink.iatt.uid != source.iatt.uid
        if is_other_user and new.mode is not None and not source.iatt.is_dir:
            new.mode &= sink.iatt.mode | ~SETID_BITS
    return new


def creating_like(afr: ReplicaSet, call: Call, iatt: Iatt) -> Call:
    """Return a healer's call for creating a copy of `iatt`.

    If `attributes_for` may supply no owner, the copy starts with the one that its source shows. Otherwise it would stay
    root's, and the user who wrote it to their own brick could no longer change it.
    """
    return attrs.evolve(call, uid=iatt.uid, gid=iatt.gid) if any(afr.replicas.host_owned.values()) else call
