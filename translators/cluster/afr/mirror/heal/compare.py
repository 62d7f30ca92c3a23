"""Comparison of the attributes of one object's copies: device numbers and xattrs."""

import stat
from collections.abc import Collection, Mapping

from volgraph.graph import Iatt, Xdata
from volgraph.graph.xattr_names import FILE_SYSTEM_XATTRS, HOST_XATTRS
from volgraph.graph.xdata import HostOwned
from volgraph.translators.cluster.access import ACL_KEYS
from volgraph.translators.common.cluster import UPPER_LAYER_XATTRS
from volgraph.translators.storage.changelog import index_of

from ..changelog import Keys
from ..superblock import Identity
from .attributes import (
    CopyAttributes,
    have_same_access,
    host_owned,
)

PATH_MAX = 65536


# --- attributes -------------------------------------------------------------------------------------------------------


def device(iatt: Iatt) -> int:
    """Return the device number, or 0 for a non-device: some file systems store other data in that field."""
    return iatt.rdev if stat.S_ISBLK(iatt.mode) or stat.S_ISCHR(iatt.mode) else 0


IDENTITY = "volgraph-id"
"""Suffix of the xattr in which an afr stores a replica's identity."""
INTERNAL_PREFIXES = (
    "trusted.gfid",
    "trusted.glusterfs.",
    "trusted.pgfid.",
    "trusted.bit-rot.",
    "glusterfs.",
    "link-count",
    *FILE_SYSTEM_XATTRS,
)
"""Prefixes of the xattrs that are private to each brick."""


def own_xattrs(keys: Keys, xdata: Xdata, *peers: Xdata) -> Mapping[str, bytes]:
    """Return the xattrs in a lookup's xdata that must be equal on all replicas.

    1. The brick's private xattrs, its host's labels and this afr's changelog are excluded.
    2. The xattrs of translators above are included. Without the size xattr of a sharded file, a healed copy would end
       after its first block.
    3. Changelog counters of other afrs and of removed replicas are included only if they are nonzero, since zeros are
       equivalent to a missing xattr. Otherwise a new disk, which has no such zeros, would conflict with the others.
    4. The ACLs are excluded if the mode of this copy, or of one of its `peers`, belongs to a host.
    """
    of_hosts = HOST_XATTRS.union(ACL_KEYS) if HostOwned.MODE in host_owned(xdata, *peers) else HOST_XATTRS
    return {
        name: value
        for name, value in xdata.items()
        if isinstance(value, bytes)
        and "." in name
        and name not in of_hosts
        and (name.startswith(UPPER_LAYER_XATTRS) or not name.startswith(INTERNAL_PREFIXES))
        and not keys.owned(name)
        and (index_of(name) is None or any(value))
    }


def xattrs_to_share(keys: Keys, one: Xdata, two: Xdata) -> tuple[dict[str, bytes], dict[str, bytes]]:
    """Return `own_xattrs` of two replicas, without the keys of another afr of which both are children.

    That afr's keys have to differ between the two. This happens after an afr was renamed, or when two afrs use the same
    disks in turn.
    """
    first, second = own_xattrs(keys, one, two), own_xattrs(keys, two, one)
    others = [key.removesuffix(IDENTITY) for key in first if key.endswith(IDENTITY) and _siblings(key, first, second)]
    if not others:
        return dict(first), dict(second)

    def shared(xattrs: Mapping[str, bytes]) -> dict[str, bytes]:
        return {key: value for key, value in xattrs.items() if not key.startswith(tuple(others))}

    return shared(first), shared(second)


def _siblings(key: str, one: Mapping[str, bytes], two: Mapping[str, bytes]) -> bool:
    """Return whether two replicas have different UUIDs within the same replica set.

    Other superblock keys have the same suffix. One that holds a single tombstone decodes as an identity without a list.
    """
    first, second = Identity.decode(one[key]), Identity.decode(two.get(key, b""))
    return bool(first.everyone) and first.own != second.own and first.everyone == second.everyone


# --- translator xattrs ------------------------------------------------------------------------------------------------
# Translator xattrs are the bookkeeping that translators store on an object. No user has set them, and no operator could
# tell which copy is right, so a copy that merely lacks some receives them. For example, a disk that was added after
# another replica was removed has no counters for that replica.

ENTRIES_PER_CALL = 200
TRANSLATOR_XATTRS = ("trusted.afr.", "trusted.volgraph.disk", "trusted.volgraph.follow.", *UPPER_LAYER_XATTRS)
"""Prefixes of translator xattrs. The ids of a unify or a follower above may predate a disk's mirroring."""


def has_all(keys: Keys, one: CopyAttributes, others: Collection[CopyAttributes]) -> bool:
    """Return whether the `others` equal this copy, or differ only by lacking translator xattrs."""
    return have_same_access(one, *others) and all(_lacks_only_translator_xattrs(keys, one, other) for other in others)


def _lacks_only_translator_xattrs(keys: Keys, one: CopyAttributes, other: CopyAttributes) -> bool:
    have, left = xattrs_to_share(keys, one.xattrs, other.xattrs)
    expected = {key: value for key, value in have.items() if key in left or not key.startswith(TRANSLATOR_XATTRS)}
    return device(one.iatt) == device(other.iatt) and left == expected
