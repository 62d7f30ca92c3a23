"""ENOTSUP is EOPNOTSUPP on Linux. A plugin that raises it has the same effect where the two differ."""

import errno

import pytest

from volgraph import Graph, Volume
from volgraph.graph import ROOT_GFID, Call, Loc, Translator
from volgraph.translators import Memory
from volgraph.translators.base import ChangeHook

pytestmark = pytest.mark.anyio


async def refuse(*args):
    raise OSError(errno.ENOTSUP, "files are permanent")


class AsyncFop(Translator):
    unlink = refuse


class ReturnedCoroutine(Translator):
    def unlink(self, *args):
        return refuse()


class Hook(ChangeHook):
    async def around(self, change, apply):
        return await (refuse() if change.fop == "unlink" else apply())


@pytest.mark.parametrize("plugin", [AsyncFop, ReturnedCoroutine, Hook])
async def test_enotsup_of_a_plugin_reaches_its_parent_as_eopnotsupp(plugin):
    async with Graph(plugin("plugin", [Memory("brick")])) as graph:
        await Volume(graph).write_bytes("/f", b"")
        with pytest.raises(OSError) as caught:
            await graph.top.unlink(Call(), Loc(parent=ROOT_GFID, name=b"f"))

    assert (caught.value.errno, caught.value.strerror) == (errno.EOPNOTSUPP, "files are permanent")
