"""`favorite-child-policy` resolves conflicts, except those that an offline replica could settle."""

import pytest

from tests.support.cluster.bench import afr_of, heal_and_check, mirror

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
        with bench.offline(0):
            await write(bench, OLD)
            bench.links[1].go_down()
        await write(bench, NEW)
        bench.reconnect_all()
        await heal_and_check(bench)

        assert bench.bricks[0].image()["/f"].content == OLD
        assert files(bench, 0) == sorted([NEW, OLD])


@pytest.mark.parametrize("policy", ["largest", "source=b1", ""])
async def test_favorite_child_policy_waits_for_offline_good_replica(policy):
    async with mirror(3, favorite_child_policy=policy) as bench:
        await write(bench, b"first")
        with bench.offline(0):
            await write(bench, OLD)
            bench.links[1].go_down()
        await afr_of(bench).heal()
        await write(bench, NEW)
        bench.links[2].go_down()
        bench.links[1].come_up()

        report = await afr_of(bench).heal()

        assert files(bench, 0) == [NEW]
        assert "may be on b2, which is offline" in report.split_brain[0].reason
        bench.reconnect_all()
        await heal_and_check(bench)
        assert files(bench, 1) == [NEW]
