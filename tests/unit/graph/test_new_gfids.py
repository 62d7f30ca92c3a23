"""New gfids: those that are made in turn begin alike, so that a brick keeps their handles in few folders."""

import random
from uuid import UUID

from volgraph.graph import Gfid, Seams
from volgraph.graph.runtime.seams import GFIDS_PER_PREFIX


def made(count: int, seed: int = 1) -> list[Gfid]:
    seams = Seams(random=random.Random(seed))
    return [seams.new_gfid() for _ in range(count)]


def test_so_many_in_turn_begin_alike_and_no_more() -> None:
    gfids = made(3 * GFIDS_PER_PREFIX)
    beginnings = [
        {gfid[:2] for gfid in gfids[first : first + GFIDS_PER_PREFIX]}
        for first in range(0, len(gfids), GFIDS_PER_PREFIX)
    ]
    assert [len(each) for each in beginnings] == [1, 1, 1]
    assert len(set.union(*beginnings)) == 3


def test_all_other_bytes_differ_and_each_gfid_is_a_random_uuid() -> None:
    gfids = made(GFIDS_PER_PREFIX)
    assert len({gfid[9:] for gfid in gfids}) == len({gfid[2:8] for gfid in gfids}) == GFIDS_PER_PREFIX
    for at in range(2, 16):
        assert len({gfid[at] for gfid in gfids}) >= (16 if at == 6 else 64 if at == 8 else 200), at
    assert {UUID(bytes=bytes(gfid)).version for gfid in gfids} == {4}


def test_two_clients_begin_differently() -> None:
    assert made(1, seed=1)[0][:2] != made(1, seed=2)[0][:2]


def test_the_same_seed_gives_the_same_gfids() -> None:
    assert made(GFIDS_PER_PREFIX + 5) == made(GFIDS_PER_PREFIX + 5)
