"""Planted bugs in arbiters and per-file replica counts."""

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any
from unittest import mock

from tests.proofs.mutants.clients import mirror_clients
from tests.proofs.mutants.detectors import Mutant, by_scenario, fails, require
from volgraph.translators.cluster.afr.blame.heal import replica_count
from volgraph.translators.cluster.afr.mirror import quorum
from volgraph.translators.cluster.afr.mirror.changelog import Kind
from volgraph.translators.cluster.afr.mirror.quorum import Copy


def arbiter_is_readable() -> AbstractContextManager[object]:
    return mock.patch.object(quorum, "file_arbiters", return_value=frozenset())


async def read_with_arbiter_preferred() -> None:
    async with mirror_clients(3, arbiter_count=1, known_children=False, read_subvolume="b2") as (one,):
        await one.make(b"f", b"text")
        require((await one.find(b"f")).size == 4, "no-stale-reads", "the size is that of the arbiter")
        require(await one.read(await one.open(b"f")) == b"text", "no-stale-reads", "an empty file was read")


def ignores_blame_from_arbiters() -> AbstractContextManager[object]:
    unblamed = quorum.unblamed

    def mutated(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
        with_data = {child: copy for child, copy in copies.items() if child not in copy.record.file_arbiters}
        return unblamed(with_data, kinds) | (copies.keys() - with_data.keys())

    return mock.patch.object(quorum, "unblamed", mutated)


async def only_stale_replica_and_arbiter_remain() -> None:
    async with mirror_clients(3, clients=2, replicate="*:2") as (one, two):
        fd = await one.make(b"f", b"text")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"TEXT")
        two.connections[1].go_down()
        require(await fails(two.open(b"f")), "no-stale-reads", "a replica that the arbiter blames was read")


def removes_surplus_without_comparing() -> AbstractContextManager[object]:
    async def alike(healing: Any) -> bool:
        return True

    return mock.patch.object(replica_count, "contents_seem_alike", alike)


async def only_good_copy_is_surplus() -> None:
    async with mirror_clients(3) as (one,):
        fd = await one.make(b"f", b"text")
        await one.bricks[0].ftruncate(one.call, fd, 0)  # an out-of-band edit, or disk damage
        with suppress(replica_count.HealDeferred):
            await replica_count.remove_surplus(one.afr, fd.gfid, 1)
        require(one.on_disk(1, b"f") == b"text", "acked-writes-kept", "the last copy with the bytes was removed")


ARBITERS = (
    Mutant("F53", "an arbiter is read from", arbiter_is_readable, by_scenario(read_with_arbiter_preferred)),
    Mutant(
        "L56",
        "blame from an arbiter is ignored",
        ignores_blame_from_arbiters,
        by_scenario(only_stale_replica_and_arbiter_remain),
    ),
    Mutant(
        "L57",
        "a surplus copy is removed without checking the remaining one",
        removes_surplus_without_comparing,
        by_scenario(only_good_copy_is_surplus),
    ),
)
