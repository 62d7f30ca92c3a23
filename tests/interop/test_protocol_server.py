"""Real GlusterFS clients against protocol/server."""

import os
import stat
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.gluster.gfapi import Gfapi, in_child, require_gfapi
from tests.support.gluster.our_server import OurServer, VolfileServerMount, our_server
from tests.support.gluster.real_gluster import Gluster, Mount, run_command
from tests.support.gluster.volfiles import client_volume, replicate_volfile
from tests.support.waiting import wait_until

pytestmark = pytest.mark.usefixtures("on_tmpfs")


def shell(script: str, directory: Path) -> str:
    return run_command("sh", "-ec", f"cd {directory}; {script}")


@pytest.fixture
def server(gluster: Gluster, tmp_path: Path) -> Iterator[OurServer]:
    del gluster  # requested for its check that GlusterFS is installed, and for teardown order
    with our_server(tmp_path) as running:
        yield running


@pytest.fixture
def mount(server: OurServer, gluster: Gluster) -> Iterator[Mount]:
    mounted = gluster.mount("mnt", client_volume("client", *server.remote))
    yield mounted
    mounted.stop()


def test_glusterfs_mount_lists_copies_moves_and_deletes_files(mount: Mount, server: OurServer, tmp_path: Path) -> None:
    source = tmp_path / "source"
    source.write_bytes(os.urandom(3_000_001))

    assert shell("ls", mount.path) == ""
    run_command("mkdir", mount.path / "d")
    run_command("cp", source, mount.path / "d/copy")
    assert (server.directory / "d/copy").read_bytes() == source.read_bytes()
    run_command("cmp", source, mount.path / "d/copy")

    run_command("mv", mount.path / "d/copy", mount.path / "moved")
    assert shell("ls -a", mount.path).split() == [".", "..", "d", "moved"]
    assert shell("cat moved | cksum", mount.path) == run_command("sh", "-c", f"cat {source} | cksum")

    run_command("rm", "-r", mount.path / "d", mount.path / "moved")
    assert shell("ls", mount.path) == ""
    assert os.listdir(server.directory) == [".glusterfs"]


def test_glusterfs_mount_sets_links_modes_times_and_sizes(mount: Mount, server: OurServer) -> None:
    shell("echo hello > f; ln -s f s; ln f h; chmod 640 f; touch -d @1000000000 f; mkdir d", mount.path)
    shell("truncate -s 3 h; printf XY >> f", mount.path)

    on_brick = server.directory
    assert (on_brick / "h").read_text() == "helXY"
    assert os.readlink(on_brick / "s") == "f"
    assert shell("stat -c '%a %h %s %F' f", mount.path) == "640 2 5 regular file\n"
    assert stat.S_IMODE((on_brick / "f").stat().st_mode) == 0o640
    assert shell("cat s", mount.path) == "helXY"
    shell("touch -d @1000000000 f", mount.path)
    assert shell("stat -c %Y h", mount.path) == "1000000000\n"
    assert int(shell("df --output=size . | tail -1", mount.path)) > 0


@pytest.mark.nightly
def test_glusterfs_mount_copies_and_removes_whole_tree(mount: Mount, tmp_path: Path) -> None:
    tree = tmp_path / "tree"
    for number in range(120):
        directory = tree / f"d{number % 7}" / f"e{number % 3}"
        directory.mkdir(parents=True, exist_ok=True)
        (directory / f"f{number}").write_bytes(os.urandom(number * 321))
    (tree / "link").symlink_to("d1/e1")

    run_command("cp", "-a", tree, mount.path / "tree")
    run_command("diff", "-r", tree, mount.path / "tree")
    assert shell("find tree | wc -l", mount.path) == run_command("sh", "-c", f"find {tree} | wc -l")
    run_command("rm", "-rf", mount.path / "tree")
    assert shell("ls", mount.path) == ""


