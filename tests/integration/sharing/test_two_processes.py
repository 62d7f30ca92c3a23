"""Two processes share one local mirror: the second attaches to the first, which owns the bricks."""

import errno
import os
import re
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager
from pathlib import Path
from typing import Any

import anyio
import pytest

import volgraph
from tests.support.commands import command
from tests.support.forked.process import forked_command, start_python
from tests.support.sharing.client_processes import AS_OTHER_USER, SPEC, ClientProcess, client_process, write_mirror_spec
from tests.support.sharing.specs import on_blame_pair, on_recommended
from tests.support.sharing.specs import spec as spec
from tests.support.status import findings
from tests.support.status import status as status_of_spec
from tests.support.waiting import until, wait_until
from volgraph.graph.runtime.local_files import runtime_dir_of
from volgraph.sharing import acquire, address, client
from volgraph.sharing.fingerprint import described
from volgraph.translators import Posix


@pytest.fixture
def owner(spec: str) -> Iterator[ClientProcess]:
    with client_process(spec) as started:
        yield started


def test_attached_client_reports_current_brick_state(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    with volgraph.open_sync(spec) as vol:
        assert [(copy.name, copy.state) for copy in vol.status().children] == [("a", "up"), ("b", "up")]
        assert (vol.status().state, vol.status().children[0].type) == ("up", "storage/posix")
        assert [child.name for child in vol.probe().children] == ["a", "b"]
        os.rename(tmp_path / "b", tmp_path / "away")
        vol.write_bytes("/f", b"")
        assert [(copy.name, copy.state) for copy in vol.status().children] == [("a", "up"), ("b", "down")]
        health = vol.health()
        assert (health.verdict, findings(health)) == ("degraded", [("offline", "b")])


@on_recommended
def test_owner_and_client_see_each_others_writes_immediately(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/mine", b"mine")

        assert vol.read_bytes("/hello") == b"hello"
        assert owner.evaluate("vol.read_bytes('/mine')") == "b'mine'"
        with vol.open("/log", "ab") as file:
            owner.evaluate("(log := vol.open('/log', 'ab')).write(b'theirs,'), log.close()")
            file.write(b"mine")
        assert owner.evaluate("vol.read_bytes('/log')") == "b'theirs,mine'"
    assert owner.finish() == 0
    for copy in "ab":
        assert (tmp_path / copy / "log").read_bytes() == b"theirs,mine"


@on_recommended
@pytest.mark.anyio
@pytest.mark.both_loops
async def test_client_attaches_from_any_event_loop(spec: str, owner: ClientProcess, anyio_backend: str) -> None:
    async with volgraph.open(spec) as vol:
        assert await vol.read_bytes("/hello") == b"hello"
    vol = await volgraph.connect(spec)
    assert await vol.listdir("/") == ["hello"]
    await vol.aclose()


@on_recommended
@pytest.mark.parametrize("library", ["asyncio", "trio"])
def test_owner_accepts_clients_on_any_event_loop(spec: str, library: str) -> None:
    """The owner starts its loop directly, without anyio."""
    main = "main()" if library == "asyncio" else "main"
    line = [sys.executable, "-c", COROUTINES.format(library=library, main=main), spec]
    with subprocess.Popen(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as owner:
        try:
            assert owner.stdout is not None
            assert owner.stdout.readline() == b"open\n"
            with volgraph.open_sync(spec) as vol:
                assert vol.read_bytes("/hello") == b"hello"
                assert vol.heal().clean
            listed = command("ls", spec)
            assert (listed.stdout, listed.stderr) == ("hello\n", "")
            assert command("status", spec).stdout.startswith("healthy")
            assert owner.communicate(timeout=60) == (b"", b"")
        finally:
            owner.kill()


@pytest.mark.parametrize("library", ["asyncio", "uvloop"])
def test_control_socket_is_removed_cleanly_despite_fd_reuse(
    spec: str, library: str, tmp_path: Path, caplog: Any
) -> None:
    """Event loops remove sockets themselves. The path that this one was bound to goes through a
    descriptor, whose number belongs to another file by then."""

    async def work() -> None:
        async with volgraph.open(spec):
            await until((tmp_path / "b/.glusterfs/volgraph.sock").exists)
            taken = [os.open(spec, os.O_RDONLY) for _ in range(20)]
        await anyio.sleep(0.01)
        for fd in taken:
            os.close(fd)

    anyio.run(work, backend_options={"use_uvloop": library == "uvloop"})

    assert caplog.messages == []
    assert not list(tmp_path.glob("*/.glusterfs/volgraph.sock"))


@on_recommended
def test_file_lock_of_owner_excludes_client(spec: str, owner: ClientProcess) -> None:
    owner.evaluate('exec(\'held = vol.open("/hello", "r+b").lock(); held.__enter__()\', globals())')
    with volgraph.open_sync(spec) as vol, vol.open("/hello", "r+b") as file:
        with pytest.raises(BlockingIOError), file.lock(wait=False):
            pass
        owner.evaluate("held.__exit__(None, None, None)")
        with file.lock(wait=False):
            pass


@on_recommended
def test_commands_work_while_another_process_owns_bricks(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    (tmp_path / "new").write_bytes(b"new")

    assert command("cp", str(tmp_path / "new"), f"{spec}:/").returncode == 0
    assert command("ls", spec).stdout == "hello\nnew\n"
    status = command("status", spec)
    assert (status.returncode, status.stderr) == (0, "")
    for node in ("mirror (cluster/afr) up", "a (storage/posix) up", "b (storage/posix) up"):
        assert node in status.stdout
    assert command("df", spec).returncode == 0


@on_recommended
def test_attached_command_warns_about_offline_replica(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    (tmp_path / "b").rename(tmp_path / "away")
    result = forked_command("cat", f"{spec}:/hello")
    assert result.stdout == "hello"
    assert result.stderr.startswith("mirror works without b: ")
    assert result.stderr.count("\n") - result.stderr.count("\nhint: ") == 1


def test_client_waits_for_late_control_socket(spec: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Bricks that may hang are locked only when opened, at which point their owner may not be listening yet."""
    (tmp_path / "mirror.vol").write_text(
        SPEC.replace("  option directory", "  option io-mode worker\n  option directory")
    )
    attach, tries = acquire.attach, list[float]()

    async def late(graph: Any, busy: Any, seconds: float) -> Any:
        tries.append(seconds)
        return await attach(graph, busy, seconds) if len(tries) > 2 else None

    monkeypatch.setattr(acquire, "attach", late)
    with client_process(spec), volgraph.open_sync(spec) as vol:
        vol.write_bytes("/from here", b"x")
        assert len(tries) > 2


def test_worker_mode_mirror_is_shared_through_fallback_socket(spec: str, tmp_path: Path) -> None:
    (tmp_path / "mirror.vol").write_text(
        SPEC.replace("  option directory", "  option io-mode worker\n  option directory")
    )
    socket_directory = Path(runtime_dir_of(os.geteuid()))
    with client_process(spec):
        assert not list(tmp_path.glob("*/.glusterfs/*.sock"))
        with volgraph.open_sync(spec) as vol:
            assert vol.read_bytes("/hello") == b"hello"
        mine = {Path(address.fallback_socket_path(str(tmp_path / name), os.geteuid())) for name in "ab"}
        assert mine <= set(socket_directory.iterdir())
    assert not mine & set(socket_directory.iterdir())


def test_describing_brick_that_may_hang_does_not_stat_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """This runs on the owner's event loop, where a hanging call would stop the whole process."""

    def hangs(*ignored: object) -> None:
        raise AssertionError("this would hang")

    brick = Posix("a", directory=str(tmp_path))
    monkeypatch.setattr(address, "may_hang", lambda disk, directory: True)
    monkeypatch.setattr(os, "stat", hangs)
    monkeypatch.setattr(os, "lstat", hangs)
    assert described(brick)[0]["folder"] == [str(tmp_path), 0, 0]


def test_owner_runs_heal_commands_for_clients(spec: str, tmp_path: Path) -> None:
    with client_process(spec):
        pass
    os.rename(tmp_path / "b", tmp_path / "away")
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/missed", b"text")
    silent = SPEC.replace("subvolumes a b", "option self-heal-daemon off\n  subvolumes a b")
    (tmp_path / "mirror.vol").write_text(silent)
    os.rename(tmp_path / "away", tmp_path / "b")
    with client_process(spec):
        info = command("heal", "--info", spec)
        assert "/missed" in info.stdout, info
        assert info.returncode == 1
        healed = command("heal", spec)
        assert "/missed" in healed.stdout, healed
        assert healed.returncode == 0
        wrong = command("accept", spec, "x")
        assert (wrong.returncode, "'x'" in wrong.stderr) == (1, True)
    assert (tmp_path / "b/missed").read_bytes() == b"text"


@pytest.mark.parametrize("replaced", [False, True])
def test_removed_disk_is_detected_immediately_on_attach(
    spec: str, owner: ClientProcess, tmp_path: Path, replaced: bool
) -> None:
    """The owner has the old directory open, and would otherwise use it until its next health check."""
    (tmp_path / "b").rename(tmp_path / "away")
    if replaced:
        (tmp_path / "b").mkdir()
    health = status_of_spec(spec)
    assert (health.verdict, findings(health)) == ("degraded", [("offline", "b")])
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/new", b"text")
    assert (tmp_path / "a/new").exists()
    assert not (tmp_path / "away/new").exists()


@on_recommended
def test_accept_resyncs_new_disk_through_running_owner(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    """It must fill the directory now at that path, not the old one that the owner has open."""
    (tmp_path / "b").rename(tmp_path / "away")
    (tmp_path / "b").mkdir()
    filled = command("accept", spec, "b")
    assert filled.returncode == 0, filled
    assert (tmp_path / "b/hello").read_bytes() == b"hello"
    assert command("status", spec).stdout.startswith("healthy")


@on_blame_pair
def test_attached_client_cannot_remove_conflicting_versions(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    (tmp_path / "a/x").write_text("edited on a")
    (tmp_path / "b/x").write_text("by hand")
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/new", b"new")
        for change in (lambda: vol.unlink("/x"), lambda: vol.rename("/new", "/x")):
            with pytest.raises(OSError) as caught:
                change()
            assert caught.value.errno == errno.EIO
            assert f"if the replicas differ: volgraph heal --info {spec}" in str(caught.value)
    assert (tmp_path / "a/x").read_text() == "edited on a"
    assert (tmp_path / "b/x").read_text() == "by hand"


def test_different_spec_is_refused_with_the_difference(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    other = tmp_path / "other.vol"
    for old, new, difference in (
        ("volume mirror", "volume m", "top volume is mirror in that spec, but m in"),
        ("subvolumes a b", "subvolumes b a", "mirror has subvolumes a b in that spec, but b a in"),
        ("  subvolumes", "  option quorum-type none\n  subvolumes", "quorum-type unset in that spec, but none in"),
    ):
        other.write_text(SPEC.replace(old, new))
        with pytest.raises(OSError, match=difference) as caught, volgraph.open_sync(str(other)):
            pass
        assert caught.value.errno == errno.EBUSY
        assert f"is in use by pid {owner.pid} (" in str(caught.value)


def test_single_replica_opens_read_only_while_mirror_is_owned(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    """This is how the operator inspects the versions of a conflict."""
    (tmp_path / "b/hello").write_bytes(b"by hand")

    assert command("cp", "--copy", "b", f"{spec}:/hello", str(tmp_path / "of-b")).returncode == 0
    assert (tmp_path / "of-b").read_bytes() == b"by hand"
    with volgraph.open_sync(spec, top="b") as copy:
        assert copy.probe().name == "b"
        with pytest.raises(OSError) as caught:
            copy.write_bytes("/hello", b"")
        assert caught.value.errno == errno.EROFS


@on_recommended
def test_refused_write_to_single_replica_names_mirror_owner(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    """The spec may contain only that replica, so the user may not know about the mirror."""
    part = tmp_path / "a.vol"
    part.write_text(SPEC[: SPEC.index("end-volume")] + "end-volume\n")
    why = f"(a is a part of mirror, which pid {owner.pid} has open: write to mirror, with its own spec)"
    for words in (["rm", f"{part}:/hello"], ["mkdir", f"{part}:/new"], ["cp", str(part), f"{part}:/new"]):
        assert f"Read-only file system {why}" in command(*words).stderr
    with volgraph.open_sync(str(part)) as copy, copy.open("/hello") as file:
        with pytest.raises(OSError, match=re.escape(why)):
            copy.open("/hello", "r+")
        assert file.read() == b"hello"
    with volgraph.open_sync(spec) as whole:
        whole.unlink("/hello")


@on_recommended
def test_cp_refuses_destination_inside_brick(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    into = command("cp", f"{spec}:/hello", str(tmp_path / "a/again"))
    assert "brick" in into.stderr
    assert not (tmp_path / "a/again").exists()


def test_refused_process_leaves_unowned_brick_untouched(tmp_path: Path) -> None:
    """The locks alone reveal the owner, although the unowned brick comes first in the spec.

    The owner imports its server on demand, which on a busy machine may outlast the default wait of `open`.
    """
    spec = write_mirror_spec(tmp_path)
    with client_process(spec):
        pass
    only_b = tmp_path / "b.vol"
    only_b.write_text(SPEC[: SPEC.index("volume mirror")].partition("end-volume\n")[2])
    record = (tmp_path / "a/.glusterfs/volgraph.owner").read_bytes()
    with client_process(str(only_b)):
        with pytest.raises(OSError, match="is b in that spec, but mirror"), volgraph.open_sync(spec, wait=60):
            pass
        assert (tmp_path / "a/.glusterfs/volgraph.owner").read_bytes() == record


@on_recommended
def test_stale_socket_of_killed_owner_does_not_block_open(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    owner.kill()
    socket_path = tmp_path / "a/.glusterfs/volgraph.sock"
    assert stat.S_ISSOCK(socket_path.stat().st_mode)

    with volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/hello") == b"hello"
        assert forked_command("cat", f"{spec}:/hello").stdout == "hello"
    assert not socket_path.exists()


@contextmanager
def stopped(owner: ClientProcess, directory: Path) -> Iterator[str]:
    os.kill(owner.pid, signal.SIGSTOP)
    try:
        yield f"it is suspended; to resume it, run: kill -CONT {owner.pid}"
    finally:
        os.kill(owner.pid, signal.SIGCONT)


@contextmanager
def busy(owner: ClientProcess, directory: Path) -> Iterator[str]:
    """Block the owner's event loop, as a computation in a notebook does."""
    began, done = directory / "began", directory / "done"
    computing = threading.Thread(target=owner.evaluate, args=[f"vol._wait(compute, {str(began)!r}, {str(done)!r})"])
    computing.start()
    wait_until(began.exists)
    try:
        yield "it may be healing"
    finally:
        done.touch()
        computing.join()


COMPUTES = """
import os, time
async def compute(began, done):
    open(began, "w").close()
    while not os.path.exists(done):
        time.sleep(0.01)
"""


@on_recommended
@pytest.mark.parametrize("silent", [stopped, busy])
def test_unresponsive_owner_is_reported_with_pid_and_hint(
    spec: str,
    tmp_path: Path,
    silent: Callable[[ClientProcess, Path], AbstractContextManager[str]],
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def attach_briefly() -> None:
        async with volgraph.open(spec, wait=0.5):
            pass

    monkeypatch.setattr(client, "SILENT_SECONDS", 0.05)
    with client_process(spec, COMPUTES) as owner, volgraph.open_sync(spec) as vol, ThreadPoolExecutor() as threads:
        with silent(owner, tmp_path) as why:
            listed = threads.submit(vol.listdir, "/")
            with pytest.raises(OSError, match=f"pid {owner.pid} .*\nhint: {why}"):
                anyio.run(attach_briefly)
            (message,) = wait_until(lambda: caplog.messages, "the warning")
            assert message.startswith(f"mirror waits for pid {owner.pid}, which owns the bricks: {why}")
        assert listed.result() == ["hello"]


def test_commands_report_down_volume_through_its_owner(tmp_path: Path) -> None:
    spec = write_mirror_spec(tmp_path)
    (tmp_path / "mirror.vol").write_text(
        SPEC.replace("  subvolumes", "  option quorum-type fixed\n  option quorum-count 2\n  subvolumes")
    )
    with client_process(spec):
        pass
    os.rename(tmp_path / "b", tmp_path / "away")
    line = [sys.executable, "-c", DOWN, spec]
    with start_python(line, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as owner:
        assert owner.stdout is not None
        assert owner.stdout.readline() == b"down\n"
        status = command("status", spec)
        assert status.returncode == 1
        assert "b (storage/posix) down" in status.stdout
        fact, hint = command("ls", spec).stderr.splitlines()
        assert "mirror is down" in fact
        assert hint == f"hint: mount the disk at {tmp_path}/b"
        os.rename(tmp_path / "away", tmp_path / "b")
        result = command("ls", spec)
        assert result.returncode == 0 or "is reopening its disks: try again in a few seconds" in result.stderr


@on_recommended
def test_concurrent_short_commands_wait_for_each_other(spec: str) -> None:
    """Each exits too soon to serve the others."""
    line = [sys.executable, "-m", "volgraph", "mkdir"]
    started = [start_python([*line, f"{spec}:/{number}"], stderr=subprocess.PIPE) for number in range(4)]
    for each in started:
        assert each.communicate(timeout=60)[1] == b""
        assert each.returncode == 0
    assert command("ls", spec).stdout == "0\n1\n2\n3\n"


@on_recommended
def test_long_running_command_accepts_clients(spec: str) -> None:
    with start_python([sys.executable, "-c", LONG, spec], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as long:
        assert long.stdout is not None
        assert long.stdout.readline() == b"at work\n"
        assert command("ls", spec).stdout == "f\n"
        assert long.poll() is None


def test_owner_without_control_socket_is_reported_with_hint(spec: str, owner: ClientProcess, tmp_path: Path) -> None:
    for name in "ab":
        record = tmp_path / name / ".glusterfs/volgraph.owner"
        lines = record.read_text().splitlines(keepends=True)
        record.write_text("".join(line for line in lines if not line.startswith(("door", "host"))))
    with pytest.raises(OSError, match=r"hint: wait until") as caught, volgraph.open_sync(spec, wait=0.1):
        pass
    assert f"pid {owner.pid} (" in str(caught.value)


def test_brick_with_long_path_can_be_shared(tmp_path: Path) -> None:
    """The path of a socket has 107 bytes at most."""
    spec = write_mirror_spec(tmp_path / ("long" * 30))
    with client_process(spec), volgraph.open_sync(spec) as vol:
        assert vol.read_bytes("/hello") == b"hello"


COROUTINES = """
import anyio.to_thread, {library}, sys, volgraph
async def main():
    async with volgraph.open(sys.argv[1]) as vol:
        await vol.write_bytes("/hello", b"hello")
        print("open", flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)
{library}.run({main})
"""

DOWN = """
import anyio, sys
from volgraph.sharing.acquire import owned
from volgraph.opening import linked
async def main():
    graph = await linked(sys.argv[1])
    async with owned(graph, 60):
        await graph.heard_from_all(60)
        print(graph.top.state.value, flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)
anyio.run(main)
"""

LONG = """
import anyio, sys
from volgraph.opening import linked, volume_on
async def main():
    async with volume_on(await linked(sys.argv[1]), 60, brief=True) as vol:
        await vol.write_bytes("/f", b"")
        print("at work", flush=True)
        await anyio.to_thread.run_sync(sys.stdin.read)
anyio.run(main)
"""


@on_recommended
@pytest.mark.skipif(os.geteuid() != 0, reason="only the bricks of root have files of several users")
def test_owner_enforces_peer_credentials_from_kernel(spec: str) -> None:
    """The client claims to be root, while the owner is patched to get another uid from the kernel."""
    with client_process(spec, AS_OTHER_USER) as owner:
        owner.evaluate("vol.chmod('/', 0o777)")
        owner.evaluate("vol.chmod('/hello', 0o600)")
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/mine", b"")
            assert vol.stat("/mine").st_uid == 4321
            with pytest.raises(PermissionError):
                vol.read_bytes("/hello")


SERVER = """
volume server
  type protocol/server
  option listen-port 0
  subvolumes mirror
end-volume
"""


def test_served_mirror_is_usable_locally_while_server_runs(spec: str, tmp_path: Path) -> None:
    """With the spec of the server, and with one that has the mirror alone."""
    served = tmp_path / "served.vol"
    served.write_text(SPEC + SERVER)
    line = [sys.executable, "-m", "volgraph", "serve", str(served)]
    with start_python(line, stdout=subprocess.PIPE) as server:
        assert server.stdout is not None
        assert server.stdout.readline().startswith(b"serving mirror on")
        try:
            with volgraph.open_sync(spec) as vol:
                vol.write_bytes("/f", b"text")
            assert command("cat", f"{served}:/f").stdout == "text"
            assert "mirror (cluster/afr) up" in command("status", str(served)).stdout
        finally:
            server.terminate()
    assert (tmp_path / "b/f").read_bytes() == b"text"
