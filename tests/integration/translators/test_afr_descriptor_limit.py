"""A replica that is short of file descriptors misses no change."""

import errno
import gc
import os
from contextlib import ExitStack
from unittest import mock

import pytest

import volgraph
from tests.support.protocol.wired import mirror_over
from tests.support.storage.bricks import fails
from tests.support.storage.descriptors import low_limit, until_refused
from volgraph.graph import ROOT_GFID, Call, Fd, Loc, fail
from volgraph.testing.runtime.network import simulated
from volgraph.translators import Afr, Posix
from volgraph.translators.storage.posix.disk.handles import DIRECTORIES_MIN
from volgraph.translators.storage.posix.fops.context import ObjectResolver

pytestmark = [pytest.mark.anyio, pytest.mark.parametrize("strict", [False, True], ids=["blame", "strict"])]


@pytest.fixture
def bricks(tmp_path):
    for name in "abc":
        (tmp_path / name).mkdir()
    gc.disable()  # the garbage of earlier tests must not free descriptors
    yield [Posix(name, directory=tmp_path / name) for name in "abc"]
    gc.enable()


async def assert_in_sync(vol, root, expected):
    for name in "abc":
        assert {path.name: path.read_bytes() for path in (root / name).iterdir() if path.is_file()} == expected
    await vol.graph.top.rest()
    assert not list((await vol.pending()).items)


@pytest.mark.parametrize("padding", range(3))
async def test_local_replicas_shed_caches_and_refuse_the_same_create(tmp_path, bricks, strict, padding):
    mirror = Afr("mirror", bricks, strict_writes=strict, self_heal_daemon=False)
    async with volgraph.open(mirror, seams=simulated(0)) as vol:  # no thread takes or frees a descriptor
        for number in range(2 * DIRECTORIES_MIN):
            await vol.makedirs(f"d{number}/below")
        with low_limit(), ExitStack() as stack:
            for _ in range(padding):
                stack.callback(os.close, os.open("/", os.O_PATH))
            files = await until_refused(lambda number: vol.open(f"{number}", "w"))
            assert [len(each.brick.directories._open) for each in bricks] == [DIRECTORIES_MIN] * 3
            assert [len(each.brick.opens) for each in bricks] == [len(files)] * 3
        for file in files:
            await file.close()
        await assert_in_sync(vol, tmp_path, {f"{number}": b"" for number in range(len(files))})


def refusing_opens(short):
    def check_reserve(self, call, fd):
        if self.node.name in short and not call.internal:
            raise fail(errno.EMFILE)

    return mock.patch.object(ObjectResolver, "check_reserve", check_reserve)


async def test_create_fails_unless_a_quorum_opens_the_file(bricks, strict):
    async with mirror_over(bricks, True, strict_writes=strict) as vol:
        with refusing_opens("bc"), fails(errno.EMFILE):
            await vol.open("f", "w")
        assert vol.graph.top.replicas.all_online
        assert (await vol.heal()).clean


@pytest.mark.parametrize("short", "ac")
@pytest.mark.parametrize("stack", ["local", "served"])
async def test_create_reaches_replicas_that_refuse_opens(tmp_path, bricks, strict, stack, short):
    async with mirror_over(bricks, stack == "served", strict_writes=strict) as vol:
        top = vol.graph.top
        await vol.heal()
        with refusing_opens(short):
            async with vol.open("f", "w") as file:
                await file.write(b"data")
                async with file.lock():
                    await file.fsync()
            call, loc = Call(xdata={"gfid-req": top.seams.new_gfid()}), Loc(parent=ROOT_GFID, name=b"f")
            with fails(errno.EEXIST):
                await top.create(call, loc, os.O_RDWR | os.O_EXCL, 0o600, 0, Fd())
            made = await top.create(call, loc, os.O_RDWR, 0o600, 0, fd := Fd())
            assert made.iatt.size == 4
            top.release(fd)
        await assert_in_sync(vol, tmp_path, {"f": b"data"})
