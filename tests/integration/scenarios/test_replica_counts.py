"""Three disks: two copies of everything, three of the PDFs. What a person types, and what is on the disks then."""

from __future__ import annotations

import errno
from pathlib import Path

import pytest

import volgraph
from tests.support.status import printed_commands
from volgraph.command import main
from volgraph.translators import Afr, Memory
from volgraph.translators.storage.memory import MemoryStore

SPEC = """\
volume a
  type storage/posix
  option directory {folder}/a
end-volume
volume b
  type storage/posix
  option directory {folder}/b
end-volume
volume c
  type storage/posix
  option directory {folder}/c
end-volume
volume mirror
  type cluster/afr
  option replicate {copies}
  subvolumes a b c
end-volume
"""


class Disks:
    def __init__(self, folder: Path) -> None:
        self.folder, self.spec = folder, folder / "photos.vol"
        for name in "abc":
            (folder / name).mkdir()
        self.want("*.pdf:3,*:2")

    def want(self, copies: str) -> None:
        self.spec.write_text(SPEC.format(folder=self.folder, copies=copies))

    def put(self, name: str, text: str) -> None:
        (self.folder / "new").write_text(text)
        assert main(["cp", str(self.folder / "new"), f"{self.spec}:/{name}"]) == 0

    def holding(self, name: str) -> str:
        """The disks that have the bytes. All of them have the name."""
        return "".join(disk for disk in "abc" if (self.folder / disk / name).stat().st_size)


@pytest.fixture
def disks(tmp_path: Path) -> Disks:
    return Disks(tmp_path)


def test_the_pattern_says_how_many_disks_hold_a_file(disks: Disks) -> None:
    disks.put("film.mkv", "film")
    disks.put("tax.pdf", "tax")
    disks.put("letter.part", "letter")
    assert main(["mv", f"{disks.spec}:/letter.part", f"{disks.spec}:/letter.pdf"]) == 0

    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf", "letter.pdf")] == ["ab", "abc", "abc"]


