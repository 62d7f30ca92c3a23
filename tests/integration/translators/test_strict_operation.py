"""The operator's commands on a strict mirror, with real servers."""

import json
import os
import shutil
import subprocess
from contextlib import ExitStack

import pytest

import volgraph
from tests.support.commands import VOLGRAPH, command
from tests.support.forked.process import start_python
from tests.support.mirrors import mirror_volfile, recommended_lines
from tests.support.partitions.cluster import active_replicas, mirror_spec
from tests.support.scenarios.serving import BRICK, ServerProcess, client
from tests.support.storage.bricks import MODES
from tests.support.waiting import until, wait_until
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Posix
from volgraph.translators.cluster.afr.strict.rules import Record
from volgraph.translators.storage.strict.parking import RECORD_KEY

SPEC = "strict.vol"


def brick_spec(directory):
    return BRICK.replace("brick", directory.name).replace("{directory}", str(directory))


@pytest.fixture
def servers(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with ExitStack() as stack:
        for name in "abc":
            os.mkdir(name)
        servers = {
            name: stack.enter_context(ServerProcess(tmp_path, name, brick_spec(tmp_path / name))) for name in "abc"
        }
        ports = {name: server.port for name, server in servers.items()}
        (tmp_path / SPEC).write_text(mirror_spec(ports, *recommended_lines(), "self-heal-daemon off"))
        with volgraph.open_sync(SPEC) as vol:
            vol.mkdir("/d")
            write_in_place(vol, "/d/f", b"old")
            vol.write_bytes("/removed", b"old")
        yield servers


def run(status, *words):
    done = command(*words)
    assert done.returncode == status, done.stdout + done.stderr
    return done.stdout + done.stderr


def codes():
    return {each["code"] for each in json.loads(command("status", "--format", "json", SPEC).stdout)["findings"]}


def change():
    with volgraph.open_sync(SPEC) as vol:
        write_in_place(vol, "/d/f", b"new")
        vol.unlink("/removed")


def assert_current(brick):
    assert (brick / "d/f").read_bytes() == b"new"
    assert not (brick / "removed").exists()
    status = json.loads(run(0, "status", "--format", "json", SPEC))
    assert (status["verdict"], status["parked"]) == ("healthy", 0)


def give_new_disk(server):
    server.stop()
    shutil.rmtree(server.name)
    os.mkdir(server.name)
    server.start()


def test_heal_and_scrub_repair_strict_mirror_after_outage(servers, tmp_path):
    servers["c"].kill()
    change()
    assert "/d/f" in run(1, "heal", SPEC)
    servers["c"].start()
    assert codes() == {"stale"}
    assert "/d/f" in run(1, "heal", "--info", SPEC)
    assert (tmp_path / "c/d/f").read_bytes() == b"old"
    assert "/d/f" in run(0, "heal", "--rate", "1MB", f"{SPEC}:/d")
    run(0, "heal", "--until-healthy", "60", SPEC)
    assert_current(tmp_path / "c")

    (tmp_path / "a/d/f").write_bytes(b"rot")
    assert "/d/f" in run(0, "scrub", SPEC)
    assert [each.read_bytes() for each in tmp_path.glob("a/.glusterfs/volgraph.set-aside/*/*")] == [b"rot"]
    assert_current(tmp_path / "a")


def test_running_client_notices_the_end_of_a_resync(servers, tmp_path):
    change()
    with volgraph.open_sync(SPEC) as vol, volgraph.open_sync(SPEC) as operator:
        give_new_disk(servers["c"])
        wait_until(lambda: "c" in operator.graph.top.kept_out)
        operator.heal("/d/f", accept="c")
        wait_until(lambda: "c" in active_replicas(vol))
        assert vol.graph.top.replicas.resyncing
        run(0, "accept", SPEC, "c")
        wait_until(lambda: not vol.graph.top.replicas.resyncing)
    assert_current(tmp_path / "c")


def test_restored_backup_resurrects_no_deleted_file(servers, tmp_path):
    servers["c"].stop()
    subprocess.run(["cp", "-a", "c", "backup"], check=True)
    servers["c"].start()
    change()
    servers["c"].stop()
    shutil.rmtree("c")
    os.rename("backup", "c")
    servers["c"].start()
    assert "rolled-back" in codes()
    run(0, "accept", SPEC, "c")
    assert_current(tmp_path / "c")


def test_replacing_a_majority_needs_anyway(servers, tmp_path):
    change()
    for name in "bc":
        give_new_disk(servers[name])
    run(1, "accept", SPEC, "b")
    assert "resyncing" not in codes()
    run(1, "accept", SPEC, "b", "--anyway")
    run(0, "accept", SPEC, "c", "--anyway")
    for name in "bc":
        assert_current(tmp_path / name)


def test_partial_copies_are_listed_copied_with_a_warning_and_resolved(servers, tmp_path):
    servers["c"].stop()
    change()
    with volgraph.open_sync(client("b", servers["b"], "b")) as brick:
        record = Record.unpack(brick.getxattr("/d/f", RECORD_KEY))
        brick.setxattr("/d/f", RECORD_KEY, record._replace(partial=True).pack())
    servers["c"].start()
    give_new_disk(servers["a"])
    assert f"volgraph resolve {SPEC}:/PATH source=b" in run(0, "status", SPEC)
    run(1, "accept", SPEC, "a")
    assert f"volgraph resolve {SPEC}:/PATH source=b" in run(0, "status", SPEC)
    assert codes() >= {"conflicts", "partial-copies"}
    assert "source=b" in run(1, "heal", "--info", SPEC)
    assert "/d/f" in run(0, "cp", "--copy", "b", f"{SPEC}:/d/f", "partial")
    assert not run(0, "cp", "--copy", "c", f"{SPEC}:/d/f", "complete")
    run(1, "resolve", f"{SPEC}:/d/f", "source=b")  # the resync is left
    run(0, "heal", SPEC)
    assert_current(tmp_path / "a")


def test_keeper_ejects_only_one_disk_and_heals_it_afterwards(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in "abc":
        os.mkdir(name)
    (tmp_path / SPEC).write_text(mirror_volfile(*(tmp_path / name for name in "abc"), options=recommended_lines()))
    run(0, "status", SPEC)
    assert not os.listdir("a")
    with ExitStack() as stack:
        keeper = stack.enter_context(start_python([*VOLGRAPH, "keep", SPEC], stdout=subprocess.PIPE))
        stack.callback(keeper.terminate)
        assert keeper.stdout.readline()
        run(0, "eject", SPEC, "c")
        run(1, "eject", SPEC, "b")
        with volgraph.open_sync(SPEC) as vol:
            vol.mkdir("/d")
            write_in_place(vol, "/d/f", b"new")
        run(0, "eject", "--undo", SPEC, "c")
        wait_until(lambda: (tmp_path / "c/d/f").exists() and not codes())
    assert_current(tmp_path / "c")


def test_hints_lead_through_the_loss_of_two_servers(servers, tmp_path):
    change()
    for name in "bc":
        servers[name].kill()
    status = run(1, "status", SPEC)
    assert "give them empty directories" in status
    assert "volgraph forget" not in status
    for name in "bc":
        give_new_disk(servers[name])
    run(1, "accept", "--anyway", SPEC, "b")
    assert "no-majority" in codes()
    run(0, "accept", "--anyway", SPEC, "c")
    assert_current(tmp_path / "b")


@pytest.mark.anyio
@pytest.mark.parametrize("mode", MODES)
async def test_small_file_is_created_beside_a_sidecar_brick_during_an_outage(tmp_path, mode):
    for name in "abc":
        (tmp_path / name).mkdir()
    bricks = [Posix(name, directory=tmp_path / name, metadata=mode if name == "a" else "sidecar") for name in "abc"]
    async with volgraph.open(mirror := Afr("mirror", bricks, strict_writes=True)) as vol:
        await bricks[2].eject()
        await vol.write_bytes("f", b"data")
        await bricks[2].undo_eject()
        await until(lambda: mirror.replicas.all_online)
        assert (await vol.heal()).clean
    assert {(tmp_path / name / "f").read_bytes() for name in "abc"} == {b"data"}
