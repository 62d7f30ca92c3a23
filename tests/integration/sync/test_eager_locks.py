"""A coroutine that has changed something may call the blocking API, or pandas, for the same file or directory.

A call that waits for its own process ends with an expired lease, which fails any test.
"""

import asyncio
import threading
from contextlib import contextmanager

import anyio
import fsspec
import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.protocol.authority import Authority
from tests.support.protocol.crowds import tls_options
from tests.support.rules import blame_mirror
from tests.support.waiting import HANG_SECONDS, until
from volgraph.graph import Translator
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Cipher, Client, Memory, Server, Unify, WriteBehind
from volgraph.vfs import portal

pytestmark = pytest.mark.anyio

EAGER = {"post_op_delay": 60}


@pytest.fixture
def anyio_backend():
    return "asyncio"


@pytest.fixture(autouse=True)
def patient_on_a_busy_machine(monkeypatch):
    monkeypatch.setattr(portal, "RELEASE_SECONDS", HANG_SECONDS)


def recommended(clients, name="mirror"):
    return Afr.recommended(name, [next(clients) for _ in range(3)], **EAGER)


def blame(clients, **options):
    return blame_mirror("mirror", [next(clients), next(clients)], **EAGER, **options)


def encrypted_replica(clients, key):
    key.touch(0o600)
    key.write_text(bytes(range(32)).hex())
    return blame_mirror("mirror", [next(clients), Cipher("cipher", [next(clients)], key_file=str(key))], **EAGER)


def pool(clients):
    return Unify("pool", [recommended(clients, "disk")], namespace=recommended(clients, "names"))


STACKS = {
    "recommended": lambda clients, _: recommended(clients),
    "blame": lambda clients, _: blame(clients),
    "laggard-timeout": lambda clients, _: blame(clients, laggard_timeout=30),
    "encrypted-replica": lambda clients, directory: encrypted_replica(clients, directory / "key"),
    "pool": lambda clients, _: pool(clients),
    "write-behind": lambda clients, _: WriteBehind("top", [recommended(clients)], active=True),
}


@contextmanager
def served(directory, stack="recommended", bricks=None, server_options=None, **client_options):
    """Serve bricks from another thread. Yield the path of a client's spec."""
    bricks = bricks or [Memory(name) for name in "abcdef"]
    access = {brick.name: "127.0.0.1" for brick in bricks}
    server = Server("server", bricks, listen_port=0, bind_address="127.0.0.1", auth=access, **server_options or {})
    with volgraph.open_sync(server):
        host = f"127.0.0.1:{server.port}"
        clients = (Client(name, remote_host=host, remote_subvolume=name, **client_options) for name in access)
        volgraph.to_spec(STACKS[stack](clients, directory)).save(directory / "client.vol")
        yield directory / "client.vol"


async def change_in_turns(spec):
    """Follow each kind of change with a blocking one that needs the same lock."""
    with volgraph.open_sync(spec) as blocking:
        async with volgraph.open(spec) as vol:
            await vol.mkdir("/d")
            await vol.write_bytes("/d/closed", b"async")
            blocking.write_bytes("/d/closed", b"blocking")
            await vol.put("/d/put", b"async")
            blocking.put("/d/put", b"blocking")
            await vol.rename("/d/put", "/d/renamed")
            blocking.rename("/d/renamed", "/d/put")
            async with vol.open("/d/open", "w+b") as file:
                write_in_place(blocking, "/d/open", b"created")
                await file.pwrite(b"C", 0)
                blocking.truncate("/d/open", 3)
                await file.pwrite(b"R", 1)
                blocking.chmod("/d/open", 0o600)
            blocking.mkdir("/d/last")
            assert sorted(await vol.listdir("/d")) == ["closed", "last", "open", "put"]
            contents = [await vol.read_bytes(f"/d/{name}") for name in ("closed", "put", "open")]
            assert contents == [b"blocking", b"blocking", b"CRe"]


@pytest.mark.parametrize("stack", STACKS)
async def test_blocking_call_does_not_wait_for_the_locks_of_finished_calls(tmp_path, stack):
    with served(tmp_path, stack) as spec:
        await change_in_turns(spec)


