"""Failover, healing and brick layout of mirrors and pools, on real directories and processes."""

import errno
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import anyio
import anyio.lowlevel
import pytest

import volgraph
from tests.support.mirrors import disk_mirror
from tests.support.rules import blame_mirror
from tests.support.scenarios.brick_contents import contents, differences
from tests.support.scenarios.serving import ServerProcess, client, client_mirror, until_state
from tests.support.status import health_of
from tests.support.waiting import HANG_SECONDS, until
from volgraph.admin import without_self_heal
from volgraph.graph import ROOT_GFID, State, Translator
from volgraph.opening import graph_of, volume_on
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix, Unify
from volgraph.translators.cluster.afr.blame.heal import outdated
from volgraph.translators.cluster.afr.blame.heal.daemon import HealDaemon
from volgraph.translators.protocol.client.handshake import QUICK_SECONDS

pytestmark = pytest.mark.anyio

TIMEOUT = 1.5
"""Seconds of silence after which a server counts as dead: GlusterFS called it transport-timeout.

Only the server that a test freezes gets it. The unit tests of the client measure the delay on the virtual clock.
"""
NEVER = 1000.0
"""A timeout that no test can wait out."""
type Serve = Callable[[str], ServerProcess]


@pytest.fixture(scope="module")
def anyio_backend() -> str:
    """Real sockets: one loop is enough."""
    return "asyncio"


@pytest.fixture
def serve(tmp_path: Path) -> Iterator[Serve]:
    """A function that starts a server on a new directory. The servers stop with the test."""
    with ExitStack() as servers:

        def start(name: str) -> ServerProcess:
            (tmp_path / name).mkdir()
            return servers.enter_context(ServerProcess.brick(tmp_path / name))

        yield start


async def stop(server: ServerProcess) -> None:
    """Stop a server without blocking the event loop, since it waits for its clients."""
    await anyio.to_thread.run_sync(server.stop)


def local(directory: Path, name: str) -> Posix:
    return Posix(name, directory=str(directory / name))


async def heal(volume: volgraph.Volume) -> None:
    report = await volume.heal()
    assert (report.pending, report.split_brain, report.failed) == ([], [], [])


def assert_bricks_equal(*bricks: Path) -> None:
    first, *others = map(contents, bricks)
    assert first
    for other in others:
        assert differences(first, other) == []


# --- a server that dies, or falls silent ------------------------------------------------------------------------------


async def test_killed_server_delays_no_write(serve: Serve, tmp_path: Path) -> None:
    """The client fails over by itself: there is no shared address, no heartbeat, and nothing to take over."""
    one, two = serve("one"), serve("two")
    mirror = blame_mirror("mirror", [client("c1", one, timeout=NEVER), client("c2", two)])
    async with volgraph.open(mirror) as volume, volume.open("/f", "wb") as file:
        with anyio.fail_after(HANG_SECONDS):
            for number in range(60):
                if number == 20:
                    one.kill()
                await file.write(b"%03d\n" % number)
        await until_state(volume, "c1", State.DOWN)
        assert await volume.read_bytes("/f") == b"".join(b"%03d\n" % number for number in range(60))
        one.start()
        await until_state(volume, "c1", State.UP)
        await heal(volume)
    assert_bricks_equal(tmp_path / "one", tmp_path / "two")


async def test_silent_server_delays_one_write_by_timeout(serve: Serve, tmp_path: Path) -> None:
    one, two = serve("one"), serve("two")
    mirror = blame_mirror("mirror", [client("c1", one, timeout=TIMEOUT), client("c2", two)])
    async with volgraph.open(mirror, wait=HANG_SECONDS) as volume, volume.open("/f", "wb") as file:
        silent = volume.graph.node("c1")
        await file.write(b"before\n")
        one.freeze()
        await file.write(b"delayed\n")
        assert silent.state is State.DOWN
        assert f"{TIMEOUT:g} s" in silent.down_reason
        for _ in range(30):
            await file.write(b"after\n")
            assert silent.state is State.DOWN  # so it gets no call that could time out
        one.thaw()
        await until_state(volume, "c1", State.UP)
        await heal(volume)
    assert_bricks_equal(tmp_path / "one", tmp_path / "two")


