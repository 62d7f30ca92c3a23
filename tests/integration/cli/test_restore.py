"""`volgraph restore`, and `heal` and `status` with an off-site copy on real directories."""

import json
import os
import shlex
import shutil
import subprocess
import time

import pytest

import volgraph
from tests.support.commands import VOLGRAPH
from tests.support.gluster.volfiles import volume as node
from tests.support.mirror_kinds import PAIR, on_recommended
from tests.support.mirrors import mirror_volfile
from tests.support.waiting import wait_until
from volgraph.cli.common import moment
from volgraph.cli.restore import time_text
from volgraph.graph.runtime.seams import Clock, Seams

FOLLOW = """\
volume far
  type storage/posix
  option directory far
end-volume
volume offsite
  type features/follow
  option target far
  option delay ${delay}
  subvolumes mirror
end-volume
"""


@pytest.fixture
def workdir(tmp_path, monkeypatch, run, mirror_kind):
    """The current directory, with `v.vol`, whose two files are on the target."""
    monkeypatch.chdir(tmp_path)
    for name in (*mirror_kind.replicas, "far", "docs"):
        (tmp_path / name).mkdir()
    for name in ("one", "two"):
        (tmp_path / "docs" / name).write_text(name)
    write_spec(tmp_path, mirror_kind, delay="1hr")
    assert run("cp", "-r", "docs", "v.vol:/")[0] == run("heal", "v.vol")[0] == 0
    return tmp_path


def write_spec(workdir, kind, delay):
    (workdir / "v.vol").write_text(kind.disk_volfile() + FOLLOW.replace("${delay}", delay))


def lag(run):
    return json.loads(run("status", "--format", "json", "v.vol")[1])["lag"]


def lose_disks(names):
    for name in names:
        shutil.rmtree(name)
        os.mkdir(name)


@on_recommended
def test_target_takeover_needs_complete_restore_or_anyway_flag(workdir, run, mirror_kind):
    lose_disks(mirror_kind.replicas)
    assert run("init", "--new-disk", "v.vol")[0] == 0
    (workdir / "far/docs/two").unlink()
    status, output = run("heal", "v.vol")
    assert (status, "run: volgraph restore v.vol" in output) == (1, True)

    assert run("restore", "v.vol", "docs/one")[0] == 0
    status, output = run("restore", "--format", "json", "v.vol")
    report = json.loads(output[output.index("{") : output.rindex("}") + 1])
    assert (status, report["took_over"], [note["path"] for note in report["notes"]]) == (1, False, ["/docs/two"])
    assert run("heal", "v.vol")[0] == 1

    assert run("restore", "--anyway", "v.vol")[0] == 1
    assert run("heal", "v.vol")[0] == 0
    assert (workdir / "b/docs/one").read_text() == "one"


@pytest.mark.parametrize(
    ("words", "status"),
    [
        (("v.vol", "/never"), 1),
        (("v.vol", ""), 2),
        (("v.vol:/docs", "/docs"), 2),
        (("--anyway", "v.vol:/docs"), 2),
        (("--anyway", "--to", "/old", "v.vol"), 2),
        (("--to", "", "v.vol"), 2),
        (("--to", "/docs/one", "v.vol"), 1),
        (("--list", "--overwrite", "v.vol"), 2),
        (("--list", "v.vol", "/never"), 1),
        (("--check", "--as-of", "1h", "v.vol"), 2),
        (("--as-of", "1969-01-01", "v.vol"), 1),
        (("--as-of", "99999999999w", "v.vol"), 1),
        (("--from", "nowhere", "v.vol"), 1),
        (("--top", "mirror", "v.vol"), 1),
    ],
)
def test_invalid_restore_arguments_are_refused(workdir, run, words, status):
    assert run("restore", *words)[0] == status


def test_missing_target_is_reported_and_volume_stays_usable(workdir, run):
    assert lag(run)["in_sync"]
    (workdir / "far").rename(workdir / "unplugged")

    assert run("cat", "v.vol:/docs/one") == (0, "one")
    assert run("heal", "v.vol")[0] == 1
    assert not lag(run)["in_sync"]


@on_recommended
def test_unmounted_target_is_filled_only_after_accept(workdir, run):
    (workdir / "far").rename(workdir / "unplugged")
    (workdir / "far").mkdir()

    assert run("heal", "v.vol")[0] == 1
    assert not (workdir / "far/docs").exists()
    assert "run: volgraph accept v.vol offsite" in run("status", "v.vol")[1]

    assert run("accept", "v.vol", "offsite")[0] == 0
    assert (workdir / "far/docs/one").read_text() == "one"
    assert lag(run)["in_sync"]


