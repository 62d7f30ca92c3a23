"""`status` and `heal --until-healthy` name the replicas that may not stop."""

import re

import attrs
import pytest

import volgraph
from tests.support.commands import command
from tests.support.mirror_kinds import on_both_kinds
from tests.support.rules import blame_mirror
from volgraph.cli import heal_wait
from volgraph.graph import Graph
from volgraph.graph.status.tree import below_filters
from volgraph.translators import Client, Memory, Server

pytestmark = pytest.mark.anyio


def mirror(names, **options):
    return blame_mirror("mirror", [Memory(name) for name in names], **options)


def serving(*exports):
    return Graph(Server("server", exports, listen_port=0, auth={each.name: "127.0.0.1" for each in exports}))


def client(name, server, export):
    return Client(name, remote_host="127.0.0.1", remote_port=server.top.port, remote_subvolume=export)


async def tree_of(top):
    async with volgraph.open(top) as vol:
        return (await vol.health()).tree


def named(text):
    return "".join(re.findall(r"replica (\w+)", text))


@pytest.mark.parametrize(
    ("names", "options", "required"),
    [
        ("ab", {}, ""),
        ("ab", {"quorum_type": "auto"}, "a"),
        ("ab", {"quorum_type": "fixed", "quorum_count": 2}, "ab"),
        ("abc", {}, ""),
        ("abc", {"replicate": "*:2"}, ""),
        ("abc", {"replicate": "*.tmp:1,*:3"}, "a"),
        ("abc", {"strict_writes": True}, ""),
    ],
)
async def test_required_replicas_follow_quorum_and_replica_counts(names, options, required):
    assert (await tree_of(mirror(names, **options))).required == tuple(required)


@on_both_kinds
async def test_replicas_of_one_server_stop_together(mirror_kind):
    async with serving(Memory("a"), Memory("b")) as both, serving(Memory("c")) as single:
        replicas = [client("a", both, "a"), client("b", both, "b"), client("c", single, "c")]
        assert (await tree_of(mirror_kind.of(replicas, strict_writes=mirror_kind.is_recommended))).required == (
            "a",
            "b",
        )


async def test_warnings_cover_nested_and_served_mirrors():
    async with serving(mirror("xy", quorum_type="auto")) as server:
        tree = await tree_of(blame_mirror("outer", [mirror("ab", quorum_type="auto"), client("far", server, "mirror")]))
    assert list(map(named, heal_wait.stop_warnings(tree))) == ["a", "x"]


async def test_mirror_with_unknown_required_replicas_gets_a_warning():
    tree = below_filters(await tree_of(mirror("abc")))
    assert len(list(heal_wait.stop_warnings(attrs.evolve(tree, required=None)))) == 1


def test_until_healthy_names_required_replica_on_stderr(tmp_path, monkeypatch):
    monkeypatch.setattr(heal_wait, "POLL_SECONDS", 0)
    text = "volume mirror\ntype cluster/afr\noption quorum-type auto\nsubvolumes a b\nend-volume\n"
    for name in "ab":
        (tmp_path / name).mkdir()
        text = f"volume {name}\ntype storage/posix\noption directory {name}\nend-volume\n{text}"
    (tmp_path / "m.vol").write_text(text)
    assert command("heal", "m.vol", cwd=tmp_path).returncode == 0
    done = command("heal", "--until-healthy", "inf", "m.vol", cwd=tmp_path)
    assert (done.returncode, named(done.stderr)) == (0, "a")
