"""A volume is down while its top mirror has no majority of filled replicas, although enough of them are online."""

import json
import logging
from contextlib import ExitStack

import anyio
import attrs
import pytest

import volgraph
from tests.support.cluster.strict_resizing import resizable
from tests.support.commands import command
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.scenarios.serving import BRICK, ServerProcess, client
from tests.support.scenarios.unfilled import lose_majority
from volgraph import NodeStatus
from volgraph.admin.health import judge
from volgraph.daemon.daemon import Plan, ServiceManager, kept
from volgraph.daemon.events import event_fields
from volgraph.daemon.metrics import metrics
from volgraph.graph.status import Code, Problem, SpecWords

SPEC = SpecWords("data.vol")
TRASH = "volume top\n type features/trash\n subvolumes mirror\nend-volume\n"


@pytest.mark.parametrize("above", ["nothing", "a filter", "a server"])
def test_status_is_down_and_exits_with_1(tmp_path, above, caplog):
    text = mirror_volfile(*(tmp_path / name for name in "abc"), options=recommended_lines())
    (spec := tmp_path / "data.vol").write_text(text)
    lose_majority(spec)
    with ExitStack() as stack:
        if above == "a filter":
            spec.write_text(text + TRASH)
        elif above == "a server":
            served = text + BRICK[BRICK.index("volume server") :].replace("brick", "mirror")
            server = stack.enter_context(ServerProcess(tmp_path, "server", served))
            volgraph.to_spec(client("link", server, "mirror")).save(str(spec := tmp_path / "client.vol"))
        status, as_json = command("status", str(spec)), command("status", "--format", "json", str(spec))
        caplog.clear()
        with volgraph.open_sync(spec) as vol:
            health = vol.health()

    assert (status.returncode, as_json.returncode) == (1, 1), status.stdout
    assert (health.verdict, health.findings[0].code) == ("down", Code.NO_MAJORITY)
    assert status.stdout.splitlines()[0] == f"down: {health.findings[0].message}"
    assert json.loads(as_json.stdout)["verdict"] == "down"
    assert '\n  "state": "up"' in as_json.stdout  # install.sh looks for this line
    assert "works without" not in caplog.text
    samples = metrics(health).splitlines()
    assert 'volgraph_verdict{verdict="down"} 1' in samples
    assert f'volgraph_up{{node="{health.tree.name}",type="{health.tree.type}"}} 0' in samples


@pytest.mark.parametrize("role", ["is_mirror", "is_pool"])
def test_inner_mirror_without_a_majority_only_degrades_the_volume(role):
    bricks = tuple(NodeStatus(name, "storage/posix", "up") for name in "abc")
    problem = Problem(Code.NO_MAJORITY, "site", "only c is filled")
    site = NodeStatus("site", "cluster/afr", "up", is_mirror=True, children=bricks, problems=(problem,))
    for part in (site, NodeStatus("link", "protocol/client", "up", behind=site)):
        top = NodeStatus("top", "cluster", "up", children=(part, attrs.evolve(bricks[0], name="d")), **{role: True})
        assert judge(top, SPEC).verdict == "degraded"


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_keeper_reports_down_until_the_majority_is_back(caplog, monkeypatch):
    def availability():
        events = [facts["event"] for facts in map(event_fields, caplog.records) if facts]
        return [event for event in events if event in ("down", "up")], lines[-1].split(",")[0]

    lines = []
    monkeypatch.setattr(ServiceManager, "status", lambda self, text: lines.append(text))
    caplog.set_level(logging.INFO, "volgraph")
    async with resizable("abc", "x") as mirror, mirror.opening("xbc") as vol, kept(vol.graph, Plan(SPEC, 20)):
        await vol.admin.accept("x")
        await anyio.sleep(5)
        assert availability() == ([], "mirror is up")
        await mirror.stop("b")
        await anyio.sleep(5)
        assert availability() == (["down"], "mirror is down")
        await mirror.start("b")
        assert availability() == (["down", "up"], "mirror is up")


@pytest.mark.anyio
@pytest.mark.virtual_time
async def test_keeper_reports_up_when_a_fill_restores_the_majority(caplog):
    caplog.set_level(logging.INFO, "volgraph")
    async with resizable("abc", "x") as mirror, mirror.opening("xbc") as vol, kept(vol.graph, Plan(SPEC, 20)):
        await vol.admin.accept("x")
        await mirror.stop("b")
        await anyio.sleep(5)
        mirror = vol.graph.node("mirror")
        await mirror.resync_markers.end(mirror.replicas, [0])  # the last step of a fill
        await anyio.sleep(1)
        events = [facts["event"] for facts in map(event_fields, caplog.records) if facts]
        assert events[-2:] == ["down", "up"]
