"""Checked create: the client skips the path lookup, and the servers verify the path.

The result must be the same as with a lookup, for the caller and on disk.
"""

import errno
import os
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import anyio
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.protocol.path_hints import A, record_messages, served, with_files
from tests.support.protocol.simulated import CALL, both_backends, fails, run_with_server
from tests.support.rules import blame_mirror
from volgraph import testing
from volgraph.graph import ROOT_GFID, Graph, Loc, Translator
from volgraph.graph.features import features_of
from volgraph.graph.xdata import CHECKED_CREATE_KEY
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Client, Memory, Posix, Server
from volgraph.vfs.resolver import PathResolver


async def by_open(mode, vol, path):
    async with vol.open(path, mode) as file:
        await file.write(b"new")


CREATORS = {
    "write_bytes": lambda vol, path: vol.write_bytes(path, b"new"),
    "open x": partial(by_open, "xb"),
    "open w": partial(by_open, "wb"),
    "open a": partial(by_open, "ab"),
}
each_creator = pytest.mark.parametrize("make", CREATORS.values(), ids=CREATORS)


async def outcome(work):
    try:
        await work
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"


# --- cost -------------------------------------------------------------------------------------------------------------


@both_backends
def test_checked_create_sends_no_lookup(backend, monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 2)
            sent = record_messages(monkeypatch)
            await vol.write_bytes("/d/e/new", b"new")
            assert sent == ["entrylk", "entrylk", "xattrop", "xattrop", "mknod", "mknod"]
            sent.clear()
            await by_open("xb", vol, "/d/e/other")
            assert (
                sent[::2]
                == sent[1::2]
                == ["create", "finodelk", "fxattrop", "writev", "fxattrop", "finodelk", "release"]
            )

    testing.run(main, 1, backend)


def test_overwriting_files_wastes_only_one_checked_create(monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 4)
            sent = record_messages(monkeypatch)
            for number in range(4):
                await write_in_place(vol, f"/d/e/{number}", b"new")
            assert (sent.count("mknod"), sent.count("create")) == (2, 0)
            assert [await vol.read_bytes(f"/d/e/{number}") for number in range(4)] == [b"new"] * 4

    testing.run(main, 1)


# --- equivalence with a lookup ----------------------------------------------------------------------------------------


@asynccontextmanager
async def on_disks(directory):
    """A mirror of two served directories, and their bricks."""
    async with AsyncExitStack() as opened:
        bricks, children = [], []
        for name in "ab":
            (directory / name).mkdir(parents=True)
            bricks.append(Posix(name, directory=str(directory / name)))
            server = Server("server", bricks[-1:], bind_address="127.0.0.1", listen_port=0, auth={name: "*"})
            await opened.enter_async_context(Graph(server))
            children.append(Client(name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=name))
        async with volgraph.open(blame_mirror("mirror", children, self_heal_daemon=False)) as vol:
            yield vol, bricks


def replace_directory(disk):
    (disk / "d").rename(disk.parent / f"moved out of {disk.name}")
    shutil.copytree(disk.parent / f"moved out of {disk.name}", disk / "d")


OUT_OF_BAND = {
    "a file was put there": lambda disk: (disk / "d/x").write_bytes(b"by hand"),
    "a directory was put there": lambda disk: (disk / "d/x").mkdir(),
    "a symlink was put there": lambda disk: (disk / "d/x").symlink_to("kept"),
    "a file was renamed to it": lambda disk: (disk / "d/kept").rename(disk / "d/x"),
    "the directory was renamed": lambda disk: (disk / "d").rename(disk / "other"),
    "the directory was removed": lambda disk: shutil.rmtree(disk / "d"),
    "the directory was replaced": replace_directory,
}


def files_below(top):
    """Return the files below `top`, without `.glusterfs` and without the suffixes of conflict copies."""
    paths = [path for path in top.rglob("*") if ".glusterfs" not in path.parts]
    return {
        str(path.relative_to(top)).partition(".conflict-")[0]: path.is_file() and path.read_bytes() for path in paths
    }


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(
    ("make", "disks"), [("write_bytes", "a"), nightly("open x", "b"), nightly("open a", "a"), ("open w", "ab")]
)
@pytest.mark.parametrize("change", [*OUT_OF_BAND, "the file was removed"])
async def test_checked_create_matches_lookup_after_out_of_band_change(tmp_path, monkeypatch, change, make, disks):
    async def scenario(directory):
        async with on_disks(directory) as (vol, bricks):
            await vol.mkdir("/d")
            if change not in OUT_OF_BAND:
                await vol.write_bytes("/d/x", b"old")
            await vol.write_bytes("/d/kept", b"kept")
            await vol.fsync("/d")
            for name in disks:
                OUT_OF_BAND.get(change, lambda disk: os.unlink(disk / "d/x"))(directory / name)
            was_checked = vol._paths.checked_create_args("/d/x") is not None
            result, before = await outcome(CREATORS[make](vol, "/d/x")), files_below(directory)
            report = await vol.heal()
            await vol.fsync("/")
            assert not any(brick.locks.held for brick in bricks)
            return was_checked, (result, before, report.clean, files_below(directory))

    was_checked, end = await scenario(tmp_path / "guessing")
    monkeypatch.setattr(PathResolver, "checked_create_args", lambda *_: None)
    assert (was_checked, end) == (True, (await scenario(tmp_path / "looking"))[1])


