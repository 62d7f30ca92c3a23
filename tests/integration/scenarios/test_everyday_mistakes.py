"""Mistaken or unusual commands lose no data and leave the volume recoverable."""

import errno
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import volgraph
from tests.support.commands import Run
from tests.support.gluster.volfiles import volume
from tests.support.rules import BLAME_PAIR
from tests.support.status import printed_commands


@pytest.fixture(autouse=True)
def _photos(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in "ab":
        Path(name).mkdir()
    bricks = "".join(volume(name, "storage/posix", {"directory": name}) for name in "ab")
    options = {**BLAME_PAIR, "self-heal-daemon": "off"}
    Path("p.vol").write_text(bricks + volume("mirror", "cluster/afr", options, "a", "b"))
    with volgraph.open_sync("p.vol") as vol:
        for directory in ("/trip", "/2019"):
            vol.mkdir(directory)
            vol.write_bytes(f"{directory}/1.jpg", b"photo")


@contextmanager
def without(disk: str) -> Iterator[volgraph.VolumeSync]:
    os.rename(disk, "away")
    with volgraph.open_sync("p.vol") as vol:
        yield vol
    os.rename("away", disk)


def test_mv_and_rm_of_symlink_spare_its_target(run: Run) -> None:
    with volgraph.open_sync("p.vol") as vol:
        vol.symlink("trip/1.jpg", "/1.jpg")
        vol.symlink("trip", "/latest")
    status, output = run("mv", "p.vol:/1.jpg", "p.vol:/trip/")
    assert (status, "Is a symlink to the file that it would replace" in output) == (1, True)
    assert run("rm", "-r", "p.vol:/latest/")[0] == 1
    assert Path("a/trip/1.jpg").read_bytes() == b"photo"


def test_different_spec_paths_refer_to_the_same_volume(run: Run, tmp_path: Path) -> None:
    assert run("cp", "./p.vol:/trip/1.jpg", f"{tmp_path}/p.vol:/2.jpg") == (0, "")
    assert run("mv", "p.vol:/2.jpg", "./p.vol:/3.jpg") == (0, "")
    Path("p.vol:").mkdir()
    assert run("cp", "p.vol:/3.jpg", "./p.vol:/here.jpg") == (0, "")
    assert Path("p.vol:/here.jpg").read_bytes() == b"photo"


def test_fetch_hint_works_for_conflict_copy_of_long_name(run: Run) -> None:
    name = "x" * 240 + "END.jpg"
    for disk, data, time in (("b", b"older", 1_000), ("a", b"newer", 2_000)):
        with without(disk) as vol:
            vol.write_bytes(f"/{name}", data)
            vol.utime(f"/{name}", (time, time))
    assert run("resolve", "p.vol", "newest")[0] == 0

    output = run("versions", "p.vol")[1]
    assert "newer than" not in output
    (fetch,) = (shlex.split(line) for line in printed_commands(output) if line.startswith("volgraph cp "))
    assert run(*fetch[1:])[0] == 0
    assert (Path(fetch[-1]).read_bytes(), Path("a", name).read_bytes()) == (b"older", b"newer")


def test_directory_rename_cycle_fails_with_eio_until_healed() -> None:
    with without("a") as vol:
        vol.rename("/trip", "/2019/trip")
    with without("b") as vol:
        vol.rename("/2019", "/trip/2019")
    with volgraph.open_sync("p.vol") as vol:
        assert sorted(vol.listdir("/")) == ["2019", "trip"]
        with pytest.raises(OSError) as refused:
            vol.listdir("/trip")
        assert refused.value.errno == errno.EIO
        assert vol.heal().clean
        assert len(vol.listdir("/")) == 1


def test_lookup_detects_conflict_despite_unchanged_size_and_mtime() -> None:
    """`resolve` finds conflicts by lookups. So a lookup must see the same conflict as the heal."""
    with volgraph.open_sync("p.vol") as vol:
        vol.write_bytes("/trip/2.jpg", b"photo")
    with without("b") as vol:
        vol.rename("/trip/2.jpg", "/best.jpg")
        vol.rename("/2019/1.jpg", "/trip/1.jpg")
        before = vol.stat("/best.jpg")
        vol.write_bytes("/best.jpg", b"PHOTO")
        vol.utime("/best.jpg", ns=(before.st_atime_ns, before.st_mtime_ns))
    with without("a") as vol:
        vol.rename("/2019", "/trip/old")
        vol.link("/trip/2.jpg", "/trip/old/3.jpg")
        vol.mkdir("/2019")
        vol.rmtree("/trip/old")
        vol.rename("/trip", "/2019/trip")
        vol.unlink("/2019/trip/2.jpg")
        vol.rename("/2019/trip/1.jpg", "/best.jpg")
    with volgraph.open_sync("p.vol") as vol:
        with pytest.raises(OSError, match="best") as caught:
            vol.read_bytes("/best.jpg")
        assert caught.value.errno == errno.EIO
        assert vol.heal(resolve="source=a").clean
        assert vol.read_bytes("/best.jpg") == b"PHOTO"
