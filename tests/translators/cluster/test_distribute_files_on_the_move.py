"""GlusterFS moves a file to another child while clients use it. Each state that a client may meet is set up by hand."""

import errno
import os
import stat
from contextlib import suppress

import pytest

from tests.translators.cluster.distribute_bench import Bench, distributed
from tests.translators.cluster.unify_bench import error_of
from volgraph.graph import ROOT_GFID, Call, Fd, Gfid, Loc, NewAttributes
from volgraph.translators.cluster.distribute.link_files import LINKTO_KEY

pytestmark = pytest.mark.anyio

TEXT = b"the whole text"
OWN = Call(pid=-3)
"""The one who moves the file."""

STATES: dict[str, tuple[tuple[int, str, bytes], tuple[int, str, bytes]]] = {
    "1 announced": ((0o644, "", TEXT), (0o1000, "c0", b"")),
    "2 growing": ((0o644, "", TEXT), (0o1000, "c0", TEXT[:5])),
    "3 about to be copied": ((0o644, "c1", TEXT), (0o1000, "c0", TEXT)),
    "4 being copied": ((0o3644, "c1", TEXT), (0o1000, "c0", TEXT)),
    "5 complete": ((0o3644, "c1", TEXT), (0o644, "c0", TEXT)),
    "6 emptied": ((0o1000, "c1", b""), (0o644, "c0", TEXT)),
    "7 gone": ((0, "", b""), (0o644, "", TEXT)),
}
"""Mode, linkto and contents at the old place (c0), and at the new one (c1), where the name is hashed to."""


async def put(bench: Bench, child: int, name: str, gfid: Gfid, state: tuple[int, str, bytes]) -> None:
    """Bring the file of one child into a state, as GlusterFS does it: an fd that is open there stays open."""
    brick, loc = bench.gates[child].child, Loc(parent=ROOT_GFID, name=name.encode())
    mode, linkto, text = state
    if not mode:
        await brick.truncate(OWN, Loc(gfid), 0)
        await brick.setattr(OWN, Loc(gfid), NewAttributes(mode=0o1000))
        await brick.unlink(OWN, loc)
        return
    with suppress(FileExistsError):
        await brick.mknod(OWN.with_xdata({"gfid-req": gfid}), loc, stat.S_IFREG | 0o600, 0, 0)
    await brick.truncate(OWN, Loc(gfid), 0)
    await brick.writev(OWN, Fd(gfid, os.O_RDWR), text, 0)
    if linkto:
        await brick.setxattr(OWN, Loc(gfid), {LINKTO_KEY: f"{linkto}\0".encode()})
    else:
        with suppress(OSError):
            await brick.removexattr(OWN, Loc(gfid), LINKTO_KEY)
    await brick.setattr(OWN, Loc(gfid), NewAttributes(mode=mode))


async def a_file(bench: Bench) -> tuple[str, Gfid]:
    """A file on c0 whose name is hashed to c1."""
    name, came = next(await bench.names_for(1)), next(await bench.names_for(0))
    await bench.write(came, TEXT)
    await bench.rename(came, name)
    return name, (await bench.find(name)).gfid


async def move(bench: Bench, name: str, gfid: Gfid, state: str) -> None:
    old, new = STATES[state]
    await put(bench, 1, name, gfid, new)
    await put(bench, 0, name, gfid, old)


def contents(bench: Bench, child: int, name: str) -> bytes | None:
    item = bench.disks[child].image().get(f"/{name}")
    return None if item is None else item.content


@pytest.mark.parametrize("known", [True, False], ids=["known", "unknown"])
@pytest.mark.parametrize("state", STATES)
async def test_a_file_looks_the_same_in_each_state(state: str, known: bool) -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        held = await bench.open(name)
        await move(bench, name, gfid, state)
        if not known:
            bench.top.dht.known.clear()

        for fd in (held, Fd(gfid)):
            reply = await bench.top.readv(bench.call, fd, 99, 0)
            assert (bytes(reply.data), reply.iatt and reply.iatt.mode & 0o7777) == (TEXT, 0o644)
            assert (await bench.top.fstat(bench.call, fd)).iatt.mode & 0o7777 == 0o644
        assert (await bench.top.stat(bench.call, Loc(gfid))).iatt.size == len(TEXT)
        iatt = await bench.find(name)
        assert (iatt.mode & 0o7777, iatt.size) == (0o644, len(TEXT))
        entries = await bench.entries()
        assert list(entries) == [name]
        assert (entries[name] or iatt).mode & 0o7777 == 0o644


