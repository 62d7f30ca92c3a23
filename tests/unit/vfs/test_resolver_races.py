"""Local bricks resolve a path synchronously, and a server in one round trip. The results match those of lookups."""

import errno
import os
import random
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any

import anyio
import attrs
import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.storage.bricks import MODES
from tests.support.storage.unprivileged import run_unprivileged, user_directory
from volgraph import Graph, Translator, testing
from volgraph.graph import ROOT_GFID, Call, Iatt, Loc, ReadyReply
from volgraph.graph.features import NO_OBJECT, Features, PathQuery, Resolved
from volgraph.testing.runtime.loop import call_later
from volgraph.translators import Afr, Client, Memory, Posix, ReadOnly, Server, Unify
from volgraph.translators.storage.posix.fops.times import KEY, Stamp, Times

DEEP = "/1/2/3/4/5/6"


def posix(directory: Path, name: str, **options: Any) -> Posix:
    (directory / name).mkdir(exist_ok=True)
    return Posix(name, directory=str(directory / name), **options)


def replicas(directory: Path, names: str = "ab") -> list[Translator]:
    return [posix(directory, name) for name in names]


STACKS = {
    "a brick": lambda directory: posix(directory, "a"),
    "a brick with a sidecar": lambda directory: posix(directory, "a", metadata="sidecar"),
    "a mirror": lambda directory: Afr("mirror", replicas(directory)),
    "a mirror of mirrors": lambda directory: Afr(
        "m", [Afr("n", replicas(directory)), Afr("o", replicas(directory, "cd"))]
    ),
    "a union": lambda directory: Unify("all", replicas(directory), namespace=posix(directory, "names")),
    "a union of mirrors": lambda directory: Unify(
        "all",
        [Afr("m", replicas(directory)), Afr("n", replicas(directory, "cd"))],
        namespace=posix(directory, "names"),
    ),
}


@attrs.define
class LookupCounter:
    """How many lookups have reached the top node."""

    count: int = 0

    @classmethod
    def on(cls, top: Translator) -> LookupCounter:
        counted, lookup = cls(), top.lookup

        def looked_up(*args: Any) -> Any:
            counted.count += 1
            return lookup(*args)

        top.__dict__["lookup"] = looked_up
        return counted


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("stack", STACKS)
async def test_cached_path_needs_no_lookups(stack: str, tmp_path: Path) -> None:
    async with volgraph.open(STACKS[stack](tmp_path)) as vol:
        await vol.makedirs(DEEP)
        await vol.write_bytes(f"{DEEP}/x", b"x")
        await vol.stat(f"{DEEP}/x")
        lookups = LookupCounter.on(vol.graph.top)
        for _ in range(3):
            assert (await vol.stat(f"{DEEP}/x")).st_size == 1
            assert await vol.read_bytes(f"{DEEP}/x") == b"x"
            await vol.rename(f"{DEEP}/x", f"{DEEP}/y")
            assert not await vol.exists(f"{DEEP}/x")
            await vol.rename(f"{DEEP}/y", f"{DEEP}/x")
            assert (await vol.stat(DEEP)).st_nlink == 2
        assert lookups.count == 0


@pytest.mark.anyio
async def test_read_only_volume_resolves_without_lookups(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "x").write_bytes(b"x")
    async with volgraph.open(ReadOnly("r", [posix(tmp_path, "a")])) as vol:
        await vol.stat("/x")  # now it has a gfid
        await vol.stat("/x")
        lookups = LookupCounter.on(vol.graph.top)
        assert await vol.read_bytes("/x") == b"x"
        assert lookups.count == 0


@pytest.mark.anyio
@pytest.mark.skipif("xattr" not in MODES, reason="NOT RUN: GlusterFS's brick format (needs root)")
async def test_fast_path_returns_glusterfs_timestamps(tmp_path: Path) -> None:
    brick = posix(tmp_path, "a", metadata="xattr")
    os.setxattr(tmp_path / "a", KEY, Times(10**18, 10**18, 10**18).packed())
    async with volgraph.open(brick) as vol:
        assert (await vol.stat("/")).st_mtime_ns == 10**18
        making = Call(xdata={"gfid-req": vol.graph.seams.new_gfid()}, stamp_ns=2 * 10**18, stamp_flags=Stamp.ALL)
        await brick.mknod(making, Loc(parent=ROOT_GFID, name=b"x"), 0o100644, 0, 0)
        await vol.stat("/x")
        lookups = LookupCounter.on(brick)
        assert (await vol.stat("/x")).st_mtime_ns == 2 * 10**18
        assert lookups.count == 0


