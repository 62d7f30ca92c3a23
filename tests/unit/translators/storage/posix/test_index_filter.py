"""storage/posix: listing only those objects of the heal index that have certain counters."""

import pytest

from tests.support.storage.bricks import running
from volgraph.graph import Call, Gfid, Loc, XattropKind
from volgraph.graph.helpers import entries_of
from volgraph.translators.storage.changelog import INDEX_FILTER_KEY, XATTROP_INDEX_GFID
from volgraph.translators.storage.posix.fops import readdir

pytestmark = pytest.mark.anyio


async def blame(bench, gfid, replica, amount=1):
    values = {f"trusted.afr.{replica}": amount.to_bytes(4, "big") + bytes(8)}
    await bench.brick.xattrop(Call(), Loc(gfid), XattropKind.ADD_ARRAY, values)


async def listed(bench, wanted=b"trusted.afr.a\0trusted.afr.b"):
    entries = await entries_of(bench.brick, Call(xdata={INDEX_FILTER_KEY: wanted}), XATTROP_INDEX_GFID, page_bytes=1)
    return {Gfid.from_text(entry.name.decode()) for entry in entries}


async def test_filter_follows_the_counters_and_survives_a_restart(tmp_path, monkeypatch):
    async with running(tmp_path, "sidecar") as bench:
        files = [await bench.file(b"%d" % number) for number in range(5)]
        for gfid in files:
            await blame(bench, gfid, "c")
        assert not await listed(bench)
        await blame(bench, files[1], "b")
        await blame(bench, files[4], "a")
        assert await listed(bench) == {files[1], files[4]}
        await blame(bench, files[1], "b", 2**32 - 1)
        assert await listed(bench) == {files[4]}
        assert await listed(bench, b"trusted.afr.c") == await listed(bench, wanted=7) == set(files)

    monkeypatch.setattr(readdir, "OMITTED_MAX", 2)
    async with running(tmp_path, "sidecar") as bench:
        assert await listed(bench) > {files[4]}
        assert await listed(bench) == {files[4]}
