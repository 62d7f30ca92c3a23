"""The checks pass examples/quorum.py, and find each classic bug that is planted in it."""

import errno

import anyio
import pytest

import volgraph
from examples.quorum import MAX_BYTES, Quorum, Transaction
from tests.proofs import quorum_bugs as bugs
from tests.proofs.quorum_bugs import replicator
from tests.support.kit.shrinking import no_shrinking as no_shrinking
from volgraph import testing
from volgraph.testing import CheckFailed, FaultInjector
from volgraph.translators import Memory, Posix


@pytest.mark.usefixtures("no_shrinking")
@pytest.mark.parametrize("bug", bugs.BUGS)
def test_default_check_finds_planted_bug(bug):
    with pytest.raises(CheckFailed) as caught:
        testing.check_consistency(replicator(bug), copies=3)

    assert caught.value.timeline.kind in ("lost", "back", "order", "unreadable")


@pytest.mark.soak
@pytest.mark.parametrize(
    "arguments",
    [
        {"copies": 3},
        {
            "copies": 3,
            "seed": 1,
            "host_faults": ["failed-sync", "power-cut", "hung-disk", "no-descriptors", "clock-jump"],
        },
        {"copies": 4, "seed": 2, "clients": 3, "examples": 80},
    ],
)
def test_correct_replicator_passes_the_search(arguments):
    stats = testing.check_consistency(replicator(), **arguments)

    assert stats.met["puts acknowledged"] > stats.scenes


@pytest.mark.soak  # CI runs the tutorial's smaller sweep and state machine
@pytest.mark.parametrize(("operation", "faults_max"), [(testing.WRITEV, 2), (testing.APPEND, 1), (testing.CREATE, 1)])
def test_correct_replicator_passes_fault_sweep(operation, faults_max):
    assert testing.check_faults(replicator(), operation, copies=3, faults_max=faults_max).acked


@pytest.mark.soak
def test_correct_replicator_passes_state_machine():
    class Machine(testing.StackMachine):
        brick_names = ("a", "b", "c")

        def stack(self, bricks):
            return Quorum("quorum", bricks)

    assert testing.check_stack(Machine).acknowledged


def test_files_on_real_disks_survive_a_corrupt_replica(tmp_path):
    def stack():
        return Quorum("quorum", [Posix(name, directory=tmp_path / name) for name in "abc"])

    data = bytes(range(256)) * 600
    for name in "abc":
        (tmp_path / name).mkdir()
    with volgraph.open_sync(stack()) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/old", data)
        vol.rename("/d/old", "/new")
        vol.rmdir("/d")
    snapshot = tmp_path / "a" / "snapshot"
    snapshot.write_bytes(snapshot.read_bytes()[:-1] + b"?")

    with volgraph.open_sync(stack()) as vol:
        assert (vol.listdir("/"), vol.read_bytes("/new")) == (["new"], data)


@pytest.mark.parametrize(
    ("method", "args", "code"),
    [
        ("link", ("/d/f", "/g"), errno.EOPNOTSUPP),
        ("chmod", ("/d/f", 0o600), errno.EOPNOTSUPP),
        ("rename", ("/d", "/e"), errno.EOPNOTSUPP),
        ("rmdir", ("/d",), errno.ENOTEMPTY),
        ("truncate", ("/d/f", MAX_BYTES), errno.ENOSPC),
        ("truncate", ("/d/f", 1 << 40), errno.ENOSPC),
    ],
)
def test_refused_operation_changes_nothing(method, args, code):
    with volgraph.open_sync(Quorum("quorum", [Memory(name) for name in "abc"])) as vol:
        vol.mkdir("/d")
        vol.write_bytes("/d/f", b"data")
        with pytest.raises(OSError) as caught:
            getattr(vol, method)(*args)

        assert (caught.value.errno, vol.listdir("/"), vol.read_bytes("/d/f")) == (code, ["d"], b"data")


def test_transaction_stops_using_replicas_that_reconnected():
    links = [FaultInjector(name, [Memory(f"{name}-disk")]) for name in "abc"]

    class Interrupted(Transaction):
        async def commit(self, data):
            for link in links[:2]:
                link.go_down()
                link.come_up()
            await super().commit(data)

    with volgraph.open_sync(replicator(Interrupted)(links)) as vol:
        with pytest.raises(OSError) as caught:
            vol.mkdir("/d")

        assert (caught.value.errno, vol.listdir("/")) == (errno.ENOTCONN, [])


def test_cancelled_change_finishes_and_releases_its_locks():
    class Slow(Transaction):
        async def commit(self, data):
            await anyio.sleep(2)
            await super().commit(data)

    async def main():
        top = replicator(Slow)([Memory(name) for name in "abc"])
        async with volgraph.open(top, seams=testing.simulated(0)) as vol:
            with anyio.move_on_after(1) as scope:
                await vol.mkdir("/d")
            assert scope.cancelled_caught
            assert await vol.listdir("/") == ["d"]

    testing.run(main, seed=0)
