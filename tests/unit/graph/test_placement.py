"""The placement rule, and how its declarations reach `check`, an open and `status`."""

import json
import logging

import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from volgraph.graph import Assumption, Placed, Placement, Translator, misplaced_nodes
from volgraph.graph.status import Code
from volgraph.graph.status.tree import node_from_json
from volgraph.translators import (
    Cipher,
    Client,
    Distribute,
    Follow,
    Memory,
    Server,
    Shard,
    Trash,
    Unify,
    WriteBehind,
)
from volgraph.translators.protocol.wire.handshake import OUTLINE_KEY, Limits

pytestmark = pytest.mark.anyio


@attrs.define(eq=False)
class Declaring(Translator, Placed):
    declared: Placement = attrs.Factory(Placement)

    def placement(self):
        return self.declared


def mirror(replica):
    return blame_mirror("mirror", [replica, Memory("b")])


def pool(child):
    return Unify("pool", [child, Memory("c")], namespace=Memory("names"))


def misplaced(top):
    return [problem.node for problem in misplaced_nodes(top)]


def test_mirror_breaks_more_assumptions_than_pool():
    def plugin(assumption):
        return Declaring("plugin", [Memory("a")], Placement(assumes={assumption}))

    assert {each for each in Assumption if misplaced(pool(plugin(each)))} == {Assumption.WHOLE_VOLUME}
    assert {each for each in Assumption if misplaced(mirror(plugin(each)))} == {
        Assumption.WHOLE_VOLUME,
        Assumption.NO_MIRROR,
    }


def test_reserved_name_clashes_only_on_one_path():
    def plugin(name, child):
        return Declaring(name, [child], Placement(reserves="/.index"))

    assert misplaced(plugin("upper", mirror(plugin("lower", Memory("a"))))) == ["lower"]
    assert misplaced(blame_mirror("mirror", [plugin("left", Memory("a")), plugin("right", Memory("b"))])) == []


def test_unknown_assumption_is_rejected():
    with pytest.raises(ValueError, match="no-miror"):
        Placement(assumes={"no-miror"})


@pytest.mark.parametrize(
    "node",
    [
        lambda child: Trash("node", [child], brick_path="/b"),
        lambda child: Distribute("node", [child]),
        lambda child: WriteBehind("node", [child], active=True),
    ],
)
def test_pass_through_node_fits_below_mirror(node):
    assert misplaced(mirror(node(Memory("a")))) == []


def test_node_with_two_parents_is_checked_on_both_paths():
    trash = Trash("trash", [Memory("a")])

    assert misplaced(Server("server", [trash, Memory("b")])) == []
    assert misplaced(Server("server", [trash, mirror(trash)])) == ["trash"]


def test_hint_asks_for_copy_only_if_layout_changes():
    (shard,) = misplaced_nodes(mirror(Shard("shard", [Memory("a")])))
    (follow,) = misplaced_nodes(mirror(Follow("follow", [Memory("a")], target=Memory("far"))))

    assert [remedy.argv[:2] for remedy in shard.remedies] == [("volgraph", "cp")]
    assert [remedy.argv for remedy in follow.remedies] == [()]


def test_hint_to_move_past_cipher_mentions_key():
    def hint(stack):
        (problem,) = misplaced_nodes(stack(Follow("follow", [Memory("a")], target=Memory("far"))))
        return problem.remedies[0].purpose

    assert "key" in hint(lambda follow: mirror(Cipher("cipher", [follow])))
    assert "key" not in hint(lambda follow: Cipher("cipher", [mirror(follow)]))


@pytest.mark.parametrize(("members", "expected"), [({}, ["shard"]), ({"is_mirror": False}, [])])
def test_plugin_cluster_is_mirror_unless_it_denies_that(members, expected):
    cluster = type("Cluster", (Translator,), members)

    assert misplaced(cluster("top", [Shard("shard", [Memory("a")]), Memory("b")])) == expected


def test_hook_without_its_base_class_warns():
    class Forgetful(Translator):
        placement = Placement(assumes={Assumption.NO_MIRROR})

        async def around(self, change, apply):
            return await apply()

    with pytest.warns(UserWarning, match="ChangeHook"):
        node = Forgetful("plugin", [Memory("a")])
    with pytest.warns(UserWarning, match="Placed"):
        misplaced(node)


@pytest.mark.parametrize("served", [False, True])
async def test_open_warns_and_status_is_degraded(served, caplog):
    server = Server("server", [Trash("bin", [Memory("a")])], listen_port=0, auth={"bin": ["127.0.0.1"]})
    async with volgraph.open(server):
        client = Client("far", remote_host=f"127.0.0.1:{server.port}", remote_subvolume="bin")
        async with volgraph.open(pool(client if served else Trash("bin", [Memory("a")]))) as vol:
            warnings = [record.message for record in caplog.records if record.levelno == logging.WARNING]
            health = await vol.health()

    assert health.verdict == "degraded"
    assert [(each.code, each.node) for each in health.findings] == [(Code.MISPLACED, "bin")]
    assert sum(health.findings[0].message in warning for warning in warnings) == 1


def test_assumption_of_later_release_is_ignored():
    node = node_from_json({"placement": {"assumes": ["no-mirror", "something-new"]}})

    assert node.placement == Placement(assumes={Assumption.NO_MIRROR})


@pytest.mark.parametrize("sent", ["{", "3", "[" * 5000, json.dumps({"placement": {"reserves": [1]}})], ids=len)
def test_malformed_outline_from_server_is_ignored(sent):
    assert Limits.from_options({OUTLINE_KEY: sent.encode() + b"\0"}).outline is None
