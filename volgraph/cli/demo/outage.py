"""`volgraph demo`: a mirror of two servers fails over during a copy, refuses to serve old data, and heals.

Each command that is shown runs as a process of its own. Each `ok` line compares directories without using volgraph.
"""

import errno
import os
import shlex
import shutil
import socket
import subprocess
import sys
import sysconfig
import tempfile
from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import anyio
import anyio.abc

from volgraph.graph import host

from .mirror import Server, Verdicts, differences, library_files, say, step, temporary_workdir

FILES_MAX = 300
REPLICAS = ("a", "b")
HOST = "127.0.0.1"
POLL_SECONDS = 0.02


async def demo_outage(files_max: int) -> int:
    """Run the demo in a temporary directory, which is removed afterwards. Return the exit status."""
    async with AsyncExitStack() as stack:
        directory = stack.enter_context(temporary_workdir())
        servers = {}
        for name in REPLICAS:
            port = stack.enter_context(_reserved_port()).getsockname()[1]
            servers[name] = Server(directory / f"mirror.{name}.vol", log=directory / f"{name}.log", port=port)
            stack.push_async_callback(servers[name].stop)
        say(f"Two servers fail over, and never serve old data. Everything runs in {directory}.")
        await _create_mirror(directory, servers)
        await _copy_and_kill(directory, servers["a"], files_max)
        verdicts = Verdicts()
        removed = await _work_degraded(directory, verdicts)
        await _refuse_old_data(directory, servers, removed, verdicts)
        await _heal_and_compare(directory, servers["b"], verdicts)
    return verdicts.conclude("`volgraph init --help`, or `volgraph demo --all` for the full tour")


def _reserved_port() -> socket.socket:
    """Bind a free port without listening. A server can still bind it, and the kernel assigns it to no other socket."""
    reservation = socket.socket()
    reservation.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    reservation.bind((HOST, 0))
    return reservation


async def _create_mirror(directory: Path, servers: Mapping[str, Server]) -> None:
    step("Create a mirror on two servers, without a third machine")
    members = [f"{HOST}:{server.port}:$PWD/{name}" for name, server in servers.items()]
    await _run(directory, f"init mirror.vol {' '.join(members)}")
    for name, server in servers.items():
        (directory / name).mkdir(exist_ok=True)
        await _spawn(server)
    for server in servers.values():
        await server.wait_until_serving()
    await _run(directory, "init --resume mirror.vol")


async def _copy_and_kill(directory: Path, server: Server, files_max: int) -> None:
    library = Path(sysconfig.get_path("stdlib"))
    files = library_files(library, files_max)
    for path in files:
        target = directory / "files" / path.relative_to(library)
        target.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, target, follow_symlinks=False)
    step(f"Copy {len(files)} files of Python's standard library, and kill a server halfway")
    async with _running(directory, "cp -r --summary files mirror.vol:/") as copy:
        while copy.returncode is None and len(_files_in(directory / "a/files")) < len(files) // 2:  # noqa: ASYNC110
            await anyio.sleep(POLL_SECONDS)
        await server.stop()
        say(f"   the server of a was killed (SIGKILL) with {len(_files_in(directory / 'a/files'))} files on its disk")


async def _work_degraded(directory: Path, verdicts: Verdicts) -> Path:
    """Return the path of a file that was removed from the volume, and that the offline replica still has."""
    step("Continue on b: delete a file that a still has, and read everything back")
    stale = directory / "a"
    removed = min(_files_in(stale / "files"), key=lambda path: (len(path.parts), path)).relative_to(stale)
    await _run(directory, f"rm {shlex.quote(f'mirror.vol:/{removed}')}", quiet=True)
    (directory / removed).unlink()
    await _run(directory, "cp -r mirror.vol:/files read-back", quiet=True)
    verdicts.check("every other file equals its original", differences(directory / "files", directory / "read-back"))
    missed = differences(directory / "files", stale / "files")
    verdicts.check(f"the disk of a is out of date in {len(missed)} places", [] if missed else ["it missed nothing"])
    return removed


async def _refuse_old_data(directory: Path, servers: Mapping[str, Server], removed: Path, verdicts: Verdicts) -> None:
    step("Kill b too, restart only a, and ask it for the deleted file")
    await servers["b"].stop()
    await _spawn(servers["a"])
    await servers["a"].wait_until_serving()
    await _run(directory, f"cp {shlex.quote(f'mirror.vol:/{removed}')} old-data", status=1)
    is_read = (directory / "old-data").exists(follow_symlinks=False)
    verdicts.check("a refuses to serve its old data", [f"{removed} was read"] if is_read else [])


async def _heal_and_compare(directory: Path, server: Server, verdicts: Verdicts) -> None:
    step("Restart b, and heal what a missed")
    await _spawn(server)
    await server.wait_until_serving()
    await _run(directory, "heal --until-healthy 600 mirror.vol")
    step("Compare each disk with the originals, without volgraph")
    for name in REPLICAS:
        found = differences(directory / "files", directory / name / "files")
        verdicts.check(f"{name} has the same names, modes and bytes, and not the deleted file", found)


def _files_in(directory: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


async def _spawn(server: Server) -> None:
    say(f"   $ volgraph serve {server.spec.name} &")
    await server.spawn()


async def _run(directory: Path, command: str, quiet: bool = False, status: int = 0) -> None:
    async with _running(directory, command, quiet, status):
        pass


@asynccontextmanager
async def _running(
    directory: Path, command: str, quiet: bool = False, status: int = 0
) -> AsyncIterator[anyio.abc.Process]:
    """Start a command, and wait for it after the block. Show the first paragraph of its output, unless `quiet`.

    If it does not exit with `status`, show all its output and raise ECHILD.
    """
    say(f"   $ volgraph {command}")
    words = [word.replace("$PWD", str(directory)) for word in shlex.split(command)]
    with tempfile.TemporaryFile(dir=directory) as log:
        argv = [sys.executable, "-m", "volgraph", *words]
        with anyio.CancelScope(shield=True):  # a cancelled start would not wait for the process
            process = await anyio.open_process(argv, cwd=directory, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        async with process:
            yield process
        log.seek(0)
        output = host.fsdecode(log.read())
    if process.returncode == status:
        output = "" if quiet else output.partition("\n\n")[0]
    for line in output.splitlines():
        say(f"   {line}")
    if process.returncode != status:
        raise OSError(errno.ECHILD, f"`volgraph {words[0]}` exited with status {process.returncode}")
