"""Reads of a strict mirror whose first choice is a replica with outdated files."""

import anyio
import pytest

import volgraph
from tests.support.strict_stacks import set_offline, strict_mirror
from volgraph.graph import Call, Loc
from volgraph.translators import Afr, Memory

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FILES, SETTLE_SECONDS = 60, 5


@pytest.mark.parametrize("page_bytes", [4096, 1 << 20])
async def test_listing_of_rewritten_files_needs_no_lookup_per_entry(page_bytes, monkeypatch):
    lookups, lookup = [], Memory.lookup
    monkeypatch.setattr(Memory, "lookup", lambda *args: lookups.append(args) or lookup(*args))
    monkeypatch.setattr("volgraph.translators.storage.memory.entry_ops.LISTING_BYTES_MAX", page_bytes)
    mirror = strict_mirror([Memory(name) for name in "abc"], read_subvolume="to-a")
    async with volgraph.open(mirror) as vol:
        await vol.mkdir("/d")
        for data, offline_afterwards in (b"old", 0), (b"newer", None):
            for number in range(FILES):
                await vol.write_bytes(f"/d/{number}", data)
            await anyio.sleep(SETTLE_SECONDS)
            await set_offline(mirror, offline_afterwards)
        lookups.clear()

        listed = [(int(entry.name), entry.stat().st_size) async for entry in vol.scandir("/d")]

        assert sorted(listed) == [(number, 5) for number in range(FILES)]
        assert 0 < len(lookups) < FILES


@pytest.mark.parametrize("size", [100, 1 << 20])
async def test_open_file_is_not_read_from_a_copy_that_was_truncated_out_of_band(size):
    bricks = [Memory(name) for name in "abc"]
    async with volgraph.open(Afr.recommended("mirror", bricks, read_subvolume="a")) as vol:
        await vol.write_bytes("/file", bytes(size))
        await anyio.sleep(SETTLE_SECONDS)
        async with vol.open("/file") as file:
            await bricks[0].truncate(Call(), Loc(dict(bricks[0].store.walk())["/file"].gfid), 1)

            assert len(await file.read(size)) == size
