"""The xattrs that `ls -l` queries come with a listing or one lookup, and only their absence is cached."""

import errno
from collections import Counter
from contextlib import asynccontextmanager

import anyio
import pytest

import volgraph
from tests.support.fuse.fake_kernel import FakeKernel, Refused, mount_graph
from tests.support.mirror_kinds import RECOMMENDED
from volgraph.fuse import abi
from volgraph.fuse.abi import Request
from volgraph.fuse.mount import Invalidator
from volgraph.fuse.xattr_cache import LABEL, LS_KEYS
from volgraph.graph import Call, ObjectsChanged, Translator, fail
from volgraph.translators.base import Files
from volgraph.translators.storage.permissions import (
    ACCESS,
    DEFAULT,
    GROUP_OBJ,
    MASK,
    OTHER,
    USER,
    USER_OBJ,
    AclEntry,
    packed,
)

pytestmark = pytest.mark.anyio

ACL = packed(
    [AclEntry(USER_OBJ, 7), AclEntry(USER, 5, 9), AclEntry(GROUP_OBJ, 5), AclEntry(MASK, 5), AclEntry(OTHER, 5)]
)
VALUES = {ACCESS: ACL, DEFAULT: ACL, LABEL: b"label\0"}


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


class Mount(FakeKernel):
    """`other` and `as_root` are clients whose changes are not reported. Only root may set a security label."""

    time = 100.0
    _meanwhile = None

    def count_fops(self, top):
        """Wrap the instance, because a subclass that overrides these fops would lose `plain_reads`."""
        self._fops = Counter()

        def counted(name, fop):
            async def send(*args):
                self._fops[name] += 1
                reply, meanwhile, self._meanwhile = await fop(*args), self._meanwhile, None
                if meanwhile:
                    await meanwhile()
                return reply

            return send

        for name in ("lookup", "getxattr", "readdirp"):
            setattr(top, name, counted(name, getattr(top, name)))

    def fops(self):
        fops, self._fops = self._fops, Counter()
        return fops

    async def look_up(self, name="d"):
        return abi.ENTRY.unpack(await self.request(Request.LOOKUP, name.encode() + b"\0"))[0]

    async def open_root(self):
        """Return the body of a request for its first page."""
        handle = abi.OPENED.unpack(await self.request(Request.OPENDIR, abi.OPEN.pack(0, 0)))[0]
        return abi.IO.pack(handle, 0, 4096, 0, 0, 0, 0)

    async def list_root(self):
        await self.request(Request.READDIRPLUS, await self.open_root())

    async def overtake(self, number, node):
        """Set an ACL between the fop of a request that has just been sent, and its reply."""
        has_read, is_set = anyio.Event(), anyio.Event()

        async def hold():
            has_read.set()
            await is_set.wait()

        self._meanwhile = hold
        await has_read.wait()
        await self.set_acl(node)
        is_set.set()
        return await self.receive(number)

    async def xattrs(self, node):
        """Query what `ls -l` does, and return the values that exist."""
        self.fops()
        values = {}
        for name in LS_KEYS:
            try:
                values[name] = await self.request(
                    Request.GETXATTR, abi.GETXATTR.pack(99, 0) + name.encode() + b"\0", node
                )
            except Refused as error:
                if error.args != ("ENODATA",):
                    raise
        return values

    async def set_acl(self, node):
        await self.request(Request.SETXATTR, abi.SETXATTR.pack(len(ACL), 0) + ACCESS.encode() + b"\0" + ACL, node)


@asynccontextmanager
async def mounted(top=None):
    """Mount a volume with the directory `d` and the file `f`."""
    async with volgraph.open(top or RECOMMENDED.in_memory()) as other, mount_graph(other.graph) as kernel:
        await other.mkdir("/d")
        await other.write_bytes("/f", b"")
        mount = Mount(kernel.device, kernel.socket)
        mount.other, mount.session = other, kernel.device.session
        mount.as_root = Files(other.graph.top, Call())
        mount.session.now = lambda: mount.time
        mount.count_fops(mount.session.top)
        yield mount


