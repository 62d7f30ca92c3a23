"""`volgraph drain`, `balance` and `forget` on the disks of a unify, from the command line."""

from pathlib import Path
from shutil import rmtree

import pytest

import volgraph
from tests.support.commands import Runner, command_process, runner
from tests.support.status import printed_commands
from tests.support.waiting import wait_until
from volgraph.cli.main import main

DISKS = ("a", "b", "names")
BRICKS = "".join(f"volume {name}\n  type storage/posix\n  option directory {name}\nend-volume\n" for name in DISKS)
POOL = "volume pool\n  type cluster/unify\n  option namespace names\n  subvolumes {}\nend-volume\n"


@pytest.fixture
def workdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Files on two disks; `d/x` is on b."""
    monkeypatch.chdir(tmp_path)
    for name in DISKS:
        (tmp_path / name).mkdir()
    (tmp_path / "pool.vol").write_text(BRICKS + POOL.format("a b"))
    (tmp_path / "b/d").mkdir()
    (tmp_path / "b/d/x").write_text("X")
    assert main(["adopt", "pool.vol"]) == 0
    return tmp_path


@pytest.fixture
def run(workdir: Path, capsys: pytest.CaptureFixture[str]) -> Runner:
    capsys.readouterr()
    return runner(capsys)


def test_drained_disk_can_be_removed_and_added_back(run: Runner, workdir: Path) -> None:
    status, out, error = run("drain", "pool.vol", "b")
    assert (status, error) == (0, "")
    assert out.splitlines()[:2] == ["moved 1 file, 1 B", "b is empty"]
    assert printed_commands(out) == ["volgraph drain --undo pool.vol b"]
    assert (workdir / "a/d/x").read_text() == "X"
    assert not (workdir / "b/d/x").exists()
    (workdir / "pool.vol").write_text(BRICKS + POOL.format("a"))
    assert run("cat", "pool.vol:/d/x")[:2] == (0, "X")
    (workdir / "pool.vol").write_text(BRICKS + POOL.format("a b"))
    assert run("drain", "--undo", "pool.vol", "b") == (0, "b gets new files again\n", "")
    why = "no disk is more than 5 % above the overall usage, or the spec allows no emptier disk for its files"
    assert run("balance", "pool.vol") == (0, f"moved 0 files, 0 B\n{why}\n", "")


@pytest.mark.parametrize("words", [("drain", "pool.vol:/other", "b"), ("balance", "pool.vol:/other")])
def test_path_is_refused_instead_of_moving_all_files(run: Runner, workdir: Path, words: tuple[str, ...]) -> None:
    status, out, error = run(*words)

    assert (status, out) == (2, "")
    assert f"{words[0]} cannot be limited to a path" in error
    assert (workdir / "b/d/x").exists()


def test_adopt_reports_empty_disk_as_possibly_unmounted(run: Runner, workdir: Path) -> None:
    for name in ("a", "b", "names"):
        rmtree(workdir / name)
        (workdir / name).mkdir()
    (workdir / ".pool.vol.bricks").unlink()
    (workdir / "b/film").write_text("")
    status, out, _ = run("adopt", "pool.vol")
    assert status == 0
    assert [line.split()[:2] for line in out.splitlines()[1:] if "hint:" not in line] == [
        ["empty", "a"],
        ["adopted", "/film"],
    ]
    assert printed_commands(out) == ["volgraph accept pool.vol a", "volgraph adopt pool.vol"]


def test_drain_lists_unmoved_files_with_the_reason(run: Runner, workdir: Path) -> None:
    (workdir / "b/by-hand").write_text("")
    status, out, _ = run("drain", "pool.vol", "b")
    assert status == 1
    assert "stays        /by-hand  (it is not in the namespace; run volgraph adopt to add it)\n" in out
    assert printed_commands(out) == ["volgraph drain pool.vol b"]


def test_drain_and_balance_explain_unknown_disk_or_missing_pool(run: Runner, workdir: Path) -> None:
    status, _, error = run("drain", "pool.vol", "c")
    assert (status, error) == (1, "volgraph: no cluster/unify has a child 'c'\nhint: use one of a, b\n")
    (workdir / "disk.vol").write_text(BRICKS)
    for words in (("drain", "disk.vol", "b"), ("balance", "disk.vol")):
        assert "has no cluster/unify" in run(*words)[2]


def test_forgotten_pool_disk_files_are_lost_until_it_returns(run: Runner, workdir: Path) -> None:
    assert printed_commands(run("forget", "pool.vol", "b")[2]) == ["volgraph drain pool.vol b"]
    (workdir / "b").rename(workdir / "dead")
    status, out, _ = run("forget", "pool.vol", "b")
    assert (status, out.splitlines()[0]) == (0, "b is forgotten")
    (workdir / "pool.vol").write_text(BRICKS + POOL.format("a"))
    status, out, _ = run("heal", "pool.vol")
    assert "lost         /d/x" in out
    (workdir / "dead").rename(workdir / "b")
    (workdir / "pool.vol").write_text(BRICKS + POOL.format("a b"))
    with volgraph.open_sync("pool.vol") as volume:  # the disk was found again
        assert volume.read_bytes("/d/x") == b"X"


def output_of(*words: str) -> str:
    """Run a command in a subprocess, and return its output."""
    return command_process(*words).stdout


def test_pool_stays_writable_while_a_disk_is_ejected(run: Runner, workdir: Path) -> None:
    with volgraph.connect_sync("pool.vol") as vol:
        assert output_of("eject", "pool.vol", "b").startswith("b is ejected")
        vol.write_text("/d/new", "new")
        assert (sorted(vol.listdir("/d")), (workdir / "a/d/new").read_text()) == (["new", "x"], "new")
        assert output_of("eject", "--undo", "pool.vol", "b") == "b is in use again\n"
    assert run("cat", "pool.vol:/d/x")[:2] == (0, "X")


def test_status_suggests_adopt_when_open_pool_loses_its_namespace(run: Runner, workdir: Path) -> None:
    with volgraph.connect_sync("pool.vol") as vol:
        assert vol.listdir("/") == ["d"]
        rmtree(workdir / "names")
        (workdir / "names").mkdir()
        wait_until(lambda: "volgraph adopt pool.vol" in output_of("status", "pool.vol"), "the hint")
