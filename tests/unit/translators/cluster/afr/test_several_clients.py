"""Clients that share a mirror see each other's writes under a lock, and never build on an unknown outcome."""

import errno

import anyio
import pytest

from tests.support.cluster.shared_mirror import BLOCK_BYTES, STACKS, shared_mirror
from volgraph.testing import OK, REPLY_LOST, failing
from volgraph.testing.in_place import write_in_place

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

FAILED = b"the record of a failed append\n"
WHOLE_OR_ABSENT = (b"first\nlast\n", b"first\n" + FAILED + b"last\n")


async def create(client, files):
    for path, data in files.items():
        await write_in_place(client.vol, path, data)
    await anyio.sleep(5)


async def fail_append(client, file, reaches):
    client.apply_only_on(reaches)
    with pytest.raises(OSError):
        await file.write(FAILED)
    client.apply_only_on(client.links)


# --- locks ------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize("locked", ["/data", "/lock"])
async def test_lock_holder_sees_write_that_its_read_replica_missed(stack, locked):
    async with shared_mirror(stack) as shared:
        one, two = shared.clients
        await create(one, {"/data": b"old", "/lock": b""})
        lock, data = await two.vol.open(locked, "r+"), await two.vol.open("/data")
        assert await data.pread(9, 0) == b"old"

        await one.cut("a")
        async with await one.vol.open(locked, "r+") as file, file.lock():
            await write_in_place(one.vol, "/data", b"newer")

        async with lock.lock():
            assert await data.pread(9, 0) == b"newer"


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
async def test_append_follows_append_that_the_read_replica_missed(stack):
    async with shared_mirror(stack) as shared:
        one, two = shared.clients
        await create(one, {"/log": b"1"})
        async with await two.vol.open("/log", "a") as second:
            await one.cut("a")
            async with await one.vol.open("/log", "a") as first:
                await first.write(b"2")
            await second.write(b"3")
        assert await one.vol.read_bytes("/log") == b"123"


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
async def test_reader_without_lock_never_sees_the_hole_of_a_missed_append(stack):
    async with shared_mirror(stack) as shared:
        one, two = shared.clients
        await create(one, {"/log": b"1"})
        async with await two.vol.open("/log") as reader:
            assert await reader.pread(9, 0) == b"1"
            for offline, data in (("a", b"2"), ("", b"3")):
                await one.cut(offline)
                async with await one.vol.open("/log", "a") as writer:
                    await writer.write(data)
            assert await reader.pread(9, 0) in (b"1", b"12", b"123")


async def test_nonblocking_lock_ignores_frozen_writer_of_another_range():
    async with shared_mirror() as shared:
        one, two = shared.clients
        await create(one, {"/f": b"old"})
        async with await one.vol.open("/f", "r+") as first, await two.vol.open("/f", "r+") as second, first.lock(0, 3):
            await first.write(b"new")
            shared.network.freeze("client-0", 4)
            with anyio.fail_after(1):
                async with second.lock(50, 1, wait=False):
                    pass


async def test_lock_file_outlasts_a_cancelled_write_to_another_file():
    async with shared_mirror("sharded") as shared:
        one, _ = shared.clients
        await create(one, {"/f": b"", "/lock": b""})
        async with await one.vol.open("/f", "r+") as data, await one.vol.open("/lock", "r+") as lock:
            for name in shared.bricks:
                shared.network.set_latency("client-0", name, 0.05)
            async with lock.lock():
                with anyio.move_on_after(0.01):
                    await data.write(b"new")
            assert shared.versions("/f") == {b"new"}


# --- unknown outcomes -------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize(("reaches", "offline"), [("a", ""), ("c", ""), ("a", "a"), ("a", "b"), ("c", "b")])
async def test_failed_append_is_whole_or_absent(stack, reaches, offline):
    async with shared_mirror(stack) as shared:
        one, two = shared.clients
        await create(one, {"/log": b"first\n"})
        await two.cut(offline)
        async with await one.vol.open("/log", "a") as first, await two.vol.open("/log", "a") as second:
            await fail_append(one, first, reaches)
            await second.write(b"last\n")

        seen = await two.vol.read_bytes("/log")
        assert seen in WHOLE_OR_ABSENT
        assert (await one.vol.heal()).clean
        assert await one.vol.read_bytes("/log") == seen
        assert len(shared.versions("/log")) == 1


@pytest.mark.slow
@pytest.mark.parametrize("stack", STACKS)
@pytest.mark.parametrize(("locked", "wait"), [("/log", True), ("/log", False), ("/lock", True)])
async def test_lock_holder_reads_the_settled_outcome(stack, locked, wait):
    async with shared_mirror(stack) as shared:
        one, two = shared.clients
        await create(one, {"/log": b"first\n", "/lock": b""})
        async with await one.vol.open("/log", "a") as first, await two.vol.open("/log", "r+") as second:
            await fail_append(one, first, "c")
            async with await two.vol.open(locked, "r+") as lock, lock.lock(wait=wait):
                await second.pwrite(b"last\n", len(await second.read()))
        assert await two.vol.read_bytes("/log") in WHOLE_OR_ABSENT


@pytest.mark.slow
@pytest.mark.parametrize("offline", ["", "c"])
async def test_discarded_overwrite_is_not_taken_for_a_restored_file(offline):
    async with shared_mirror() as shared:
        one, two = shared.clients
        await create(one, {"/f": b"old"})
        await two.cut(offline)
        async with await one.vol.open("/f", "r+") as first, await two.vol.open("/f", "r+") as second:
            one.apply_only_on("c")
            if not offline:  # b gets the write too, but its reply is lost
                one.links["b"].watch(lambda moment: REPLY_LOST if moment.fop == "writev" else OK)
            with pytest.raises(OSError):
                await first.write(b"new")
            async with second.lock():
                seen = await second.read()
        await two.cut("")
        assert (await two.vol.heal()).clean
        assert shared.versions("/f") == {seen}


