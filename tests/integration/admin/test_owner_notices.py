"""Which bricks `status` names as unable to keep owners."""

import pytest

from volgraph.admin.health import judge
from volgraph.graph.status import SpecWords
from volgraph.graph.status.tree import NodeStatus, node_as_json, node_from_json

ME = 1000


@pytest.mark.parametrize(
    ("uid", "keeps_owners", "servers", "is_named"),
    [
        (ME, False, 0, False),
        (ME, False, 1, False),
        (999, False, 0, False),
        (999, False, 1, True),
        (999, False, 2, True),
        (0, False, 0, True),
        (0, True, 1, False),
        (None, None, 1, False),
    ],
)
def test_status_names_a_brick_without_owners_unless_it_is_the_users_own(
    uid, keeps_owners, servers, is_named, monkeypatch
):
    monkeypatch.setattr("volgraph.graph.host.geteuid", lambda: ME)
    tree = NodeStatus("brick", "storage/posix", "up", uid=uid, keeps_owners=keeps_owners)
    for number in range(servers):
        tree = NodeStatus(f"client{number}", "protocol/client", "up", behind=tree)

    health = judge(node_from_json(node_as_json(tree)), SpecWords("v.vol"))

    assert health.verdict == "healthy"
    assert [(each.code, each.node) for each in health.findings] == [("no-owners", tree.name)] * is_named
