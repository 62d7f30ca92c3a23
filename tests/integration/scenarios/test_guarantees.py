"""The quorums of docs/reference/blame-rules/mirrors.md: what is possible happens, and the rest is refused."""

import errno
from collections.abc import Callable, Collection, Coroutine, Sequence
from typing import Any

import pytest

from tests.proofs.mutants.clients import MirrorClient, mirror_clients
from tests.support.rules import blame_mirror
from volgraph.graph import Fd, Translator, link
from volgraph.testing.runtime.loop import run
from volgraph.testing.sweeps.invariants import Majority
from volgraph.testing.sweeps.operations import CREATE, WRITEV
from volgraph.testing.sweeps.sweep import sweep
from volgraph.volspec import parse

TWO: dict[str, Any] = {"copies": 2, "quorum_type": "none"}
TWO_OF_TWO: dict[str, Any] = {"copies": 2, "quorum_type": "fixed", "quorum_count": 2}
THREE: dict[str, Any] = {"copies": 3, "quorum_type": "auto"}
STRICT: dict[str, Any] = {**THREE, "strict_reads": True}

OLD, NEW = b"old", b"new"


def run_simulated(scenario: Callable[[], Coroutine[Any, Any, None]]) -> None:
    run(scenario, seed=0)


async def errno_of(work: Coroutine[Any, Any, object]) -> int:
    try:
        await work
    except OSError as error:
        return error.errno or -1
    return 0


def disconnect(client: MirrorClient, *children: int) -> None:
    for child in children:
        client.connections[child].go_down()


# --- is a stale read possible? ----------------------------------------------------------------------------------------


async def read_from_stale_replica(options: dict[str, Any]) -> tuple[int, int, bytes | None]:
    """One client writes without reaching the last replica. The other client reaches only that replica."""
    async with mirror_clients(clients=2, **options) as (one, two):
        fd, other = await one.make(b"f", OLD), await two.open(b"f")
        last = options["copies"] - 1
        disconnect(one, last)
        disconnect(two, *range(last))
        wrote = await errno_of(one.write_and_flush(fd, NEW))
        reading = await errno_of(two.read(other))
        return wrote, reading, None if reading else await two.read(other)


async def read_through_open_fd(options: dict[str, Any], offline: int = 0) -> tuple[int, bytes]:
    """One client has the file open and reaches all replicas. The other client writes without one of them."""
    async with mirror_clients(clients=2, **options) as (one, two):
        fd, other = await one.make(b"f", OLD), await two.open(b"f")
        assert await two.read(other) == OLD
        disconnect(one, offline)
        wrote = await errno_of(one.write_and_flush(fd, NEW))
        return wrote, await two.read(other)


def test_two_replicas_without_quorum_allow_stale_read() -> None:
    async def scenario() -> None:
        assert await read_from_stale_replica(TWO) == (0, 0, OLD)

    run_simulated(scenario)


def test_two_of_two_quorum_prevents_stale_reads() -> None:
    async def scenario() -> None:
        wrote, reading, _ = await read_from_stale_replica(TWO_OF_TWO)
        assert (wrote, reading) == (errno.ENOTCONN, errno.ENOTCONN)
        wrote, seen = await read_through_open_fd(TWO_OF_TWO)
        assert (wrote, seen) == (errno.ENOTCONN, OLD)

    run_simulated(scenario)
    assert_acked_writes_survive(2, lambda present: len(present) == 2, quorum_type="fixed", quorum_count=2)


def test_three_replicas_allow_stale_read_through_open_fd() -> None:
    async def scenario() -> None:
        seen = [await read_through_open_fd(THREE, offline) for offline in range(3)]
        assert sorted(seen) == [(0, NEW), (0, NEW), (0, OLD)]  # stale if the write missed the read replica
        wrote, reading, _ = await read_from_stale_replica(THREE)
        assert (wrote, reading) == (0, errno.ENOTCONN)

    run_simulated(scenario)


@pytest.mark.parametrize("offline", range(3))
def test_strict_reads_always_return_acknowledged_write(offline: int) -> None:
    async def scenario() -> None:
        assert await read_through_open_fd(STRICT, offline) == (0, NEW)
        wrote, reading, _ = await read_from_stale_replica(STRICT)
        assert (wrote, reading) == (0, errno.ENOTCONN)

    run_simulated(scenario)


