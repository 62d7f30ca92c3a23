"""`favorite-child-policy` resolves conflicts, except those that an offline replica could settle."""

import pytest

from tests.support.cluster.bench import afr_of, healed, mirror

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

OLD, NEW = b"the older, and larger one", b"the newer one"


def files(bench, brick):
    return sorted(bytes(item.content) for path, item in bench.bricks[brick].image().items() if path != "/")


async def write(bench, data):
    await bench.write("f", data)
    await afr_of(bench).rest()


async def test_favorite_child_policy_resolves_conflict_and_saves_loser():
    async with mirror(quorum_type="none", favorite_child_policy="largest") as bench:
        await write(bench, b"first")
        with bench.without(0):
            await write(bench, OLD)
            bench.switches[1].turn(False)
        await write(bench, NEW)
        bench.all_on()
        await healed(bench)

        assert bench.bricks[0].image()["/f"].content == OLD
        assert files(bench, 0) == sorted([NEW, OLD])


@pytest.mark.parametrize("policy", ["largest", "source=b1", ""])
async def test_favorite_child_policy_waits_for_offline_good_replica(policy):
    async with mirror(3, favorite_child_policy=policy) as bench:
        await write(bench, b"first")
        with bench.without(0):
            await write(bench, OLD)
            bench.switches[1].turn(False)
        await afr_of(bench).heal()
        await write(bench, NEW)
        bench.switches[2].turn(False)
        bench.switches[1].turn(True)

        report = await afr_of(bench).heal()

        assert files(bench, 0) == [NEW]
        assert "may be on b2, which is offline" in report.split_brain[0].reason
        bench.all_on()
        await healed(bench)
        assert files(bench, 1) == [NEW]
