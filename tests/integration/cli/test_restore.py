"""`volgraph restore`, and `heal` and `status` with an off-site copy on real directories."""

import json
import os
import shutil
import subprocess

import pytest

from tests.support.commands import VOLGRAPH
from tests.support.mirrors import mirror_volfile
from tests.support.waiting import wait_until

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
def folder(tmp_path, monkeypatch, run):
    """The current directory, with `v.vol`, whose two files are on the target."""
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b", "far", "docs"):
        (tmp_path / name).mkdir()
    for name in ("one", "two"):
        (tmp_path / "docs" / name).write_text(name)
    write_spec(tmp_path, delay="1hr")
    assert run("cp", "-r", "docs", "v.vol:/")[0] == run("heal", "v.vol")[0] == 0
    return tmp_path


def write_spec(folder, delay):
    (folder / "v.vol").write_text(mirror_volfile("a", "b") + FOLLOW.replace("${delay}", delay))


def lag(run):
    return json.loads(run("status", "--format", "json", "v.vol")[1])["lag"]


def lose_both_disks():
    for name in ("a", "b"):
        shutil.rmtree(name)
        os.mkdir(name)


def test_the_target_is_taken_over_only_by_a_complete_restore_or_on_request(folder, run):
    lose_both_disks()
    (folder / "far/docs/two").unlink()
    status, output = run("heal", "v.vol")
    assert (status, "run: volgraph restore v.vol" in output) == (1, True)

    assert run("restore", "v.vol", "docs/one")[0] == 0
    status, output = run("restore", "--format", "json", "v.vol")
    report = json.loads(output[output.index("{") : output.rindex("}") + 1])
    assert (status, report["took_over"], [note["path"] for note in report["notes"]]) == (1, False, ["/docs/two"])
    assert run("heal", "v.vol")[0] == 1

    assert run("restore", "--anyway", "v.vol")[0] == 1
    assert run("heal", "v.vol")[0] == 0
    assert (folder / "b/docs/one").read_text() == "one"


@pytest.mark.parametrize(
    ("words", "status"),
    [
        (("v.vol", "/never"), 1),
        (("v.vol", ""), 2),
        (("v.vol:/docs", "/docs"), 2),
        (("--anyway", "v.vol:/docs"), 2),
        (("--from", "nowhere", "v.vol"), 1),
        (("--top", "mirror", "v.vol"), 1),
    ],
)
def test_a_bad_request_is_refused(folder, run, words, status):
    assert run("restore", *words)[0] == status


def test_a_missing_target_directory_leaves_the_volume_usable_and_is_reported(folder, run):
    assert lag(run)["in_sync"]
    (folder / "far").rename(folder / "unplugged")

    assert run("cat", "v.vol:/docs/one") == (0, "one")
    assert run("heal", "v.vol")[0] == 1
    assert not lag(run)["in_sync"]


def test_the_mount_point_of_an_unmounted_target_is_filled_only_on_request(folder, run):
    (folder / "far").rename(folder / "unplugged")
    (folder / "far").mkdir()

    assert run("heal", "v.vol")[0] == 1
    assert not (folder / "far/docs").exists()
    assert "run: volgraph heal --accept offsite v.vol" in run("status", "v.vol")[1]

    assert run("heal", "--accept", "offsite", "v.vol")[0] == 0
    assert (folder / "far/docs/one").read_text() == "one"
    assert lag(run)["in_sync"]


def test_a_keeper_resumes_when_the_target_is_back_and_restores_for_other_processes(folder, run):
    write_spec(folder, delay="0")
    (folder / "far").rename(folder / "unplugged")
    log = folder / "log"
    with log.open("w") as file, subprocess.Popen([*VOLGRAPH, "keep", "v.vol"], stdout=file, stderr=file) as keeper:
        try:
            wait_until(lambda: "offline" in log.read_text(), "the first round")
            assert run("rm", "v.vol:/docs/one")[0] == 0
            assert not lag(run)["in_sync"]
            (folder / "unplugged").rename(folder / "far")
            wait_until(lambda: not (folder / "far/docs/one").exists(), "the deletion", 400)
            wait_until(lambda: lag(run)["in_sync"], "the end of the round")
            assert run("heal", "v.vol")[0] == 0

            (folder / "a/docs/two").write_text("TWO")
            (folder / "b/docs/two").write_text("TWO")
            status, output = run("restore", "--overwrite", "v.vol", "/docs")
            assert (status, output.split()[:2]) == (0, ["1", "restored"])
        finally:
            keeper.terminate()

    assert keeper.returncode == 0
    assert (folder / "b/docs/two").read_text() == "two"


def test_the_demo_passes_its_checks(tmp_path):
    done = subprocess.run(
        [*VOLGRAPH, "demo", "--offsite"], env={**os.environ, "TMPDIR": str(tmp_path)}, capture_output=True, text=True
    )

    assert done.returncode == 0, done.stdout + done.stderr
    assert done.stdout.count("   ok ") == 7
    assert os.listdir(tmp_path) == []
