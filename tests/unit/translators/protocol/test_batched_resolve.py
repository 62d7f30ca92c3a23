"""A server resolves several ordinary paths in one message. In virtual time, and on real bricks."""

import errno
import os
import random
from contextlib import nullcontext
from functools import partial

import anyio
import pytest

import volgraph
from tests.support.protocol import path_hints
from tests.support.protocol.path_hints import OTHER, A, B, make, path_hint, record_messages, with_files
from tests.support.protocol.simulated import CALL, RawPeer, both_backends, fails, run_with_server
from volgraph import testing
from volgraph.graph import NULL_GFID, ROOT_GFID, Call, Graph, Loc, ProtocolError, Translator, XattropKind
from volgraph.graph.features import NAMES_MAX, NO_OBJECT, PATH_BYTES_MAX, PATHS_MAX, PathQuery, features_of, resolve
from volgraph.translators import Afr, Client, Memory, Posix, Server
from volgraph.translators.protocol.wire import codecs, rpc
from volgraph.translators.protocol.wire.extensions import RESOLVE, encode_paths, read_seen
from volgraph.translators.protocol.wire.rpc import Accept
from volgraph.translators.protocol.wire.xdr import Reader, opaque

PENDING_KEY = "trusted.afr.b"
WITH_COUNTERS = Call(xdata={PENDING_KEY: 12, "trusted.afr.dirty": 12})
served = partial(path_hints.served, strict=True)


# --- a strict pair of servers ----------------------------------------------------------------------------------------


@pytest.mark.slow
@both_backends
def test_batched_resolve_costs_one_message_per_replica(backend, monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 4)
            sent = record_messages(monkeypatch)
            assert (await vol.stat("/d/e/3")).st_size == 3
            assert not await vol.exists("/d/e/free")
            assert sent == [1, 1, 1, 1]

    testing.run(main, 1, backend)


@pytest.mark.slow
@both_backends
def test_rename_to_new_name_costs_two_messages_per_replica(backend, monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 4)
            await vol.rename("/d/e/1", "/d/e/one")
            sent = record_messages(monkeypatch)
            await vol.rename("/d/e/2", "/d/e/two")
            assert sent == [2, 2, "rename", "rename"]

    testing.run(main, 1, backend)


@pytest.mark.slow
@pytest.mark.parametrize("is_directory", [False, True])
def test_rename_handles_destination_created_after_resolve(is_directory):
    async def main():
        async with served(testing.SimNetwork(1), "one", "two") as [vol, other]:
            await with_files(vol, 4)
            old, new = await vol._paths.places_to_rename("/d/e/3", "/d/e/new")
            await (other.mkdir("/d/e/new") if is_directory else other.write_bytes("/d/e/new", b"other"))
            with pytest.raises(IsADirectoryError) if is_directory else nullcontext():
                await vol.graph.top.rename(CALL, old.loc, new.loc)
            assert await other.read_bytes("/d/e/3" if is_directory else "/d/e/new") == bytes(3)
            await anyio.sleep(3)
            assert (await vol.pending()).clean

    testing.run(main, 1)


@pytest.mark.slow
@both_backends
def test_concurrent_stats_are_batched_and_get_own_results(backend, monkeypatch):
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            await with_files(vol, 100)
            sent, sizes = record_messages(monkeypatch), {}

            async def stat_file(number):
                sizes[number] = (await vol.stat(f"/d/e/{number}")).st_size

            async with anyio.create_task_group() as group:
                for number in range(100):
                    group.start_soon(stat_file, number)
            assert sizes == {number: number for number in range(100)}
            assert (sum(sent), max(sent)) == (200, PATHS_MAX)
            assert len(sent) < 20

    testing.run(main, 1, backend)


@pytest.mark.slow
@both_backends
@pytest.mark.parametrize("seed", range(6))
def test_cancelled_caller_does_not_affect_rest_of_batch(seed, backend):
    async def main():
        rng, sizes = random.Random(seed), {}
        async with served(testing.SimNetwork(seed), "client") as [vol]:
            await with_files(vol, 12)

            async def stat_file(number):
                with anyio.move_on_after(rng.choice((0, 0.0001)) if number % 2 == seed % 2 else 100):
                    sizes[number] = (await vol.stat(f"/d/e/{number}")).st_size

            async with anyio.create_task_group() as group:
                for number in range(12):
                    group.start_soon(stat_file, number)
            assert all(sizes[number] == number for number in range(1 - seed % 2, 12, 2))
            assert (await vol.stat("/d/e/5")).st_size == 5

    testing.run(main, seed, backend)