@pytest.mark.slow
@pytest.mark.anyio
@pytest.mark.parametrize("stack", STACKS)
async def test_directory_rename_invalidates_cached_paths(stack: str, tmp_path: Path) -> None:
    async with volgraph.open(STACKS[stack](tmp_path)) as vol:
        await vol.makedirs("/a/b/c")
        await vol.write_bytes("/a/b/c/x", b"old")
        await vol.stat("/a/b/c/x")
        await vol.rename("/a/b", "/z")
        assert not await vol.exists("/a/b/c/x")
        assert await vol.read_bytes("/z/c/x") == b"old"
        await vol.makedirs("/a/b/c")
        assert not await vol.exists("/a/b/c/x")
        await vol.write_bytes("/a/b/c/x", b"new")
        await vol.unlink("/z/c/x")
        await vol.rmdir("/z/c")
        await vol.symlink("/a/b/c", "/z/c")
        assert await vol.read_bytes("/z/c/x") == b"new"


# --- outage and heal -------------------- -----------------------------------------------------------------------------


@pytest.mark.anyio
async def test_paths_resolve_correctly_through_outage_and_heal(tmp_path: Path) -> None:
    a, b = replicas(tmp_path)
    assert isinstance(b, Posix)
    async with volgraph.open(Afr("mirror", [a, b], self_heal_daemon=False)) as vol:
        await vol.mkdir("/d")
        for name in ("written", "removed", "moved"):
            await vol.write_bytes(f"/d/{name}", b"old")
            await vol.stat(f"/d/{name}")
        b.go_down("away")
        await vol.write_bytes("/d/written", b"new!")
        await vol.unlink("/d/removed")
        await vol.rename("/d/moved", "/d/there")

        async def check() -> None:
            for _ in range(4):
                assert await vol.read_bytes("/d/written") == b"new!"
                assert not await vol.exists("/d/removed")
                assert not await vol.exists("/d/moved")
                assert (await vol.stat("/d/there")).st_size == 3

        await check()
        b.check_passed()
        await check()
        assert (await vol.heal()).clean
        await check()
        lookups = LookupCounter.on(vol.graph.top)
        await check()
        assert lookups.count == 0


# --- ordinary users ---------------------------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("copy", ["ab", "a"])
@pytest.mark.linux
def test_cached_path_through_unsearchable_directory_fails_with_eacces(copy: str) -> None:
    """On the bricks of an unprivileged user, the kernel checks each ancestor."""

    async def main(directory: Path) -> list[int]:
        found = []
        async with volgraph.open(Afr("mirror", replicas(directory, copy))) as vol:
            await vol.makedirs("/a/b/c")
            await vol.write_bytes("/a/b/c/x", b"x")
            await vol.stat("/a/b/c/x")
            for closed in ("/a/b/c", "/a/b", "/a"):
                await vol.chmod(closed, 0o600)
                for method in (vol.stat, vol.read_bytes, vol.unlink):
                    try:
                        await method("/a/b/c/x")
                    except OSError as error:
                        found.append(error.errno or 0)
                await vol.chmod(closed, 0o700)
                await vol.stat("/a/b/c/x")
        return found

    with user_directory() as directory:
        output = run_unprivileged(lambda: str(anyio.run(main, directory)))
    assert output == str([errno.EACCES] * 9)


# --- concurrency ------ -----------------------------------------------------------------------------------------------


