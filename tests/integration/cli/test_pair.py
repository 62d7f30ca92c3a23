"""The commands on a mirror of two: a strict pair that fails over, and a stored one that needs both replicas."""

import json
import os
import re
import shutil
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import command, run_printed
from tests.support.gluster.volfiles import volume
from tests.support.init import FILES, files_in, fill, remote, serving, strict_mirrors, succeeds
from tests.support.reloading import service
from tests.support.rules import BLAME_PAIR, STRICT
from tests.support.sharing.client_processes import client_process
from volgraph.graph.runtime.tickets import TicketFiles

SPEC = "m.vol"
PRICE = "at the risk of stale reads and split-brain"
HOLDER = TicketFiles().holder


@pytest.fixture(autouse=True)
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))


def write_spec(names="ab", options=None):
    """Each brick is in a directory of its own, which stands for its disk."""
    bricks = "".join(volume(name, "storage/posix", {"directory": f"{name}/brick"}) for name in names)
    Path(SPEC).write_text(bricks + volume("mirror", "cluster/afr", options or {}, *names))


def new_disk(*names):
    for name in names:
        shutil.rmtree(name, ignore_errors=True)
        os.makedirs(f"{name}/brick")


@contextmanager
def offline(name):
    os.rename(name, f"{name}.off")
    yield
    os.rename(f"{name}.off", name)


def put(text):
    Path("text").write_text(text)
    succeeds("cp", "text", f"{SPEC}:/f")


def get():
    return succeeds("cat", f"{SPEC}:/f")


def fails(*argv):
    done = command(*argv)
    assert done.returncode == 1, done.stdout + done.stderr
    return done.stdout + done.stderr


def follow(output, verb):
    """Run the first hint of the output that has this command."""
    found = re.search(rf"run: (volgraph {verb} .*)", output)
    assert found, output
    return run_printed(found[1])


def assert_fails_over(text, names="ab"):
    """Assert that the volume is healthy, and outlives each of these replicas in turn."""
    for name in names:
        succeeds("status", "--check", SPEC)
        with offline(name):
            assert get() == text
            put(text := f"without {name}")
        succeeds("heal", SPEC)


@pytest.fixture
def strict():
    new_disk(*"ab")
    write_spec()
    put("old")


@pytest.fixture
def stored():
    new_disk(*"ab")
    write_spec(options=BLAME_PAIR)
    put("old")
    write_spec()


# --- status -----------------------------------------------------------------------------------------------------------


def assert_status_names_holder():
    assert f"\nticket: {HOLDER}\n" in succeeds("status", SPEC)
    assert json.loads(succeeds("status", "--format", "json", SPEC))["ticket_holder"] == HOLDER


def test_status_names_the_ticket_holder_until_the_ticket_is_spent(strict):
    assert_status_names_holder()
    with offline("b"):
        put("new")
        assert "ticket:" not in succeeds("status", SPEC)


def test_status_names_the_ticket_holder_through_the_owner_of_the_bricks(strict):
    with client_process(os.path.abspath(SPEC)):
        assert_status_names_holder()


def test_status_names_the_ticket_holder_through_a_keeper(strict, tmp_path):
    with service("keep", SPEC, cwd=tmp_path):
        assert_status_names_holder()


@pytest.mark.parametrize("is_spent", [False, True])
def test_lost_or_spent_ticket_degrades_the_pair_until_a_heal(strict, is_spent):
    if is_spent:  # by a client that has died before it stored the grant
        (ticket,) = os.listdir("state/volgraph/tickets")
        TicketFiles().spend(ticket, "ab" * 16)
    else:
        shutil.rmtree("state")
    output = succeeds("status", SPEC)
    assert output.startswith("degraded: mirror cannot fail over")
    assert "good replicas: 2 of 2" in output

    follow(output, "heal")
    assert_fails_over("old", "a")


# --- init -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("flags", "filled"), [([], "a"), (["--recommended"], "b"), (["--merge"], "ab")])
def test_init_converts_a_pair_with_files(flags, filled):
    new_disk(*"ab")
    for name in filled:
        fill(f"{name}/brick", {"f": "old", name: name})

    assert f"{SPEC}: outlives any one brick\n" in succeeds("init", *flags, SPEC, "a/brick", "b/brick")

    assert files_in("a/brick") == files_in("b/brick") == {"f": "old", **{name: name for name in filled}}
    assert_fails_over("old", "a")


@pytest.mark.parametrize("filled", "ab")
def test_init_converts_a_directory_and_a_server(filled):
    fill(filled)
    assert "outlives any one brick or server\n" in succeeds("init", SPEC, "a", *remote("b"))
    with serving("b"):
        succeeds("init", "--resume", SPEC)

    assert files_in("a") == files_in("b") == FILES
    assert succeeds("cat", f"{SPEC}:/letter") == "dear"


