"""Replica counts by file pattern, through the commands: three disks, three replicas of PDFs and two of the rest."""

import errno
from pathlib import Path

import pytest

import volgraph
from tests.support.rules import blame_mirror
from tests.support.status import printed_commands
from volgraph.cli.main import main
from volgraph.testing.in_place import write_in_place
from volgraph.translators import Afr, Memory
from volgraph.translators.storage.memory import MemoryStore

SPEC = """\
volume a
  type storage/posix
  option directory {directory}/a
end-volume
volume b
  type storage/posix
  option directory {directory}/b
end-volume
volume c
  type storage/posix
  option directory {directory}/c
end-volume
volume mirror
  type cluster/afr
  option strict-writes off
  option replicate {copies}
  subvolumes a b c
end-volume
"""


class Disks:
    def __init__(self, directory: Path) -> None:
        self.directory, self.spec = directory, directory / "photos.vol"
        for name in "abc":
            (directory / name).mkdir()
        self.set_patterns("*.pdf:3,*:2")

    def set_patterns(self, copies: str) -> None:
        self.spec.write_text(SPEC.format(directory=self.directory, copies=copies))

    def put(self, name: str, text: str) -> None:
        (self.directory / "new").write_text(text)
        assert main(["cp", str(self.directory / "new"), f"{self.spec}:/{name}"]) == 0

    def holding(self, name: str) -> str:
        """Return the disks that hold the data. All of them have the directory entry."""
        return "".join(disk for disk in "abc" if (self.directory / disk / name).stat().st_size)


@pytest.fixture
def disks(tmp_path: Path) -> Disks:
    return Disks(tmp_path)


def test_pattern_sets_replica_count_of_each_file(disks: Disks) -> None:
    disks.put("film.mkv", "film")
    disks.put("tax.pdf", "tax")
    disks.put("letter.part", "letter")
    assert main(["mv", f"{disks.spec}:/letter.part", f"{disks.spec}:/letter.pdf"]) == 0

    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf", "letter.pdf")] == ["ab", "abc", "abc"]


def test_heal_applies_changed_replica_patterns(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.put("film.mkv", "film")
    disks.put("tax.pdf", "tax")
    assert main(["status", str(disks.spec)]) == 0
    disks.set_patterns("*.mkv:1,*.pdf:2")
    assert main(["status", str(disks.spec)]) == 0
    assert f"volgraph heal {disks.spec}" in capsys.readouterr().out
    assert main(["heal", str(disks.spec)]) == 0
    assert "healed       /film.mkv  (copy removed from b)" in capsys.readouterr().out

    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf")] == ["a", "ab"]
    assert main(["status", str(disks.spec)]) == 0
    disks.set_patterns("*:3")
    capsys.readouterr()
    assert main(["heal", str(disks.spec)]) == 0
    *files, counts = capsys.readouterr().out.splitlines()
    assert sorted(files) == ["healed       /film.mkv  on b, c", "healed       /tax.pdf  on c"]
    assert counts == "2 healed, 0 pending, 0 in conflict, 0 failed"
    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf")] == ["abc", "abc"]


def test_cp_from_arbiter_fails_instead_of_copying_empty_file(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.put("film.mkv", "film")

    assert main(["cp", "--copy", "c", f"{disks.spec}:/film.mkv", str(disks.directory / "out")]) == 1
    assert "c is an arbiter for this file: other replicas hold its contents" in capsys.readouterr().err
    assert not (disks.directory / "out").exists()
    assert main(["cp", "--copy", "b", f"{disks.spec}:/film.mkv", str(disks.directory / "out")]) == 0
    assert (disks.directory / "out").read_text() == "film"


def test_accept_requires_anyway_if_file_would_be_rolled_back(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.put("film.mkv", "old")
    (disks.directory / "b").rename(disks.directory / "away")
    with volgraph.open_sync(disks.spec) as vol:
        write_in_place(vol, "/film.mkv", b"newer")
    (disks.directory / "away").rename(disks.directory / "b")
    (disks.directory / "a").rename(disks.directory / "dead")
    (disks.directory / "a").mkdir()
    assert main(["accept", str(disks.spec), "a"]) == 1
    refusal = capsys.readouterr().err
    assert "/film.mkv would lack changes that only the former disk of a has" in refusal
    assert printed_commands(refusal) == [f"volgraph accept --anyway {disks.spec} a"]
    assert main(["accept", "--anyway", str(disks.spec), "a"]) == 0
    assert (disks.directory / "a/film.mkv").read_text() == "old"


def test_losing_single_replica_files_does_not_block_accept(disks: Disks) -> None:
    disks.set_patterns("*.iso:1,*:2")
    disks.put("film.mkv", "film")
    disks.put("linux.iso", "to be had again")
    (disks.directory / "a").rename(disks.directory / "dead")
    (disks.directory / "a").mkdir()
    main(["accept", str(disks.spec), "a"])
    assert disks.holding("film.mkv") == "ab"


def test_file_with_only_arbiters_online_keeps_raising_enotconn(disks: Disks) -> None:
    disks.set_patterns("*:1")
    disks.put("linux.iso", "bytes")
    (disks.directory / "a").rename(disks.directory / "away")
    with volgraph.open_sync(disks.spec) as vol:
        for _ in range(3):
            with pytest.raises(OSError, match="is only on a,") as caught:
                vol.stat("/linux.iso")
            assert caught.value.errno == errno.ENOTCONN


def test_check_warns_about_pattern_with_directory(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.set_patterns("photos/*:3,*:2")
    assert main(["check", str(disks.spec)]) == 0
    assert "the pattern 'photos/*' matches no file" in "".join(capsys.readouterr())


class SmallDisk:
    """Three memory bricks. One has space for only two of the four files."""

    FILE = b"x" * 400_000

    def __init__(self, small: str) -> None:
        self.small, self.stores = small, {name: MemoryStore() for name in "abc"}

    def stack(self, copies: str) -> Afr:
        limits = {name: 1 << (20 if name == self.small else 30) for name in "abc"}
        disks = [Memory(name, store=store, size_limit=limits[name]) for name, store in self.stores.items()]
        return blame_mirror("mirror", disks, replicate=copies, self_heal_daemon=False)

    async def overfilled(self, before: str) -> None:
        async with volgraph.open(self.stack(before)) as vol:
            for number in range(4):
                await vol.write_bytes(f"/{number}", self.FILE)
            assert (await vol.heal()).clean
        async with volgraph.open(self.stack("*:3")) as vol:
            assert len((await vol.heal()).failed) == 2


@pytest.mark.anyio
async def test_pattern_can_be_reverted_after_disk_fills_up() -> None:
    disks = SmallDisk("c")
    await disks.overfilled("*:2")
    async with volgraph.open(disks.stack("*:2")) as vol:
        assert (await vol.heal()).clean
        assert {await vol.read_bytes(f"/{number}") for number in range(4)} == {disks.FILE}
    assert not any(file.contents.read(0, 1) for path, file in disks.stores["c"].walk() if path != "/")


@pytest.mark.anyio
async def test_new_replica_serves_reads_although_another_disk_was_full() -> None:
    disks = SmallDisk("b")
    await disks.overfilled("*:1")
    async with volgraph.open(mirror := disks.stack("*:3")) as vol:
        mirror.children[0].crash()
        assert [await vol.read_bytes(f"/{number}") == disks.FILE for number in range(4)] == [True] * 4