async def test_listing_brings_the_xattrs_of_files_and_subdirectories():
    async with mounted() as mount:
        await mount.list_root()
        for name in "df":
            assert (await mount.xattrs(await mount.look_up(name)), mount.fops()) == ({}, {})


async def test_one_lookup_brings_the_xattrs_of_a_directory_until_they_expire():
    async with mounted() as mount:
        node = await mount.look_up()
        assert (await mount.xattrs(node), mount.fops()) == ({}, {"lookup": 1})
        await mount.other.setxattr("/d", ACCESS, ACL)
        assert (await mount.xattrs(node), mount.fops()) == ({}, {})
        mount.time += mount.session.cache
        assert await mount.xattrs(node) == {ACCESS: ACL}


async def test_listed_xattrs_expire_counting_from_the_listing():
    async with mounted() as mount:
        await mount.list_root()
        await mount.other.setxattr("/d", ACCESS, ACL)
        mount.time += mount.session.cache
        assert await mount.xattrs(await mount.look_up()) == {ACCESS: ACL}


@pytest.mark.parametrize("is_listed", [True, False], ids=["listed", "not listed"])
@pytest.mark.parametrize("name", LS_KEYS)
async def test_only_an_existing_xattr_needs_a_getxattr(name, is_listed):
    async with mounted() as mount:
        await mount.as_root.setxattr("/d", name, VALUES[name])
        if is_listed:
            await mount.list_root()
        assert await mount.xattrs(await mount.look_up()) == {name: VALUES[name]}
        assert mount.fops() == Counter(getxattr=1, lookup=0 if is_listed else 1)


async def test_lookup_that_a_setxattr_overtakes_is_not_cached():
    async with mounted() as mount:
        node = await mount.look_up()
        query = abi.GETXATTR.pack(99, 0) + ACCESS.encode() + b"\0"
        with pytest.raises(Refused, match="ENODATA"):
            await mount.overtake(mount.send(Request.GETXATTR, query, node), node)
        assert await mount.xattrs(node) == {ACCESS: ACL}


@pytest.mark.parametrize("name", "df")
async def test_listing_that_a_setxattr_overtakes_is_not_cached(name):
    async with mounted() as mount:
        node = await mount.look_up(name)
        await mount.overtake(mount.send(Request.READDIRPLUS, await mount.open_root()), node)
        assert await mount.xattrs(node) == {ACCESS: ACL}


async def test_setxattr_with_a_lost_reply_discards_the_cached_absence():
    async with mounted() as mount:
        node, top = await mount.look_up(), mount.session.top
        assert await mount.xattrs(node) == {}
        setxattr = top.setxattr

        async def lose_reply(*args):
            await setxattr(*args)
            raise fail(errno.ENOTCONN)

        top.setxattr = lose_reply
        with pytest.raises(Refused):
            await mount.set_acl(node)
        assert await mount.xattrs(node) == {ACCESS: ACL}


async def test_notification_discards_xattrs_of_directory_that_is_only_listed(monkeypatch):
    monkeypatch.setattr(Invalidator, "_send", lambda self, message: True)
    async with mounted() as mount:
        await mount.list_root()
        await mount.other.setxattr("/d", DEFAULT, ACL)
        invalidator = Invalidator(mount.device)
        invalidator._heard(ObjectsChanged(mount.session.top))
        await invalidator.stop()
        assert await mount.xattrs(await mount.look_up()) == {DEFAULT: ACL}


class OmitsXattrs(Translator):
    def lookup(self, call, loc):
        return self.child.lookup(call.with_xdata(None), loc)

    def readdirp(self, call, fd, size, offset):
        return self.child.readdirp(call.with_xdata(None), fd, size, offset)


async def test_directory_keeps_its_xattrs_above_a_translator_that_omits_them():
    async with mounted(OmitsXattrs("omits", [RECOMMENDED.in_memory()])) as mount:
        for name, value in VALUES.items():
            await mount.as_root.setxattr("/d", name, value)
        await mount.list_root()
        assert (await mount.xattrs(await mount.look_up()), mount.fops()) == (VALUES, {"getxattr": 3})
