"""The status of a tree in which a whole subtree is unavailable."""

import pytest

from tests.support.cluster.served_tree import served_tree
from tests.support.rules import blame_mirror
from tests.support.status import findings
from volgraph import NodeStatus
from volgraph.admin.health import judge
from volgraph.graph.healing import HealProgress
from volgraph.graph.status import Impact, Problem, SpecWords
from volgraph.graph.status.probe import probe, status_of
from volgraph.graph.transparency import look_through

HEALING = {"progress": HealProgress(14, 100), "pending": 86}


def mirror(name, *children, **fields):
    bricks = [NodeStatus(each, "storage/posix", "up") for each in "ab"]
    return NodeStatus(name, "cluster/afr", "up", is_mirror=True, children=tuple(children or bricks), **fields)


@pytest.mark.parametrize(
    ("state", "code", "impact"),
    [("down", "offline", Impact.OFFLINE), ("up", "blank", Impact.QUARANTINED), ("up", "full", Impact.DEGRADED)],
)
def test_unusable_replica_outranks_a_running_heal(state, code, impact):
    west = NodeStatus("west", "protocol/client", state, problems=(Problem(code, "west", "why", impact=impact),))
    east = NodeStatus("east", "protocol/client", "up", behind=mirror("pair", **HEALING))
    health = judge(mirror("top", east, west), SpecWords("t.vol"))
    assert (health.verdict, findings(health)) == ("degraded", [(code, "west"), ("healing", "pair")])


def test_healing_mirror_does_not_count_all_replicas_as_good():
    health = judge(mirror("pair", **HEALING), SpecWords("m.vol"))
    assert (health.verdict, health.replicas) == ("healing", (None, 2))


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_new_client_counts_the_leaves_of_an_unreachable_subtree():
    async with served_tree(2) as tree:
        await tree.vol.heal()
        assert (await tree.vol.health()).replicas == (4, 4)
        tree.network.partition("other", "n1")
        await tree.open(blame_mirror("n", [tree.client("n0"), tree.client("n1")]), "other")
        assert (await tree.vol.health()).as_json()["replicas"] == {"good": 2, "total": 4}


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_offline_replica_behind_server_degrades_the_mirror():
    async with served_tree(2) as tree, tree.offline("n11"):
        health = await tree.vol.health()
        assert (health.verdict, health.replicas) == ("degraded", (3, 4))


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_server_whose_volume_is_down_gets_a_status_hint():
    async with served_tree(2) as tree, tree.offline("n10"), tree.offline("n11"):
        first = (await tree.vol.health()).commands[0]
        assert (first.line, first.host) == ("volgraph status SPEC", "n1")


@pytest.mark.parametrize("in_pool", [False, True])
@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"leaves": 2}, id="no-status"),
        pytest.param({"behind": mirror("pair", misses=1)}, id="count-without-finding"),
    ],
)
def test_unverified_replicas_make_the_volume_degraded(fields, in_pool):
    east = NodeStatus("east", "protocol/client", "up", behind=mirror("pair"))
    top = mirror("top", east, NodeStatus("west", "protocol/client", "up", **fields))
    if in_pool:
        top = NodeStatus("pool", "cluster/unify", "up", is_pool=True, children=(mirror("small"), top))
    health = judge(top, SpecWords("t.vol"))
    assert (health.verdict, [each.code for each in health.findings]) == ("degraded", ["unchecked"])


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_server_that_connects_after_the_probe_is_unchecked():
    async with served_tree(2) as tree:
        top = tree.vol.graph.top
        client = look_through(top.children[1])
        async with tree.offline("n10"), tree.offline("n11"):
            probes = await probe([client])
        health = judge(status_of(top, {}, probes), SpecWords("t.vol"))
        assert (health.verdict, findings(health)) == ("degraded", [("unchecked", client.name)])
