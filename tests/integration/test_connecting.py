"""`connect` and `connect_sync`: volumes without a `with`, in any event loop, and across forks and pickling."""

import ast
import asyncio
import copy
import errno
import os
import pickle
import socket
import subprocess
import sys
import threading
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.mirror_kinds import PAIR, RECOMMENDED
from tests.support.waiting import HANG_SECONDS
from volgraph import SpecError
from volgraph.connecting import _graph_holders
from volgraph.translators import Afr, Client, Memory, Posix

pytestmark = pytest.mark.anyio

ONE = "volume m\n  type storage/memory\nend-volume\n"


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "volgraph"]


@pytest.mark.both_loops
async def test_use_from_another_event_loop_raises_edeadlk(tmp_path: Path) -> None:
    """Otherwise the call would wait forever for a reply that wakes a task of the first loop."""
    vol = await volgraph.connect(PAIR.on_disks(tmp_path))
    await vol.write_bytes("/f", b"text")
    file = await vol.open("/f")
    for call in (lambda: vol.write_bytes("/f", b"more"), lambda: vol.read_bytes("/f"), file.read):
        with pytest.raises(OSError, match=r"open it with `volgraph\.connect_sync`") as caught:
            await anyio.to_thread.run_sync(asyncio.run, call())
        assert caught.value.errno == errno.EDEADLK

    assert await file.read() == b"text"
    await vol.aclose()


@pytest.mark.both_loops
async def test_volume_can_be_closed_by_another_task(tmp_path: Path, anyio_backend: str) -> None:
    opened: list[volgraph.Volume] = []

    async def start() -> None:
        opened.append(await volgraph.connect(RECOMMENDED.on_disks(tmp_path)))

    async def end() -> None:
        await opened[0].aclose()
        await opened[0].aclose()

    async with anyio.create_task_group() as tasks:
        tasks.start_soon(start)
    await opened[0].write_bytes("/f", b"text")
    file = await opened[0].open("/f")
    async with anyio.create_task_group() as tasks:
        tasks.start_soon(end)

    assert file.closed
    assert not _graph_holders
    with pytest.raises(OSError, match="the volume is closed: open it again") as caught:
        await opened[0].read_bytes("/f")
    assert (caught.value.errno, caught.value.filename) == (errno.ENOTCONN, "/f")
    async with volgraph.open(RECOMMENDED.on_disks(tmp_path)) as vol:  # the disks are free
        assert await vol.read_bytes("/f") == b"text"


async def test_repeated_connect_shares_the_open_graph(tmp_path: Path, anyio_backend: str) -> None:
    vol = None
    for number in range(3):
        vol = await volgraph.connect(RECOMMENDED.on_disks(tmp_path))
        await vol.write_bytes(f"/{number}", b"")
    assert vol is not None
    assert len(_graph_holders) == 1
    assert sorted(await vol.listdir("/")) == ["0", "1", "2"]
    await vol.aclose()  # the volumes of the first two runs are forgotten

    assert not _graph_holders


CELL = """
vol = await volgraph.connect(spec)
await vol.write_bytes(f"/{len(await vol.listdir('/'))}", b"")
listings.append(sorted(await vol.listdir("/")))
"""


