"""Below a `BlockTransform`, a power cut during an append or a truncation spares the synced bytes."""

import errno
import random
import zlib
from contextlib import asynccontextmanager
from functools import partial
from itertools import count, product

import anyio
import attrs
import pytest

import volgraph
from volgraph import testing
from volgraph.translators import Afr, Cipher, Client, Memory, Server
from volgraph.translators.base import BlockTransform, Files, block_transform
from volgraph.translators.storage.memory import MemoryStore

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

BLOCK = 4096
SYNCED = testing.payload(BLOCK + 2800)
TAILS = "/.volgraph-tails"


@attrs.define(eq=False)
class Checksum(BlockTransform):
    overhead = 4

    def encode(self, header, index, data):
        return zlib.crc32(data, index + 1).to_bytes(4) + data

    def decode(self, header, index, stored):
        if self.encode(header, index, stored[4:]) != stored:
            raise OSError(errno.EBADMSG, "damaged")
        return stored[4:]


STACKS = {
    "cipher": lambda cipher, a, b, c: cipher("top", [a]),
    "checksum": lambda cipher, a, b, c: Checksum("top", [a]),
    "pair": lambda cipher, *bricks: Afr("top", [cipher(f"{each.name}-cipher", [each]) for each in bricks[:2]]),
    "mirror": lambda cipher, *bricks: Afr("top", [cipher(f"{each.name}-cipher", [each]) for each in bricks]),
    "above-mirror": lambda cipher, *bricks: cipher("top", [Afr("mirror", bricks)]),
}


@pytest.fixture
def opened(tmp_path):
    (key := tmp_path / "key").write_text("11" * 32)
    key.chmod(0o600)
    seeds = count()

    @asynccontextmanager
    async def open_stack(stack, stores):
        bricks = [Memory(name, store=store) for name, store in zip("abc", stores, strict=True)]
        top = STACKS[stack](lambda *args: Cipher(*args, key_file=key), *bricks)
        async with volgraph.open(top, seams=testing.simulated(next(seeds))) as vol:
            yield vol, [brick for brick in bricks if brick in vol.graph.nodes]

    return open_stack


def new_stores():
    return [MemoryStore(journal=True) for _ in "abc"]


async def cut_power(bricks, keep, seed):
    for brick in bricks:
        brick.crash(keep, random.Random(seed))
    for brick in bricks:
        brick.restart()
    await anyio.sleep(10)


async def read(vol, size):
    async with vol.open("/log") as file:
        return await file.read(size)


async def append(file):
    await file.pwrite(b"one more\n", len(SYNCED))
    return SYNCED


async def append_blocks(file):
    await file.pwrite(testing.payload(3 * BLOCK, 1), len(SYNCED))
    return SYNCED


async def append_between_syncs(file):
    await file.pwrite(b"first\n", len(SYNCED))
    await file.fsync()
    await file.pwrite(b"second\n", len(SYNCED) + 6)
    await file.pwrite(b"third\n", len(SYNCED) + 13)
    return SYNCED + b"first\n"


async def append_to_whole_blocks(file):
    await file.truncate(BLOCK)
    await file.fsync()
    await file.pwrite(b"x", BLOCK)
    return SYNCED[:BLOCK]


async def extend(file):
    await file.truncate(5 * BLOCK)
    return SYNCED


async def shorten(file):
    await file.pwrite(b"one more\n", len(SYNCED))
    await file.truncate(BLOCK + 100)
    return SYNCED[: BLOCK + 100]


async def shorten_by_blocks(file):
    await file.truncate(100)
    return SYNCED[:100]


CHANGES = [append, append_blocks, append_between_syncs, append_to_whole_blocks, extend, shorten, shorten_by_blocks]


@pytest.mark.parametrize(
    ("stack", "change"),
    [*product(["cipher", "checksum", "mirror"], CHANGES), *product(["pair", "above-mirror"], [append_blocks, shorten])],
)
async def test_power_cut_spares_the_synced_bytes_of_a_reopened_file(opened, stack, change):
    for keep, seed in (("torn", 0), ("torn", 1), ("sizes", 1), ("subset", 4)):
        stores = new_stores()
        async with opened(stack, stores) as (vol, _):
            await vol.put("/log", SYNCED)
        async with opened(stack, stores) as (vol, bricks):
            kept = await change(file := await vol.open("/log", "r+b"))
            await cut_power(bricks, keep, seed)
            file.drop()
            assert await read(vol, len(kept)) == kept, (keep, seed)

            await vol.truncate("/log", len(kept))
            async with vol.open("/log", "ab") as file:
                await file.write(b"again")
            assert await vol.read_bytes("/log") == kept + b"again"
            assert await vol.listdir("/") == ["log"]
            assert (await vol.heal()).clean