@each_creator
@pytest.mark.parametrize("offline", ["", "a", "b"])
@pytest.mark.parametrize("change", ["made", "moved directory"])
def test_checked_create_sees_change_that_one_replica_missed(change, offline, make):
    async def main():
        network = testing.SimNetwork(1)
        async with served(network, "guessing", "other") as [vol, other]:
            await with_files(vol, 1)
            if offline:
                network.partition("other", offline)
                await anyio.sleep(30)
            await (other.write_bytes("/d/e/x", b"old") if change == "made" else other.rename("/d", "/moved"))
            assert vol._paths.checked_create_args("/d/e/x")
            result = await outcome(make(vol, "/d/e/x"))
            assert (await vol.heal()).clean
            if change == "made":
                return result, await vol.listdir("/d/e"), await vol.read_bytes("/d/e/x")
            return result, await vol.listdir("/moved/e"), await vol.listdir("/")

    result, names, more = testing.run(main, seed=1).value
    if change == "made":
        expected = {CREATORS["open x"]: ("EEXIST", b"old"), CREATORS["open a"]: ("done", b"oldnew")}
        assert ((result, more), sorted(names)) == (expected.get(make, ("done", b"new")), ["0", "x"])
    else:
        assert (result, names, more) == ("ENOENT", ["0"], ["moved"])


@pytest.mark.parametrize(
    ("lost", "name", "creator"),
    [
        ("a", "free", "open x"),
        ("b", "0", "write_bytes"),
        nightly("a", "0", "open x"),
        nightly("b", "free", "write_bytes"),
        nightly("a", "0", "open w"),
        nightly("b", "free", "open w"),
        nightly("b", "0", "open a"),
        nightly("a", "free", "open a"),
    ],
)
def test_checked_create_survives_server_loss_at_any_time(lost, name, creator):
    make = CREATORS[creator]

    async def main(seconds):
        network = testing.SimNetwork(1)
        async with served(network, "client") as [vol]:
            await with_files(vol, 1)

            async def cut():
                await anyio.sleep(seconds)
                network.cut("client", lost)

            began = anyio.current_time()
            async with anyio.create_task_group() as group:
                group.start_soon(cut)
                result = await outcome(make(vol, f"/d/e/{name}"))
                took = anyio.current_time() - began
            await anyio.sleep(10)
            assert (await vol.heal()).clean
            is_refused = make is CREATORS["open x"] and name == "0"
            assert result == ("EEXIST" if is_refused else "done")
            assert sorted(await vol.listdir("/d/e")) == sorted({"0", name})
            assert await vol.read_bytes(f"/d/e/{name}") == (b"" if is_refused else b"new")
            return took

    whole = testing.run(partial(main, 5), seed=1).value
    for step in range(6):
        testing.run(partial(main, whole * step / 8), seed=1)


def test_checked_create_refuses_reserved_glusterfs_name():
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await vol.write_bytes("/first", b"")
            with fails(errno.EPERM):
                await vol.write_bytes("/.glusterfs-anonymous-inode-1", b"")

    testing.run(main, seed=1)


# --- feature negotiation and validation -------------------------------------------------------------------------------


def test_lookup_override_or_local_brick_disables_checked_create():
    class OverridesLookup(Translator):
        async def lookup(self, call, loc):
            return await self.child.lookup(call, loc)

    class Plain(Translator):
        pass

    async def main(at_server, at_client):
        network = testing.SimNetwork(1)
        server = Server("server", [at_server("volume", [Memory("brick")])], listen_port=1, auth={"volume": "*"})
        top = at_client(Client("client", remote_host="server", remote_port=1, remote_subvolume="volume"))
        async with (
            Graph(server, testing.simulated(1, "server", network)),
            volgraph.open(top, seams=testing.simulated(1, "client", network), wait=100),
        ):
            return features_of(top).checked_create

    def offers(at_server, at_client):
        return testing.run(partial(main, at_server, at_client), seed=1).value

    assert offers(Plain, lambda client: Plain("top", [client]))
    assert not offers(OverridesLookup, lambda client: client)
    assert not offers(Plain, lambda client: OverridesLookup("top", [client]))
    assert not offers(Plain, lambda client: blame_mirror("mirror", [client, Memory("here")]))


@pytest.mark.parametrize("path", [1, "f", b"", b"other", b"/f", b"../f", b"a//f", b"a\0f", b"a/" * 64 + b"f"])
def test_server_rejects_checked_create_with_invalid_path(path):
    async def test(world):
        async with world.connected() as (_, client):
            loc = Loc(parent=ROOT_GFID, name=b"f")
            with fails(errno.EINVAL):
                await client.mknod(CALL.with_xdata({"gfid-req": A, CHECKED_CREATE_KEY: path}), loc, 0o100644, 0, 0)
            with fails(errno.ENOENT):
                await client.lookup(CALL, loc)

    run_with_server(test, "asyncio")
