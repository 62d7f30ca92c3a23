"""Closing syncs real bricks that keep running: behind servers, in the process that owns them, and in a shared graph."""

import errno
import subprocess
import sys
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.waiting import HANG_SECONDS
from volgraph.cli.main import main
from volgraph.graph.runtime.syscalls import Disk
from volgraph.translators import Afr, Client, Posix, Server

pytestmark = pytest.mark.checks_close


@pytest.fixture
def syncs(monkeypatch):
    """The names of the syncs that bricks have made."""
    calls = []
    for name in ("fsync", "syncfs"):
        monkeypatch.setattr(Disk, name, lambda _, fd, name=name: calls.append(name))
    return calls


def bricks(directory):
    for name in "abc":
        (directory / name).mkdir()
    return [Posix(name, directory=directory / name) for name in "abc"]


def saved(path, top):
    path.write_text(volgraph.to_spec(top).to_vol())
    return str(path)


@pytest.fixture
def served(tmp_path):
    """The spec of a mirror of three servers, and those servers."""
    with ExitStack() as stack:
        servers, clients = [], []
        for brick in bricks(tmp_path):
            server = Server("server", [brick], bind_address="127.0.0.1", listen_port=0, auth={brick.name: "*"})
            servers.append(stack.enter_context(volgraph.open_sync(server)))
            address = {"remote_host": "127.0.0.1", "remote_port": server.port, "remote_subvolume": brick.name}
            clients.append(Client(brick.name, **address))
        yield saved(tmp_path / "client.vol", Afr("mirror", clients)), servers


def test_cp_of_a_tree_ends_with_one_syncfs_of_each_brick(tmp_path, served, syncs):
    (tree := tmp_path / "tree").mkdir()
    for number in range(30):
        (tree / str(number)).write_text("data")
    volgraph.connect_sync(served[0]).close()
    syncs.clear()

    assert main(["cp", "-r", str(tree), f"{served[0]}:/"]) == 0
    assert syncs.count("syncfs") == 3


def test_cp_fails_if_the_disks_cannot_sync(tmp_path, served, monkeypatch, capsys):
    def fail(*_):
        raise OSError(errno.EIO, "Input/output error")

    (source := tmp_path / "f").write_text("data")
    with volgraph.open_sync(served[0]) as vol:
        vol.put("/first", b"")
    with monkeypatch.context() as patch:
        for name in ("fsync", "fdatasync", "syncfs"):
            patch.setattr(Disk, name, fail)
        assert main(["cp", str(source), f"{served[0]}:/f"]) == 1
    assert "may not be on disk" in capsys.readouterr().err


def test_blocking_close_raises_after_closing_and_spares_the_error_of_the_block(served):
    spec, servers = served
    first, second = volgraph.connect_sync(spec), volgraph.connect_sync(spec)
    first.mkdir("/first")
    second.mkdir("/second")
    for server in servers:
        server.close()

    with pytest.raises(OSError, match="may not be on disk") as raised:
        first.close()
    assert (raised.value.errno, first.closed) == (errno.ENOTCONN, True)
    with pytest.raises(KeyError, match="may not be on disk"), second:
        raise KeyError


def test_close_syncs_local_bricks_that_another_volume_keeps_open(tmp_path, syncs):
    spec = saved(tmp_path / "local.vol", Afr("mirror", bricks(tmp_path)))
    with volgraph.open_sync(spec):
        with volgraph.open_sync(spec) as vol:
            vol.write_bytes("/f", b"data")
            syncs.clear()
        assert syncs.count("syncfs") == 3


def test_client_of_the_owner_syncs_its_changes(tmp_path):
    spec = saved(tmp_path / "local.vol", Afr("mirror", bricks(tmp_path)))
    program = f"import volgraph; volgraph.connect_sync({spec!r}).write_bytes('/f', b'data')"
    with volgraph.open_sync(spec) as owner, owner.profile() as profile:
        subprocess.run([sys.executable, "-c", program], check=True, timeout=HANG_SECONDS)
        assert {"fsync", "fsyncdir"} <= set(str(profile).split())


@pytest.fixture
def failing_syncfs(monkeypatch):
    """A function after which the next syncfs fails. Linux reports each error once."""
    errors = []

    def syncfs(_, fd):
        if errors:
            raise errors.pop()

    monkeypatch.setattr(Disk, "syncfs", syncfs)
    return lambda: errors.append(OSError(errno.EIO, "Input/output error"))


@pytest.mark.parametrize("io_mode", ["inline", "worker"])
@pytest.mark.parametrize("opening", [volgraph.open_sync, volgraph.connect_sync])
def test_failed_last_sync_of_a_local_brick_is_reported(tmp_path, failing_syncfs, opening, io_mode):
    with ExitStack() as stack:
        vol = stack.enter_context(opening(Posix("a", directory=tmp_path, io_mode=io_mode)))
        vol.write_bytes("/f", b"data")
        failing_syncfs()
        with pytest.raises(OSError, match="changes may not be on disk: Input/output error"):
            stack.close()


def test_failed_last_sync_of_a_local_brick_keeps_the_exception_of_the_block(tmp_path, failing_syncfs):
    def fail_in_block():
        with volgraph.open_sync(Afr("mirror", bricks(tmp_path))) as vol:
            vol.write_bytes("/f", b"data")
            failing_syncfs()
            raise KeyError("mine")

    with pytest.raises(KeyError, match="closing failed too"):
        fail_in_block()