@pytest.mark.slow
@pytest.mark.parametrize("behind", "ab")
@pytest.mark.parametrize("change", ["written", "removed", "made", "replaced", "moved directory"])
def test_replica_that_missed_other_clients_change_is_not_read(change, behind):
    """The reader reaches both replicas, and considers both current. A write does not change the size."""

    async def main():
        network = testing.SimNetwork(1)
        async with served(network, "reader", "writer") as [reader, writer]:
            await reader.mkdir("/d")
            if change != "made":
                await reader.write_bytes("/d/x", b"old")
                assert await reader.read_bytes("/d/x") == b"old"
            await anyio.sleep(10)
            network.partition("writer", behind)
            await anyio.sleep(30)
            if change == "written":
                async with writer.open("/d/x", "r+b") as file:
                    await file.write(b"new")
            elif change == "moved directory":
                await writer.rename("/d", "/moved")
                await writer.mkdir("/d")
            else:
                if change != "made":
                    await writer.unlink("/d/x")
                if change != "removed":
                    await writer.write_bytes("/d/x", b"new")
            if change in ("removed", "moved directory"):
                assert not await reader.exists("/d/x")
            else:
                assert await reader.read_bytes("/d/x") == b"new"

    testing.run(main, seed=1)


@pytest.mark.slow
def test_symlinks_and_overlong_paths_fall_back_to_lookups():
    async def main():
        async with served(testing.SimNetwork(1), "client") as [vol]:
            deep, long = "/d" * NAMES_MAX, ("/" + "n" * 255) * (PATH_BYTES_MAX // 255)
            for directory in (deep, long):
                await vol.makedirs(directory)
                await vol.write_bytes(f"{directory}/x", b"four")
                assert (await vol.stat(f"{directory}/x")).st_size == 4
            await vol.symlink(f"{deep}/x", "/link")
            assert (await vol.stat("/link")).st_size == 4
            assert (await vol.lstat("/link")).st_size == len(f"{deep}/x")
            with fails(errno.ENAMETOOLONG):
                await vol.stat("/" + "n" * 256)

    testing.run(main, seed=1)


def test_overriding_lookup_disables_batched_resolve():
    class Hiding(Translator):
        async def lookup(self, call, loc):
            if loc.name == b"secret":
                raise FileNotFoundError(errno.ENOENT, "hidden")
            return await self.child.lookup(call, loc)

    class Plain(Translator):
        pass

    async def main(layer, at_server):
        network, brick = testing.SimNetwork(1), Memory("brick")
        volume = layer("volume", [brick]) if at_server else brick
        server = Server("server", [volume], listen_port=1, auth={volume.name: "*"})
        client = Client("client", remote_host="server", remote_port=1, remote_subvolume=volume.name)
        top = client if at_server else layer("top", [client])
        async with (
            Graph(server, testing.simulated(1, "server", network)),
            volgraph.open(top, seams=testing.simulated(1, "client", network), wait=100) as vol,
        ):
            await make(brick, path_hint((A, b"secret")))
            return features_of(top).batched_resolve, await vol.exists("/secret")

    for at_server in (True, False):
        assert testing.run(partial(main, Hiding, at_server), seed=1).value == (False, False)
        assert testing.run(partial(main, Plain, at_server), seed=1).value == (True, True)


# --- one brick -------------------------------------------------------------------------------------------------------


@pytest.fixture(params=["memory", "xattr", "sidecar"])
async def brick(request, tmp_path):
    """A brick with the file `a/b/f`."""
    tmp_path.chmod(0o755)
    kind = {"metadata": "sidecar"} if request.param == "sidecar" else {}
    node = Memory("brick") if request.param == "memory" else Posix("brick", directory=str(tmp_path), **kind)
    async with Graph(node):
        await make(node, path_hint((A, b"a"), (B, b"b")))
        await node.mknod(CALL.with_xdata({"gfid-req": OTHER}), Loc(parent=B, name=b"f"), 0o100644, 0, 0)
        yield node


async def resolved(brick, call, *paths):
    seen = await resolve(brick, call, [PathQuery(*each) for each in paths])
    return [each if each is None else "free" if each is NO_OBJECT else each.gfid for each in seen]


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_brick_resolves_only_if_parent_gfid_matches_path(brick):
    good = (B, b"a/b/f"), (A, b"a/b"), (ROOT_GFID, b"a"), (B, b"a/b/free")
    assert await resolved(brick, WITH_COUNTERS, *good) == [OTHER, B, A, "free"]
    wrong = (A, b"a/b/f"), (B, b"f"), (ROOT_GFID, b"a/b/f"), (NULL_GFID, b"a/b/f"), (OTHER, b"a/b/f/g"), (B, b"c/b/f")
    assert await resolved(brick, WITH_COUNTERS, *wrong) == [None] * len(wrong)

    await brick.rename(CALL, Loc(parent=ROOT_GFID, name=b"a"), Loc(parent=ROOT_GFID, name=b"c"))
    await brick.symlink(CALL.with_xdata({"gfid-req": bytes([9] * 16)}), b"c", Loc(parent=ROOT_GFID, name=b"a"), 0)
    assert await resolved(brick, WITH_COUNTERS, (B, b"a/b/f"), (B, b"c/b/f"), (B, b"a/b/free")) == [None, OTHER, None]


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_object_with_pending_counter_is_not_resolved(brick):
    paths = (B, b"a/b/f"), (A, b"a/b")
    for change, expected in ((1, [None, None]), (-1, [OTHER, B])):
        for gfid in (OTHER, B):
            count = change.to_bytes(4, "big", signed=True) + bytes(8)
            await brick.xattrop(CALL, Loc(gfid), XattropKind.ADD_ARRAY, {PENDING_KEY: count})
        assert await resolved(brick, WITH_COUNTERS, *paths) == expected
        assert await resolved(brick, Call(), *paths) == [OTHER, B]


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_resolve_hides_unsearchable_and_internal_directories(tmp_path):
    tmp_path.chmod(0o755)
    async with Graph(Posix("brick", directory=str(tmp_path))) as graph:
        brick, user = graph.top, Call(uid=4711, gid=4711)
        await make(brick, path_hint((A, b"a"), (B, b"b"), (OTHER, b"c")))
        assert await resolved(brick, user, (B, b"a/b/c"), (ROOT_GFID, b".glusterfs")) == [OTHER, None]
        assert await resolved(brick, Call(), (ROOT_GFID, b".glusterfs"), (A, b".glusterfs/00")) == [None, None]
        tmp_path.joinpath("a").chmod(0o700 if os.geteuid() == 0 else 0o600)
        assert await resolved(brick, user, (B, b"a/b/c"), (B, b"a/b/free")) == [None, None]
        tmp_path.joinpath("a").chmod(0o755)


@pytest.mark.anyio
@pytest.mark.both_loops
async def test_copy_changed_out_of_band_is_not_resolved(tmp_path):
    for name in "abc":
        tmp_path.joinpath(name).mkdir()
    mirror = Afr("mirror", [Posix(name, directory=str(tmp_path / name)) for name in "abc"], self_heal_daemon=False)
    async with volgraph.open(mirror) as vol:
        for name in ("same", "longer", "replaced", "gone"):
            await vol.write_bytes(f"/{name}", b"old")
        (tmp_path / "b/longer").write_bytes(b"edited")
        (tmp_path / "b/new").write_bytes(b"new")
        (tmp_path / "b/new").rename(tmp_path / "b/replaced")
        (tmp_path / "b/gone").unlink()
        queries = [PathQuery(ROOT_GFID, name) for name in (b"same", b"longer", b"replaced", b"gone")]
        same, longer, *others = await resolve(mirror, Call(), queries)
        assert (same.size, longer.size, others) == (3, 3, [None] * 2)


# --- the message -----------------------------------------------------------------------------------------------------


def request(parents, paths):
    return codecs.NULL_DICT + opaque(parents) + opaque(paths)


@pytest.mark.parametrize(
    "body",
    [
        b"",
        request(b"", b""),
        request(ROOT_GFID, b""),
        request(ROOT_GFID, b"a\0b"),
        request(ROOT_GFID * 2, b"a"),
        request(ROOT_GFID, b"/etc"),
        request(ROOT_GFID, b"a/"),
        request(ROOT_GFID, b"a//b"),
        request(ROOT_GFID, b".."),
        request(ROOT_GFID * 2, b"a\0a/../b"),
        request(ROOT_GFID, b"a/./b"),
        request(ROOT_GFID, b"a/" * NAMES_MAX + b"a"),
        request(ROOT_GFID, b"a" * (PATH_BYTES_MAX + 1)),
        encode_paths(None, [PathQuery(ROOT_GFID, b"a")] * (PATHS_MAX + 1)),
        request(ROOT_GFID, b"a") + b"more",
    ],
    ids=lambda body: f"{body[12:][-12:]!r} of {len(body)}",
)
def test_malformed_resolve_request_is_refused(body):
    async def test(world):
        peer = await RawPeer(world.network).connect()
        await peer.attach()
        assert await peer.call(rpc.FOPS_PROGRAM, 400, RESOLVE, body) == (Accept.GARBAGE_ARGUMENTS, b"")
        status, reply = await peer.call(rpc.FOPS_PROGRAM, 400, RESOLVE, request(ROOT_GFID, b"..."))
        assert (status, read_seen(1, Reader(reply))) == (Accept.SUCCESS, [NO_OBJECT])

    run_with_server(test, "asyncio")


@pytest.mark.parametrize("size", [0, 147, 149, 296])
def test_resolve_reply_of_wrong_length_is_refused(size):
    with pytest.raises(ProtocolError):
        read_seen(1, Reader(bytes(size)))
