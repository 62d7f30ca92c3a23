"""Consecutive gfids share a prefix, so that a brick keeps their handles in few directories."""

import random
from uuid import UUID

from volgraph.graph import Gfid, Seams
from volgraph.graph.runtime.seams import GFIDS_PER_PREFIX


def new_gfids(count: int, seed: int = 1) -> list[Gfid]:
    seams = Seams(random=random.Random(seed))
    return [seams.new_gfid() for _ in range(count)]


def test_gfid_prefix_changes_after_each_batch() -> None:
    gfids = new_gfids(3 * GFIDS_PER_PREFIX)
    prefixes = [
        {gfid[:2] for gfid in gfids[first : first + GFIDS_PER_PREFIX]}
        for first in range(0, len(gfids), GFIDS_PER_PREFIX)
    ]
    assert [len(each) for each in prefixes] == [1, 1, 1]
    assert len(set.union(*prefixes)) == 3


def test_gfids_are_random_uuids_apart_from_prefix() -> None:
    gfids = new_gfids(GFIDS_PER_PREFIX)
    assert len({gfid[9:] for gfid in gfids}) == len({gfid[2:8] for gfid in gfids}) == GFIDS_PER_PREFIX
    for at in range(2, 16):
        assert len({gfid[at] for gfid in gfids}) >= (16 if at == 6 else 64 if at == 8 else 200), at
    assert {UUID(bytes=bytes(gfid)).version for gfid in gfids} == {4}


def test_clients_use_different_gfid_prefixes() -> None:
    assert new_gfids(1, seed=1)[0][:2] != new_gfids(1, seed=2)[0][:2]


def test_same_seed_gives_same_gfids() -> None:
    assert new_gfids(GFIDS_PER_PREFIX + 5) == new_gfids(GFIDS_PER_PREFIX + 5)
