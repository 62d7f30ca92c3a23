"""A plain pair of real bricks fails over under each front end, and across reloads, forks and changes of owner."""

import errno
import os
import shlex
import signal
import traceback
from pathlib import Path

import fsspec
import pytest

import volgraph
from tests.support.cases import nightly_except
from tests.support.commands import command
from tests.support.forked.process import forked_command
from tests.support.gluster.volfiles import volume
from tests.support.scenarios.pairs import LAYOUTS, plain_pair
from tests.support.sharing.client_processes import client_process
from tests.support.waiting import wait_until
from volgraph.graph.runtime.tickets import PROCESS_TICKETS
from volgraph.testing.in_place import write_in_place

each_replica = pytest.mark.parametrize(("lost", "survivor"), ["ab", "ba"])
on_servers = pytest.mark.parametrize("layout", ["servers"])
each_layout = pytest.mark.parametrize("layout", nightly_except(LAYOUTS, ci=["disks"]))


@pytest.fixture
def layout():
    return "disks"


@pytest.fixture
def pair(layout, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    with plain_pair(tmp_path, layout) as pair:
        with volgraph.open_sync(pair.spec) as vol:
            write_in_place(vol, "/f", b"old")
        yield pair


def raises(code):
    return pytest.raises(OSError, check=lambda error: error.errno == code)


def read(spec, path="/f"):
    with volgraph.open_sync(spec) as vol:
        return vol.read_bytes(path)


def write(spec, data):
    with volgraph.open_sync(spec) as vol:
        write_in_place(vol, "/f", data)


def reload(pair, vol, **options):
    Path(pair.spec).write_text(pair.text(**options))
    vol.reconfigure()


def take_out(pair, name):
    if name not in pair.servers:
        ejected = forked_command("eject", pair.spec, name)
        assert ejected.returncode == 0, ejected.stderr
    pair.stop(name)


def assert_locked(vol):
    with vol.open("/f", "r+") as other, raises(errno.EAGAIN), other.lock(wait=False):
        pass


def assert_either_serves(pair, data):
    for name in "ab":
        assert command("heal", pair.spec).returncode == 0
        with pair.without(name):
            assert read(pair.spec) == data


def tickets():
    return os.listdir("state/volgraph/tickets")


# --- reloads ----------------------------------------------------------------------------------------------------------


@each_layout
@each_replica
def test_pair_fails_over_after_reload_and_keeps_its_lock(pair, lost, survivor):
    with volgraph.open_sync(pair.spec, reloadable=True) as vol, vol.open("/f", "r+") as file, file.lock():
        before = tickets()
        reload(pair, vol, read_subvolume=lost)
        assert tickets() == before
        take_out(pair, lost)
        file.write(b"new")
        file.flush()
        assert_locked(vol)
    assert Path(survivor, "f").read_bytes() == b"new"


@each_layout
@each_replica
def test_survivor_serves_through_accepted_and_refused_reloads(pair, lost, survivor):
    with volgraph.open_sync(pair.spec, reloadable=True) as vol, vol.open("/f", "r+") as file, file.lock():
        take_out(pair, lost)
        vol.write_bytes("/g", b"")
        reload(pair, vol, read_subvolume=lost)
        with raises(errno.EINVAL):
            vol.reconfigure(pair.text(quorum_type="none"))
        file.write(b"new")
        file.flush()
        assert_locked(vol)
    pair.start(lost)
    assert_either_serves(pair, b"new")


@each_layout
def test_reload_ends_the_permit_of_the_old_nodes(pair):
    """Otherwise the grant could not end before this process does."""
    with volgraph.open_sync(pair.spec, reloadable=True) as vol:
        take_out(pair, "b")
        write_in_place(vol, "/f", b"new")
        pair.start("b")
        reload(pair, vol, read_subvolume="b")
        wait_until(lambda: vol.heal().clean and vol.health().verdict == "healthy")
        take_out(pair, "a")
        assert vol.read_bytes("/f") == b"new"


def test_reload_cannot_drop_a_replica_that_is_still_a_member(pair):
    with volgraph.open_sync(pair.spec, reloadable=True) as vol:
        with pytest.raises(OSError, match="omits the member b"):
            vol.reconfigure(pair.text().replace("subvolumes a b", "subvolumes a"))
        take_out(pair, "a")
        assert vol.read_bytes("/f") == b"old"


def test_ticket_in_memory_outlasts_a_reload(pair, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", pair.spec)  # no directory can be created in a file
    with volgraph.open_sync(pair.spec, reloadable=True) as vol:
        wait_until(lambda: vol.health().verdict == "healthy")
        pair.stop("a")  # only the next nodes notice that
        reload(pair, vol, read_subvolume="a")
        assert vol.read_bytes("/f") == b"old"


# --- processes --------------------------------------------------------------------------------------------------------


@each_replica
def test_successor_of_a_killed_owner_serves_from_the_survivor(pair, lost, survivor):
    pair.stop(lost)
    with client_process(pair.spec) as owner, volgraph.open_sync(pair.spec) as vol:
        write_in_place(vol, "/f", b"new")
        owner.kill()
        assert vol.read_bytes("/f") == b"new"
        write_in_place(vol, "/f", b"newer")
    assert Path(survivor, "f").read_bytes() == b"newer"


def test_attached_process_reports_the_holder_of_the_ticket(pair):
    with client_process(pair.spec):
        done = command("status", pair.spec)
    assert done.returncode == 0, done.stdout
    assert f"@{os.uname().nodename}" in done.stdout


@pytest.mark.nightly
@on_servers
@pytest.mark.parametrize("has_state_directory", [True, False])
def test_forked_child_fails_over_after_its_parent_has_closed(pair, has_state_directory, monkeypatch):
    """The child inherits the connections that hold the custody lock, but no ticket in memory."""
    if not has_state_directory:
        monkeypatch.setenv("XDG_STATE_HOME", pair.spec)
    with volgraph.open_sync(pair.spec) as parent:
        wait_until(lambda: parent.health().verdict == "healthy")
        if not (pid := os.fork()):
            try:
                with volgraph.open_sync(pair.spec) as vol:
                    Path("opened").touch()
                    wait_until(Path("closed").exists)
                    wait_until(lambda: has_state_directory or PROCESS_TICKETS._votes)
                    os.kill(pair.servers["a"].process.pid, signal.SIGKILL)
                    write_in_place(vol, "/f", b"new")
                os._exit(0)
            except BaseException:
                traceback.print_exc()
            finally:
                os._exit(1)
        wait_until(Path("opened").exists)
    Path("closed").touch()

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
    assert Path("b/f").read_bytes() == b"new"


# --- front ends and stacks --------------------------------------------------------------------------------------------


@each_layout
@each_replica
def test_fsspec_transaction_commits_on_the_survivor(pair, lost, survivor):
    with pair.without(lost):
        fs, _ = fsspec.url_to_fs(f"volgraph://{pair.spec}:/", skip_instance_cache=True)
        try:
            with fs.transaction, fs.open("/f", "wb") as file:
                file.write(b"new")
        finally:
            fs.close()
    assert_either_serves(pair, b"new")


@each_replica
def test_offsite_copy_takes_nothing_from_the_stale_replica(pair, lost, survivor):
    os.mkdir("far")
    far = volume("far", "storage/posix", {"directory": "far"})
    follow = volume("offsite", "features/follow", {"target": "far", "delay": "3600"}, "mirror")
    Path(pair.spec).write_text(pair.text() + far + follow)
    assert command("heal", pair.spec).returncode == 0
    with pair.without(lost), volgraph.open_sync(pair.spec) as vol:
        write_in_place(vol, "/f", b"new")
        vol.heal()
    assert Path("far/f").read_bytes() == b"new"
    with pair.without(survivor):
        assert command("heal", pair.spec).returncode
    assert Path("far/f").read_bytes() == b"new"


def test_each_pair_of_a_pool_fails_over_by_its_own_ticket(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    text = ""
    for name in "abcd":
        os.mkdir(name)
        text += volume(name, "storage/posix", {"directory": name})
    text += volume("ab", "cluster/afr", {}, *"ab") + volume("cd", "cluster/afr", {}, *"cd")
    Path("pool.vol").write_text(text + volume("pool", "cluster/distribute", {}, "ab", "cd"))
    write("pool.vol", b"old")
    assert len(tickets()) == 2

    for name in "ad":
        os.rename(name, f"{name}-offline")
    with volgraph.open_sync("pool.vol") as vol:
        for number in range(12):
            vol.write_text(f"/{number}", str(number))
    for name in "ad":
        os.rename(f"{name}-offline", name)
    assert command("heal", "pool.vol").returncode == 0
    for name in "bc":
        os.rename(name, f"{name}-offline")

    with volgraph.open_sync("pool.vol") as vol:
        assert [vol.read_text(f"/{number}") for number in range(12)] == [str(number) for number in range(12)]


@each_layout
@each_replica
def test_hint_of_a_refusal_lets_the_stale_replica_serve(pair, lost, survivor):
    with pair.without(lost):
        write(pair.spec, b"new")
    pair.stop(survivor)

    refused = command("cat", f"{pair.spec}:/f")
    assert refused.returncode
    (hint,) = [line for line in refused.stderr.splitlines() if "--anyway" in line]
    done = command(*shlex.split(hint.rpartition("run: volgraph ")[2]))

    assert read(pair.spec) == b"old", done.stdout + done.stderr