# --- can an acknowledged write be lost? -------------------------------------------------------------------------------


def assert_acked_writes_survive(copies: int, quorum: Callable[[Collection[int]], bool], **options: Any) -> None:
    """Assert that every quorum of replicas returns the acknowledged data, with a fault at any step."""

    def replicate(children: Sequence[Translator]) -> Translator:
        return blame_mirror("mirror", children, self_heal_daemon=False, **options)

    for operation in (WRITEV, CREATE):
        report = sweep(
            replicate,
            operation,
            copies,
            quorum=quorum,
            faults_max=1,
            invariants=("acked-writes-kept", "no-stale-reads", "heal-converges"),
        )
        assert not report.violations, str(report)
        assert report.acked > 0


async def read_after_losing_first_replica(options: dict[str, Any]) -> tuple[int, bytes]:
    """The last replica misses a write and returns. Then the first replica is lost permanently."""
    async with mirror_clients(**options) as (one,):
        fd = await one.make(b"f", OLD)
        last = options["copies"] - 1
        disconnect(one, last)
        wrote = await errno_of(one.write_and_flush(fd, NEW))
        one.connections[last].come_up()
        if options["copies"] > 2 or wrote:
            assert await one.read(fd) == (OLD if wrote else NEW)
        if wrote:
            return wrote, OLD
        disconnect(one, 0)
        return wrote, await one.read(fd)


def test_two_replicas_lose_write_with_its_only_replica() -> None:
    async def scenario() -> None:
        assert await read_after_losing_first_replica(TWO) == (0, OLD)

    run_simulated(scenario)


def test_two_of_two_quorum_refuses_write_to_one_replica() -> None:
    async def scenario() -> None:
        assert await read_after_losing_first_replica(TWO_OF_TWO) == (errno.ENOTCONN, OLD)

    run_simulated(scenario)
    assert_acked_writes_survive(2, lambda present: len(present) == 2, quorum_type="fixed", quorum_count=2)


def test_write_to_three_replicas_survives_loss_of_one() -> None:
    async def scenario() -> None:
        assert await read_after_losing_first_replica(THREE) == (0, NEW)

    run_simulated(scenario)
    assert_acked_writes_survive(3, Majority(3), quorum_type="auto")


def test_strict_read_heals_stale_replica_after_losing_another() -> None:

    async def scenario() -> None:
        async with mirror_clients(**STRICT) as (one,):
            fd = await one.make(b"f", OLD)
            disconnect(one, 2)
            await one.write_and_flush(fd, NEW)
            one.connections[2].come_up()
            disconnect(one, 0)
            assert await one.read(fd) == NEW
            assert one.on_disk(2, b"f") == NEW

    run_simulated(scenario)


@pytest.mark.parametrize("options", [THREE, STRICT], ids=["three", "strict"])
def test_read_fails_until_only_current_replica_returns(options: dict[str, Any]) -> None:
    """A stale replica that awaited its heal counted towards the quorum of the last write."""

    async def scenario() -> None:
        async with mirror_clients(**options) as (one,):
            fd = await one.make(b"f", OLD)
            disconnect(one, 1)
            await one.write_and_flush(fd, NEW)
            one.connections[1].come_up()
            disconnect(one, 2)
            await one.write_and_flush(fd, b"now", 3)
            one.connections[2].come_up()
            disconnect(one, 0)
            assert await errno_of(one.read(fd)) == errno.EIO
            one.connections[0].come_up()
            assert (await one.afr.heal()).clean
            disconnect(one, 0)
            assert await one.read(fd) == b"newnow"

    run_simulated(scenario)


# --- is split-brain possible? -----------------------------------------------------------------------------------------


