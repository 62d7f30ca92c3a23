"""A reply of the wrong type is an error that names the class. A mount and a server go on, and send nothing of it."""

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
from volgraph.command import main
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
    """Answers a fop with what stands in `answers`."""

    answers: dict = attrs.field(factory=dict)

    async def relay(self, fop, *args):
        reply = await super().relay(fop, *args)
        return self.answers.get(fop.__name__, reply)


class WrongAtOnce(Wrong):
    def relay(self, fop, *args):
        if fop.__name__ in self.answers:
            return ReadyReply(self.answers[fop.__name__])
        return Translator.relay(self, fop, *args)


class WrongInAHelper(Wrong):
    def relay(self, fop, *args):
        return super().relay(fop, *args)


class Above(Translator):
    async def relay(self, fop, *args):
        return await super().relay(fop, *args)


@pytest.mark.parametrize("kind", [Wrong, WrongAtOnce, WrongInAHelper])
@pytest.mark.parametrize(
    ("fop", "reply", "use", "said"),
    [
        ("readv", Data("text"), "read_bytes", "returned Data with a str as data: it must be bytes"),
        ("readv", b"bytes", "read_bytes", "returned a bytes, and must return Data: write"),
        ("readv", Written(1), "read_bytes", "returned a Written, and must return Data"),
        ("lookup", LookedUp(None), "stat", "returned LookedUp with None as iatt"),
    ],
)
def test_the_error_names_the_class_that_is_wrong_and_none_above_it(kind, fop, reply, use, said):
    node = kind("mine", [Memory("disk")])
    with volgraph.open_sync(Above("above", [node])) as volume:
        volume.write_bytes("/f", b"hello")
        node.answers[fop] = reply
        with pytest.raises(TypeError, match=f"^mine: {fop} of {kind.__name__} {said}"):
            getattr(volume, use)("/f")


def test_a_reply_of_another_class_serves_those_who_find_what_they_need():
    node = Wrong("mine", [Memory("disk")], {"flush": Written(0), "unlink": Written(0)})
    with volgraph.open_sync(wired(node)) as volume:
        volume.write_bytes("/f", b"hello")
        assert volume.read_bytes("/f") == b"hello"


class Bare(Translator):
    async def readv(self, *args):
        return (await self.child.readv(*args)).data


def test_a_command_says_it_in_one_line(tmp_path, capfd):
    (tmp_path / "a").mkdir()
    (tmp_path / "a/f").write_text("hello")
    brick = "volume a\n type storage/posix\n option directory a\nend-volume\n"
    (tmp_path / "m.vol").write_text(f"{brick}volume mine\n type features/bare\n subvolumes a\nend-volume\n")
    assert main(["cat", "--plugin", f"{__name__}:Bare", f"{tmp_path}/m.vol:/f"]) == 1
    assert "volgraph: mine: readv of Bare returned a bytearray" in capfd.readouterr().err


def unwatched(node, fop, reply):
    """Let a node answer by a function that is no method of its class."""
    vars(node)[fop] = lambda *args: ReadyReply(reply)


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_a_mount_answers_with_eio_and_goes_on(caplog):
    node = Wrong("mine", [Memory("disk")], {"readv": Data("text", end=True)})
    async with fake_kernel(node) as mount:
        _, file = await mount.made("f")
        with pytest.raises(Refused, match="EIO"):
            await mount.read(file, 100)
        assert "readv of Wrong returned Data with a str" in caplog.messages[0]
        unwatched(node, "readv", Data("text", end=True))
        with pytest.raises(Refused, match="EIO"):
            await mount.read(file, 100)
        await mount.made("g")


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_a_server_answers_with_eio_and_goes_on(caplog):
    node = WrongAtOnce("mine", [Memory("disk")])
    top, call = wired(node), Call()
    async with volgraph.open(top) as volume:
        await volume.write_bytes("/f", b"hello")
        fd = Fd((await top.lookup(call, Loc(parent=ROOT_LOC.gfid, name=b"f"))).iatt.gfid)

        async def fails(answer):
            with anyio.fail_after(HANG_SECONDS), pytest.raises(OSError) as caught:
                await answer
            assert caught.value.errno == errno.EIO

        node.answers |= {"readv": Data("text"), "readdir": Entries([Entry("f", 1)]), "getxattr": Xattrs({"a": "b"})}
        await fails(top.readv(call, fd, 100, 0))
        await fails(top.readdir(call, Fd(ROOT_LOC.gfid), 100, 0))
        await fails(top.getxattr(call, ROOT_LOC, None))
        assert ["of WrongAtOnce returned" in message for message in caplog.messages] == [True] * 3

        node.answers["finodelk"] = 5
        lock = (call, "domain", fd, LockCommand.SET, Flock())
        assert [step.errno for step in await top.client.chain([("finodelk", lock)])] == [errno.EIO]

        unwatched(node, "readv", Data("text"))
        await fails(top.readv(call, fd, 100, 0))
        for data in (array("I", [1, 2]), memoryview(b"hello")[::-1]):
            unwatched(node, "readv", Data(data))
            assert (await top.readv(call, fd, 100, 0)).data == bytes(data)

        with pytest.raises(TypeError, match="the data of writev is a str"):
            await top.writev(call, fd, "text", 0)
        assert (await top.fstat(call, fd)).iatt.size == 5
