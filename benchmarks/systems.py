"""The systems of the tables `local` and `put`. Each stores its files in a new directory below `parent`."""

import shutil
import socket
from contextlib import ExitStack
from pathlib import Path

from benchmarks.deployed import client, peer_client
from benchmarks.deployed.contenders import System
from benchmarks.disks import is_on_root_file_system
from tests.support.gluster.gfapi import require_posix_in_process
from tests.support.gluster.real_gluster import Missing, free_port, require_gluster
from tests.support.gluster.volfiles import Option, volume
from tests.support.paths import ROOT
from tests.support.small_s3 import KEY_ID, SECRET
from tests.support.waiting import wait_until

LOOPBACK = "127.0.0.1"
BRICKS = ("a", "b", "c")
SPEC = "data.vol"


class LocalMirror(System):
    """What a checkout's `init --recommended` writes for three directories. The client process owns them."""

    def __init__(self, stack: ExitStack, parent: str, checkout: Path, loop: str) -> None:
        super().__init__(stack, checkout, parent)
        self.volgraph("init", "--recommended", SPEC, *BRICKS)
        self.client_arguments = (client.__file__, SPEC, loop)


class ServedMirror(System):
    """What a checkout's `init --recommended` writes for three servers on loopback, which is without TLS."""

    def __init__(self, stack: ExitStack, parent: str, checkout: Path, loop: str) -> None:
        super().__init__(stack, checkout, parent)
        members = [f"{LOOPBACK}:{free_port()}:{self.workdir / name}" for name in BRICKS]
        for name in BRICKS:
            (self.workdir / name).mkdir()
        self.volgraph("init", "--recommended", SPEC, *members)
        servers = [self._spawn(*self.program, "serve", f"data.{name}.vol") for name in BRICKS]
        for server in servers:
            self.read_line(server)
            self._pids.add(server.pid)
        self.volgraph("init", "--resume", SPEC)
        self.client_arguments = (client.__file__, SPEC, loop)


class Floor(System):
    def __init__(self, stack: ExitStack, parent: str) -> None:
        super().__init__(stack, ROOT, parent)
        self.client_arguments = (peer_client.__file__, "floor", self.workdir)


def _replicate_volfile(directories: list[Path]) -> str:
    """Return a volfile for replicate over in-process bricks, with only the required locks and index."""
    text = ""
    for directory in directories:
        name, index = directory.name, directory / ".glusterfs/indices"
        index.mkdir(parents=True)  # features/index needs it before the brick would create it
        posix: dict[str, Option] = {"directory": directory, "gfid2path": "off", "health-check-interval": 0}
        index_options: dict[str, Option] = {
            "index-base": index,
            "xattrop-dirty-watchlist": "trusted.afr.dirty",
            "xattrop-pending-watchlist": "trusted.afr.",
        }
        text += volume(f"posix-{name}", "storage/posix", posix)
        text += volume(f"locks-{name}", "features/locks", {}, f"posix-{name}")
        text += volume(f"brick-{name}", "features/index", index_options, f"locks-{name}")
    bricks = [f"brick-{directory.name}" for directory in directories]
    return text + volume("mirror", "cluster/replicate", {"afr-pending-xattr": ",".join(bricks)}, *bricks)


class LocalGluster(System):
    """GlusterFS's replicate over three bricks, all in the client process."""

    def __init__(self, stack: ExitStack, parent: str) -> None:
        require_posix_in_process()
        super().__init__(stack, ROOT, parent)
        require_gluster(self.workdir)
        volfile = self.workdir / SPEC
        volfile.write_text(_replicate_volfile([self.workdir / name for name in BRICKS]))
        self.client_arguments = (peer_client.__file__, "gfapi", volfile)


class Minio(System):
    """One server with erasure coding over four drives."""

    def __init__(self, stack: ExitStack, parent: str) -> None:
        if (program := shutil.which("minio")) is None:
            raise Missing("minio")
        if is_on_root_file_system(parent):
            raise Missing("minio", "refuses drives on the root file system: set TMPDIR to another disk")
        super().__init__(stack, ROOT, parent)
        port, drives = free_port(), [self.workdir / f"drive{number}" for number in range(4)]
        environment = {"HOME": str(self.workdir), "MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET}
        environment |= dict.fromkeys(("MINIO_UPDATE", "MINIO_BROWSER", "MINIO_CALLHOME_ENABLE"), "off")
        server = self._spawn_program(
            [program, "server", "--quiet", f"--address={LOOPBACK}:{port}", *drives], environment
        )

        def is_listening() -> bool:
            if server.poll() is not None:
                raise self._failure(server)
            with socket.socket() as probe:
                return probe.connect_ex((LOOPBACK, port)) == 0

        wait_until(is_listening, "MinIO to listen")
        self._pids.add(server.pid)
        self.client_arguments = (peer_client.__file__, "s3", f"{LOOPBACK}:{port}")
