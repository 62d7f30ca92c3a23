"""Disk failures in a mirror of two pools with two disks each, under the blame rules without a quorum."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place

NAMES = [f"/f{number}" for number in range(4)]
POOLS = """\
volume L
  type cluster/unify
  option namespace n1
  option scheduler rr
  subvolumes a b
end-volume
volume R
  type cluster/unify
  option namespace n2
  option scheduler rr
  subvolumes c d
end-volume
volume mirror
  type cluster/afr
  option strict-writes off
  option self-heal-daemon off
  subvolumes L R
end-volume
"""
DISKS = ("a", "b", "c", "d", "n1", "n2")


@pytest.fixture(autouse=True)
def pools(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in DISKS:
        os.mkdir(name)
    disks = [f"volume {name}\n  type storage/posix\n  option directory {name}\nend-volume\n" for name in DISKS]
    Path("p.vol").write_text("".join(disks) + POOLS)
    write_all(b"first")


def write_all(text: bytes) -> None:
    with volgraph.open_sync("p.vol") as vol:
        for name in NAMES:
            write_in_place(vol, name, text)


def read_all() -> dict[str, bytes | int | None]:
    found = {}
    with volgraph.open_sync("p.vol") as vol:
        assert len(list(vol.scandir("/"))) >= len(NAMES)
        for name in NAMES:
            try:
                found[name] = vol.read_bytes(name)
            except OSError as error:
                found[name] = error.errno
    return found


def files_on(disk: str) -> list[str]:
    return [name for name in NAMES if os.path.exists(disk + name)]


@contextmanager
def offline(disk: str) -> Iterator[None]:
    os.rename(disk, "away")
    yield
    os.rename("away", disk)


def replace(disk: str) -> None:
    os.rename(disk, f"old-{disk}")
    os.mkdir(disk)


def test_stale_pool_is_not_read_while_newest_disk_is_offline() -> None:
    with offline("n1"):
        write_all(b"the second")
    only_on_c = files_on("c")
    with offline("c"):
        assert read_all() == {name: errno.ENOTCONN if name in only_on_c else b"the second" for name in NAMES}
    assert main(["heal", "p.vol"]) == 0
    with offline("c"):
        assert set(read_all().values()) == {b"the second"}


def test_each_file_rolled_back_by_disk_loss_is_logged(caplog: pytest.LogCaptureFixture) -> None:
    with offline("n1"):
        write_all(b"the second")
    lost = files_on("c")
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert [name for name in NAMES if f"{name} is rolled back" in caplog.text] == lost
    assert read_all() == {name: b"first" if name in lost else b"the second" for name in NAMES}


def test_missed_chmod_is_not_logged_as_rollback(caplog: pytest.LogCaptureFixture) -> None:
    with offline("n1"), volgraph.open_sync("p.vol") as vol:
        for name in NAMES:
            vol.chmod(name, 0o600)
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert "is rolled back" not in caplog.text
    assert set(read_all().values()) == {b"first"}


def test_disk_loss_causes_no_rollback_if_other_pool_is_current(caplog: pytest.LogCaptureFixture) -> None:
    with offline("n1"):
        write_all(b"the second")
    assert main(["heal", "p.vol"]) == 0
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert "is rolled back" not in caplog.text


def test_returning_old_disk_overwrites_no_newer_version() -> None:
    with offline("n1"):
        write_all(b"the second")
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    write_all(b"the third and last")
    os.rename("c", "new-c")
    os.rename("old-c", "c")
    main(["accept", "p.vol", "c"])
    assert {Path(disk + name).read_bytes() for disk in "ab" for name in files_on(disk)} == {b"the third and last"}
    assert set(read_all().values()) <= {b"the third and last", errno.EIO}


def test_accept_restores_lost_files_with_their_hard_links() -> None:
    with volgraph.open_sync("p.vol") as vol:
        for name in NAMES:
            vol.link(name, f"{name}-too")
    assert files_on("a")
    replace("a")
    assert main(["accept", "p.vol", "a"]) == 0

    assert sorted(files_on("a") + files_on("b")) == NAMES
    for path in (Path(disk + name) for disk in "ab" for name in files_on(disk)):
        assert path.read_bytes() == b"first"
        assert path.samefile(f"{path}-too")


def test_hinted_adopt_rebuilds_both_namespaces(capsys: pytest.CaptureFixture[str]) -> None:
    replace("n1")
    replace("n2")
    main(["status", "p.vol"])
    assert "volgraph adopt p.vol" in capsys.readouterr().out
    assert main(["adopt", "p.vol"]) == 0
    assert capsys.readouterr().out.count("adopted ") == 2 * len(NAMES)
    assert set(read_all().values()) == {b"first"}


def test_discard_is_refused_while_other_pool_is_unavailable() -> None:
    replace("a")
    replace("n2")
    main(["accept", "p.vol", "a"])
    assert main(["lost", "--discard", "p.vol"]) == 1
    assert files_on("n1") == NAMES