async def test_failed_append_across_shard_blocks_leaves_no_part():
    async with shared_mirror("sharded") as shared:
        one, two = shared.clients
        await create(one, {"/log": b"first\n"})
        async with await one.vol.open("/log", "a") as first, await two.vol.open("/log", "a") as second:
            one.apply_only_on("", "create")  # of the second block
            with pytest.raises(OSError):
                await first.write(b"x" * BLOCK_BYTES)
            await second.write(b"last\n")
        assert await two.vol.read_bytes("/log") == b"first\nlast\n"


async def test_queued_append_waits_until_the_failed_one_is_settled():
    async with shared_mirror(clients=1) as shared:
        (one,) = shared.clients
        await create(one, {"/log": b"first\n"})
        async with await one.vol.open("/log", "a") as file, anyio.create_task_group() as group:
            for name in "ab":
                fates = iter([failing(errno.EIO)])
                one.links[name].watch(lambda moment, fates=fates: next(fates, OK) if moment.fop == "writev" else OK)
            group.start_soon(file.pwrite, b"last\n", 0)
            with pytest.raises(OSError):
                await file.pwrite(FAILED, 0)
        assert shared.versions("/log") == {b"first\n" + FAILED + b"last\n"}


async def test_append_to_unlinked_file_is_refused_while_its_copies_differ():
    async with shared_mirror(clients=1) as shared:
        (one,) = shared.clients
        await create(one, {"/log": b"first\n"})
        async with await one.vol.open("/log", "a+") as file:
            await fail_append(one, file, "c")
            await one.vol.unlink("/log")
            with pytest.raises(OSError) as caught:
                await file.write(b"last\n")
            assert caught.value.errno == errno.EIO
            assert await file.pread(99, 0) == b"first\n"


async def test_failed_metadata_change_is_settled_before_the_next():
    async with shared_mirror() as shared:
        one, two = shared.clients
        await create(one, {"/f": b""})
        one.apply_only_on("c", "setattr")
        with pytest.raises(OSError):
            await one.vol.chmod("/f", 0o600)
        await two.vol.setxattr("/f", "user.key", b"value")
        assert len({brick.image()["/f"].mode for brick in shared.bricks.values()}) == 1


async def test_heal_does_not_overwrite_equal_copies_after_a_missed_post_op():
    async with shared_mirror() as shared:
        one, two = shared.clients
        async with await one.vol.open("/log", "a") as file:
            await file.write(b"first\n")
            await one.cut("a")
        two.apply_only_on("a")
        assert (await two.vol.heal()).clean


async def test_settling_a_sparse_file_skips_holes_and_finds_the_difference():
    async with shared_mirror() as shared:
        one, two = shared.clients
        async with await one.vol.open("/image", "w+") as first, await two.vol.open("/image", "r+") as second:
            await first.pwrite(b"end", 1 << 36)
            one.apply_only_on("c")
            with pytest.raises(OSError):
                await first.pwrite(b"failed", 1 << 35)
            await second.pwrite(b"start", 0)
            seen = await second.pread(6, 1 << 35)
        await two.cut("a")
        two.links["b"].watch(lambda moment: failing(errno.EIO) if moment.fop == "readv" else OK)
        async with await two.vol.open("/image") as read_from_c:
            assert await read_from_c.pread(6, 1 << 35) == seen


# --- a reachable majority serves --------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_write_uses_replicas_that_another_client_has_healed():
    async with shared_mirror() as shared:
        one, two = shared.clients
        await create(one, {"/f": b"0"})
        for offline in "bc":
            await one.cut(offline)
            await create(one, {"/f": b"1"})
        async with await two.vol.open("/f", "r+") as file:  # it learns that only a is good
            await one.cut("")
            assert (await one.vol.heal()).clean
            await one.cut("a")
            await create(one, {"/f": b"2"})
            await file.write(b"3")
        assert await one.vol.read_bytes("/f") == b"3"


@pytest.mark.slow
@pytest.mark.parametrize("delay", [0, 0.001, 0.002, 0.005, 0.01])
async def test_clients_replace_one_file_while_a_replica_is_stale(delay):
    async def replace(client, name):
        for _ in range(3):
            await client.vol.write_bytes(name, b"data")
            await client.vol.rename(name, "/published")
            await anyio.sleep(delay)

    async with shared_mirror() as shared:
        one, two = shared.clients
        one.apply_only_on("ab"), two.apply_only_on("ab")
        async with anyio.create_task_group() as group:
            group.start_soon(replace, one, "/one")
            await anyio.sleep(delay)
            await replace(two, "/two")
        assert await one.vol.listdir("/") == ["published"]


async def test_strict_read_heals_only_its_file_despite_running_heal():
    async with shared_mirror(clients=1, strict_reads=True) as shared:
        (one,) = shared.clients
        await create(one, {"/wanted": b"old", "/other": b"old"})
        await one.cut("a")
        await create(one, {"/wanted": b"new", "/other": b"new"})
        await one.cut("c")
        async with one.top.healer._my_turn():
            with anyio.fail_after(5):
                assert await one.vol.read_bytes("/wanted") == b"new"
        assert (shared.versions("/wanted"), shared.versions("/other")) == ({b"new"}, {b"old", b"new"})