@pytest.mark.nightly
async def test_reopening_volume_waits_only_briefly_for_known_silent_server(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """On the second open the server gets a second to reply, and is used again as soon as it does."""
    one, two = serve("one"), serve("two")

    def mirror_with_timeout(seconds: float) -> Afr:
        return blame_mirror("mirror", [client("c1", one, timeout=seconds), client("c2", two)])

    async with volgraph.open(mirror_with_timeout(TIMEOUT), wait=HANG_SECONDS) as volume:
        one.freeze()
        await volume.write_bytes("/f", b"1")
    monkeypatch.setattr("volgraph.translators.protocol.client.client.ATTACH_SECONDS_MAX", NEVER)
    began = time.monotonic()
    with anyio.fail_after(HANG_SECONDS):
        async with volgraph.open(mirror_with_timeout(NEVER), wait=NEVER) as volume:
            assert time.monotonic() - began >= QUICK_SECONDS
            await write_in_place(volume, "/f", b"2")
            one.thaw()
            await until_state(volume, "c1", State.UP)
    async with volgraph.open(client_mirror(one, two)) as volume:
        assert volume.graph.node("c1").state is State.UP


@pytest.mark.parametrize("writes", [True, False])
async def test_healthy_status_means_next_server_can_be_restarted(serve: Serve, writes: bool) -> None:
    """Another client heals the first server before the running client has reconnected to it."""
    one, two = serve("one"), serve("two")
    slow = client("c1", one)

    async with volgraph.open(blame_mirror("mirror", [slow, client("c2", two)])) as volume:
        await volume.write_bytes("/f", b"old")
        slow.remote_subvolume = "none"  # the handshake fails until this is reset
        one.kill()
        await until_state(volume, "c1", State.DOWN)
        if writes:
            await write_in_place(volume, "/f", b"new")
        one.start()
        healer = without_self_heal(graph_of(client_mirror(one, two)))
        async with volume_on(healer, HANG_SECONDS) as other:
            await heal(other)
            health = await health_of(other.graph)
            assert [(each.code, each.node) for each in health.findings] == [("not-in-use", "c1")]
            assert [each.line for each in health.commands] == ["volgraph status SPEC"]
            slow.remote_subvolume = "brick"
            with anyio.fail_after(HANG_SECONDS):
                while (await health_of(other.graph)).verdict != "healthy":  # noqa: ASYNC110 (polls like an operator)
                    await anyio.sleep(0.02)
        two.kill()
        await until_state(volume, "c2", State.DOWN)
        assert await volume.read_bytes("/f") == (b"new" if writes else b"old")


async def test_client_fails_over_to_replica_healed_by_another_client(
    serve: Serve, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client saw the first replica blamed, and must not keep relying on that."""
    monkeypatch.setattr(HealDaemon, "wake", lambda self: None)
    monkeypatch.setattr(outdated, "POLL_SECONDS", 0.02)
    one, two = serve("one"), serve("two")
    async with volgraph.open(client_mirror(one, two)) as volume:
        one.kill()
        await until_state(volume, "c1", State.DOWN)
        await volume.mkdir("/missed")
        one.start()
        with anyio.fail_after(HANG_SECONDS):
            while len(volume.graph.top.replicas.up) < 2:
                await volume.graph.next_change()
            await volume.mkdir("/blamed")
            async with volgraph.open(client_mirror(one, two)) as other:
                await heal(other)
                while (await health_of(other.graph)).verdict != "healthy":  # noqa: ASYNC110 (polls like an operator)
                    await anyio.sleep(0.02)
        assert volume.graph.top.replicas.last_readable(ROOT_GFID) != {1}
        two.kill()  # the client has not noticed yet
        await volume.mkdir("/last")


async def refusal_of(top: Translator) -> str:
    """Return the message of the error that opening this stack must raise."""
    with pytest.raises(OSError) as caught:
        async with volgraph.open(top, wait=1):
            pass
    return str(caught.value)


async def test_new_client_learns_of_stale_replica_from_running_client(serve: Serve) -> None:
    """Otherwise it would read stale data and report the volume as available."""
    one, two = serve("one"), serve("two")
    async with volgraph.open(client_mirror(one, two)) as volume:
        await volume.write_bytes("/f", b"old")
        await stop(two)
        await until_state(volume, "c2", State.DOWN)
        await write_in_place(volume, "/f", b"new")
        await stop(one)
        await until_state(volume, "c1", State.DOWN)
        two.start()
        await until_state(volume, "c2", State.UP)
        with anyio.fail_after(HANG_SECONDS):
            while "lacks changes" not in volume.graph.top.down_reason:
                await volume.graph.next_change()
        with anyio.fail_after(HANG_SECONDS):
            while "c2: it lacks changes that c1 has" not in await refusal_of(client_mirror(one, two)):
                pass  # the open timed out before c2 replied
        one.start()
        async with volgraph.open(client_mirror(one, two)) as other:
            assert await other.read_bytes("/f") == b"new"
    one.stop()
    async with volgraph.open(client_mirror(one, two)) as other:  # no remaining client knows that c2 is stale
        assert other.graph.node("c1").state is State.DOWN


async def test_first_client_to_reconnect_refuses_stale_replica(serve: Serve) -> None:
    one, two = serve("one"), serve("two")
    async with volgraph.open(client_mirror(one, two)) as reader:
        await reader.write_bytes("/f", b"old")
        await reader.graph.top.rest()
        await stop(two)
        await until_state(reader, "c2", State.DOWN)
        late = client("c2", two)
        late.reconnect_interval = 600
        async with volgraph.open(blame_mirror("mirror", [client("c1", one), late])) as writer:
            await write_in_place(writer, "/f", b"new")
            await stop(one)
            await until_state(reader, "c1", State.DOWN)
            two.start()
            await until_state(reader, "c2", State.UP)
            await reader.graph.top.monitor.quiet()
            with pytest.raises(OSError, match="c2: it lacks changes that c1 has"):
                await reader.read_bytes("/f")


async def test_write_completes_when_server_freezes_midway(serve: Serve, tmp_path: Path) -> None:
    one, two = serve("one"), serve("two")
    mirror = blame_mirror("mirror", [client("c1", one, timeout=TIMEOUT), client("c2", two)])
    data = bytes(range(256)) * 4096 * 8
    async with volgraph.open(mirror, wait=HANG_SECONDS) as volume, volume.open("/f", "wb") as file:
        async with anyio.create_task_group() as tasks:
            tasks.start_soon(file.write, data)
            while (tmp_path / "two/f").stat().st_size < len(data) // 4:
                await anyio.lowlevel.checkpoint()
            one.freeze()
        assert volume.graph.node("c1").state is State.DOWN
        assert await volume.read_bytes("/f") == data
        one.thaw()
        await until_state(volume, "c1", State.UP)
        await heal(volume)
    assert_bricks_equal(tmp_path / "one", tmp_path / "two")
    assert (tmp_path / "one/f").read_bytes() == data


async def test_lock_survives_failure_of_each_server_in_turn(serve: Serve) -> None:
    """A lock is held on every brick. One remaining brick is enough to keep it, and a brick that returns does not grant
    it to another client."""
    one, two = serve("one"), serve("two")

    async def is_refused(volume: volgraph.Volume) -> bool:
        async with volume.open("/f", "r+b") as file:
            try:
                async with file.lock(0, 10, wait=False):
                    return False
            except BlockingIOError:  # EAGAIN
                return True

    async with volgraph.open(client_mirror(one, two)) as mine, volgraph.open(client_mirror(one, two)) as theirs:
        await mine.write_bytes("/f", b"x" * 100)
        async with mine.open("/f", "r+b") as file, file.lock(0, 10):
            assert await is_refused(theirs)
            one.kill()
            for volume in (mine, theirs):
                await until_state(volume, "c1", State.DOWN)
            assert await is_refused(theirs)
            await file.pwrite(b"mine", 0)
            one.start()
            for volume in (mine, theirs):
                await until_state(volume, "c1", State.UP)
            assert await is_refused(theirs)
            while not (await mine.heal("/")).clean:  # noqa: ASYNC110 (the other client may be healing it)
                await anyio.sleep(0.05)
            locks = mine.graph.find(Afr)[0].application_locks
            # The other client has just tried to lock it there, which delays the retry by a second.
            await until(lambda: not any(slot.missing for slot in locks._users.values()))
            await file.pwrite(b"still mine", 0)
            await file.fsync()
            two.kill()
            for volume in (mine, theirs):
                await until_state(volume, "c2", State.DOWN)
            assert await is_refused(theirs)
            await file.pwrite(b"mine again", 0)
        assert not await is_refused(theirs)


async def test_write_after_losing_lock_with_server_raises_ebadfd(serve: Serve) -> None:
    one = serve("one")
    async with volgraph.open(client("c1", one)) as mine, volgraph.open(client("c1", one)) as theirs:
        await mine.write_bytes("/f", b"x" * 100)
        file = await mine.open("/f", "r+b")
        with pytest.raises(OSError) as lost:
            async with file.lock(0, 10):
                one.kill()
                for volume in (mine, theirs):
                    await until_state(volume, "c1", State.DOWN)
                one.start()
                for volume in (mine, theirs):
                    await until_state(volume, "c1", State.UP)
                async with theirs.open("/f", "r+b") as other, other.lock(0, 10, wait=False):
                    await file.pwrite(b"mine", 0)
        assert lost.value.errno == errno.EBADFD
        with pytest.raises(OSError):
            await file.close()
        assert await mine.read_bytes("/f") == b"x" * 100


# --- replica placement ------------------------------------------------------------------------------------------------


PLACES = {"local and remote": ("a", "b"), "several remote": ("", "ab"), "several local": ("abc", "")}
"""The local bricks and the served bricks of each layout."""


@pytest.mark.parametrize("where", PLACES)
async def test_io_continues_without_one_local_or_remote_brick(where: str, serve: Serve, tmp_path: Path) -> None:
    """The lost brick is a killed server or a missing disk."""
    local_names, served_names = PLACES[where]
    servers = {name: serve(name) for name in served_names}
    for name in local_names:
        (tmp_path / name).mkdir()

    def mixed_mirror() -> Translator:
        remote = [client(name, server) for name, server in servers.items()]
        return blame_mirror("mirror", [*(local(tmp_path, name) for name in local_names), *remote])

    async with volgraph.open(mixed_mirror()) as volume:
        for name in ("/kept", "/grows", "/deleted", "/obsolete"):
            await write_in_place(volume, name, b"before\n")
    (tmp_path / "b").rename(tmp_path / "away") if local_names == "abc" else servers["b"].kill()
    async with volgraph.open(mixed_mirror()) as volume:
        assert volume.graph.node("b").state is State.DOWN
        assert await volume.read_bytes("/kept") == b"before\n"
        async with volume.open("/grows", "ab") as file:
            await file.write(b"after\n")
        await volume.write_bytes("/obsolete", b"new\n")
        await volume.write_bytes("/new", b"new\n")
        await volume.unlink("/deleted")
    (tmp_path / "away").rename(tmp_path / "b") if local_names == "abc" else servers["b"].start()
    async with volgraph.open(mixed_mirror()) as volume:
        assert await volume.read_bytes("/grows") == b"before\nafter\n"
        await heal(volume)
    assert_bricks_equal(*(tmp_path / name for name in local_names + served_names))
    assert sorted(path.name for path in (tmp_path / "b").glob("[a-z]*")) == ["grows", "kept", "new", "obsolete"]


# --- heal direction ---------------------------------------------------------------------------------------------------


@pytest.fixture
async def stale_mirror(tmp_path: Path, anyio_backend: str) -> Path:
    """Two bricks, of which `b` missed a write, a truncation, a deletion and a creation."""
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b")) as volume:
        for name in ("/changed", "/cut", "/deleted"):
            await write_in_place(volume, name, b"the older text, which is longer")
    (tmp_path / "b").rename(tmp_path / "away")
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b")) as volume:
        await volume.write_bytes("/changed", b"the newer text")
        await volume.truncate("/cut", 3)
        await volume.unlink("/deleted")
        await volume.makedirs("/made/deep")
        await volume.write_bytes("/made/deep/file", b"made")
    (tmp_path / "away").rename(tmp_path / "b")
    return tmp_path


def unhealed(directory: Path) -> Translator:
    """Return a mirror that prefers to read from `b`, and has no background healer."""
    return disk_mirror(directory / "a", directory / "b", read_subvolume="b", self_heal_daemon=False)


async def test_reads_use_newest_replica_before_any_heal(stale_mirror: Path) -> None:
    async with volgraph.open(unhealed(stale_mirror)) as volume:
        assert await volume.read_bytes("/changed") == b"the newer text"
        assert await volume.read_bytes("/cut") == b"the"
        assert sorted(await volume.listdir("/")) == ["changed", "cut", "made"]
    assert (stale_mirror / "b/changed").read_bytes() == b"the older text, which is longer"


async def test_heal_overwrites_stale_files(stale_mirror: Path) -> None:
    async with volgraph.open(unhealed(stale_mirror)) as volume:
        await heal(volume)
    assert (stale_mirror / "b/changed").read_bytes() == b"the newer text"
    assert (stale_mirror / "b/cut").read_bytes() == b"the"


async def test_heal_creates_missing_files(stale_mirror: Path) -> None:
    async with volgraph.open(unhealed(stale_mirror)) as volume:
        await heal(volume)
    assert (stale_mirror / "b/made/deep/file").read_bytes() == b"made"


async def test_heal_removes_deleted_files(stale_mirror: Path) -> None:
    async with volgraph.open(unhealed(stale_mirror)) as volume:
        await heal(volume)
    assert not (stale_mirror / "b/deleted").exists()


# --- bricks are plain directories -------------------------------------------------------------------------------------


async def test_identical_existing_directories_become_a_mirror(tmp_path: Path) -> None:
    """The copies were made out of band. Each file gets the same gfid on both at its first lookup."""
    for name in "ab":
        (tmp_path / name / "photos").mkdir(parents=True)
        (tmp_path / name / "photos/cat").write_bytes(b"meow")
        (tmp_path / name / "photos/link").symlink_to("cat")
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b")) as volume:
        assert sorted(await volume.listdir("/photos")) == ["cat", "link"]
        assert await volume.read_bytes("/photos/link") == b"meow"
        await volume.write_bytes("/photos/cat", b"purr")
        await volume.rename("/photos", "/pets")
    assert (tmp_path / "a/pets/cat").read_bytes() == b"purr"
    assert_bricks_equal(tmp_path / "a", tmp_path / "b")


async def test_accept_copies_existing_directory_to_empty_brick(tmp_path: Path) -> None:
    (tmp_path / "a/photos/old/older").mkdir(parents=True)
    (tmp_path / "b").mkdir()
    for number in range(20):
        (tmp_path / f"a/photos/old/{number}").write_bytes(b"%d" % number)
    (tmp_path / "a/photos/old/older/cat").write_bytes(b"meow")
    (tmp_path / "a/photos/link").symlink_to("old/older/cat")
    (tmp_path / "a/photos/old/older/cat").chmod(0o640)
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b")) as volume:
        report = await volume.heal(accept="b")
        assert report.clean, report
        assert await volume.read_bytes("/photos/link") == b"meow"
    assert (tmp_path / "b/photos/old/older/cat").read_bytes() == b"meow"
    assert_bricks_equal(tmp_path / "a", tmp_path / "b")


async def test_bricks_store_plain_readable_files(tmp_path: Path) -> None:
    for name in "ab":
        (tmp_path / name).mkdir()
    async with volgraph.open(disk_mirror(tmp_path / "a", tmp_path / "b")) as volume:
        await volume.mkdir("/d")
        await volume.write_bytes("/d/f", b"as it is")
    assert (tmp_path / "a/d/f").read_bytes() == (tmp_path / "b/d/f").read_bytes() == b"as it is"


# --- unify ------------------------------------------------------------------------------------------------------------


async def test_unify_shows_the_files_of_many_bricks_as_one_tree(tmp_path: Path) -> None:
    for name in ("a", "b", "names"):
        (tmp_path / name).mkdir()
    unify = Unify("all", [local(tmp_path, "a"), local(tmp_path, "b")], namespace=local(tmp_path, "names"))
    async with volgraph.open(unify) as volume:
        await volume.mkdir("/d")
        for number in range(10):
            await volume.write_bytes(f"/d/{number}", b"%d" % number)
        assert sorted(await volume.listdir("/d")) == [str(number) for number in range(10)]
        assert [await volume.read_bytes(f"/d/{number}") for number in range(10)] == [b"%d" % n for n in range(10)]
    held = [{path.name for path in (tmp_path / name / "d").iterdir()} for name in ("a", "b")]
    assert all(held)
    assert not held[0] & held[1]
    assert held[0] | held[1] == {path.name for path in (tmp_path / "names/d").iterdir()}
