"""A file of a mounted volume is reachable through the mount and the spec. A copy between the two would truncate it."""

import errno
import os
from collections.abc import Iterator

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
