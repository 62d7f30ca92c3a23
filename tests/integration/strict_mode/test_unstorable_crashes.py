"""A crash at any step of undoing a refused rename loses neither its source nor the file that it would replace."""

import errno
import itertools
import random
from contextlib import suppress

import pytest

from tests.support.cluster.name_limits import limited_volume
from tests.support.cluster.strict_healing import populate
from volgraph.graph import ROOT_LOC, XattropKind
from volgraph.testing import OK, failing
from volgraph.translators.storage.memory import MemoryStore
from volgraph.translators.storage.strict.parking import Request
from volgraph.translators.storage.strict.terms import DIRTY_KEY

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]


async def rename_until(steps, stores, source, keep):
    """Crash everything that many requests after the rename. Return whether the call had ended by then."""
    async with limited_volume(stores, "") as s:
        await populate(s.vol)
        await s.vol.write_bytes(source, b"source")
        await s.vol.heal()
        call = s.afr.replicas.own_call().with_xdata(Request.SYNC_ALL.xdata)
        for brick in s.bricks.values():
            await brick.xattrop(call, ROOT_LOC, XattropKind.ADD_ARRAY, {DIRTY_KEY: bytes(12)})
        s.links["c"].child.refused = b"g"
        sent = []

        def decide(moment):
            if sent or moment.fop == "rename":
                sent.append(moment)
            return failing(errno.ENOTCONN) if len(sent) > steps else OK

        for link in s.links.values():
            link.watch(decide)
        with suppress(OSError):
            await s.vol.rename(source, "/d/g")
        for brick in s.bricks.values():
            brick.crash(keep, random.Random(steps))
        return len(sent) <= steps


@pytest.mark.parametrize("source", [pytest.param("/d/e/h", marks=pytest.mark.nightly), "/d/other"])
@pytest.mark.parametrize("keep", [pytest.param("all", marks=pytest.mark.nightly), "subset"])
async def test_crash_leaves_the_old_or_the_new_state(source, keep):
    old, new = (b"source", b"old"), (None, b"source")
    for steps in itertools.count():
        stores = {name: MemoryStore(journal=True) for name in "abc"}
        has_ended = await rename_until(steps, stores, source, keep)
        async with limited_volume(stores, "") as s:
            assert (await s.vol.heal()).clean, steps
            assert s.tree("a") == s.tree("b") == s.tree("c"), steps
            found = s.tree("a").get(source), s.tree("a").get("/d/g")
        assert found in ([old] if has_ended else [old, new]), steps
        if has_ended:
            assert steps > 10
            return
