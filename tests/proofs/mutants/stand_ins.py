"""Planted bugs in copies that are to hold no bytes."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Any
from unittest import mock

from tests.proofs.mutants.hunts import Mutant, by_scenario, must, refused
from tests.proofs.mutants.stage import stage
from volgraph.translators.cluster.afr import quorum
from volgraph.translators.cluster.afr.changelog import Kind
from volgraph.translators.cluster.afr.heal import replica_count
from volgraph.translators.cluster.afr.quorum import Copy


def an_arbiter_is_a_copy_like_others() -> AbstractContextManager[object]:
    return mock.patch.object(quorum, "file_arbiters", return_value=frozenset())


async def reading_beside_an_arbiter() -> None:
    async with stage(3, arbiter_count=1, known_children=False, read_subvolume="b2") as (one,):
        await one.make(b"f", b"text")
        must((await one.find(b"f")).size == 4, "no-stale-reads", "the size is that of the arbiter")
        must(await one.read(await one.open(b"f")) == b"text", "no-stale-reads", "an empty file was read")


def only_who_has_the_bytes_can_blame() -> AbstractContextManager[object]:
    unblamed = quorum.unblamed

    def by_equals(copies: Mapping[int, Copy], kinds: Sequence[Kind] = ()) -> frozenset[int]:
        said = {child: copy for child, copy in copies.items() if child not in copy.record.file_arbiters}
        return unblamed(said, kinds) | (copies.keys() - said.keys())

    return mock.patch.object(quorum, "unblamed", by_equals)


async def an_old_copy_beside_a_stand_in() -> None:
    async with stage(3, clients=2, replicate="*:2") as (one, two):
        fd = await one.make(b"f", b"text")
        one.connections[0].go_down()
        await one.write_and_flush(fd, b"TEXT")
        two.connections[1].go_down()
        must(await refused(two.open(b"f")), "no-stale-reads", "a copy is read that a stand-in knows to be old")


def a_surplus_copy_goes_though_the_others_differ() -> AbstractContextManager[object]:
    async def alike(healing: Any) -> bool:
        return True

    return mock.patch.object(replica_count, "contents_seem_alike", alike)


async def the_only_good_copy_is_surplus() -> None:
    async with stage(3) as (one,):
        fd = await one.make(b"f", b"text")
        await one.bricks[0].ftruncate(one.call, fd, 0)  # a person, or the disk
        with suppress(replica_count.HealDeferred):
            await replica_count.remove_surplus(one.afr, fd.gfid, 1)
        must(one.on_disk(1, b"f") == b"text", "acked-writes-kept", "the last copy with the bytes was removed")


STAND_INS = (
    Mutant("F53", "an arbiter is read from", an_arbiter_is_a_copy_like_others, by_scenario(reading_beside_an_arbiter)),
    Mutant(
        "L56",
        "what a copy without bytes says of others does not count",
        only_who_has_the_bytes_can_blame,
        by_scenario(an_old_copy_beside_a_stand_in),
    ),
    Mutant(
        "L57",
        "a surplus copy is removed without a look at the one that stays",
        a_surplus_copy_goes_though_the_others_differ,
        by_scenario(the_only_good_copy_is_surplus),
    ),
)
