"""Age-based cleaners of the temporary directory leave live markers alone, also those of a killed brick."""

import shutil
import subprocess

import pytest

from volgraph import Graph
from volgraph.graph import Seams
from volgraph.graph.net.asyncio import Sockets
from volgraph.graph.runtime import local_files
from volgraph.graph.runtime.markers import MarkerFiles
from volgraph.translators import Posix

CLEANERS = {
    "mtime": "find . -mindepth 1 ! -newermt '+1 year' -prune -exec rm -r {} +",
    "atime": "find . -mindepth 1 ! -newerat '+1 year' -prune -exec rm -r {} +",
    "systemd": 'systemd-tmpfiles --clean - <<< "d $PWD - - - 1us"',
}


@pytest.mark.anyio
@pytest.mark.parametrize("cleaner", CLEANERS)
@pytest.mark.parametrize("is_checked", [False, True])
async def test_cleaner_keeps_live_markers(tmp_path, monkeypatch, cleaner, is_checked):
    if not shutil.which(program := CLEANERS[cleaner].split()[0]):
        pytest.skip(f"needs {program}")
    for name in ("tmp", "a", "b"):
        (tmp_path / name).mkdir()
    (unrelated := tmp_path / "tmp/unrelated").touch()
    monkeypatch.setattr(local_files, "runtime_path", lambda: str(tmp_path / "tmp/volgraph"))
    markers = MarkerFiles()
    release = markers.hold("disk", ".behind", b"a")
    async with Graph(brick := Posix("a", directory=tmp_path / "a")):
        if is_checked:
            await brick.check_health()
        brick.brick.owner.abandon()
    async with Graph(Posix("b", directory=tmp_path / "b")):  # other markers come and go, and are read
        markers.hold("other", ".behind", b"")()
        held = list(markers.held("disk", ".behind"))

    subprocess.run(["bash", "-c", CLEANERS[cleaner]], cwd=tmp_path / "tmp", check=True)

    assert not unrelated.exists()
    assert list(markers.held("disk", ".behind")) == held != []
    assert len(list(tmp_path.glob("tmp/volgraph/runs/*"))) == 1
    async with Graph(brick := Posix("a", directory=tmp_path / "a")):
        assert not brick.suspect
    release()


@pytest.mark.anyio
async def test_run_marker_is_a_file_with_a_custom_network(tmp_path, monkeypatch):
    class Network:
        connect, listen = Sockets().connect, Sockets().listen

    (tmp_path / "a").mkdir()
    monkeypatch.setattr(local_files, "runtime_path", lambda: str(tmp_path / "volgraph"))
    async with Graph(Posix("a", directory=tmp_path / "a"), Seams(network=Network())):
        assert len(list(tmp_path.glob("volgraph/runs/*"))) == 1
