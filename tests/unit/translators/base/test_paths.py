"""`PathTracker`: the path of a fop's target, for every kind of caller, without losing fast paths."""

import attrs
import pytest

import volgraph
from tests.support.mirrors import memory_mirror
from volgraph import Graph, Seams, testing
from volgraph.graph import ROOT_GFID, Call, Fd, Inodes, Loc, features_of
from volgraph.graph.helpers import entries_of
from volgraph.testing.runtime.network import SimNetwork
from volgraph.translators import Afr, Client, Memory, Posix, Server
from volgraph.translators.base import Files, PathTracker, paths

pytestmark = pytest.mark.anyio


@attrs.define(eq=False)
class Recorder(PathTracker):
    """Its overrides do not call `super()`."""

    seen: list = attrs.field(init=False, factory=list)

    async def writev(self, call, fd, data, offset, flags=0):
        self.seen.append(await self.path_of(fd))
        return await self.child.writev(call, fd, data, offset, flags)

    async def truncate(self, call, loc, size):
        self.seen.append(await self.path_of(Loc(loc.gfid)))
        return await self.child.truncate(call, loc, size)

    async def rename(self, call, old, new):
        return await self.child.rename(call, old, new)


@pytest.fixture(params=["local", "in the server", "in the client"])
async def stack(request, anyio_backend):
    """A volume, its recorder, and the files below the recorder."""
    network, where = SimNetwork(seed=1, delay=(0.0, 0.0)), request.param
    client = Client("far", remote_host="server", remote_port=24007, remote_subvolume="export")
    recorder = {
        "local": lambda: Recorder("top", [memory_mirror()]),
        "in the server": lambda: Recorder("export", [Memory("brick")]),
        "in the client": lambda: Recorder("top", [client]),
    }[where]()
    export, top = (recorder, client) if where == "in the server" else (Memory("export"), recorder)
    server = Server("server", [export], listen_port=24007, auth={"export": "*"})
    async with (
        Graph(server, Seams(network=network.at("server"))),
        volgraph.open(top, seams=Seams(network=network.at("client"))) as vol,
    ):
        yield vol, recorder, Files(recorder.child)


async def test_path_of_preexisting_file_is_tracked(stack):
    vol, recorder, below = stack
    await below.makedirs("/a/b")
    for name in "fgh":  # the first is found by lookups, the others by a fast path
        await below.write_bytes(f"/a/b/{name}", b"old")
        await vol.truncate(f"/a/b/{name}", 1)

    assert recorder.seen == ["/a/b/f", "/a/b/g", "/a/b/h"]


async def test_path_of_open_file_follows_renames(stack):
    vol, recorder, _ = stack
    await vol.mkdir("/d")
    async with vol.open(b"/d/\xff", "wb") as file:
        await file.write(b"1")
        await vol.rename(b"/d/\xff", "/d/g")
        await file.write(b"2")
        await vol.rename("/d", "/e")
        await file.write(b"3")

    assert recorder.seen == ["/d/\udcff", "/d/g", "/e/g"]


async def test_path_of_unseen_file_is_unknown_until_listed(stack):
    _, recorder, below = stack
    await below.mkdir("/d")
    await below.write_bytes("/d/f", b"")
    directory, file = (await below.iatt("/d")).gfid, (await below.iatt("/d/f")).gfid

    assert await recorder.path_of(Fd(file)) is None
    assert await recorder.path_of(Loc(ROOT_GFID)) == "/"
    await entries_of(recorder, Call(), directory, attributes=True)
    assert await recorder.path_of(Fd(file)) == "/d/f"


async def test_cache_is_bounded_and_keeps_open_files():
    recorder = Recorder("top", [Memory("brick")])
    recorder._entries = Inodes(paths._Entry, limit=4)
    async with volgraph.open(recorder) as vol:
        await vol.mkdir("/d")
        async with vol.open("/d/open", "wb") as file:
            for number in range(20):
                await vol.mknod(f"/{number}")
            await file.write(b"x")

    assert recorder.seen == ["/d/open"]
    assert len(recorder._entries) == 4


async def test_path_tracker_keeps_stat_fast_path(tmp_path, monkeypatch):
    for name in "ab":
        (tmp_path / name).mkdir()
    top = Recorder("top", [Afr("mirror", [Posix(name, directory=str(tmp_path / name)) for name in "ab"])])
    async with volgraph.open(top) as vol:
        await vol.makedirs("/a/b")
        await vol.write_bytes("/a/b/f", b"text")
        await vol.stat("/a/b/f")
        monkeypatch.setattr(top, "lookup", None)

        assert features_of(top).resolve is not None
        assert (await vol.stat("/a/b/f")).st_size == 4


@pytest.mark.slow
def test_path_tracker_passes_conformance():
    testing.check_conformance(lambda child: Recorder("top", [child]))
