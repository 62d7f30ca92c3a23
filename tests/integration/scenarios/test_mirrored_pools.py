"""A mirror of two pools, of two disks each: what a person sees when a disk of one goes."""

import errno
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from volgraph.command import main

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
            vol.write_bytes(name, text)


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


def on(disk: str) -> list[str]:
    return [name for name in NAMES if os.path.exists(disk + name)]


@contextmanager
def away(disk: str) -> Iterator[None]:
    os.rename(disk, "away")
    yield
    os.rename("away", disk)


def replace(disk: str) -> None:
    os.rename(disk, f"old-{disk}")
    os.mkdir(disk)


def test_a_version_that_only_a_disk_has_which_is_away_is_not_replaced_by_an_old_one() -> None:
    with away("n1"):
        write_all(b"the second")
    only_on_c = on("c")
    with away("c"):
        assert read_all() == {name: errno.ENOTCONN if name in only_on_c else b"the second" for name in NAMES}
    assert main(["heal", "p.vol"]) == 0
    with away("c"):
        assert set(read_all().values()) == {b"the second"}


def test_each_file_is_named_that_goes_back_in_time_with_a_lost_disk(caplog: pytest.LogCaptureFixture) -> None:
    with away("n1"):
        write_all(b"the second")
    lost = on("c")
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert [name for name in NAMES if f"{name} is rolled back" in caplog.text] == lost
    assert read_all() == {name: b"first" if name in lost else b"the second" for name in NAMES}


def test_a_missed_chmod_takes_no_file_back_in_time(caplog: pytest.LogCaptureFixture) -> None:
    with away("n1"), volgraph.open_sync("p.vol") as vol:
        for name in NAMES:
            vol.chmod(name, 0o600)
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert "is rolled back" not in caplog.text
    assert set(read_all().values()) == {b"first"}


def test_nothing_goes_back_in_time_if_the_other_pool_has_missed_nothing(caplog: pytest.LogCaptureFixture) -> None:
    with away("n1"):
        write_all(b"the second")
    assert main(["heal", "p.vol"]) == 0
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    assert "is rolled back" not in caplog.text


def test_an_old_disk_that_is_put_back_overwrites_no_later_version() -> None:
    with away("n1"):
        write_all(b"the second")
    replace("c")
    assert main(["accept", "p.vol", "c"]) == 0
    write_all(b"the third and last")
    os.rename("c", "new-c")
    os.rename("old-c", "c")
    main(["accept", "p.vol", "c"])
    assert {Path(disk + name).read_bytes() for disk in "ab" for name in on(disk)} == {b"the third and last"}
    assert set(read_all().values()) <= {b"the third and last", errno.EIO}


def test_all_names_of_a_lost_file_come_back_by_one_heal() -> None:
    with volgraph.open_sync("p.vol") as vol:
        for name in NAMES:
            vol.link(name, f"{name}-too")
    replace("a")
    assert main(["accept", "p.vol", "a"]) == 0


def test_both_namespaces_are_built_anew_by_the_command_that_status_names(capsys: pytest.CaptureFixture[str]) -> None:
    replace("n1")
    replace("n2")
    main(["status", "p.vol"])
    assert "volgraph adopt p.vol" in capsys.readouterr().out
    assert main(["adopt", "p.vol"]) == 0
    assert capsys.readouterr().out.count("adopted ") == 2 * len(NAMES)
    assert set(read_all().values()) == {b"first"}


def test_no_name_is_removed_while_the_other_pool_cannot_be_asked() -> None:
    replace("a")
    replace("n2")
    main(["accept", "p.vol", "a"])
    assert main(["lost", "--discard", "p.vol"]) == 1
    assert on("n1") == NAMES
