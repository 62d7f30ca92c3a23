"""The replicas of the mirror under test. Client processes import this, so it does without pytest."""

from volgraph.graph.admin import Membership, find

REPLICAS = "abc"
MIRROR = "top"


def active_replicas(vol):
    """Return the names of the replicas that the volume's mirror uses now."""
    return {each.name for each in find(vol.graph.node(MIRROR), Membership).members() if each.active}
