"""For each bug, a scenario that the correct replicator passes and the variant fails."""

import asyncio
import contextlib
import errno

import attrs
import pytest

import volgraph
from tests.proofs.merkle import CHUNK_BYTES, OBJECTS_GFID, Merkle, factory
from tests.proofs.merkle_bugs import BUGS
from volgraph.graph import EVERYTHING, ChildDown, ChildUp, ParentUp, State, Translator, fail
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Memory


class BrokenPromiseError(Exception):
    """A client has observed something that the replicator promises not to do."""


@attrs.define(eq=False)
class Link(Translator):
    """One client's connection to a brick. `hook(fop name, args)` is awaited before each call, and may fail it."""

    children_allowed = (0, 0)
    leaf_capabilities = EVERYTHING

    brick: Memory = attrs.field(kw_only=True)
    hook: object = attrs.field(init=False, default=None)

    def notify(self, event):
        if isinstance(event, ParentUp):
            self.connect()

    def connect(self):
        self.rise(ChildUp(self))

    def cut(self):
        self.rise(ChildDown(self, "cut"))
        self.brick.disconnect(self.name)

    def release(self, fd):
        self.brick.release(fd)

    async def relay(self, fop, call, *args, **kwargs):
        if self.hook:
            await self.hook(fop.__name__, args)
        if self.state is not State.UP:
            raise fail(errno.ENOTCONN, self.name)
        return await getattr(self.brick, fop.__name__)(attrs.evolve(call, client=self.name), *args, **kwargs)


@attrs.define
class Client:
    vol: volgraph.Volume
    links: dict[str, Link]

    def reach(self, names):
        for name, link in self.links.items():
            link.connect() if name in names else link.cut()

    @contextlib.contextmanager
    def failing(self, names, matches, times=None, code=errno.EIO):
        """Fail the matching calls to the named bricks: all of them, or the first `times` in total."""
        failed = []

        async def hook(fop, args):
            if matches(fop, args) and len(failed) != times:
                failed.append(fop)
                raise fail(code)

        for name in names:
            self.links[name].hook = hook
        yield
        for name in names:
            self.links[name].hook = None

    async def write(self, path, data, mode="r+b"):
        """Write without truncating, as one change, and sync."""
        opened = await self.vol.open(path, mode)
        async with opened as file:
            await file.write(data)
            await file.fsync()

    async def expect(self, path, *allowed):
        try:
            data = await self.vol.read_bytes(path)
        except OSError as error:
            raise BrokenPromiseError(f"{path} is unreadable: {error}") from error
        if data not in allowed:
            raise BrokenPromiseError(f"{path} has {len(data)} bytes: {data[:40]!r}")
        return data


class Cluster:
    def __init__(self, make, stack):
        self.make, self.stack = make, stack
        self.bricks = {name: Memory(name) for name in "abc"}
        self.clients = 0

    async def client(self):
        self.clients += 1
        links = {name: Link(f"{name}{self.clients}", brick=brick) for name, brick in self.bricks.items()}
        return Client(await self.stack.enter_async_context(volgraph.open(self.make(list(links.values())))), links)

    def lose_power(self):
        for brick in self.bricks.values():
            brick.crash("synced")
            brick.restart()


def creates_head(fop, args):
    return fop == "create" and args[0].name.startswith(b"head.")


async def many_overwrites(cluster):
    one = await cluster.client()
    await write_in_place(one.vol, "/f", b"--")
    for number in range(12):
        await one.write("/f", b"%02d" % number)
        await one.expect("/f", b"%02d" % number)


async def two_failed_changes_on_different_bricks(cluster):
    one = await cluster.client()
    await write_in_place(one.vol, "/f", b"0")
    with one.failing("ab", creates_head), contextlib.suppress(OSError):
        await one.write("/f", b"1", "ab")
    one.reach("ab")
    with one.failing("b", creates_head), contextlib.suppress(OSError):
        await one.write("/f", b"2", "ab")
    one.reach("bc")
    seen = await one.expect("/f", b"0", b"01", b"02", b"012", b"021")
    one.reach("abc")
    await one.expect("/f", seen, seen + b"1", seen + b"2")


