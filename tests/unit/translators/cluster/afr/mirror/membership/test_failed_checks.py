"""A membership change stops if a request fails on whose reply its safety depends."""

import errno

import pytest

from tests.support.cluster.bench import afr_of
from tests.support.cluster.identity_bench import mirror_of_stores, populated_stores, rejected
from volgraph.graph import fail
from volgraph.translators.cluster.afr.mirror import superblock
from volgraph.translators.cluster.afr.mirror.membership.clients import require_known_to_none
from volgraph.translators.cluster.afr.mirror.membership.last_use import last_use
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


def fail_if(link, predicate):
    link.refuse = lambda fop, args: fail(errno.EIO) if predicate(fop, args[0].xdata) else None


@pytest.mark.parametrize(
    ("child", "predicate"),
    [
        (0, lambda fop, xdata: xdata == superblock.request("mirror", ["tombstones"], ())),
        (1, lambda fop, xdata: fop == "inodelk"),
    ],
    ids=["tombstones", "same-brick"],
)
async def test_accept_leaves_disk_quarantined_if_a_check_fails(child, predicate):
    stores = await populated_stores(2)
    async with mirror_of_stores([stores[0], MemoryStore()]) as bench:
        fail_if(bench.links[child], predicate)
        with pytest.raises(OSError):
            await afr_of(bench).accept("b1")
        assert "b1" in rejected(afr_of(bench))
        fail_if(bench.links[child], lambda fop, xdata: False)
        await afr_of(bench).accept("b1")
        assert not rejected(afr_of(bench))


@pytest.mark.parametrize(
    "check", [lambda afr: require_known_to_none(afr, [0], 1), lambda afr: last_use(afr, 0)], ids=["clients", "last-use"]
)
async def test_io_error_is_not_taken_for_an_absent_record(check):
    async with mirror_of_stores(await populated_stores(2)) as bench:
        await check(afr_of(bench))
        fail_if(bench.links[0], lambda fop, xdata: fop in ("lookup", "getxattr"))
        with pytest.raises(OSError) as caught:
            await check(afr_of(bench))
        assert caught.value.errno == errno.EIO