async def test_notebook_cell_with_connect_can_be_rerun(tmp_path: Path, anyio_backend: str) -> None:
    (tmp_path / "a").mkdir()
    listings: list[list[str]] = []
    spec = f"volume a\n  type storage/posix\n  option directory {tmp_path}/a\nend-volume\n"
    names: dict[str, Any] = {"volgraph": volgraph, "spec": spec, "listings": listings}
    for _ in range(3):
        await eval(compile(CELL, "cell", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    await names["vol"].aclose()

    assert listings == [["0"], ["0", "1"], ["0", "1", "2"]]


async def test_shared_disks_are_closed_with_the_last_volume(tmp_path: Path, anyio_backend: str) -> None:
    top = PAIR.on_disks(tmp_path)
    one, two = await volgraph.connect(top), await volgraph.connect(top)
    file = await two.open("/f", "w")
    await one.aclose()
    await file.write(b"still open")
    await file.close()
    await two.aclose()

    assert not _graph_holders
    with pytest.raises(OSError, match="already belongs to a graph") as caught:
        await volgraph.connect(top)
    assert caught.value.errno == errno.EBUSY


async def test_open_file_keeps_its_graph_alive(tmp_path: Path, anyio_backend: str) -> None:
    file = await (await volgraph.connect(PAIR.on_disks(tmp_path))).open("/f", "w")
    other = await volgraph.connect(PAIR.on_disks(tmp_path))
    await other.aclose()
    await file.write(b"text")
    await file.close()
    del file
    await (await volgraph.connect(PAIR.on_disks(tmp_path))).aclose()

    assert not _graph_holders


@pytest.mark.both_loops
async def test_concurrent_tasks_can_connect_to_same_disks(tmp_path: Path, anyio_backend: str) -> None:
    async def use(number: int) -> None:
        vol = await volgraph.connect(RECOMMENDED.on_disks(tmp_path))
        await vol.write_bytes(f"/{number}", b"")
        await vol.aclose()

    async with anyio.create_task_group() as tasks:
        for number in range(10):
            tasks.start_soon(use, number)
    assert not _graph_holders
    assert len([name for name in os.listdir(tmp_path / "a") if name != ".glusterfs"]) == 10


async def test_memory_volumes_are_not_shared_between_connects(anyio_backend: str) -> None:
    one, two = await volgraph.connect(ONE), await volgraph.connect(ONE)
    await one.write_bytes("/f", b"")

    assert await two.listdir("/") == []
    await one.aclose()
    await two.aclose()


async def test_failed_connect_raises_and_leaks_no_graph(tmp_path: Path, anyio_backend: str) -> None:
    with pytest.raises(FileNotFoundError):
        await volgraph.connect("/no/such.vol")
    with pytest.raises(SpecError):
        await volgraph.connect("volume m\n  type no/such\nend-volume\n")
    with pytest.raises(FileNotFoundError, match="none"):
        await volgraph.connect(Afr("mirror", [Posix("a", directory=str(tmp_path / "none"))]))
    with socket.create_server(("127.0.0.1", 0)) as silent, pytest.raises(OSError, match="far is not up") as caught:
        port = silent.getsockname()[1]
        await volgraph.connect(Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume="x"), wait=0.1)

    assert caught.value.errno == errno.ENOTCONN
    assert not _graph_holders


@pytest.mark.both_loops
async def test_cancelled_connect_leaks_no_graph(anyio_backend: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, anyio.move_on_after(0.05) as scope:
        port = silent.getsockname()[1]
        await volgraph.connect(
            Client("far", remote_host="127.0.0.1", remote_port=port, remote_subvolume="x"), wait=3600
        )
    assert scope.cancelled_caught
    with anyio.fail_after(HANG_SECONDS):
        for keeper in list(_graph_holders):
            await keeper._end_awaited()


@pytest.mark.parametrize("backend", ["asyncio", "trio"])
def test_event_loop_exit_closes_open_volumes(tmp_path: Path, backend: str) -> None:
    async def main() -> None:
        vol = await volgraph.connect(RECOMMENDED.on_disks(tmp_path))
        await vol.write_bytes("/f", b"text")

    anyio.run(main, backend=backend)

    assert not _graph_holders
    assert b"clean 1" in (tmp_path / "a/.glusterfs/volgraph.owner").read_bytes()


# --- without a loop --------------------------------------------------------------------------------------------------


def test_connect_sync_works_inside_running_event_loop(tmp_path: Path) -> None:
    async def cell() -> bytes:
        vol = volgraph.connect_sync(PAIR.on_disks(tmp_path))
        vol.write_bytes("/f", b"text")
        with volgraph.open_sync(PAIR.on_disks(tmp_path)) as same:
            return same.read_bytes("/f")

    assert asyncio.run(cell()) == asyncio.run(cell()) == b"text"
    volgraph.connect_sync(PAIR.on_disks(tmp_path)).close()
    assert not _graph_holders
    assert not threads()


async def test_connected_volume_is_a_context_manager(anyio_backend: str) -> None:
    with volgraph.connect_sync(Memory("m")) as blocking:
        blocking.write_bytes("/f", b"text")
    async with await volgraph.connect(Memory("m")) as vol:
        await vol.write_bytes("/f", b"text")

    assert blocking.closed
    with pytest.raises(OSError, match="the volume is closed"):
        await vol.read_bytes("/f")
    with pytest.raises(TypeError, match=r"write `async with volgraph\.open\(SPEC\)`"):
        volgraph.Volume("mirror.vol")  # type: ignore[arg-type]


def test_call_interrupted_by_close_reports_closed_volume() -> None:
    """This holds whatever the call waited for: here, a connection that closed with the volume."""
    vol = volgraph.connect_sync(Memory("m"))
    vol.close()
    error = vol._wrapped._caller.explained(OSError(errno.ENOTCONN, "pid-1: the graph is closed"))

    assert error.strerror == "the volume is closed: open it again"


def test_spec_path_expands_tilde(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / "m.vol").write_text(ONE)
    volgraph.connect_sync("~/m.vol").close()


def test_different_spec_for_open_disks_reports_the_difference(tmp_path: Path) -> None:
    """As when a cell of a notebook is run again after the spec was edited."""
    vol = volgraph.connect_sync(PAIR.on_disks(tmp_path))
    edited = PAIR.on_disks(tmp_path)
    edited.read_subvolume = "b"
    difference = "mirror has option read-subvolume unset in that spec, but b in this one"
    with pytest.raises(OSError, match=f"{difference}\nhint: close") as caught:
        volgraph.connect_sync(edited)
    assert caught.value.errno == errno.EBUSY
    vol.close()


def test_replica_of_open_disks_is_read_only(tmp_path: Path) -> None:
    with volgraph.open_sync(PAIR.on_disks(tmp_path)) as vol:
        vol.write_bytes("/f", b"text")
        with volgraph.open_sync(Posix("a", directory=str(tmp_path / "a"))) as replica:
            assert replica.read_bytes("/f") == b"text"
            with pytest.raises(OSError, match="a is a part of mirror") as caught:
                replica.mkdir("/d")
    assert caught.value.errno == errno.EROFS


def test_close_is_idempotent_and_later_calls_raise_enotconn() -> None:
    vol = volgraph.connect_sync(Memory("m"))
    vol.close()
    vol.close()
    with pytest.raises(OSError, match="the volume is closed: open it again") as caught:
        vol.listdir("/")

    assert caught.value.errno == errno.ENOTCONN
    assert not threads()


@pytest.mark.both_loops
@pytest.mark.anyio
async def test_connect_succeeds_while_previous_volume_is_closing(tmp_path: Path) -> None:
    first = await volgraph.connect(RECOMMENDED.on_disks(tmp_path))
    await first.write_bytes("/f", b"x")
    async with anyio.create_task_group() as group:
        group.start_soon(first.aclose)
        await anyio.lowlevel.checkpoint()
        second = await volgraph.connect(RECOMMENDED.on_disks(tmp_path))
    assert await second.read_bytes("/f") == b"x"
    await second.aclose()


def test_concurrent_threads_can_open_same_disks(tmp_path: Path) -> None:
    def use(number: int) -> None:
        with volgraph.open_sync(RECOMMENDED.on_disks(tmp_path)) as vol:
            vol.write_bytes(f"/{number}", b"")

    users = [threading.Thread(target=use, args=(number,)) for number in range(8)]
    for user in users:
        user.start()
    for user in users:
        user.join()

    with volgraph.open_sync(RECOMMENDED.on_disks(tmp_path)) as vol:
        assert len(vol.listdir("/")) == 8
    assert not threads()


def run(code: str, directory: Path) -> str:
    quiet = "-Wignore:This process:DeprecationWarning"  # Python warns of any fork beside threads
    done = subprocess.run(
        [sys.executable, quiet, "-c", code], cwd=directory, capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 0, done.stderr
    return done.stdout + done.stderr


def test_process_exit_flushes_and_closes_open_files(tmp_path: Path) -> None:
    (tmp_path / "a").mkdir()
    code = """
import volgraph, os
from volgraph.translators import Posix
vol = volgraph.connect_sync(Posix("a", directory=os.path.abspath("a")))
file = vol.open("/f", "wt")
file.write("held")
"""

    assert run(code, tmp_path) == ""
    assert (tmp_path / "a/f").read_bytes() == b"held"
    assert b"clean 1" in (tmp_path / "a/.glusterfs/volgraph.owner").read_bytes()


# --- other processes -------------------------------------------------------------------------------------------------

FORK = """
import asyncio, os, sys, volgraph
from volgraph.translators import Posix

def brick():
    return Posix("a", directory=os.path.abspath("a"))

def attempt(use):
    try:
        print("no error", use(), flush=True)
    except OSError as error:
        print(error.errno, error.strerror, flush=True)
"""


def test_forked_child_cannot_use_or_damage_inherited_translators(tmp_path: Path) -> None:
    """The child leaves its parent's `with` block and exits. A volume that it opens itself attaches to the parent."""
    (tmp_path / "a").mkdir()
    code = """
with volgraph.open_sync(brick()) as vol, vol.open("/f", "w+") as file:
    file.write(b"text")
    pid = os.fork()
    if not pid:
        attempt(lambda: vol.listdir("/"))
        attempt(lambda: file.read())
        attempt(lambda: volgraph.connect_sync(brick()).read_bytes("/f"))
    else:
        os.waitpid(pid, 0)
if pid:
    attempt(lambda: volgraph.connect_sync(brick()).read_bytes("/f"))
"""
    lines = run(FORK + code, tmp_path).splitlines()

    assert len([line for line in lines if "cannot be used in a forked process" in line]) == 2
    assert lines[2:] == ["no error b'text'"] * 2


def test_forked_child_cannot_use_inherited_async_volume(tmp_path: Path) -> None:
    code = """
async def main():
    vol = await volgraph.connect(volgraph.translators.Memory("m"))
    pid = os.fork()
    if not pid:
        attempt(lambda: vol.listdir("/").send(None))
        os._exit(0)
    os.waitpid(pid, 0)
    await vol.aclose()
asyncio.run(main())
"""

    assert "async volume cannot be used in a forked process" in run(FORK + code, tmp_path)


async def test_pickling_volume_or_file_fails_with_hint(anyio_backend: str) -> None:
    async with volgraph.open(Memory("m")) as vol, vol.open("/f", "w") as file:
        with volgraph.open_sync(Memory("m")) as blocking, blocking.open("/f", "w") as raw:
            for thing in (vol, file, blocking, raw):
                for send in (pickle.dumps, copy.copy):
                    with pytest.raises(TypeError, match="send the spec and the path"):
                        send(thing)  # type: ignore[operator]