async def repeated_write_then_power_loss(cluster):
    one = await cluster.client()
    await write_in_place(one.vol, "/f", b"old")

    def syncs_objects(fop, args):
        return fop == "fsyncdir" and args[0].gfid == OBJECTS_GFID

    with one.failing("abc", syncs_objects), contextlib.suppress(OSError):
        await one.write("/f", b"new")
    await one.write("/f", b"new")
    cluster.lose_power()
    await (await cluster.client()).expect("/f", b"new")


async def idle_directory_through_two_collections(cluster):
    one = await cluster.client()
    await one.vol.mkdir("/d")
    await one.vol.write_bytes("/d/idle", b"kept")
    await one.vol.write_bytes("/busy", b"--")
    for number in range(2 * Merkle.collect_every):
        await one.write("/busy", b"%02d" % number)
    await one.expect("/d/idle", b"kept")


async def reconnect_before_the_head_is_written(cluster):
    one, two = await cluster.client(), await cluster.client()
    await write_in_place(one.vol, "/f", b"old")
    one.reach("ab")
    paused, resume = asyncio.Event(), asyncio.Event()

    async def pause(fop, args):
        if creates_head(fop, args):
            paused.set()
            await resume.wait()

    one.links["a"].hook = one.links["b"].hook = pause
    writing = asyncio.create_task(one.write("/f", b"new"))
    await paused.wait()
    one.reach("")
    one.reach("ab")
    await two.vol.mkdir("/d")
    resume.set()
    try:
        await writing
    except OSError:
        await two.expect("/f", b"old", b"new")
    else:
        await two.expect("/f", b"new")


async def two_full_disks_then_the_third_is_lost(cluster):
    one = await cluster.client()
    await write_in_place(one.vol, "/f", b"old")
    allowed = [b"new"]
    with one.failing("bc", lambda fop, args: fop == "writev", code=errno.ENOSPC):
        try:
            await one.write("/f", b"new")
        except OSError:
            allowed.append(b"old")
    one.reach("bc")
    await one.expect("/f", *allowed)


async def file_with_equal_chunks(cluster):
    one = await cluster.client()
    data = bytes(2 * CHUNK_BYTES) + b"tail"
    await write_in_place(one.vol, "/f", data)
    await one.expect("/f", data)


async def append_whose_head_reaches_one_brick(cluster):
    one = await cluster.client()
    await write_in_place(one.vol, "/f", b"1")
    with one.failing("bc", creates_head, times=2), contextlib.suppress(OSError):
        await one.write("/f", b"2", "ab")
    await one.expect("/f", b"1", b"12")


WITNESSES = {
    "heads-sorted-by-name": many_overwrites,
    "repair-keeps-epoch": two_failed_changes_on_different_bricks,
    "dedup-skips-sync": repeated_write_then_power_loss,
    "mark-skips-old-directories": idle_directory_through_two_collections,
    "reconnect-keeps-lock": reconnect_before_the_head_is_written,
    "one-copy-suffices": two_full_disks_then_the_third_is_lost,
    "repeated-chunks-collapse": file_with_equal_chunks,
    "retry-after-lost-quorum": append_whose_head_reaches_one_brick,
}


async def play(scenario, make):
    async with contextlib.AsyncExitStack() as stack:
        cluster = Cluster(make, stack)
        for brick in cluster.bricks.values():
            await stack.enter_async_context(volgraph.open(brick))
        await scenario(cluster)


@pytest.mark.parametrize("bug", BUGS)
def test_witness_passes_with_the_original_and_fails_with_the_bug(bug):
    asyncio.run(play(WITNESSES[bug], factory))
    with pytest.raises(BrokenPromiseError):
        asyncio.run(play(WITNESSES[bug], BUGS[bug]))
