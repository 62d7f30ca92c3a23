"""A reply of the wrong type raises an error that names the class. Mounts and servers return EIO and continue."""

import errno
from array import array

import anyio
import attrs
import pytest

import volgraph
from tests.support.fuse.fake_kernel import Refused, fake_kernel
from tests.support.protocol.wired import wired
from tests.support.waiting import HANG_SECONDS
from volgraph import Translator
from volgraph.cli.main import main
from volgraph.graph import (
    ROOT_LOC,
    Call,
    Data,
    Entries,
    Entry,
    Fd,
    Flock,
    Loc,
    LockCommand,
    LookedUp,
    ReadyReply,
    Written,
    Xattrs,
)
from volgraph.translators import Memory


@pytest.fixture(scope="module")
def anyio_backend():
    """A mount needs asyncio."""
    return "asyncio"


@attrs.define(eq=False)
class Wrong(Translator):
    """Replaces the reply of each fop that is in `replies`."""

    replies: dict = attrs.field(factory=dict)

    async def relay(self, fop, *args):
        reply = await super().relay(fop, *args)
        return self.replies.get(fop.__name__, reply)


class WrongSync(Wrong):
    def relay(self, fop, *args):
        if fop.__name__ in self.replies:
            return ReadyReply(self.replies[fop.__name__])
        return Translator.relay(self, fop, *args)


class WrongInAHelper(Wrong):
    def relay(self, fop, *args):
        return super().relay(fop, *args)


class Above(Translator):
    async def relay(self, fop, *args):
        return await super().relay(fop, *args)


@pytest.mark.parametrize("kind", [Wrong, WrongSync, WrongInAHelper])
@pytest.mark.parametrize(
    ("fop", "reply", "use", "message"),
    [
        ("readv", Data("text"), "read_bytes", "returned Data with a str as data: it must be bytes"),
        ("readv", b"bytes", "read_bytes", "returned a bytes, and must return Data: write"),
        ("readv", Written(1), "read_bytes", "returned a Written, and must return Data"),
        ("lookup", LookedUp(None), "stat", "returned LookedUp with None as iatt"),
    ],
)
def test_wrong_reply_error_names_offending_class(kind, fop, reply, use, message):
    node = kind("mine", [Memory("disk")])
    with volgraph.open_sync(Above("above", [node])) as volume:
        volume.write_bytes("/f", b"hello")
        node.replies[fop] = reply
        with pytest.raises(TypeError, match=f"^mine: {fop} of {kind.__name__} {message}"):
            getattr(volume, use)("/f")


def test_wrong_reply_class_is_tolerated_if_fields_suffice():
    node = Wrong("mine", [Memory("disk")], {"flush": Written(0), "unlink": Written(0)})
    with volgraph.open_sync(wired(node)) as volume:
        volume.write_bytes("/f", b"hello")
        assert volume.read_bytes("/f") == b"hello"


class Bare(Translator):
    async def readv(self, *args):
        return (await self.child.readv(*args)).data


@pytest.mark.linux
def test_command_reports_wrong_reply_in_one_line(tmp_path, capfd):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/f").write_text("hello")
    brick = "volume a\n type storage/posix\n option directory a\nend-volume\n"
    (tmp_path / "m.vol").write_text(f"{brick}volume mine\n type features/bare\n subvolumes a\nend-volume\n")
    assert main(["cat", "--plugin", f"{__name__}:Bare", f"{tmp_path}/m.vol:/f"]) == 1
    assert "volgraph: mine: readv of Bare returned a bytearray" in capfd.readouterr().err


def override_unchecked(node, fop, reply):
    """Override a fop on the instance, where its reply is not checked."""
    vars(node)[fop] = lambda *args: ReadyReply(reply)


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.linux
async def test_mount_returns_eio_for_wrong_reply_and_continues(caplog):
    node = Wrong("mine", [Memory("disk")], {"readv": Data("text", end=True)})
    async with fake_kernel(node) as mount:
        _, file = await mount.create("f")
        with pytest.raises(Refused, match="EIO"):
            await mount.read(file, 100)
        assert "readv of Wrong returned Data with a str" in caplog.messages[0]
        override_unchecked(node, "readv", Data("text", end=True))
        with pytest.raises(Refused, match="EIO"):
            await mount.read(file, 100)
        await mount.create("g")


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_server_returns_eio_for_wrong_reply_and_continues(caplog):
    node = WrongSync("mine", [Memory("disk")])
    top, call = wired(node), Call()
    async with volgraph.open(top) as volume:
        await volume.write_bytes("/f", b"hello")
        fd = Fd((await top.lookup(call, Loc(parent=ROOT_LOC.gfid, name=b"f"))).iatt.gfid)

        async def fails(reply):
            with anyio.fail_after(HANG_SECONDS), pytest.raises(OSError) as caught:
                await reply
            assert caught.value.errno == errno.EIO

        node.replies |= {"readv": Data("text"), "readdir": Entries([Entry("f", 1)]), "getxattr": Xattrs({"a": "b"})}
        await fails(top.readv(call, fd, 100, 0))
        await fails(top.readdir(call, Fd(ROOT_LOC.gfid), 100, 0))
        await fails(top.getxattr(call, ROOT_LOC, None))
        assert ["of WrongSync returned" in message for message in caplog.messages] == [True] * 3

        node.replies["finodelk"] = 5
        lock = (call, "domain", fd, LockCommand.SET, Flock())
        assert [step.errno for step in await top.client.chain([("finodelk", lock)])] == [errno.EIO]

        override_unchecked(node, "readv", Data("text"))
        await fails(top.readv(call, fd, 100, 0))
        for data in (array("I", [1, 2]), memoryview(b"hello")[::-1]):
            override_unchecked(node, "readv", Data(data))
            assert (await top.readv(call, fd, 100, 0)).data == bytes(data)

        with pytest.raises(TypeError, match="the data of writev is a str"):
            await top.writev(call, fd, "text", 0)
        assert (await top.fstat(call, fd)).iatt.size == 5
