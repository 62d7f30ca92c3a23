"""Hints for unmounted or swapped disks. Following a hint never loses files."""

import errno
import io
import os
import subprocess
import tempfile
from contextlib import redirect_stdout
from pathlib import Path

import pytest

from tests.support.commands import Runner, interrupted_command, runner
from tests.support.mirror_kinds import on_both_kinds, on_recommended
from tests.support.status import findings, printed_commands
from tests.support.status import status as status_of_spec
from tests.support.storage.bricks import AS_ROOT
from tests.support.storage.unprivileged import USER, run_unprivileged
from volgraph.cli import heal
from volgraph.cli.common import DirectoryCounts
from volgraph.cli.main import main
from volgraph.graph import fail
from volgraph.translators import Afr


@pytest.fixture
def run(mirror_directory: Path, capsys: pytest.CaptureFixture[str]) -> Runner:
    return runner(capsys, "--set", f"dir={mirror_directory}")


@pytest.fixture
def mismatched(run: Runner, tmp_path: Path) -> Runner:
    """A file was written while both disks were unmounted. Disk a is now mounted again, with all photos."""
    for name in ("1", "2", "3"):
        (tmp_path / name).write_text(f"photo {name}")
    assert run("cp", "1", "2", "m.vol:/")[0] == 0
    for name in ("a", "b"):
        (tmp_path / name).rename(tmp_path / f"disk-{name}")
        (tmp_path / name).mkdir()
    (tmp_path / ".m.vol.bricks").unlink()  # as with a copy of the spec
    assert run("cp", "3", "m.vol:/")[0] == 0
    (tmp_path / "a").rename(tmp_path / "mount-point-a")
    (tmp_path / "disk-a").rename(tmp_path / "a")
    return run


def test_status_shows_file_counts_of_mismatched_disks_and_suggests_join(mismatched: Runner, tmp_path: Path) -> None:
    run = mismatched
    _, _, error = run("ls", "m.vol")
    found = status_of_spec("--set", f"dir={tmp_path}", "m.vol")
    (mismatch,) = (each for each in found.findings if each.code == "mismatched-disks")

    assert printed_commands(error) == [f"volgraph status --set dir={tmp_path} m.vol"]
    assert "a has 2 files and b has 1 file" in mismatch.message
    assert [remedy.argv[-3:] for remedy in mismatch.remedies] == [(), ("--join", "m.vol", "b")]
    assert run("accept", "--join", "m.vol", "b")[0] == 0
    for disk in ("a", "b"):
        assert sorted(path.name for path in (tmp_path / disk).glob("?")) == ["1", "2", "3"]


def test_accept_refuses_to_fill_fuller_disk_from_emptier_one(mismatched: Runner, tmp_path: Path) -> None:
    status, _, error = mismatched("accept", "m.vol", "a")

    assert status == 1
    assert "has only 1 file" in error
    assert "--join m.vol b" in error
    assert "delete" not in error
    assert sorted(path.name for path in (tmp_path / "a").glob("?")) == ["1", "2"]


def test_foreign_disk_hint_suggests_join_not_deletion(mismatched: Runner) -> None:
    _, _, error = mismatched("accept", "m.vol", "b")

    assert "--join" in error
    assert "they may be the only copies" in error
    assert "delete" not in error


def test_mounting_both_original_disks_restores_the_volume(mismatched: Runner, tmp_path: Path) -> None:
    (tmp_path / "b").rename(tmp_path / "mount-point-b")
    (tmp_path / "disk-b").rename(tmp_path / "b")

    assert mismatched("ls", "m.vol") == (0, "1\n2\n", "")


@on_both_kinds
def test_bricks_in_each_others_place_get_swap_hint(run: Runner, tmp_path: Path) -> None:
    assert run("mkdir", "m.vol:/d")[0] == 0
    (tmp_path / "a").rename(tmp_path / "moved")
    (tmp_path / "b").rename(tmp_path / "a")
    (tmp_path / "moved").rename(tmp_path / "b")
    swap = "swap"

    assert swap in run("ls", "m.vol")[2]
    assert swap in run("accept", "m.vol", "a")[2]
    assert "accept" not in run("ls", "m.vol")[2]


@on_recommended
def test_disconnect_during_accept_suggests_retrying(run: Runner, monkeypatch: pytest.MonkeyPatch) -> None:
    async def disconnect(*args: object) -> None:
        raise fail(errno.ENOTCONN, "b")

    assert run("mkdir", "m.vol:/d")[0] == 0
    monkeypatch.setattr(Afr, "accept", disconnect)

    message = "volgraph: b: it cannot be reached now\nhint: when it is back, repeat this command\n"
    assert run("accept", "m.vol", "b") == (1, "", message)


