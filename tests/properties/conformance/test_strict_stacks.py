"""Strict mirrors keep the contracts, and other translators work above them during rolling outages."""

import tempfile
from functools import partial
from itertools import product
from random import Random

import anyio
import pytest

from tests.support.cases import nightly, soak, soak_except
from tests.support.cluster.bench import FaultyLink
from tests.support.stack_matrix import KINDS, Model, assert_heals
from tests.support.strict_stacks import Outages, StrictStack, all_online, strict_volume
from tests.support.waiting import until
from volgraph.testing import check_conformance
from volgraph.testing.conformance import contracts
from volgraph.translators import Afr, Memory, Posix

VOLUMES = soak_except(
    product(["memory", "xattr", "sidecar", "served"], ["healthy", "degraded", "rolling"], ["asyncio", "trio"]),
    ci=[("memory", "rolling", "trio")],
    nightly=[("memory", "healthy", "asyncio")],
)
NOT_WHILE_ROLLING = {
    "unlinked_open_file_supports_every_fd_fop": "a replica that has destroyed the file cannot open it again",
    "rename_replaces_existing_file_or_empty_directory": "no heal copies the replaced, open file",
    "readdir_resumed_at_any_offset_returns_same_remainder": "after a rewind, another replica has other offsets",
    "setattr_rejects_out_of_range_ids_and_timestamps": "another replica has dated the new file by its own clock",
}


def new_brick(kind, name, directory):
    if kind in ("memory", "served"):
        return Memory(name)
    return Posix(name, directory=tempfile.mkdtemp(dir=directory), metadata=kind)


@pytest.mark.parametrize(("bricks", "state", "backend"), VOLUMES)
def test_strict_mirror_passes_conformance_suite(bricks, state, backend, tmp_path):
    def volume():
        return strict_volume([new_brick(bricks, name, tmp_path) for name in "abc"], state, bricks == "served")

    without = NOT_WHILE_ROLLING if state == "rolling" else {}
    if bricks == "served" and state != "healthy":
        without = {
            **without,
            "fcntl_lock_without_owner_is_einval": "`FaultyLink` names a client, from which the owner is derived",
        }
    check_conformance(brick=volume, backend=backend, only=contracts(brick=False), examples=2, without=without)


@pytest.mark.parametrize(
    ("bricks", "offline", "backend"),
    soak_except(
        product(["memory", "xattr", "sidecar"], [0, 1], ["asyncio", "trio"]),
        ci=[("memory", 0, "asyncio")],
        nightly=[("xattr", 1, "trio")],
    ),
)
def test_plain_pair_passes_conformance_suite_with_one_replica(bricks, offline, backend, tmp_path):
    """`test_stacks` runs the suite with both."""

    def volume():
        links = [FaultyLink(f"to-{name}", [new_brick(bricks, name, tmp_path)]) for name in "ab"]
        return Outages("outages", [Afr("mirror", links)], first=offline)

    check_conformance(brick=volume, backend=backend, only=contracts(brick=False), examples=2)


DEEPER = ["afr/server", "trash/shard", "shard/cipher", "shard/distribute", "afr/unify", "unify/server", "shard/server"]


async def roll_outages(model):
    """No heal copies a file without a name, so it needs a majority of the replicas that have it open."""
    plain = model.machine.plain
    if all(plain.fstat(slot).links != 0 for slot in plain.files):
        await model.stack.roll()


@pytest.mark.anyio
@pytest.mark.parametrize(("on_disk", "seed"), [(False, 0), soak(True, 1), *(soak(False, seed) for seed in range(2, 8))])
@pytest.mark.parametrize("order", soak_except([*KINDS, *DEEPER], ci=["shard", "cipher"]))
async def test_stack_matches_directory_during_rolling_outages(order, on_disk, seed, tmp_path):
    stack = StrictStack(order, tmp_path, on_disk)
    model = Model(stack, Random(f"{order} {seed}"))
    roll = partial(roll_outages, model)
    with anyio.fail_after(300):
        async with model.opened():
            await model.change(roll)
        async with model.opened() as vol:
            await model.change(roll)
            await model.machine.compare_all()
            await stack.restore()
            await assert_heals(vol)


@pytest.mark.anyio
@pytest.mark.parametrize("seed", [nightly(0), *map(soak, range(1, 8))])
@pytest.mark.parametrize("order", ["afr", soak("afr/server")])
async def test_outer_mirror_heals_strict_children_during_rolling_outages(order, seed, tmp_path):
    """Each outage of a whole child also shows that the previous heal was complete."""
    stack = StrictStack(order, tmp_path)
    model = Model(stack, Random(seed))
    with anyio.fail_after(300):
        async with model.opened() as vol:
            outer = vol.graph.top
            for child in (0, 1, 0):
                for link in stack.mirrors[stack.disks[child]].children:
                    link.go_down()
                await until(lambda: len(outer.replicas.up) == 1)
                await model.machine.compare_all()
                await model.change(partial(roll_outages, model))
                await stack.restore()
                await stack.roll()
                await all_online(outer)
                report = await outer.heal()
                assert report.clean, report.pending
            await stack.restore()
            await assert_heals(vol, verify=True)


@pytest.mark.anyio
@pytest.mark.parametrize("seed", [*map(soak, range(8))])
async def test_pool_drains_there_and_back_during_rolling_outages(seed, tmp_path):
    stack = StrictStack("unify", tmp_path)
    model = Model(stack, Random(seed))
    with anyio.fail_after(300):
        async with model.opened() as vol:
            for child in ("disk0", "disk1"):
                await model.change(partial(roll_outages, model))
                report = await vol.admin.drain(child)
                assert report.files
                assert report.left == []
                await vol.admin.undo_drain(child)
                await stack.roll()
                await model.machine.compare_all()
            await stack.restore()
            await assert_heals(vol)
