"""A file is made without a look at its path, and the servers check the path. Callers and disks must not be able to tell
that from a look."""

import errno
import os
import shutil
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial

import anyio
import pytest

import volgraph
from tests.support.protocol.path_hints import A, record_messages, served, with_files
from tests.support.protocol.simulated import CALL, both_backends, fails, in_a_world
from volgraph import testing
from volgraph.graph import ROOT_GFID, Graph, Loc, Translator
from volgraph.graph.features import features_of
from volgraph.graph.xdata import CHECKED_CREATE_KEY
from volgraph.translators import Afr, Client, Memory, Posix, Server
from volgraph.vfs.resolver import PathResolver


async def by_open(mode, vol, path):
    async with vol.open(path, mode) as file:
        await file.write(b"new")


MAKERS = {
    "write_bytes": lambda vol, path: vol.write_bytes(path, b"new"),
    "open x": partial(by_open, "xb"),
    "open w": partial(by_open, "wb"),
    "open a": partial(by_open, "ab"),
}
makers = pytest.mark.parametrize("make", MAKERS.values(), ids=MAKERS)


async def outcome(work):
    try:
        await work
    except OSError as error:
        return errno.errorcode[error.errno]
    return "done"


# --- what it costs ---------------------------------------------------------------------------------------------------


@both_backends
def test_a_small_file_in_a_directory_that_is_being_filled_costs_one_message_to_each_copy(backend, monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 2)
            sent = record_messages(monkeypatch)
            await vol.write_bytes("/d/e/new", b"new")
            assert sent == ["mknod", "mknod"]
            sent.clear()
            await by_open("xb", vol, "/d/e/other")
            assert sent == ["create", "create", "writev", "writev", "release", "release"]

    testing.run(main, 1, backend)


def test_a_program_that_overwrites_files_guesses_wrong_once(monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 4)
            sent = record_messages(monkeypatch)
            for number in range(4):
                await vol.write_bytes(f"/d/e/{number}", b"new")
            assert (sent.count("mknod"), sent.count("create")) == (2, 0)
            assert [await vol.read_bytes(f"/d/e/{number}") for number in range(4)] == [b"new"] * 4

    testing.run(main, 1)


# --- the same as after a look ----------------------------------------------------------------------------------------


@asynccontextmanager
async def on_disks(folder):
    """A mirror of two served directories, and their bricks."""
    async with AsyncExitStack() as opened:
        bricks, children = [], []
        for name in "ab":
            (folder / name).mkdir(parents=True)
            bricks.append(Posix(name, directory=str(folder / name)))
            server = Server("server", bricks[-1:], bind_address="127.0.0.1", listen_port=0, auth={name: "*"})
            await opened.enter_async_context(Graph(server))
            children.append(Client(name, remote_host="127.0.0.1", remote_port=server.port, remote_subvolume=name))
        async with volgraph.open(Afr("mirror", children, self_heal_daemon=False)) as vol:
            yield vol, bricks


def replace_folder(disk):
    (disk / "d").rename(disk.parent / f"moved out of {disk.name}")
    shutil.copytree(disk.parent / f"moved out of {disk.name}", disk / "d")


BY_HAND = {
    "a file was put there": lambda disk: (disk / "d/x").write_bytes(b"by hand"),
    "a folder was put there": lambda disk: (disk / "d/x").mkdir(),
    "a symlink was put there": lambda disk: (disk / "d/x").symlink_to("kept"),
    "a file was renamed to it": lambda disk: (disk / "d/kept").rename(disk / "d/x"),
    "the folder was renamed": lambda disk: (disk / "d").rename(disk / "other"),
    "the folder was removed": lambda disk: shutil.rmtree(disk / "d"),
    "the folder was replaced": replace_folder,
}


def files_below(top):
    """Without the folders of the bricks, and without the times in the names of kept versions."""
    paths = [path for path in top.rglob("*") if ".glusterfs" not in path.parts]
    return {
        str(path.relative_to(top)).partition(".conflict-")[0]: path.is_file() and path.read_bytes() for path in paths
    }


