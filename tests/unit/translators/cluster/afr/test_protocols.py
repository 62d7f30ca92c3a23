"""The boundary between the mirror and its two protocols."""

import errno

import pytest

import volgraph
from volgraph.graph import ROOT_GFID, Call, Loc
from volgraph.translators import Afr, Memory
from volgraph.translators.cluster.afr.blame.fops import BlameFops
from volgraph.translators.cluster.afr.blame.txn.eager_lock import OpenTransactions
from volgraph.translators.cluster.afr.mirror.protocol import ProtocolFops
from volgraph.translators.cluster.afr.strict.fops import StrictFops

pytestmark = [pytest.mark.anyio, pytest.mark.virtual_time]

both_protocols = pytest.mark.parametrize("is_strict", [False, True], ids=["blame", "strict"])


def bricks():
    return [Memory(name) for name in "abc"]


@pytest.mark.parametrize("fops", [BlameFops, StrictFops])
async def test_protocol_implements_every_fop_of_the_interface(fops):
    interface = {name for name in vars(ProtocolFops) if not name.startswith("_")}

    assert "writev" in interface
    assert interface - vars(fops).keys() == set()


async def test_strict_mirror_builds_no_writer_of_the_blame_rules(monkeypatch):
    for writer in BlameFops, OpenTransactions:
        monkeypatch.setattr(writer, "__init__", None)

    async with volgraph.open(Afr("mirror", bricks(), strict_writes=True)) as vol:
        await vol.write_bytes("/f", b"text")
        assert await vol.read_bytes("/f") == b"text"


@both_protocols
async def test_subclass_overrides_a_fop_and_calls_the_protocol(is_strict):
    class Guarded(Afr):
        async def unlink(self, call, loc, xflags=0):
            if loc.name == b"kept":
                raise OSError(errno.EPERM, "protected")
            return await super().unlink(call, loc, xflags)

    async with volgraph.open(Guarded("mirror", bricks(), strict_writes=is_strict)) as vol:
        for path in "/kept", "/removed":
            await vol.write_bytes(path, b"")
        await vol.unlink("/removed")
        with pytest.raises(PermissionError):
            await vol.unlink("/kept")

        assert await vol.listdir("/") == ["kept"]


@both_protocols
async def test_fops_take_keyword_arguments(is_strict):
    mirror = Afr("mirror", bricks(), strict_writes=is_strict)
    async with volgraph.open(mirror):
        await mirror.setxattr(call=Call(), loc=Loc(ROOT_GFID), values={"user.key": b"value"})
        reply = await mirror.getxattr(call=Call(), loc=Loc(ROOT_GFID), name="user.key")

    assert reply.values == {"user.key": b"value"}
