"""A file of a mounted volume is reachable through the mount, the spec and a brick. A copy between them truncates it."""

import errno
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import fsspec
import pytest

from tests.support.gluster.mounts import Mounted, mounted, volgraph

ITSELF = "Cannot be copied onto or into itself"


@pytest.fixture(scope="module")
def mount(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Mounted]:
    with mounted(tmp_path_factory.mktemp("onto")) as running:
        yield running


@pytest.mark.parametrize("size", [20, 3 << 20])
@pytest.mark.parametrize("direction", ["in", "out", "one replica"])
def test_cp_refuses_same_file_through_mount_and_spec(mount: Mounted, direction: str, size: int) -> None:
    file, data = mount.path / "photo", os.urandom(size)
    file.write_bytes(data)
    words = {
        "in": [file, f"{mount.spec}:/"],
        "out": [f"{mount.spec}:/photo", mount.path],
        "one replica": ["--copy", "b", f"{mount.spec}:/photo", mount.path],
    }
    done = volgraph("cp", *words[direction])
    assert (done.returncode, ITSELF in done.stderr) == (1, True), done.stderr
    assert [(mount.workdir / copy / "photo").read_bytes() for copy in "ab"] == [data, data]


def test_cp_from_mount_overwrites_different_file(mount: Mounted) -> None:
    (mount.path / "one").write_bytes(b"one")
    (mount.path / "two").write_bytes(b"two")
    assert volgraph("cp", mount.path / "one", f"{mount.spec}:/two").returncode == 0
    assert (mount.workdir / "a/two").read_bytes() == b"one"


def test_cp_refuses_directory_into_itself_through_mount(mount: Mounted) -> None:
    (mount.path / "tree").mkdir()
    done = volgraph("cp", "-r", mount.path / "tree", f"{mount.spec}:/tree/inside")
    assert (done.returncode, ITSELF in done.stderr) == (1, True), done.stderr
    assert os.listdir(mount.path / "tree/inside") == []


def test_fsspec_refuses_same_file_through_mount_and_spec(mount: Mounted) -> None:
    file, data = mount.path / "table", os.urandom(3 << 20)
    file.write_bytes(data)
    fs = fsspec.filesystem("volgraph", spec=str(mount.spec))
    try:
        for copy in (lambda: fs.put(str(file), "/table"), lambda: fs.get("/table", str(file))):
            with pytest.raises(OSError, match=ITSELF) as refusal:
                copy()
            assert refusal.value.errno == errno.EINVAL
    finally:
        fs.close()
    assert file.read_bytes() == data


def shell(mount: Mounted, command: str) -> int:
    return subprocess.run(command, shell=True, cwd=mount.workdir, timeout=60).returncode


@pytest.mark.parametrize(
    "command", ["cp a/d/x mnt/d/x", "cp -a b/d mnt", "dd if=a/d/x of=mnt/d/x", "cat <b/d/x >mnt/d/x"]
)
def test_mount_refuses_copy_from_own_brick(mount: Mounted, command: str) -> None:
    assert shell(mount, "mkdir -p mnt/d && printf data >mnt/d/x") == 0
    assert shell(mount, command) != 0
    assert [(mount.workdir / each / "d/x").read_bytes() for each in ("a", "b", "mnt")] == [b"data"] * 3
    assert "/d/x" in (mount.workdir / "log").read_text()


@pytest.mark.parametrize(
    ("command", "expected"),
    [
        pytest.param("echo new >x && cp x mnt/x", b"new\n", id="namesake outside the bricks"),
        pytest.param("echo new >mnt/y && cp a/y mnt/x", b"new\n", id="another file of the brick"),
        pytest.param("{ read line; echo $line$line >mnt/x; } <a/x", b"oldold\n", id="source already read"),
        pytest.param(": >mnt/x && cp a/x mnt/x", b"", id="empty file"),
        pytest.param("cp -f a/x mnt/x", b"old\n", id="cp -f replaces the file"),
    ],
)
def test_mount_allows_harmless_overwrite(mount: Mounted, command: str, expected: bytes) -> None:
    assert shell(mount, f"echo old >mnt/x && {command}") == 0
    assert [(mount.workdir / each / "x").read_bytes() for each in "ab"] == [expected] * 2


def test_mount_allows_copy_from_quarantined_brick(tmp_path: Path) -> None:
    with mounted(tmp_path) as first:
        (first.path / "x").write_bytes(b"old")
    shutil.rmtree(tmp_path / "b")
    (tmp_path / "b").mkdir()
    (tmp_path / "b/x").write_bytes(b"rescued")
    with mounted(tmp_path) as second:
        assert shell(second, "cp b/x mnt/x") == 0
        assert (second.path / "x").read_bytes() == b"rescued"