@pytest.mark.anyio
@pytest.mark.both_loops
@pytest.mark.parametrize("anyio_backend", ["asyncio"])
@pytest.mark.parametrize(("make", "disks"), [("write_bytes", "a"), ("open x", "b"), ("open a", "a"), ("open w", "ab")])
@pytest.mark.parametrize("change", [*BY_HAND, "the file was removed"])
async def test_a_change_on_the_disks_has_the_same_end_as_after_a_look(tmp_path, monkeypatch, change, make, disks):
    async def story(folder):
        async with on_disks(folder) as (vol, bricks):
            await vol.mkdir("/d")
            if change not in BY_HAND:
                await vol.write_bytes("/d/x", b"old")
            await vol.write_bytes("/d/kept", b"kept")
            await vol.fsync("/d")
            for name in disks:
                BY_HAND.get(change, lambda disk: os.unlink(disk / "d/x"))(folder / name)
            guessed = vol._paths.checked_create_args("/d/x") is not None
            told, before = await outcome(MAKERS[make](vol, "/d/x")), files_below(folder)
            report = await vol.heal()
            await vol.fsync("/")
            assert not any(brick.locks.held for brick in bricks)
            return guessed, (told, before, report.clean, files_below(folder))

    guessed, end = await story(tmp_path / "guessing")
    monkeypatch.setattr(PathResolver, "checked_create_args", lambda *_: None)
    assert (guessed, end) == (True, (await story(tmp_path / "looking"))[1])


@makers
@pytest.mark.parametrize("away", ["", "a", "b"])
@pytest.mark.parametrize("change", ["made", "moved folder"])
def test_what_another_client_has_done_counts_though_a_copy_has_missed_it(change, away, make):
    async def main():
        network = testing.SimNetwork(1)
        async with served(network, "guessing", "other") as [vol, other]:
            await with_files(vol, 1)
            if away:
                network.partition("other", away)
                await anyio.sleep(30)
            await (other.write_bytes("/d/e/x", b"old") if change == "made" else other.rename("/d", "/moved"))
            assert vol._paths.checked_create_args("/d/e/x")
            told = await outcome(make(vol, "/d/e/x"))
            assert (await vol.heal()).clean
            if change == "made":
                return told, await vol.listdir("/d/e"), await vol.read_bytes("/d/e/x")
            return told, await vol.listdir("/moved/e"), await vol.listdir("/")

    told, names, more = testing.run(main, seed=1).value
    if change == "made":
        expected = {MAKERS["open x"]: ("EEXIST", b"old"), MAKERS["open a"]: ("done", b"oldnew")}
        assert ((told, more), sorted(names)) == (expected.get(make, ("done", b"new")), ["0", "x"])
    else:
        assert (told, names, more) == ("ENOENT", ["0"], ["moved"])


@makers
@pytest.mark.parametrize("name", ["0", "free"])
@pytest.mark.parametrize("lost", "ab")
def test_a_server_may_be_lost_at_any_moment_of_a_guess(lost, name, make):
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
                told = await outcome(make(vol, f"/d/e/{name}"))
                took = anyio.current_time() - began
            await anyio.sleep(10)
            assert (await vol.heal()).clean
            is_refused = make is MAKERS["open x"] and name == "0"
            assert told == ("EEXIST" if is_refused else "done")
            assert sorted(await vol.listdir("/d/e")) == sorted({"0", name})
            assert await vol.read_bytes(f"/d/e/{name}") == (b"" if is_refused else b"new")
            return took

    whole = testing.run(partial(main, 5), seed=1).value
    for step in range(6):
        testing.run(partial(main, whole * step / 8), seed=1)


def test_the_name_of_glusterfss_healer_is_refused_as_by_a_lookup():
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await vol.write_bytes("/first", b"")
            with fails(errno.EPERM):
                await vol.write_bytes("/.glusterfs-anonymous-inode-1", b"")

    testing.run(main, seed=1)


# --- who checks ------------------------------------------------------------------------------------------------------


def test_only_nodes_that_need_not_see_the_look_offer_to_do_without():
    class Looking(Translator):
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
    assert not offers(Looking, lambda client: client)
    assert not offers(Plain, lambda client: Looking("top", [client]))
    assert not offers(Plain, lambda client: Afr("mirror", [client, Memory("here")]))


@pytest.mark.parametrize("path", [1, "f", b"", b"other", b"/f", b"../f", b"a//f", b"a\0f", b"a/" * 64 + b"f"])
def test_a_server_makes_nothing_for_a_path_that_is_none(path):
    async def test(world):
        async with world.connected() as (_, client):
            loc = Loc(parent=ROOT_GFID, name=b"f")
            with fails(errno.EINVAL):
                await client.mknod(CALL.with_xdata({"gfid-req": A, CHECKED_CREATE_KEY: path}), loc, 0o100644, 0, 0)
            with fails(errno.ENOENT):
                await client.lookup(CALL, loc)

    in_a_world(test, "asyncio")