def test_init_converts_the_pairs_of_a_pool():
    new_disk(*"abcd")
    fill("a/brick", {"f": "old"})
    fill("d/brick")
    succeeds("init", "--pool", "--replicas", "2", SPEC, *(f"{name}/brick" for name in "abcd"))

    assert f"\nticket: {HOLDER} (mirror1, mirror2, namespace)\n" in succeeds("status", SPEC)
    with offline("a"), offline("d"):
        assert succeeds("cat", f"{SPEC}:/f", f"{SPEC}:/letter") == "olddear"


def test_rewritten_spec_of_a_strict_pair_fails_over(strict):
    os.remove(SPEC)
    succeeds("init", SPEC, "a/brick", "b/brick")
    assert_fails_over("old", "a")


def test_rewritten_spec_of_a_stored_pair_opens_and_names_the_remedy(stored):
    os.remove(SPEC)
    done = command("init", SPEC, "a/brick", "b/brick")
    assert (done.returncode, get()) == (0, "old")
    assert "so it needs both replicas" in done.stderr

    follow(done.stderr, "convert")
    assert strict_mirrors(SPEC) == ["mirror"]


def test_rewritten_spec_with_glusterfs_rules_lets_either_replica_serve(stored):
    os.remove(SPEC)
    succeeds("init", "--glusterfs-rules", SPEC, "a/brick", "b/brick")
    assert_fails_over("old", "a")


# --- convert ----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("lost", "ab")
def test_converted_pair_fails_over_without_another_open(stored, lost):
    assert f"{SPEC}: outlives no brick\n" in succeeds("check", SPEC)
    assert "ends any separate use of a brick" in succeeds("convert", SPEC)
    assert f"{SPEC}: outlives any one brick\n" in succeeds("check", SPEC)
    assert_fails_over("old", lost)


def test_repeated_conversion_issues_the_missing_ticket(strict):
    shutil.rmtree("state")
    assert succeeds("convert", SPEC) == "mirror already follows the strict protocol\n"
    assert_fails_over("old", "a")


def tiebreak_keys(name):
    with volgraph.open_sync(SPEC, top=name) as brick:
        return [key for key in brick.listxattr("/") if "tiebreak" in key]


def test_converting_back_heals_the_pair_and_removes_its_records(strict):
    with offline("b"):
        put("new")
    assert all(map(tiebreak_keys, "ab"))
    write_spec(options=BLAME_PAIR)

    assert succeeds("convert", SPEC) == "mirror now follows the blame rules\n"

    assert not any(map(tiebreak_keys, "ab"))
    assert_fails_over("new", "a")


def mark_as_glusterfs(name):
    with volgraph.open_sync(SPEC, top=name) as brick:
        brick.setxattr("/", "trusted.glusterfs.dht", bytes(16))


@pytest.mark.parametrize("names", ["ab", "abc"])
def test_bricks_of_glusterfs_are_converted_only_with_strict_writes(names):
    new_disk(*names)
    write_spec(names, BLAME_PAIR)
    put("old")
    write_spec(names)
    mark_as_glusterfs("b")

    output = fails("convert", SPEC)
    assert "GlusterFS has used the brick of b" in output
    assert "add `option strict-writes on`" in output
    assert (PRICE in output) == (names == "ab")
    assert strict_mirrors(SPEC) == []

    write_spec(names, STRICT)
    follow(output, "convert")
    write_spec(names)
    assert "already follows the strict protocol" in succeeds("convert", SPEC)


def test_pair_of_glusterd_is_refused_with_the_option(stored):
    options = {"afr-pending-xattr": "a,b"}
    write_spec(options=options)
    output = fails("convert", SPEC)
    assert "set quorum-type auto" in output
    assert PRICE in output

    write_spec(options=options | {"quorum-type": "auto"})
    assert "already follows the blame rules" in succeeds("convert", SPEC)
    assert_fails_over("old", "b")


def test_pair_whose_server_exports_no_brick_is_refused_with_the_option():
    os.mkdir("a")
    succeeds("init", SPEC, "a", *remote("b"))
    succeeds("init", "--new-disk", SPEC)
    os.unlink(f".{SPEC}.bricks")  # as if the operator had written the spec
    text = Path("m.b.vol").read_text().replace("volume b\n", "volume disk\n")
    layer = volume("b", "features/trash", {}, "disk")
    Path("m.b.vol").write_text(text.replace("volume server\n", layer + "volume server\n"))
    with serving("b"):
        put("old")
        output = fails("convert", SPEC)

    assert "the server of b exports no volgraph brick, so it needs both replicas" in output
    assert PRICE in output


