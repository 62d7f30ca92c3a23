"""The owner exits or is killed while clients use it. Their calls wait for the next owner."""

import errno
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import nightly
from tests.support.commands import command
from tests.support.gluster.glusterd import is_alive
from tests.support.sharing.client_processes import AS_OTHER_USER, ClientProcess, client_process
from tests.support.sharing.specs import on_blame_pair, on_recommended
from tests.support.sharing.specs import spec as spec
from tests.support.waiting import HANG_SECONDS, wait_until
from volgraph.graph import State, is_outcome_unknown
from volgraph.sharing import client, successor


@pytest.fixture(autouse=True)
def _no_keeper(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Start no automatic successor, except in the tests named `test_volgraph_keep*`."""
    monkeypatch.setattr(successor, "IDLE_SECONDS", 1)
    if not request.function.__name__.startswith("test_volgraph_keep"):
        monkeypatch.setattr(successor.Successor, "start", lambda self: None)
        monkeypatch.setattr(client, "OWNER_SECONDS", HANG_SECONDS)


WRITES_NOTHING = "volgraph.VolumeSync.write_bytes = lambda *ignored: None\n"


class NextOwner:
    """Starts the next owner in the background. It does not rewrite /hello, which the test may be reading."""

    def __init__(self, spec: str, before: str = "") -> None:
        self._spec, self._before = spec, before
        self._program: ClientProcess | None = None

    def _start(self, first: ClientProcess) -> None:
        first.process.wait(HANG_SECONDS)
        self._program = ClientProcess(self._spec, WRITES_NOTHING + self._before)

    def after(self, first: ClientProcess) -> None:
        """Start it when the first owner has exited. Return immediately."""
        self._thread = threading.Thread(target=self._start, args=(first,))
        self._thread.start()

    @property
    def program(self) -> ClientProcess:
        self._thread.join()
        assert self._program is not None
        return self._program


@contextmanager
def next_owner(spec: str, before: str = "") -> Iterator[NextOwner]:
    """Enter this first: the next owner must outlive the volumes that use it."""
    owner = NextOwner(spec, before)
    try:
        yield owner
    finally:
        owner.program.cleanup()


@pytest.mark.parametrize(("spec", "killed"), [("recommended", True), ("pair", False)], indirect=["spec"])
def test_calls_and_open_files_survive_owner_change(spec: str, killed: bool) -> None:
    with (
        next_owner(spec) as second,
        client_process(spec) as first,
        volgraph.open_sync(spec) as vol,
        vol.open("/f", "w+b") as file,
    ):
        file.write(b"abc")
        (first.kill if killed else first.finish)()
        second.after(first)
        assert vol.listdir("/") == ["f", "hello"]
        file.write(b"def")
        assert second.program.evaluate("vol.read_bytes('/f')") == "b'abcdef'"


NO_BACKGROUND_HEAL = """
from volgraph.translators.cluster.afr.blame.heal.daemon import HealDaemon
HealDaemon.wake = lambda self: None
"""


def test_heal_after_owner_crash_changes_nothing_clients_have_read(spec: str, tmp_path: Path) -> None:
    """The owner is killed when it has written to one copy only."""
    with client_process(spec) as first:
        first.evaluate("globals().update(file=vol.open('/f', 'wb', buffering=0)) or file.write(b'old')")
        first.kill()
    with (tmp_path / "a/f").open("r+b") as copy:
        copy.write(b"new")
    with client_process(spec, NO_BACKGROUND_HEAL), volgraph.open_sync(spec) as vol:
        seen = vol.read_bytes("/f")
        vol.heal()
        assert vol.read_bytes("/f") == seen


EXITS_IN_STATFS = """
import errno, os, threading
from volgraph.translators.cluster.afr import Afr
async def statfs(self, call, loc):
    threading.Timer(0.1, os._exit, (0,)).start()
    raise OSError(errno.ENOTCONN, "the disks are closed")
Afr.statfs = statfs
"""


@on_recommended
def test_call_refused_by_exiting_owner_waits_for_successor(spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "LOOK_SECONDS", HANG_SECONDS)  # the time that the owner has to exit
    with next_owner(spec) as second, client_process(spec, EXITS_IN_STATFS) as first, volgraph.open_sync(spec) as vol:
        second.after(first)
        assert vol.statvfs("/").f_blocks > 0


@pytest.mark.parametrize("noticed", [nightly(True), False])
def test_volgraph_keep_takes_over_disks_returning_after_owner_exit(spec, tmp_path, monkeypatch, noticed):
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.5)
    checked = f"storage/posix\n  option health-check-interval {0.2 if noticed else 600}"
    Path(spec).write_text(Path(spec).read_text().replace("storage/posix", checked))
    with client_process(spec) as first, volgraph.open_sync(spec) as vol:
        for name in "ab":
            (tmp_path / name).rename(tmp_path / f"{name}.away")
        if not noticed:
            first.kill()
        wait_until(lambda: vol.graph.top.state is State.DOWN, "the volume is down")
        if noticed:
            first.finish()
        for name in "ab":
            (tmp_path / f"{name}.away").rename(tmp_path / name)
        wait_until(lambda: vol.graph.top.state is State.UP, "the volume is back")
        assert vol.listdir("/") == ["hello"]
        keeper = vol.graph.top.client.pid
    wait_until(lambda: not is_alive(keeper), "the keeper has ended")


@on_recommended
def test_volgraph_keep_takes_over_and_exits_when_idle(spec: str, tmp_path: Path) -> None:
    record = tmp_path / "a/.glusterfs/volgraph.owner"
    with client_process(spec) as first:
        with volgraph.open_sync(spec) as vol, vol.open("/f", "w+b") as file:
            first.kill()
            file.write(b"text")
            assert " keep --until-idle " in record.read_text()
            stderr = f"/proc/{vol.graph.top.client.pid}/fd/2"
            wait_until(lambda: os.readlink(stderr) == os.devnull, "the keeper to close the pipe to its client")
            assert command("status", spec).returncode == 0
        wait_until(lambda: "clean 1" in record.read_text(), "the keeper to exit")
    with volgraph.open_sync(spec) as vol:  # the disks are free again
        assert vol.read_bytes("/f") == b"text"
        assert str(os.getpid()) in record.read_text()


@on_recommended
@pytest.mark.parametrize(
    ("program", "script", "cause", "io_mode"),
    [
        ("uwsgi", "exit 0", "uwsgi", "inline"),
        ("python", "echo no such module >&2; exit 1", "no such module", "worker"),
        ("python", "kill -9 $$", "-9", "inline"),
        ("python", None, "No such file", "inline"),
    ],
    ids=["embedded", "fails", "killed", "missing"],
)
def test_volgraph_keep_that_does_not_start_leaves_bricks_to_client(
    spec, tmp_path, monkeypatch, caplog, program, script, cause, io_mode
):
    Path(spec).write_text(Path(spec).read_text().replace("storage/posix", f"storage/posix option io-mode {io_mode}"))
    executable = tmp_path / program
    if script is not None:
        executable.write_text(f"#!/bin/sh\n{script}\n")
        executable.chmod(0o755)
    with client_process(spec) as first, volgraph.open_sync(spec) as vol, vol.open("/f", "wb") as file:
        monkeypatch.setattr(sys, "executable", str(executable))
        first.finish()
        file.write(b"text")
        assert (vol.read_bytes("/f"), vol.graph.top.client.pid) == (b"text", os.getpid())
    assert cause in caplog.text


@on_recommended
def test_closing_client_starts_no_successor(spec: str, monkeypatch: pytest.MonkeyPatch) -> None:
    started = list[successor.Successor]()
    monkeypatch.setattr(successor.Successor, "start", started.append)
    with client_process(spec):
        with volgraph.open_sync(spec) as vol:
            assert vol.listdir("/") == ["hello"]
        assert started == []


@on_recommended
def test_missing_successor_gives_enotconn_with_hint_until_one_starts(
    spec: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(client, "OWNER_SECONDS", 0.5)
    with next_owner(spec) as second, client_process(spec) as first, volgraph.open_sync(spec) as vol:
        first.kill()
        with pytest.raises(OSError, match="open the volume again") as caught:
            vol.listdir("/")
        assert caught.value.errno == errno.ENOTCONN
        second.after(first)
        assert second.program.evaluate("vol.listdir('/')") == "['hello']"
        wait_until(lambda: vol.status().state == "up", "the volume to come up")
        assert vol.read_bytes("/hello") == b"hello"  # it is back without being opened again


@on_recommended
@pytest.mark.skipif(os.geteuid() != 0, reason="only the bricks of root have files of several users")
def test_open_file_made_read_only_stays_writable_after_failover(spec: str) -> None:
    """git does this with each object. The unprivileged client must be able to reopen it on the next owner."""
    with next_owner(spec, AS_OTHER_USER) as second, client_process(spec, AS_OTHER_USER) as first:
        first.evaluate("vol.chmod('/', 0o777)")
        with volgraph.open_sync(spec) as vol, vol.open("/f", "w+b") as file:
            vol.chmod("/f", 0o444)
            first.kill()
            second.after(first)
            assert file.write(b"text") == 4


DIES_BEFORE_REPLY = """
import os
from volgraph.translators.protocol.server.dispatch import Dispatcher
succeed = Dispatcher._succeed
def succeed_or_die(self, xid, procedure, args, answer):
    if procedure.fop == "{fop}":
        os._exit(9)
    succeed(self, xid, procedure, args, answer)
Dispatcher._succeed = succeed_or_die
"""


@contextmanager
def owner_dying_after(spec: str, fop: str, before_next: str = "") -> Iterator[volgraph.VolumeSync]:
    """Yield a client whose owner applies the first such fop, and dies before replying."""
    with next_owner(spec, before_next) as second:
        first = ClientProcess(spec, DIES_BEFORE_REPLY.format(fop=fop))
        with volgraph.open_sync(spec) as vol:
            second.after(first)
            yield vol
            assert first.process.wait() == 9
            assert vol.heal().clean
        first.cleanup()


@on_recommended
def test_create_with_lost_reply_yields_an_open_file(spec: str) -> None:
    with owner_dying_after(spec, "create") as vol:
        with vol.open("/new", "xb", permissions=0o444) as file:
            file.write(b"new")
        assert vol.read_bytes("/new") == b"new"


@on_recommended
def test_rename_with_lost_reply_has_unknown_outcome(spec: str) -> None:
    with owner_dying_after(spec, "rename") as vol:
        with pytest.raises(OSError, check=is_outcome_unknown) as caught:
            vol.rename("/hello", "/new")
        assert (caught.value.errno, vol.listdir("/")) == (errno.EIO, ["new"])


@pytest.mark.parametrize("spec", ["pair"], indirect=True)
def test_buffer_does_not_resend_append_of_unknown_outcome(spec: str) -> None:
    with owner_dying_after(spec, "writev") as vol:
        file = vol.open("/hello", "ab", buffering=-1)
        file.write(b"!")
        for step in (file.flush, file.close):
            with pytest.raises(OSError, check=is_outcome_unknown):
                step()
        assert vol.read_bytes("/hello") == b"hello!"


PUTS_FILE_BACK = """
from volgraph.sharing.control_socket import ControlSockets
listen = ControlSockets.keep_listening
async def listen_after_rename(self, after):
    await self._graph.up(60)
    await volgraph.Volume(self._graph).rename("/other", "/hello")
    await listen(self, after)
ControlSockets.keep_listening = listen_after_rename
"""


@on_recommended
def test_unlink_with_lost_reply_spares_the_file_once_it_is_put_back(spec: str) -> None:
    """The entry has the same gfid again, so only the ctime on a real disk shows the difference."""
    with owner_dying_after(spec, "unlink", PUTS_FILE_BACK) as vol:
        vol.link("/hello", "/other")
        with pytest.raises(OSError, check=is_outcome_unknown):
            vol.unlink("/hello")
        assert vol.listdir("/") == ["hello"]


def swap_in_the_stale_disk(directory: Path) -> None:
    (directory / "a").rename(directory / "a.away")
    (directory / "b.away").rename(directory / "b")


@on_blame_pair
@pytest.mark.parametrize("remedy", ["the newer disk returns", nightly("it is forgotten")])
@pytest.mark.parametrize("killed", [True, False])
def test_volgraph_keep_learns_stale_replica_from_clients(spec: str, tmp_path: Path, killed: bool, remedy: str) -> None:
    Path(spec).write_text(Path(spec).read_text().replace("posix", "posix\n  option health-check-interval 0.2"))
    with volgraph.open_sync(spec) as vol:
        vol.write_bytes("/f", b"old")
    (tmp_path / "b").rename(tmp_path / "b.away")
    with client_process(spec) as first, volgraph.open_sync(spec) as vol:
        if killed:
            vol.write_bytes("/f", b"new")
        else:  # the client is idle, and still has to learn of it
            first.evaluate("vol.write_bytes('/f', b'new')")
        (first.kill if killed else first.finish)()
        swap_in_the_stale_disk(tmp_path)
        with pytest.raises(OSError, match="b: it lacks changes that a has") as caught:
            # The next owner may have opened a before the swap. It serves that brick until its next health check.
            wait_until(lambda: vol.read_bytes("/f") != b"new", "a is found missing")
        assert caught.value.errno == errno.ENOTCONN
        if remedy == "it is forgotten":
            assert command("forget", "--anyway", spec, "a").returncode == 0
        else:
            (tmp_path / "a.away").rename(tmp_path / "a")
        wait_until(lambda: vol.graph.top.state is State.UP, "the volume is up")
        assert vol.read_bytes("/f") == (b"old" if remedy == "it is forgotten" else b"new")


@on_recommended
def test_client_warns_when_successor_lacks_replica(spec: str, tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with next_owner(spec) as second, client_process(spec) as first, volgraph.open_sync(spec) as vol:
        first.finish()
        (tmp_path / "a").rename(tmp_path / "a.away")
        second.after(first)
        assert vol.read_bytes("/hello") == b"hello"
        wait_until(lambda: "mirror works without a" in caplog.text, "the client warns")
