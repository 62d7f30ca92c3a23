"""The checks pass a strict pair, and refute a broken one."""

from functools import partial

import anyio
import pytest

from tests.proofs.mutants.pairs import PAIRS, play
from tests.support.cases import nightly_except
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from volgraph import testing
from volgraph.graph import ROOT_LOC, Call, Flock, LockCommand, LockType
from volgraph.testing import CheckFailed, afr, brick, check_consistency
from volgraph.testing.runtime.loop import run
from volgraph.testing.simulation.cluster import Cluster
from volgraph.testing.simulation.scene import read
from volgraph.testing.simulation.stores import Files
from volgraph.translators import Afr
from volgraph.translators.cluster.afr.strict.tiebreaker import CUSTODY_DOMAIN

pytestmark = pytest.mark.usefixtures("no_shrinking")
plain = partial(Afr, "mirror")
PAIR = afr("mirror", brick("a"), brick("b"))


def outcomes(scene):
    return [*map(str, check_consistency(plain, replay=scene).story.played.done)]


# --- planted bugs -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "error"),
    [("stale-returns-alone", "ENOTCONN"), ("unhealed-is-left", "ENOTCONN"), ("removed-file-stays-open", "EBADFD")],
)
def test_pair_takes_the_change_and_refuses_the_stale_read(name, error):
    story = play(name, "ba")
    first, second, stale_read, *_ = story.played.done

    assert (first.acked, second.acked, stale_read.error, story.wrong) == (True, True, error, "")


@pytest.mark.parametrize("mutant", nightly_except(PAIRS, ci=PAIRS[:1]), ids=lambda mutant: mutant.id)
def test_default_search_finds_planted_bug(mutant):
    with mutant.plant(), pytest.raises(CheckFailed, match="violation: ") as caught:
        check_consistency(plain)

    assert check_consistency(plain, replay=caught.value.replay)


# --- removed files ----------------------------------------------------------------------------------------------------


def test_removed_file_is_overwritten_and_read_but_has_no_name():
    stats = check_consistency(plain, replay="0 one put unlinked/x; 1 one put unlinked/x; 2 one get unlinked/x")

    assert str(stats.story.played.done[-1]) == "get unlinked/x: unlinked/x2"
    assert stats.story.played.disks == {"a": "nothing", "b": "nothing"}


def test_removed_file_ends_with_its_process():
    assert outcomes("0 one put unlinked/x; 1 one dies; 5 one get unlinked/x")[-1] == "get unlinked/x: EBADF"


@pytest.mark.parametrize("event", ["two get", "one remove"])
def test_removed_file_has_one_client_that_puts_and_gets(event):
    with pytest.raises(ValueError, match="only one client"):
        read(f"0 one put unlinked/x; 1 {event} unlinked/x", 2)


def test_store_has_no_removed_files():
    with pytest.raises(ValueError, match="is a removed file"):
        check_consistency(plain, store=lambda volumes: Files(volumes), replay="0 one put unlinked/x")


# --- the other checks -------------------------------------------------------------------------------------------------


@pytest.mark.nightly
@pytest.mark.parametrize("tree", [PAIR, testing.served(PAIR)], ids=["client", "served"])
@pytest.mark.parametrize(
    "arguments",
    [{}, {"linearizable": True}, {"host_faults": "all"}, {"linearizable": True, "host_faults": "all"}],
    ids=str,
)
def test_pair_passes_simulation(tree, arguments):
    assert testing.check_simulation(tree, examples=3, **arguments).acknowledged


def test_lock_of_the_tiebreaker_is_a_leak_only_without_its_client():
    async def main():
        async with anyio.create_task_group() as tasks:
            cluster = Cluster(PAIR, 0, tasks)
            await cluster.start()
            host = cluster.hosts["a"]
            async with cluster.client("client"):
                await anyio.sleep(5)
                assert host.node.locks.held
                assert not host.left().locks
            await anyio.sleep(1)
            gone = Call(client="a-server/9/client:1", lk_owner=b"gone")
            await host.node.inodelk(
                gone, CUSTODY_DOMAIN, ROOT_LOC, LockCommand.SET, Flock(LockType.WRITE, owner=b"gone")
            )
            assert host.left().locks == 1
            await cluster.stop()

    run(main, 0)


@pytest.mark.parametrize(("options", "fails_over"), [({}, True), ({"strict_writes": False}, False)], ids=str)
def test_sweep_lets_a_plain_pair_serve_from_either_replica(options, fails_over):
    report = testing.check_faults(partial(plain, **options), testing.WRITEV, faults_max=1)

    assert (report.acked == report.schedules) == fails_over
    assert ("strict-and-guarded-rules" in report.left_out) == fails_over
