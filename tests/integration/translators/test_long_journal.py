"""A journal of missed changes that spans several pages."""

import pytest

from tests.support.storage.journals import KEY_B, KEY_C, KINDS, OLD, UP, B, C, Disk
from volgraph.graph import ROOT_GFID
from volgraph.translators.common.missed_changes import (
    PAGE_BYTES,
    MissedChange,
    unpack,
)

pytestmark = pytest.mark.anyio

ENTRY = 512
"""An upper bound on the size of one entry, in bytes."""


@pytest.mark.parametrize("kind", KINDS)
async def test_long_journal_is_paged_and_cleared_per_replica(kind, tmp_path):
    wanted = [MissedChange(b"%05d" % number, copy, OLD) for number in range(2100) for copy in (B, C)]
    async with Disk(kind, tmp_path).brick() as driver:
        await driver.count(ROOT_GFID, {KEY_B: UP, KEY_C: UP}, *wanted)
        pages = await driver.pages(ROOT_GFID)
        assert [entry for page in pages for entry in unpack(page)] == wanted
        assert len(pages) > 2
        assert max(map(len, pages)) < PAGE_BYTES + ENTRY
        assert all(len(list(unpack(page))) % 2 == 0 for page in pages), "the records of one name share a page"

        assert await driver.forget(ROOT_GFID, B) > 1, "clearing must take several steps, so that other calls can run"
        assert await driver.record(ROOT_GFID) == [entry for entry in wanted if entry.copy == C]
        await driver.forget(ROOT_GFID, C)
        assert await driver.record(ROOT_GFID) == []
        await driver.forget(ROOT_GFID, C)