def test_another_pattern_is_followed_by_the_next_heal(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.put("film.mkv", "film")
    disks.put("tax.pdf", "tax")
    assert main(["status", str(disks.spec)]) == 0
    disks.want("*.mkv:1,*.pdf:2")
    assert main(["status", str(disks.spec)]) == 0
    assert f"volgraph heal {disks.spec}" in capsys.readouterr().out
    assert main(["heal", str(disks.spec)]) == 0
    assert "healed       /film.mkv  (copy removed from b)" in capsys.readouterr().out

    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf")] == ["a", "ab"]
    assert main(["status", str(disks.spec)]) == 0
    disks.want("*:3")
    capsys.readouterr()
    assert main(["heal", str(disks.spec)]) == 0
    *files, counts = capsys.readouterr().out.splitlines()
    assert sorted(files) == ["healed       /film.mkv  on b, c", "healed       /tax.pdf  on c"]
    assert counts == "2 healed, 0 pending, 0 in conflict, 0 failed"
    assert [disks.holding(name) for name in ("film.mkv", "tax.pdf")] == ["abc", "abc"]


def test_a_copy_without_the_bytes_is_not_taken_for_an_empty_file(
    disks: Disks, capsys: pytest.CaptureFixture[str]
) -> None:
    disks.put("film.mkv", "film")

    assert main(["cp", "--copy", "c", f"{disks.spec}:/film.mkv", str(disks.folder / "out")]) == 1
    assert "c is an arbiter for this file: other replicas hold its contents" in capsys.readouterr().err
    assert not (disks.folder / "out").exists()
    assert main(["cp", "--copy", "b", f"{disks.spec}:/film.mkv", str(disks.folder / "out")]) == 0
    assert (disks.folder / "out").read_text() == "film"


def test_a_new_disk_is_not_accepted_if_a_file_would_go_back_in_time(
    disks: Disks, capsys: pytest.CaptureFixture[str]
) -> None:
    disks.put("film.mkv", "old")
    (disks.folder / "b").rename(disks.folder / "away")
    disks.put("film.mkv", "newer")
    (disks.folder / "away").rename(disks.folder / "b")
    (disks.folder / "a").rename(disks.folder / "dead")
    (disks.folder / "a").mkdir()
    assert main(["accept", str(disks.spec), "a"]) == 1
    refusal = capsys.readouterr().err
    assert "/film.mkv would lack changes that only the former disk of a has" in refusal
    assert printed_commands(refusal) == [f"volgraph accept --anyway {disks.spec} a"]
    assert main(["accept", "--anyway", str(disks.spec), "a"]) == 0
    assert (disks.folder / "a/film.mkv").read_text() == "old"


def test_a_new_disk_is_accepted_if_it_had_nothing_alone_but_files_of_one_copy(disks: Disks) -> None:
    disks.want("*.iso:1,*:2")
    disks.put("film.mkv", "film")
    disks.put("linux.iso", "to be had again")
    (disks.folder / "a").rename(disks.folder / "dead")
    (disks.folder / "a").mkdir()
    main(["accept", str(disks.spec), "a"])
    assert disks.holding("film.mkv") == "ab"


def test_a_file_of_which_only_stand_ins_are_here_is_out_of_reach_each_time(disks: Disks) -> None:
    disks.want("*:1")
    disks.put("linux.iso", "bytes")
    (disks.folder / "a").rename(disks.folder / "away")
    with volgraph.open_sync(disks.spec) as vol:
        for _ in range(3):
            with pytest.raises(OSError, match="is only on a,") as caught:
                vol.stat("/linux.iso")
            assert caught.value.errno == errno.ENOTCONN


def test_a_pattern_with_a_folder_gets_a_warning(disks: Disks, capsys: pytest.CaptureFixture[str]) -> None:
    disks.want("photos/*:3,*:2")
    assert main(["check", str(disks.spec)]) == 0
    assert "the pattern 'photos/*' matches no file" in "".join(capsys.readouterr())


class SmallDisk:
    """Three disks in memory. One has room for two of the four files."""

    FILE = b"x" * 400_000

    def __init__(self, small: str) -> None:
        self.small, self.stores = small, {name: MemoryStore() for name in "abc"}

    def stack(self, copies: str) -> Afr:
        limits = {name: 1 << (20 if name == self.small else 30) for name in "abc"}
        disks = [Memory(name, store=store, size_limit=limits[name]) for name, store in self.stores.items()]
        return Afr("mirror", disks, replicate=copies, self_heal_daemon=False)

    async def overfilled(self, before: str) -> None:
        async with volgraph.open(self.stack(before)) as vol:
            for number in range(4):
                await vol.write_bytes(f"/{number}", self.FILE)
            assert (await vol.heal()).clean
        async with volgraph.open(self.stack("*:3")) as vol:
            assert len((await vol.heal()).failed) == 2


@pytest.mark.anyio
async def test_the_former_pattern_is_followed_again_after_a_disk_was_too_small_for_the_new_one() -> None:
    disks = SmallDisk("c")
    await disks.overfilled("*:2")
    async with volgraph.open(disks.stack("*:2")) as vol:
        assert (await vol.heal()).clean
        assert {await vol.read_bytes(f"/{number}") for number in range(4)} == {disks.FILE}
    assert not any(file.contents.read(0, 1) for path, file in disks.stores["c"].walk() if path != "/")


@pytest.mark.anyio
async def test_a_whole_copy_counts_though_a_full_disk_was_to_get_the_file_too() -> None:
    disks = SmallDisk("b")
    await disks.overfilled("*:1")
    async with volgraph.open(mirror := disks.stack("*:3")) as vol:
        mirror.children[0].crash()
        assert [await vol.read_bytes(f"/{number}") == disks.FILE for number in range(4)] == [True] * 4
