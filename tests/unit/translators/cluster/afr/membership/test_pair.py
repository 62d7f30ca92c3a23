"""The decisions of `wait-for-peer`, for every state of two replicas."""

from itertools import product

import attrs
import pytest

from tests.support.rules import blame_mirror
from volgraph.translators import Client, Memory
from volgraph.translators.cluster.afr.mirror.membership.pair import Standing, are_paired, next_grants
from volgraph.translators.cluster.afr.mirror.superblock import Grant, GrantKind, Identity, ResyncMarker, Superblock

DISKS = (b"a" * 16, b"b" * 16)
NOW, EARLIER = b"now.....", b"earlier."


def standings(disk):
    grants = [Grant(GrantKind.PAIRED, disk, *each) for each in product((NOW, EARLIER), repeat=2)]
    grants += [None, Grant(GrantKind.LAST, disk, EARLIER, EARLIER)]
    for grant, resync, blames, suspect in product(grants, (None, ResyncMarker()), (False, True), (False, True)):
        yield Standing(Superblock(Identity(disk, DISKS), resync=resync, grant=grant), NOW, blames, suspect)


def test_steps_converge_and_grant_only_what_the_peer_allows():
    for pair in map(list, product(*map(standings, DISKS))):
        for _ in range(3):
            for child, grant in next_grants(pair).items():
                own, peer = pair[child], pair[1 - child]
                if grant is not None:
                    assert not any((peer.blames_peer, peer.suspect, own.suspect, own.root.resync))
                    assert not (grant.is_exclusive and peer.grant)
                    assert own.grant or not peer.grant or peer.is_paired_with(own)
                pair[child] = attrs.evolve(own, root=attrs.evolve(own.root, grant=grant))
        assert not next_grants(pair)
        assert are_paired(pair) or any(each.blames_peer or each.suspect or each.root.resync for each in pair)
        assert are_paired(pair) or not any(each.is_exclusive for each in pair) or not all(each.grant for each in pair)


@pytest.mark.parametrize("head", [b"\2\2", b"\1\4", b"\1"])
def test_grant_of_unknown_format_is_void(head):
    assert Grant.decode(head + DISKS[0] + NOW + NOW) is None


@pytest.mark.parametrize(
    ("hosts", "options", "applies"),
    [
        (["a", "b"], {}, True),
        (["a", "b"], {"quorum_type": "fixed", "quorum_count": 1}, True),
        (["a", "b"], {"quorum_type": "auto"}, False),
        (["a", "b"], {"known_children": False}, False),
        (["a", "b", "c"], {"quorum_type": "none"}, False),
        (["a", "b,c"], {}, False),
        (["a", None], {}, False),
    ],
)
def test_option_applies_only_to_two_servers_without_a_quorum(hosts, options, applies):
    children = [Client(host[0], remote_host=host, remote_subvolume="x") if host else Memory("m") for host in hosts]

    assert blame_mirror("top", children, wait_for_peer=True, **options).is_served_pair is applies