@pytest.mark.parametrize("state", STATES)
async def test_what_is_written_is_there_when_the_file_has_moved(state: str) -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        held = await bench.open(name)
        await move(bench, name, gfid, state)

        await bench.top.writev(bench.call, held, b"THE", 0)
        await bench.top.ftruncate(bench.call, held, 9)
        await bench.top.setxattr(bench.call, Loc(gfid), {"user.colour": b"red"})
        assert await bench.read(name) == b"THE whole"
        copied = state[0] in "45"
        assert (contents(bench, 1, name) == b"THE whole") == (copied or state[0] in "67")
        if copied:
            assert contents(bench, 0, name) == b"THE whole"
            assert [store.image()[f"/{name}"].xattrs["user.colour"] for store in bench.disks[:2]] == [b"red"] * 2


@pytest.mark.parametrize(("short", "wanted"), [(0, b"THe whole text"), (1, b"THE WHole text")])
async def test_the_copy_gets_the_same_bytes_if_one_child_writes_only_a_part(short: int, wanted: bytes) -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        await move(bench, name, gfid, "4 being copied")
        gate = bench.gates[short]
        gate.writev = lambda call, fd, data, *rest: gate.child.writev(call, fd, data[:2], *rest)

        await bench.top.writev(bench.call, Fd(gfid), b"THE WH", 0)
        assert [contents(bench, child, name) for child in (0, 1)] == [wanted, wanted]


@pytest.mark.parametrize("told_by", ["open", "write"])
async def test_appended_bytes_have_the_same_place_in_a_copy_that_is_not_complete(told_by: str) -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        held = await bench.open(name, os.O_RDWR | (os.O_APPEND if told_by == "open" else 0))
        flags = os.O_APPEND if told_by == "write" else 0
        await put(bench, 1, name, gfid, (0o1000, "c0", TEXT[:5]))
        await put(bench, 0, name, gfid, (0o3644, "c1", TEXT))

        await bench.top.writev(bench.call, held, b"!", 0, flags)
        assert contents(bench, 0, name) == TEXT + b"!"
        assert contents(bench, 1, name) == TEXT[:5].ljust(len(TEXT), b"\0") + b"!"
        await move(bench, name, gfid, "7 gone")
        await bench.top.writev(bench.call, held, b"?", 0, flags)
        assert await bench.read(name) == TEXT + b"?"


async def test_a_new_mode_does_not_end_the_copying() -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        await move(bench, name, gfid, "4 being copied")

        await bench.chmod(name, 0o600)
        assert (await bench.find(name)).mode & 0o7777 == 0o600
        assert [store.image()[f"/{name}"].mode & 0o7777 for store in bench.disks[:2]] == [0o3600, 0o1000]


@pytest.mark.parametrize("state", STATES)
async def test_a_name_is_removed_everywhere(state: str) -> None:
    async with distributed() as bench:
        name, gfid = await a_file(bench)
        await move(bench, name, gfid, state)
        await bench.unlink(name)
        assert bench.on(name) == {}
        assert await error_of(bench.find(name)) == errno.ENOENT


async def test_a_file_that_has_the_mode_of_a_link_file_is_none() -> None:
    async with distributed() as bench:
        for mode in (0o1000, 0o3644, 0o7777):
            name = f"{mode:o}"
            await bench.write(name, TEXT)
            fd = await bench.open(name)
            await bench.chmod(name, mode)
            assert (await bench.find(name)).mode & 0o7777 == mode
            assert bytes((await bench.top.readv(bench.call, fd, 99, 0)).data) == TEXT
            assert (await bench.top.fstat(bench.call, fd)).iatt.mode & 0o7777 == mode
        assert len(await bench.entries()) == 3