def test_keeper_resumes_after_target_outage_and_serves_restores(workdir, run):
    write_spec(workdir, PAIR, delay="0")
    (workdir / "far").rename(workdir / "unplugged")
    log = workdir / "log"
    with log.open("w") as file, subprocess.Popen([*VOLGRAPH, "keep", "v.vol"], stdout=file, stderr=file) as keeper:
        try:
            wait_until(lambda: "offline" in log.read_text(), "the first round")
            assert run("rm", "v.vol:/docs/one")[0] == 0
            assert not lag(run)["in_sync"]
            (workdir / "unplugged").rename(workdir / "far")
            wait_until(lambda: not (workdir / "far/docs/one").exists(), "the deletion", 400)
            wait_until(lambda: lag(run)["in_sync"], "the end of the round")
            assert run("heal", "v.vol")[0] == 0

            (workdir / "a/docs/two").write_text("TWO")
            (workdir / "b/docs/two").write_text("TWO")
            status, output = run("restore", "--overwrite", "v.vol", "/docs")
            assert (status, output.split()[:2]) == (0, ["1", "restored"])
            assert "1 saved as conflict copies" in output
            assert [each.read_text() for each in (workdir / "b/docs").glob("two.conflict-local-*")] == ["TWO"]
            assert run("heal", "v.vol")[0] == 0

            with volgraph.open_sync("v.vol") as volume:
                version = volume.list_offsite("/docs/one")[0]
                assert volume.check_offsite().checked == 3
                assert volume.restore_offsite("/docs/one", as_of=version.time, to="/old").time == version.time
                assert volume.read_text("/old/one") == "one"
        finally:
            keeper.terminate()

    assert keeper.returncode == 0
    assert (workdir / "b/docs/two").read_text() == "two"


def hinted(output, word):
    """Return the arguments of the first hinted command that has this word."""
    commands = (shlex.split(line.partition("run: volgraph ")[2]) for line in output.splitlines())
    return next(words for words in commands if word in words)


@on_recommended
def test_listed_time_selects_its_version_and_hints_keep_the_options(workdir, run):
    run("cp", "docs/two", "v.vol:/docs/one")
    run("heal", "v.vol")
    first = run("restore", "--list", "v.vol", "/docs/one")[1].splitlines()[1].split("  ")[0]
    assert run("restore", "--to", "v.vol:/old", "v.vol", "/docs/one")[0] == 0

    status, output = run("restore", "v.vol", "--as-of", first, "--to", "old", "/docs/one")

    assert (status, run(*hinted(output, "--to"))[0]) == (1, 0)
    found = [(workdir / f"a/{name}/one").read_text() for name in ("old/restored", "old", "docs")]
    assert found == ["one", "two", "two"]


def test_ambiguous_time_fails_and_its_hints_restore_a_state_with_a_future_date(workdir, run):
    class Ahead(Clock):
        def time_ns(self):
            return time.time_ns() + 400 * 86400 * 10**9

    with volgraph.open_sync("v.vol", seams=Seams(clock=Ahead())) as vol:
        vol.write_bytes("/docs/one", b"ahead")
        vol.heal()

    command = [*VOLGRAPH, "restore", "--as-of", "0s", "--to", "/old", "v.vol", "/docs/one"]
    refused = subprocess.run(command, capture_output=True, text=True)

    assert (refused.returncode, (workdir / "a/old").exists()) == (1, False)
    for directory, text in ("candidate-1", "one"), ("candidate-2", "ahead"):
        assert run(*hinted(refused.stderr, f"/{directory}"))[0] == 0
        assert (workdir / "a" / directory / "one").read_text() == text


def test_printed_time_is_unambiguous_when_the_clocks_go_back(monkeypatch):
    times = [1_729_989_000.25 + hours * 3600 for hours in range(3)]  # 02:30, 02:30 and 03:30
    try:
        with monkeypatch.context() as patch:
            patch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
            time.tzset()
            assert [moment(time_text(each)) for each in times] == times
    finally:
        time.tzset()


@on_recommended
def test_check_finds_bit_rot_and_its_hint_repairs_it(workdir, run):
    assert run("restore", "--check", "v.vol")[0] == 0
    rotten = workdir / "far/docs/one"
    mtime = rotten.stat().st_mtime_ns
    rotten.write_text("rot")
    os.utime(rotten, ns=(mtime, mtime))

    status, output = run("restore", "--check", "v.vol")
    assert (status, output.split()[:2]) == (1, ["failed", "/docs/one"])

    rotten.unlink()
    assert run(*hinted(output, "heal"))[0] == run("restore", "--check", "v.vol")[0] == 0


def make_conflict(workdir, run):
    """Change /docs/one on each replica while the other is offline."""
    for online, offline in ("ab", "ba"):
        (workdir / offline).rename(workdir / "unplugged")
        (workdir / "new").write_text(online)
        assert run("cp", "new", "v.vol:/docs/one")[0] == 0
        (workdir / "unplugged").rename(workdir / offline)


