"""A mount neither repeats a change that may have been applied, nor lets the kernel or the application do so."""

import errno

import pytest

from tests.support.clock import backend_options
from tests.support.fuse.fake_kernel import Refused, fake_kernel
from volgraph import Translator
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.graph import ROOT_GFID, Loc, fail, outcome_unknown
from volgraph.translators import Memory

pytestmark = pytest.mark.anyio


@pytest.fixture(scope="module")
def anyio_backend():
    return "asyncio", backend_options("asyncio")


@pytest.mark.parametrize("code", [errno.ENOTCONN, errno.EIO])
@pytest.mark.parametrize("is_claimed", [False, True])
async def test_noreplace_rename_is_not_repeated_after_its_link_was_made(code, is_claimed):
    class LosesReply(Translator):
        async def link(self, call, old, new):
            await self.child.link(call, old, new)
            if is_claimed:  # by another client
                await self.child.rename(call, new, Loc(parent=ROOT_GFID, name=b"claimed"))
            raise outcome_unknown(fail(code))

    brick = Memory("brick")
    async with fake_kernel(LosesReply("top", [brick])) as mount:
        await mount.create("draft")
        with pytest.raises(Refused, match=errno.errorcode[code]):
            await mount.request(Request.RENAME2, abi.RENAME2.pack(abi.ROOT, abi.RENAME_NOREPLACE, 0) + b"draft\0job\0")
        assert brick.image().keys() == {"/", "/draft", "/claimed" if is_claimed else "/job"}


@pytest.mark.parametrize(("is_unknown", "expected"), [(False, "ESTALE"), (True, "EIO")])
async def test_kernel_gets_estale_only_for_a_refused_change(is_unknown, expected):
    class Stale(Translator):
        async def unlink(self, call, loc, xflags=0):
            raise outcome_unknown(fail(errno.ESTALE)) if is_unknown else fail(errno.ESTALE)

    async with fake_kernel(Stale("top", [Memory("brick")])) as mount:
        await mount.create("f")
        with pytest.raises(Refused, match=expected):
            await mount.request(Request.UNLINK, b"f\0")


async def test_write_is_short_only_if_its_rest_was_refused():
    errors = [fail(errno.ENOSPC), fail(errno.ENOTCONN)]

    class WritesOneByte(Translator):
        async def writev(self, call, fd, data, offset, flags=0):
            if offset:
                raise errors.pop(0)
            return await self.child.writev(call, fd, data[:1], offset, flags)

    async with fake_kernel(WritesOneByte("top", [Memory("brick")])) as mount:
        _, file = await mount.create("f")
        assert await mount.write(file, b"data") == 1
        with pytest.raises(Refused, match="ENOTCONN"):
            await mount.write(file, b"data")
