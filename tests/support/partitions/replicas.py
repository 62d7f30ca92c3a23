"""The replicas of the mirror under test. Client processes import this, so it does without pytest."""

from volgraph.graph.admin import Membership, find

REPLICAS = "abc"
MIRROR = "top"


def replicas_by_server(leaves):
    """Return the replicas behind each of a client's servers. With `leaves`, those are sites of that many replicas."""
    return {name: [f"{name}{number + 1}" for number in range(leaves)] or [name] for name in REPLICAS}


def all_replicas(leaves):
    return [name for replicas in replicas_by_server(leaves).values() for name in replicas]


def active_replicas(vol):
    """Return the names of the replicas that the volume's mirror uses now."""
    return {each.name for each in find(vol.graph.node(MIRROR), Membership).members() if each.active}