def test_overwrite_saves_both_versions_of_a_conflict(workdir, run):
    make_conflict(workdir, run)

    assert run("restore", "--overwrite", "v.vol")[0] == run("heal", "v.vol")[0] == 0

    assert [each.read_text() for each in sorted((workdir / "b/docs").glob("one*"))] == ["one", "a", "b"]


def test_conflict_behind_a_server_is_not_overwritten(workdir, run):
    make_conflict(workdir, run)
    options = {"listen-port": 0, "transport.socket.bind-address": "127.0.0.1", "auth.addr.mirror.allow": "127.0.0.1"}
    (workdir / "s.vol").write_text(mirror_volfile("a", "b") + node("server", "protocol/server", options, "mirror"))
    with subprocess.Popen([*VOLGRAPH, "serve", "s.vol"], stdout=subprocess.PIPE, text=True) as server:
        try:
            port = int(next(line for line in server.stdout if line.startswith("serving")).rpartition(":")[2])
            options = {"remote-host": "127.0.0.1", "remote-port": port, "remote-subvolume": "mirror"}
            (workdir / "c.vol").write_text(
                node("mirror", "protocol/client", options) + FOLLOW.replace("${delay}", "1h")
            )
            assert run("rm", "c.vol:/docs/two")[0] == 0
            assert run("restore", "--overwrite", "c.vol")[0] == 1
        finally:
            server.terminate()

    assert [(workdir / path).read_text() for path in ("a/docs/one", "b/docs/one", "b/docs/two")] == ["a", "b", "two"]


@on_recommended
def test_holes_are_restored_as_holes(workdir, run):
    with volgraph.open_sync("v.vol") as volume, volume.open("/image", "wb") as file:
        for megabytes in range(8):
            file.seek(megabytes << 20)
            file.write(b"data")
        file.truncate(9 << 20)
    run("heal", "v.vol")

    assert run("restore", "--to", "/old", "v.vol", "/image")[0] == 0

    assert (workdir / "a/old/image").read_bytes() == (workdir / "a/image").read_bytes()
    assert (workdir / "a/old/image").stat().st_blocks * 512 < 1 << 20


def write_pool_spec(workdir, *disks):
    bricks = "".join(node(name, "storage/posix", {"directory": name}) for name in (*disks, "names"))
    pool = node("pool", "cluster/unify", {"namespace": "names", "scheduler": "rr"}, *disks)
    (workdir / "v.vol").write_text(bricks + pool + FOLLOW.replace("${delay}", "1h").replace("mirror", "pool"))


@pytest.fixture
def pool(tmp_path, monkeypatch):
    """The current directory, with `v.vol`: a pool with one file on each disk. Both are on the target."""
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b", "names", "far"):
        os.mkdir(name)
    write_pool_spec(tmp_path, "a", "b")
    with volgraph.open_sync("v.vol") as volume:
        for name in "xy":
            volume.write_text(name, name)
        volume.heal()
    return tmp_path


def test_unreadable_file_on_two_pool_disks_is_not_overwritten(pool, run):
    [file] = (pool / "a").glob("[xy]")
    subprocess.run(["cp", "-a", file, "b"], check=True)
    for disk in "ab":
        (pool / disk / file.name).write_text(disk)
    [location] = [name for name in os.listxattr(pool / "names" / file.name) if name.endswith(".label")]
    os.removexattr(pool / "names" / file.name, location)
    assert run("cat", f"v.vol:/{file.name}")[0] == 1

    assert run("restore", "--overwrite", "v.vol")[0] == 1

    assert [(pool / disk / file.name).read_text() for disk in "ab"] == ["a", "b"]


@pytest.mark.parametrize("name", ["accept", "forget"])
def test_hints_for_lost_pool_files_put_restore_before_discard(name, pool, run):
    shutil.rmtree("b")
    if name == "accept":
        os.mkdir("b")
    run(name, "v.vol", "b")
    if name == "forget":
        write_pool_spec(pool, "a")

    for _, output in (run("heal", "v.vol"), run("lost", "v.vol")):
        assert output.index("volgraph restore") < output.index("--discard")
    assert run(*hinted(output, "restore"))[0] == run("heal", "v.vol")[0] == 0
    assert run("cat", "v.vol:/x", "v.vol:/y") == (0, "xy")


@pytest.mark.nightly
def test_offsite_demo_passes_its_checks(tmp_path):
    done = subprocess.run(
        [*VOLGRAPH, "demo", "--offsite"], env={**os.environ, "TMPDIR": str(tmp_path)}, capture_output=True, text=True
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("   ok ") == 11
    assert os.listdir(tmp_path) == []
