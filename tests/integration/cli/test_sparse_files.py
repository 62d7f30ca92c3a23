"""Commands that copy a file between real bricks keep its holes, and do not read them."""

import os
import signal
import subprocess
import sys

import pytest

import volgraph
from tests.support.commands import command
from tests.support.waiting import HANG_SECONDS

SIZE = 1 << 38
OFFSETS = range(SIZE // 2, SIZE // 2 + (16 << 20), 1 << 20)


def spec(directory, kind, *options):
    bricks = ["a", "b", *["names"] * (kind == "unify")]
    for name in bricks:
        (directory / name).mkdir()
    text = "".join(f"volume {name}\n type storage/posix\n option directory {name}\nend-volume\n" for name in bricks)
    lines = "".join(f" option {each}\n" for each in options)
    (directory / "v.vol").write_text(f"{text}volume top\n type cluster/{kind}\n{lines} subvolumes a b\nend-volume\n")
    return directory / "v.vol"


def write_image(file, data):
    for offset in OFFSETS:
        file.seek(offset)
        file.write(data)
    file.truncate(SIZE)


def assert_is_image(path, data):
    with path.open("rb") as file:
        assert {os.pread(file.fileno(), len(data), offset) for offset in OFFSETS} == {data}
    assert path.stat().st_size == SIZE
    assert path.stat().st_blocks * 512 < 4 << 20


def test_drain_keeps_holes(tmp_path):
    with volgraph.open_sync(spec(tmp_path, "unify", "namespace names")) as volume, volume.open("/image", "wb") as file:
        write_image(file, b"data")
    old, new = "ab" if (tmp_path / "a/image").exists() else "ba"

    assert command("drain", "v.vol", old, cwd=tmp_path).returncode == 0
    assert_is_image(tmp_path / new / "image", b"data")


@pytest.mark.parametrize("same_gfid", [False, True])
def test_conflict_copy_keeps_holes(tmp_path, same_gfid):
    with volgraph.open_sync(spec(tmp_path, "afr", "strict-writes off")) as volume:
        if same_gfid:
            volume.write_bytes("/image", b"old")
    for name in "ab":
        with (tmp_path / name / "image").open("wb") as file:
            write_image(file, name.encode())

    assert command("scrub", "v.vol:/image", cwd=tmp_path).returncode == 1
    assert command("resolve", "v.vol:/image", "source=a", cwd=tmp_path).returncode == 0
    for name in "ab":
        (copy,) = (tmp_path / name).glob("image.conflict-*")
        assert_is_image(copy, b"b")
        assert_is_image(tmp_path / name / "image", b"a")


def test_init_does_not_read_holes(tmp_path):
    (tmp_path / "a").mkdir()
    with (tmp_path / "a/image").open("wb") as file:
        write_image(file, b"data")

    assert command("init", "--recommended", "v.vol", *"abc", cwd=tmp_path).returncode == 0
    assert_is_image(tmp_path / "b/image", b"data")


TERMINATED_WHILE_COMPARING = """
import os, signal, sys
from volgraph.cli.main import main
from volgraph.translators.cluster.afr.blame.heal import compare

blocks = 0

async def without_holes(files, offset, limit):
    global blocks
    blocks += 1
    if blocks == 3:
        print("terminating", flush=True)
        os.kill(os.getpid(), signal.SIGTERM)
    if blocks == 100:
        os._exit(99)
    return offset

compare.next_data = without_holes
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.parametrize("words", [("scrub", "v.vol"), ("resolve", "v.vol:/image", "source=a")])
def test_sigterm_stops_the_comparison_of_a_huge_file(tmp_path, words):
    with volgraph.open_sync(spec(tmp_path, "afr", "strict-writes off")) as volume:
        volume.write_bytes("/image", b"old")
    for name in "ab":
        with (tmp_path / name / "image").open("wb") as file:
            write_image(file, name.encode())
    if "resolve" in words:
        assert command("scrub", "v.vol", cwd=tmp_path).returncode != 0

    line = [sys.executable, "-c", TERMINATED_WHILE_COMPARING, *words]
    done = subprocess.run(line, cwd=tmp_path, capture_output=True, text=True, timeout=HANG_SECONDS)

    assert "terminating" in done.stdout
    assert done.returncode in (-signal.SIGTERM, 128 + signal.SIGTERM)
