"""A mirror accepts a child that does not keep the journal, and warns of it."""

import anyio
import pytest

import volgraph
from tests.support.kit.replica_wrappers import NoJournal
from tests.support.protocol.wired import wired
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS, POLL_SECONDS
from volgraph import Translator
from volgraph.graph import EVERYTHING, link, misplaced_nodes
from volgraph.translators import Distribute, Memory, Unify
from volgraph.volspec import parse

pytestmark = pytest.mark.anyio


def distribute():
    return Distribute("spread", [Memory("x"), Memory("y")])


@pytest.mark.parametrize(
    ("leg", "warns"),
    [
        pytest.param(lambda: NoJournal("leg", [Memory("x")]), True, id="plugin"),
        pytest.param(distribute, True, id="distribute"),
        pytest.param(lambda: wired(distribute()), True, id="served distribute"),
        pytest.param(lambda: wired(Memory("x")), False, id="served brick"),
        pytest.param(lambda: Unify("pool", [Memory("x"), Memory("y")], namespace=Memory("n")), False, id="unify"),
    ],
)
async def test_status_and_log_warn_of_replica_without_journal(leg, warns, caplog):
    async with volgraph.open(blame_mirror("mirror", [Memory("a"), leg()]), wait=60) as vol:
        await vol.write_bytes("/f", b"text")
        with anyio.fail_after(HANG_SECONDS):  # the healer's first pass may see the write in progress
            while (health := await vol.health()).verdict == "healing":  # noqa: ASYNC110
                await anyio.sleep(POLL_SECONDS)
        is_served = any(node.remote for node in vol.graph.nodes)
        is_misplaced = bool(misplaced_nodes(vol.graph.top))

    assert health.verdict == ("degraded" if is_misplaced else "healthy")
    assert [each.code for each in health.findings].count("no-journal") == warns
    if not is_served:  # the log waits for a timer or the close, and this server closes with the graph
        assert caplog.text.count("does not keep the journal") == warns


def test_linking_replica_without_journal_warns_but_succeeds():
    class Demanding(Translator):
        needs = EVERYTHING

    volumes = [
        *((name, "storage/memory", "") for name in "axy"),
        ("spread", "cluster/distribute", "subvolumes x y"),
        ("mirror", "cluster/afr", "subvolumes a spread"),
        ("top", "features/demanding", "subvolumes mirror"),
    ]
    text = "".join(f"volume {name}\n type {kind}\n {below}\nend-volume\n" for name, kind, below in volumes)

    warnings = link(parse(text), {"features/demanding": Demanding}).warnings
    assert sum("replica spread does not keep the journal" in str(each) for each in warnings) == 1