async def damage_last_block(brick):
    async with Files(brick).open("/log", "r+b") as stored:
        at = (await stored.stat()).st_size - 1
        await stored.pwrite(bytes([(await stored.pread(1, at))[0] ^ 1]), at)


@pytest.mark.parametrize("offset", [len(SYNCED) - 5, len(SYNCED) + 4], ids=["overwritten", "appended"])
async def test_record_never_rolls_a_later_write_back(opened, offset):
    async with opened("cipher", new_stores()) as (vol, [brick]):
        await vol.put("/log", SYNCED)
        async with vol.open("/log", "r+b") as file:
            await file.pwrite(b"more", len(SYNCED))
            await file.pwrite(b"later", offset)
            await file.fsync()
        await damage_last_block(brick)

        with pytest.raises(OSError, match=f"Errno {errno.EBADMSG}"):
            await read(vol, offset + 5)


@pytest.mark.parametrize("change", ["overwrite", "rewrite"])
async def test_record_of_another_client_never_rolls_a_later_write_back(change):
    network, brick = testing.SimNetwork(1), Memory("a")

    def client(number):
        top = Checksum("top", [Client("a", remote_host="a", remote_subvolume="a")])
        return volgraph.open(top, seams=testing.simulated(number, f"client-{number}", network))

    server = Server("server", [brick], bind_address="0.0.0.0", auth={"a": "*"})
    async with volgraph.open(server, seams=testing.simulated(0, "a", network)), client(1) as one, client(2) as two:
        await one.put("/log", b"old")
        await two.truncate("/log", 3)  # saves a record, and leaves the size that `one` knows
        async with one.open("/log", "r+b" if change == "overwrite" else "wb") as file:
            await file.write(b"new")
            await file.fsync()
        await damage_last_block(brick)

        with pytest.raises(OSError, match=f"Errno {errno.EBADMSG}"):
            await one.read_bytes("/log")


async def test_record_is_encrypted_and_removed_once_the_file_is_idle_or_the_volume_closes(opened):
    stores = new_stores()
    async with opened("cipher", stores) as (vol, [brick]):
        for name in ("/log", "/removed"):
            await vol.put(name, b"secret")
            await vol.truncate(name, 10)
        await vol.unlink("/removed")
        records = [item.content for path, item in brick.image().items() if path.startswith(f"{TAILS}/")]
        assert [b"secret" in each for each in records] == [False, False]

        await anyio.sleep(2 * block_transform.RETIRE_SECONDS + 1)
        assert await Files(brick).listdir(TAILS) == []
        await vol.truncate("/log", 20)
        assert len(await Files(brick).listdir(TAILS)) == 1
    assert not [path for path in brick.image() if path.startswith(f"{TAILS}/")]


@pytest.mark.parametrize("stack", ["cipher", "mirror"])
async def test_new_file_needs_no_record_and_each_sync_at_most_one(opened, stack):
    async with opened(stack, new_stores()) as (vol, [brick, *_]), vol.open("/log", "wb") as file:
        for _ in range(20):
            await file.write(b"x" * 1000)
        assert TAILS not in brick.image()

        await file.fsync()
        await file.write(b"first")
        with vol.profile() as profile:
            for _ in range(20):
                await file.write(b"x" * 1000)
        assert "fsync" not in str(profile)


async def test_name_of_the_records_is_free_for_files(opened):
    async with opened("checksum", new_stores()) as (vol, _):
        await vol.put("/log", SYNCED)
        await vol.truncate("/log", 10)
        assert not await vol.exists(TAILS)
        await vol.write_bytes(TAILS, b"mine")

        assert sorted(await vol.listdir("/")) == [TAILS[1:], "log"]
        assert await vol.read_bytes(TAILS) == b"mine"


def test_contract_finds_a_transform_that_saves_nothing(monkeypatch):
    contract = "torn_append_spares_synced_bytes"
    check = partial(testing.check_conformance, lambda child: Checksum("checksum", [child]), replay=contract)
    check()
    monkeypatch.setattr(block_transform._StoredFile, "_protect", lambda *_: anyio.lowlevel.checkpoint())
    with pytest.raises(AssertionError, match=contract):
        check()