async def written_on_every_side(options: dict[str, Any]) -> tuple[list[int], int]:
    """Each replica is written by a client that reaches only it. Then a client that reaches all opens the file."""
    copies = options["copies"]
    async with mirror_clients(clients=copies + 1, **options) as clients:
        *writers, reader = clients
        await reader.make(b"f", OLD)
        opened: list[Fd] = [await client.open(b"f") for client in writers]
        for number, client in enumerate(writers):
            disconnect(client, *(child for child in range(copies) if child != number))
        wrote = [
            await errno_of(client.write_and_flush(fd, b"%d" % number))
            for number, (client, fd) in enumerate(zip(writers, opened, strict=True))
        ]
        return wrote, await errno_of(reader.open(b"f"))


def test_two_replicas_without_quorum_allow_split_brain() -> None:
    async def scenario() -> None:
        assert await written_on_every_side(TWO) == ([0, 0], errno.EIO)

    run_simulated(scenario)


def test_two_of_two_quorum_refuses_writes_during_partition() -> None:
    async def scenario() -> None:
        assert await written_on_every_side(TWO_OF_TWO) == ([errno.ENOTCONN] * 2, 0)

    run_simulated(scenario)


def test_three_replicas_refuse_minority_writes() -> None:
    async def scenario() -> None:
        assert await written_on_every_side(THREE) == ([errno.ENOTCONN] * 3, 0)

    run_simulated(scenario)


def test_three_replicas_with_strict_reads_refuse_minority_writes() -> None:
    async def scenario() -> None:
        assert await written_on_every_side(STRICT) == ([errno.ENOTCONN] * 3, 0)

    run_simulated(scenario)


# --- availability -----------------------------------------------------------------------------------------------------


def available_without(options: dict[str, Any], *offline: int) -> bool:
    """Return whether the volume stays available. Reads, writes and creates must agree."""
    found: list[bool] = []

    async def scenario() -> None:
        async with mirror_clients(**options) as (one,):
            fd = await one.make(b"f", OLD)
            disconnect(one, *offline)
            read = await errno_of(one.read(fd))
            wrote = await errno_of(one.write_and_flush(fd, NEW))
            made = await errno_of(one.make(b"g"))
            assert {read, wrote, made} in ({0}, {errno.ENOTCONN})
            found.append(not read)

    run_simulated(scenario)
    return found[0]


@pytest.mark.parametrize("offline", [0, 1])
def test_two_replicas_stay_available_with_one_offline(offline: int) -> None:
    assert available_without(TWO, offline)


def test_two_replicas_are_unavailable_with_both_offline() -> None:
    assert not available_without(TWO, 0, 1)


@pytest.mark.parametrize("offline", [(0,), (1,), (0, 1)])
def test_two_of_two_quorum_is_unavailable_with_one_offline(offline: Sequence[int]) -> None:
    assert not available_without(TWO_OF_TWO, *offline)


@pytest.mark.parametrize("offline", range(3))
def test_three_replicas_stay_available_with_one_offline(offline: int) -> None:
    assert available_without(THREE, offline)
    assert available_without(STRICT, offline)


@pytest.mark.parametrize("left", range(3))
def test_three_replicas_are_unavailable_with_two_offline(left: int) -> None:
    offline = [child for child in range(3) if child != left]

    assert not available_without(THREE, *offline)
    assert not available_without(STRICT, *offline)


# --- warnings of `volgraph check` -------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("copies", "options", "warned"),
    [
        (2, "", False),
        (2, "option quorum-type none", True),
        (2, "option quorum-type auto", False),
        (2, "option quorum-type fixed\n option quorum-count 2", False),
        (3, "", False),
        (3, "option quorum-type none", True),
        (1, "", False),
    ],
)
def test_remote_replicas_without_quorum_get_split_brain_warning(copies: int, options: str, warned: bool) -> None:
    names = "abc"[:copies]
    client = "volume {0}\n type protocol/client\n option remote-host nas\n option remote-subvolume {0}\nend-volume\n"
    bricks = "".join(map(client.format, names))
    options += "\n option strict-writes off"
    spec = parse(f"{bricks}volume m\n type cluster/afr\n {options}\n subvolumes {' '.join(names)}\nend-volume\n")
    warnings = [each for each in link(spec).warnings if "nothing is mirrored" not in each]

    assert len(warnings) == warned
    for warning in warnings:
        assert warning.startswith("volume m: ")
        assert "split-brain" in warning
        assert f"quorum-count {copies // 2 + 1}" in warning
