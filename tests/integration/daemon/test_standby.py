"""The events that a standby derives from the status of another process."""

import logging

import anyio
import attrs
import pytest

from tests.support.waiting import until
from volgraph import Graph, NodeStatus
from volgraph.daemon.events import HealReporter, event_fields
from volgraph.daemon.standby import SILENT_SECONDS, STUCK_SECONDS, Standby, StatusEvents
from volgraph.graph.status import Impact, Problem, SpecWords
from volgraph.translators import Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]
SPEC = SpecWords("m.vol")
BLANK = (Problem("blank", "b", "it is empty", impact=Impact.QUARANTINED),)
NO_MAJORITY = (Problem("no-majority", "m", "only a is filled"),)


def mirror(top=None, **b):
    a = NodeStatus("a", "storage/posix", "up")
    children = (a, attrs.evolve(a, name="b", **b))
    return attrs.evolve(NodeStatus("m", "cluster/afr", "up", is_mirror=True, children=children), **top or {})


@pytest.fixture
def events(caplog):
    caplog.set_level(logging.INFO, "volgraph")
    return lambda: [facts["event"] for facts in map(event_fields, caplog.records) if facts]


@pytest.mark.parametrize(
    ("polls", "expected"),
    [
        ([mirror(), mirror()], []),
        ([mirror(state="down", misses=3)] * 3 + [mirror(misses=1), mirror(), mirror()], ["lost", "back", "healed"]),
        ([mirror(state="down"), *[mirror(problems=BLANK)] * 3, mirror()], ["lost", "kept-out", "back"]),
        ([mirror(problems=BLANK), mirror()], []),
        ([mirror({"state": "down"})] * 2 + [mirror()], ["down", "up"]),
        ([mirror({"problems": NO_MAJORITY})] * 2 + [mirror()], ["down", "up"]),
        ([mirror({"versions": count}) for count in (1, 1, 0, 1)], ["versions", "versions"]),
        ([mirror(misses=2)] * 4, ["failing"]),
        ([mirror({"conflicts": 1}, misses=1)] * 4, []),
    ],
)
async def test_standby_emits_one_event_per_status_change(polls, expected, events):
    log = StatusEvents(SPEC, HealReporter(Graph(Memory("m")), SPEC, {}), anyio.current_time)
    for tree in polls:
        log.update(tree)
        await anyio.sleep(STUCK_SECONDS / 2 + 1)

    assert events() == expected


async def test_owner_that_does_not_reply_counts_as_down(events, monkeypatch):
    monkeypatch.setattr("volgraph.daemon.standby.ask", lambda *_: anyio.sleep_forever())
    standby = Standby(Graph(Memory("m")), SPEC)
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(standby.watch, None)
        await until(events, seconds=2 * SILENT_SECONDS)
        tasks.cancel_scope.cancel()

    assert events() == ["down"]
    assert (await standby.health()).verdict == "down"