@pytest.mark.parametrize("stack", ["recommended", nightly("laggard-timeout")])
def test_locks_are_released_on_uvloop_with_tls(tmp_path, stack):
    pytest.importorskip("uvloop")
    authority = Authority(tmp_path)
    files = authority.issue("peer", "IP:127.0.0.1")
    tls = tls_options([files[key] for key in ("own-cert", "private-key", "ca-list")])
    with served(tmp_path, stack, server_options=tls, **tls) as spec:
        anyio.run(change_in_turns, spec, backend_options={"use_uvloop": True})


@pytest.mark.parametrize("stack", ["recommended", "blame"])
async def test_fsspec_does_not_wait_for_an_eager_lock(tmp_path, stack):
    with served(tmp_path, stack) as spec:
        fs = fsspec.filesystem("volgraph", spec=str(spec), skip_instance_cache=True)
        try:
            async with volgraph.open(spec) as vol:
                await vol.write_bytes("/first", b"")
                fs.pipe_file("/second", b"", timeout=HANG_SECONDS)
                await vol.write_bytes("/third", b"")
                with fs.open("/third", "wb") as file:
                    file.write(b"3")
                assert sorted(await vol.listdir("/")) == ["first", "second", "third"]
        finally:
            fs.close()


async def test_changes_of_other_tasks_are_finished_first_without_running_those_tasks(tmp_path):
    made = []

    async def make_directories(vol, prefix):
        for number in range(10):
            await vol.mkdir(f"/{prefix}{number}")
            made.append(f"{prefix}{number}")

    with served(tmp_path) as spec, volgraph.open_sync(spec) as blocking:
        async with volgraph.open(spec) as vol:
            others = asyncio.gather(*[make_directories(vol, prefix) for prefix in "xyz"])
            while not others.done():
                await asyncio.sleep(0)
                before = len(made)
                blocking.write_bytes("/file", b"")
                blocking.remove("/file")
                assert len(made) == before
            await others
            assert sorted(await vol.listdir("/")) == sorted(made)


async def test_fcntl_lock_outlasts_a_blocking_call(tmp_path):
    with served(tmp_path) as spec, volgraph.open_sync(spec) as blocking:
        async with volgraph.open(spec) as vol, vol.open("/log", "ab") as file, file.lock():
            await file.write(b"1")
            with blocking.open("/log", "ab", buffering=0) as other:
                other.write(b"2")
                with pytest.raises(BlockingIOError), other.lock(wait=False):
                    pass
            await file.write(b"3")
        assert blocking.read_bytes("/log") == b"123"


class Stalling(Translator):
    """Does not reply to a mkdir until `resumed` is set."""

    def __init__(self, name, children):
        super().__init__(name, children)
        self.reached, self.resumed = threading.Event(), threading.Event()

    async def mkdir(self, *args):
        self.reached.set()
        await until(self.resumed.is_set)
        return await self.child.mkdir(*args)


async def test_silent_server_delays_only_the_first_blocking_call(tmp_path, monkeypatch):
    monkeypatch.setattr(portal, "RELEASE_SECONDS", 0.2)
    bricks = [Memory("a"), stalling := Stalling("b", [Memory("disk")])]
    with (
        served(tmp_path, "blame", bricks, ping_timeout=10 * HANG_SECONDS) as spec,
        volgraph.open_sync(Memory("unrelated")) as unrelated,
    ):
        async with volgraph.open(spec) as vol:
            making = asyncio.create_task(vol.mkdir("/d"))
            await until(stalling.reached.is_set)
            await vol.statvfs("/")  # an earlier reply that arrived during the first call would restart the silence
            unrelated.mkdir("/first")
            with monkeypatch.context() as patch:
                patch.setattr(portal, "RELEASE_POLL_SECONDS", None)  # another pause would raise TypeError
                unrelated.mkdir("/second")
            stalling.resumed.set()
            await making
            assert await vol.listdir("/") == ["d"]


async def test_blocking_call_from_inside_a_graph_runs_none_of_its_work(tmp_path, monkeypatch):
    """A log handler can make one, in the middle of any update."""
    advanced = []
    with served(tmp_path) as spec, volgraph.open_sync(Memory("logs")) as logs:
        async with volgraph.open(spec) as vol:
            await vol.mkdir("/d")
            monkeypatch.setattr(portal, "_advance", lambda *args: advanced.append(args))

            async def handler():
                logs.write_bytes("/log", b"")

            await vol.graph.tasks.start(handler())
            assert not advanced
            await handler()
            assert advanced