# --- the hints of a stored pair that is down --------------------------------------------------------------------------


@pytest.mark.parametrize("lost", "ab")
def test_option_lets_a_stored_pair_serve_with_one_replica(stored, lost):
    with offline(lost):
        assert f"{PRICE}, add `option quorum-type none`" in fails("cat", f"{SPEC}:/f")
        write_spec(options={"quorum-type": "none"})
        put("new")

    write_spec()
    assert get() == "new"
    succeeds("convert", SPEC)
    assert files_in(f"{lost}/brick") == {"f": "new"}


def test_stored_pair_is_converted_once_its_replica_is_back(stored):
    with offline("b"):
        output = fails("cat", f"{SPEC}:/f")
        assert "bring b back online" in fails("convert", SPEC)
    follow(output, "convert")
    assert_fails_over("old", "b")


@pytest.mark.parametrize(("lost", "left"), ["ab", "ba"])
def test_lost_replica_of_a_stored_pair_is_forgotten(stored, lost, left):
    shutil.rmtree(lost)
    assert f"remove {lost} from {SPEC}" in follow(fails("status", SPEC), "forget")
    write_spec(left)

    assert get() == "old"
    put("new")
    succeeds("status", "--check", SPEC)


@pytest.mark.parametrize("replaced", "ab")
@pytest.mark.parametrize("argv", [("status", SPEC), ("convert", SPEC)], ids=["status", "convert"])
def test_new_disk_of_a_stored_pair_is_accepted(stored, replaced, argv):
    new_disk(replaced)
    follow(fails(*argv), "accept")

    assert files_in(f"{replaced}/brick") == {"f": "old"}
    follow(succeeds("status", SPEC), "convert")
    succeeds("status", "--check", SPEC)


def test_stored_pair_ejects_no_replica(stored):
    assert "mirror needs b" in fails("eject", SPEC, "b")


# --- the members of a strict pair -------------------------------------------------------------------------------------


@pytest.mark.parametrize(("ejected", "left"), ["ab", "ba"])
def test_either_replica_is_ejected_but_not_both(strict, ejected, left):
    with client_process(os.path.abspath(SPEC)):
        succeeds("eject", SPEC, ejected)
        put("new")
        assert f"mirror needs {left}" in fails("eject", SPEC, left)
        succeeds("eject", "--undo", SPEC, ejected)
        succeeds("heal", SPEC)

    assert_fails_over("new", left)


@pytest.mark.parametrize(("replaced", "left"), ["ab", "ba"])
def test_replaced_disk_is_filled_and_can_serve_alone(strict, replaced, left):
    new_disk(replaced)
    put("new")
    follow(succeeds("status", SPEC), "accept")
    assert_fails_over("new", left)


@pytest.mark.parametrize(("lost", "left"), ["ab", "ba"])
def test_pair_shrinks_to_one_replica_and_grows_again(strict, lost, left):
    shutil.rmtree(lost)
    assert f"remove {lost} from {SPEC}" in succeeds("forget", SPEC, lost)
    write_spec(left)
    put("new")
    assert succeeds("status", SPEC).startswith("healthy\n")

    new_disk("c")
    write_spec(left + "c")
    follow(succeeds("status", SPEC), "accept")
    assert_fails_over("new", left)


def test_pair_grows_to_three_replicas(strict):
    new_disk("c")
    write_spec("abc")
    follow(succeeds("status", SPEC), "accept")

    assert "ticket:" not in succeeds("status", SPEC)
    assert_fails_over("old", "a")
    with offline("a"), offline("c"):
        fails("cat", f"{SPEC}:/f")


def test_stale_replica_waits_for_its_peer(strict):
    with offline("b"):
        put("new")
    with offline("a"):
        for argv in ("cat", f"{SPEC}:/f"), ("accept", SPEC, "b"), ("forget", SPEC, "a"):
            assert "bring a back online" in fails(*argv)
        status = fails("status", SPEC)
    assert "b (storage/posix) up, waiting" in status
    assert "quarantined" not in status
    assert get() == "new"


def test_overruled_replica_keeps_its_files_until_it_is_accepted(strict):
    with offline("b"):
        put("only on a")
    with offline("a"):
        assert follow(fails("cat", f"{SPEC}:/f"), "accept --anyway") == "b now serves alone\n"
        assert get() == "old"
        put("forced")

    assert "replica a is quarantined" in succeeds("status", SPEC)
    output = fails("accept", "--join", SPEC, "a")
    assert "cannot merge" in output
    assert files_in("a/brick") == {"f": "only on a"}

    follow(output, "accept")
    assert_fails_over("forced", "b")