def test_unlinked_open_file_stays_readable(mount: Mount) -> None:
    assert shell("echo data > f; exec 3< f; rm f; cat <&3; ls", mount.path) == "data\n"


def test_out_of_band_file_is_visible_through_mount(mount: Mount, server: OurServer) -> None:
    """It has no gfid yet: the client's lookup gives it one."""
    (server.directory / "f").write_text("from outside")

    assert shell("ls", mount.path) == "f\n"
    assert shell("cat f", mount.path) == "from outside"


def test_large_directory_is_listed_completely(mount: Mount) -> None:
    shell("seq -f %0255g 400 | xargs touch", mount.path)

    assert shell("ls | wc -l", mount.path).strip() == "400"


def test_xattrs_round_trip_through_glusterfs_mount(mount: Mount) -> None:
    (mount.path / "f").write_text("x")
    script = "import os; os.setxattr('f', 'user.hue', b'red'); print(os.getxattr('f', 'user.hue'), os.listxattr('f'))"
    assert run_command("sh", "-ec", f'cd {mount.path}; python3 -c "{script}"') == "b'red' ['user.hue']\n"


@pytest.mark.nightly
def test_glusterfs_mount_reconnects_after_server_restart(gluster: Gluster, tmp_path: Path) -> None:
    with our_server(tmp_path) as server:
        mount = gluster.mount("mnt", client_volume("client", *server.remote))
        (mount.path / "f").write_text("before")
        port = server.port
    with our_server(tmp_path, port=port):

        def reads() -> bool:
            found = subprocess.run(["cat", mount.path / "f"], capture_output=True, text=True, timeout=30)
            return found.stdout == "before"

        wait_until(reads, "the mount reads again")
        mount.stop()


def test_glusterfs_client_fetches_spec_from_server(gluster: Gluster, tmp_path: Path) -> None:
    """As `mount -t glusterfs host:volume` does: the spec comes from the server."""
    spec = tmp_path / "told.vol"
    with our_server(tmp_path, spec_for_clients=spec) as server:
        spec.write_text(client_volume("client", *server.remote))
        mount = VolfileServerMount("mnt", tmp_path, tmp_path / "mnt", "", server.port)
        mount.start()
        try:
            assert shell("echo through > f; ls", mount.path) == "f\n"
            assert (server.directory / "f").read_text() == "through\n"
        finally:
            mount.stop()


def test_libgfapi_calls_work_against_volgraph_server(server: OurServer, tmp_path: Path) -> None:
    require_gfapi()
    volfile = tmp_path / "client.vol"
    volfile.write_text(client_volume("client", *server.remote))

    assert in_child(volfile, some_calls, log=tmp_path / "gfapi.log") == [5, stat.S_IFREG | 0o644, 1]


def some_calls(client: Gfapi) -> list[int]:
    client.mkdir("/d")
    fd = client.creat("/d/new")
    assert client.pwrite(fd, b"hello world", 0) == 11
    assert client.pread(fd, 5, 6) == b"world"
    client.fsync(fd)
    client.ftruncate(fd, 5)
    client.close(fd)
    client.rename("/d/new", "/file")
    client.rmdir("/d")
    found = client.stat("/file")
    return [found.st_size, found.st_mode, found.st_nlink]


def test_glusterfs_replicates_onto_volgraph_brick(server: OurServer, gluster: Gluster) -> None:
    real = gluster.brick("b0")
    mount = gluster.mount("mnt", replicate_volfile([real.remote, server.remote]))

    shell("mkdir d; echo one > d/f; echo two >> d/f; mv d/f g", mount.path)

    assert (real.directory / "g").read_text() == "one\ntwo\n" == (server.directory / "g").read_text()
    for brick in (real, server):
        marks = {name: os.getxattr(brick.directory / "g", name) for name in os.listxattr(brick.directory / "g")}
        assert not any(any(value) for name, value in marks.items() if name.startswith("trusted.afr."))
    mount.stop()