def test_interrupted_accept_prints_retry_hint_and_heal_completes_it(run: Runner, tmp_path: Path) -> None:
    slow = "volume slow\n  type debug/delay-gen\n  option delay-percentage 100\n  option delay-duration 20000\n"
    slow += "  option enable create,mknod,writev\n  subvolumes b\nend-volume\nvolume mirror\n"
    spec = (
        (tmp_path / "m.vol").read_text().replace("volume mirror\n", slow).replace("subvolumes a b", "subvolumes a slow")
    )
    (tmp_path / "m.vol").write_text(spec)
    for number in range(12):
        (tmp_path / "a" / f"{number}").write_text("x" * number)
    words = ["accept", "--set", f"dir={tmp_path}", "m.vol", "slow"]
    done = interrupted_command(*words, when="any(pathlib.Path('b').glob('[0-9]*'))", cwd=tmp_path)

    assert done.returncode == 130
    assert done.stderr.endswith(f" volgraph {' '.join(words)}\n")
    assert ("resyncing", "mirror") in findings(status_of_spec("--set", f"dir={tmp_path}", "m.vol"))
    assert run("heal", "m.vol")[0] == 0
    assert run("status", "--check", "m.vol")[0] == 0


def test_accept_lists_first_files_and_summarizes_rest_by_directory(
    run: Runner, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for number in range(30):
        place = tmp_path / "a" / f"{number % 2}"
        place.mkdir(exist_ok=True)
        (place / f"{number}").write_text("photo")
    monkeypatch.setattr(heal, "SHOWN", 5)
    _, out, _ = run("accept", "m.vol", "b")
    *healed, counts = out.splitlines()
    more = [int(line.split()[1]) for line in healed if " more in /" in line and line.endswith("  on b")]

    assert len(healed) - len(more) == 5
    assert 1 < len(more) <= 3
    assert counts.startswith(f"{5 + sum(more)} healed, 0 pending")


@on_recommended
def test_long_pending_list_is_truncated_above_offline_hint(run: Runner, tmp_path: Path) -> None:
    assert run("ls", "m.vol")[0] == 0
    (tmp_path / "b").rename(tmp_path / "unplugged")
    for number in range(30):
        (tmp_path / f"{number}").write_text("photo")
    assert run("cp", *(str(tmp_path / f"{number}") for number in range(30)), "m.vol:/")[0] == 0
    lines = run("heal", "m.vol")[1].splitlines()
    pending = [line for line in lines if line.startswith("pending")]

    assert len(pending) == heal.SHOWN + 1
    assert " more in /  " in pending[-1]
    assert any(f"{tmp_path}/b" in line and "hint: " in line for line in lines[-2:])
    for option in ("--list", "--info"):
        assert len([line for line in run("heal", option, "m.vol")[1].splitlines() if line.startswith("pending")]) > 30


def test_list_flag_prints_every_healed_object(run: Runner, tmp_path: Path) -> None:
    for number in range(30):
        (tmp_path / "a" / f"{number}").write_text("photo")
    _, out, _ = run("accept", "--list", "m.vol", "b")

    assert {f"healed       /{number}  on b" for number in range(30)} <= set(out.splitlines())


def test_many_subdirectories_are_summarized_under_their_ancestor() -> None:
    counts = DirectoryCounts("pending")
    for number in range(50):
        counts.add(f"/photos/{number}/trip/x.jpg", "  on b")
    counts.add("/top", "  on b")

    assert list(counts.lines()) == ["pending      1 more in /  on b", "pending      50 more in /photos  on b"]


@pytest.mark.skipif(not AS_ROOT, reason="NOT RUN: needs root, to make a file of root")
def test_root_owned_file_on_user_brick_gets_chown_hint(run: Runner, mirror_directory: Path) -> None:
    assert run("scrub", "m.vol")[0] == 0  # loads what the ordinary user could not
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        directory.chmod(0o755)
        (directory / "m.vol").write_text((mirror_directory / "m.vol").read_text())
        for copy in ("a", "b"):
            (directory / copy).mkdir()
            os.chown(directory / copy, USER.pw_uid, USER.pw_gid)

        def healed_by_user() -> str:
            with redirect_stdout(io.StringIO()) as output:
                status = main(["scrub", "--set", f"dir={directory}", f"{directory}/m.vol"])
            return f"{status}\n{output.getvalue()}"

        assert run_unprivileged(healed_by_user)[0] == "0"
        (directory / "a/f").write_text("made by root")
        (directory / "a/f").chmod(0o600)
        status, *lines = run_unprivileged(healed_by_user).splitlines()
        (message,) = [line for line in lines if "belongs to root" in line]
        chown = message.partition(": sudo ")[2].partition(";")[0]

        assert status == "1"
        assert message == f"a: {directory}/a/f belongs to root: sudo {chown}; then heal again"
        subprocess.run(["sh", "-c", chown], check=True)
        output = run_unprivileged(healed_by_user)
        assert output[0] == "0", output
        assert (directory / "b/f").read_text() == "made by root"


@on_recommended
@pytest.mark.parametrize("words", ["ls m.vol", "status --format json m.vol", "heal --format json m.vol"])
def test_hint_names_spec_with_its_options(
    run: Runner, mirror_directory: Path, caplog: pytest.LogCaptureFixture, words: str
) -> None:
    assert run("mkdir", "m.vol:/d")[0] == 0
    (mirror_directory / "b").rename(mirror_directory / "unplugged")
    (mirror_directory / "b").mkdir()
    (mirror_directory / ".m.vol.bricks").unlink()  # so that b is quarantined

    _, output, _ = run(*words.split())

    text = output if "json" in words else caplog.text
    assert f"volgraph accept --set dir={mirror_directory} m.vol b" in text
    assert "SPEC" not in text
    assert "{spec}" not in text