class Checked(Afr):
    """Compares each fast-path result with a lookup at the same moment."""

    comparisons = 0

    def features(self, inherited: Features) -> Features:
        features = super().features(inherited)
        return features._replace(resolve=features.resolve and partial(self.checked_resolve, features.resolve))

    def checked_resolve(
        self, resolve: Any, call: Call, queries: Sequence[PathQuery], cached: bool
    ) -> ReadyReply[Resolved]:
        assert cached
        results = zip(queries, resolve(call, queries, cached).value, strict=True)
        return ReadyReply([self.compared(call, query, found) for query, found in results])

    def compared(self, call: Call, query: PathQuery, found: Iatt | None) -> Iatt | None:
        path = query.path
        if found is not None:
            place = Loc(parent=query.parent, name=path.rpartition(b"/")[2]) if path else Loc(query.directory)
            looking: Any = Afr.lookup(self, call, place)
            there = NO_OBJECT
            try:
                looking.send(None)
            except StopIteration as done:
                there = done.value.iatt
            except FileNotFoundError:
                pass
            else:
                looking.close()  # it waits for something, and others may change the name meanwhile
                return found
            assert (there.gfid, there.size) == (found.gfid, found.size), path
            Checked.comparisons += 1
        return found


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_fast_path_matches_lookup_under_concurrency_and_cancellation(
    seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("volgraph.vfs.client.FOPS_BEFORE_YIELD", 1)
    before = Checked.comparisons
    paths = [f"/{a}{b}" for a in ("", "d/", "e/", "d/f/") for b in ("x", "y", "f")]
    a, b = replicas(tmp_path)
    assert isinstance(b, Posix)

    async def work(vol: volgraph.Volume, rng: random.Random) -> None:
        for _ in range(60):
            one, other = rng.sample(paths, 2)
            call = rng.choice((vol.stat, vol.stat, vol.read_bytes, vol.unlink, vol.mkdir, vol.rmdir, None, vol.rename))
            with suppress(OSError), anyio.CancelScope() as scope:
                if rng.random() < 0.3:
                    call_later(0, scope.cancel)
                if call is None:
                    await vol.write_bytes(one, b"x" * rng.randrange(9))
                else:
                    await call(*((one, other) if call == vol.rename else (one,)))  # type: ignore[operator]
            if rng.random() < 0.02:
                b.go_down("away")
            elif b.fault and rng.random() < 0.3:
                b.check_passed()
                await anyio.sleep(rng.random() * 3)

    async def main() -> None:
        async with volgraph.open(Checked("mirror", [a, b]), seams=testing.simulated(seed)) as vol:
            async with anyio.create_task_group() as group:
                for number in range(5):
                    group.start_soon(work, vol, random.Random(f"{seed}/{number}"))
            if b.fault:
                b.check_passed()
            await anyio.sleep(60)
            for path in paths:  # no name stays unknown because a caller was cancelled
                await vol.exists(path)
            lookups = LookupCounter.on(vol.graph.top)
            for path in paths:
                if (parent := os.path.dirname(path)) == "/" or await vol.exists(parent):  # the root needs a lookup
                    await vol.exists(path)
            assert lookups.count == 0

    testing.run(main, seed=seed)
    assert Checked.comparisons > before + 100


# --- servers ----------------------------------------------------------------------------------------------------------


@asynccontextmanager
async def served(clients: int = 1, seed: int = 1) -> AsyncIterator[list[volgraph.Volume]]:
    """Clients of a mirror of two served bricks. Each message takes a second."""
    network = testing.SimNetwork(seed, delay=(1.0, 1.0))
    server = Server("server", (Memory("a"), Memory("b")), listen_port=1, auth={"a": "*", "b": "*"})
    async with AsyncExitStack() as opened:
        await opened.enter_async_context(Graph(server, testing.simulated(seed, "server", network)))
        volumes = []
        for number in range(clients):
            children = [Client(f"to-{n}", remote_host="server", remote_port=1, remote_subvolume=n) for n in "ab"]
            seams = testing.simulated(seed, f"client-{number}", network)
            opening = volgraph.open(blame_mirror("mirror", children), seams=seams, wait=100)
            volumes.append(await opened.enter_async_context(opening))
        yield volumes


class SlowRemote(Translator):
    """Delays each fop by a second."""

    remote = True

    async def relay(self, fop: Any, *args: Any, **kwargs: Any) -> Any:
        await anyio.sleep(1)
        return await super().relay(fop, *args, **kwargs)


def test_remote_path_of_any_depth_costs_one_round_trip() -> None:
    async def main() -> list[float]:
        async with volgraph.open(
            blame_mirror("mirror", [SlowRemote("a", [Memory("m")]), SlowRemote("b", [Memory("n")])]), wait=60
        ) as vol:
            await vol.makedirs(DEEP)
            await vol.write_bytes(f"{DEEP}/x", b"x")
            await anyio.sleep(5)
            took = []
            for path in ("/1", DEEP, f"{DEEP}/x", f"{DEEP}/free"):
                await vol.exists(path)
                began = anyio.current_time()
                await vol.exists(path)
                took.append(anyio.current_time() - began)
            return took

    assert testing.run(main, seed=1).value == [1, 1, 1, 1]


def test_rename_resolves_both_paths_concurrently() -> None:
    async def main() -> float:
        async with volgraph.open(SlowRemote("a", [Memory("m")]), wait=60) as vol:
            await vol.makedirs(DEEP)
            await vol.write_bytes("/x", b"x")
            await vol.exists(DEEP)
            began = anyio.current_time()
            await vol.rename("/x", f"{DEEP}/x")
            return anyio.current_time() - began

    assert testing.run(main, seed=1).value == 2


def test_cached_path_notices_rename_by_another_client() -> None:
    async def main() -> None:
        async with served(clients=2) as [vol, other]:
            await vol.makedirs("/a/b/c")
            await vol.write_bytes("/a/b/c/x", b"old")
            await other.rename("/a/b", "/z")
            assert not await vol.exists("/a/b/c/x")
            assert await vol.read_bytes("/z/c/x") == b"old"
            await other.makedirs("/a/b/c")
            await other.write_bytes("/a/b/c/x", b"new")
            assert await vol.read_bytes("/a/b/c/x") == b"new"
            assert await vol.read_bytes("/z/c/x") == b"old"

    testing.run(main, seed=1)
