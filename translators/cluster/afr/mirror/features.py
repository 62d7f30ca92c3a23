"""The `Features` that a mirror has under either protocol."""

from volgraph.graph.features import Features, features_of

from .absence import may_presume
from .replica_set import ReplicaSet


def afr_features(afr: ReplicaSet) -> Features:
    """Return the fast paths that the replicas and their state allow now."""
    below = [features_of(child) for child in afr.children]
    max_write = min(each.max_write for each in below)
    if not afr.is_started:
        return Features(max_write=max_write)
    # An arbiter must not be sent the contents, as it would be along with the `mknod`.
    contents_everywhere = afr.wanted_copies.everywhere and not afr.replicas.keys.arbiters
    is_served = any(each.native_server for each in below)
    return Features(
        checked_lookup=True,
        checked_create=_is_plain(afr) and all(each.checked_create for each in below),
        inline_contents=contents_everywhere and all(each.inline_contents for each in below),
        # Only a brick checks renames. Any other node may find names that it does not list.
        presumed_absence=is_served and may_presume(afr) and all(each.checked_rename for each in below),
        lazy_close=is_served,
        max_write=max_write,
    )


def _is_plain(afr: ReplicaSet) -> bool:
    """Return whether all replicas are online and a lookup would depend on nothing but their replies."""
    if not afr.replicas.all_online or afr.suspects.children or afr.replicas.keys.arbiters:
        return False
    if afr.mode.strict_reads or afr.mode.laggard_timeout or afr.choice.shared or not afr.wanted_copies.everywhere:
        return False
    return afr.replicas.quorum.met(afr.replicas.up)
