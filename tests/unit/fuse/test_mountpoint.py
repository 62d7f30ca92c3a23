"""Mount point checks and their error messages. No test here mounts anything."""

import errno
import os
import subprocess
from pathlib import Path

import pytest

from volgraph.cli.main import main
from volgraph.fuse import mountpoint
from volgraph.fuse.mountpoint import MountPoint, mount, mounted_at, real_path, usable, users_of
from volgraph.fuse.status import liveness_socket, liveness_sockets, servers
from volgraph.graph import Graph
from volgraph.translators import Posix


@pytest.mark.parametrize("user", [0, 1000])
def test_missing_fuse_device_error_suggests_modprobe(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, user: int
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: user)
    monkeypatch.setattr(mountpoint, "DEVICE", str(tmp_path / "none"))
    with pytest.raises(OSError, match=r"modprobe fuse.*--device /dev/fuse"):
        mount(str(tmp_path), "spec", set(), allow_other=False)


@pytest.mark.parametrize(
    ("code", "option"), [(errno.EPERM, "--cap-add SYS_ADMIN"), (errno.EACCES, "apparmor=unconfined")]
)
def test_denied_mount_names_the_container_option(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, code: int, option: str
) -> None:
    def deny(*_: object) -> None:
        raise OSError(code, os.strerror(code))

    monkeypatch.setattr(os, "geteuid", lambda: 0)
    monkeypatch.setattr(mountpoint, "DEVICE", os.devnull)
    monkeypatch.setattr(mountpoint, "_call", deny)
    with pytest.raises(OSError, match=option) as denied:
        mount(str(tmp_path), "spec", set(), allow_other=False)
    assert (denied.value.errno, denied.value.filename) == (code, str(tmp_path))


def test_missing_fusermount_error_suggests_package(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(mountpoint, "DEVICE", str(tmp_path))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(OSError, match="apt install fuse3"):
        mount(str(tmp_path), "spec", set(), allow_other=False)


def test_mounted_at_reads_mount_table(tmp_path: Path) -> None:
    there = mounted_at("/proc")
    assert there is not None
    assert there.type == "proc"
    assert mounted_at(str(tmp_path)) is None
    (tmp_path / "link").symlink_to("/proc")
    assert real_path(str(tmp_path / "link")) == "/proc"


def test_exiting_server_does_not_hide_new_mounts_liveness_socket(tmp_path: Path) -> None:
    point = MountPoint(f"test:{os.getpid()}", str(tmp_path), "fuse.volgraph", "spec")
    assert liveness_sockets(point) == set()
    with liveness_socket(point) as settling:
        old = liveness_sockets(point)
        with liveness_socket(point):
            new = liveness_sockets(point) - old
            assert (len(old), len(new)) == (1, 1)
            settling.close()
            assert liveness_sockets(point) == new
            assert (servers(point), servers(point, old)) == ([os.getpid()], [])
    assert liveness_sockets(point) == set()


def test_users_of_lists_processes_using_directory(tmp_path: Path) -> None:
    (tmp_path / "f").touch()
    assert list(users_of(str(tmp_path))) == []
    with subprocess.Popen(["sleep", "60"], cwd=tmp_path) as sleeping:
        assert list(users_of(str(tmp_path))) == [f"sleep (pid {sleeping.pid})"]
        sleeping.kill()


def test_mount_point_overlapping_brick_is_refused(tmp_path: Path) -> None:
    for name in ("above/brick/below", "above/beside"):
        (tmp_path / name).mkdir(parents=True)
    graph = Graph(Posix("p", directory=str(tmp_path / "above/brick")))
    assert usable(graph, str(tmp_path / "above/beside")) == str(tmp_path / "above/beside")
    for name in ("above", "above/brick", "above/brick/below"):
        with pytest.raises(OSError, match="the brick 'p'") as refused:
            usable(graph, str(tmp_path / name))
        assert refused.value.errno == errno.EINVAL


def test_unmount_rejects_plain_directory_and_foreign_mount(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["unmount", str(tmp_path)]) == 1
    assert main(["unmount", "/proc"]) == 1
    assert capsys.readouterr().err == (
        f"volgraph: {tmp_path}: nothing is mounted here\nvolgraph: /proc: not a volgraph mount: its type is proc\n"
        "hint: run: umount /proc\n"
    )
