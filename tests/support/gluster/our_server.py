"""Run `volgraph serve` in a subprocess, for GlusterFS clients and other releases."""

import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import attrs

from tests.support.forked.process import start_python
from tests.support.gluster.real_gluster import Mount
from tests.support.gluster.volfiles import volume
from tests.support.waiting import HANG_SECONDS, wait_until


@attrs.define(eq=False)
class OurServer:
    """Serves `directory` as the volume `brick`."""

    workdir: Path
    directory: Path
    process: subprocess.Popen[str]
    port: int

    @property
    def remote(self) -> tuple[int, str]:
        """Port and remote-subvolume, as a client needs them."""
        return self.port, "brick"


def start_process(command: list[str | Path], **options: object) -> subprocess.Popen[str]:
    """Use `start_python` in a test. A benchmark gets a new interpreter, as a user does."""
    start = start_python if "PYTEST_CURRENT_TEST" in os.environ else subprocess.Popen
    return start(command, **options)


def brick_spec(directory: Path, port: int = 0, spec_for_clients: Path | None = None) -> str:
    options: dict[str, str | int | Path] = {"listen-port": port, "auth.addr.brick.allow": "127.0.0.1"}
    if spec_for_clients is not None:
        options["volume-filename"] = spec_for_clients
    return volume("brick", "storage/posix", {"directory": directory}) + volume(
        "server", "protocol/server", options, "brick"
    )


@contextmanager
def our_server(
    workdir: Path,
    name: str = "ours",
    port: int = 0,
    spec_for_clients: Path | None = None,
    text: str = "",
) -> Iterator[OurServer]:
    """Serve a directory of that name, or the spec `text`."""
    directory = workdir / name
    directory.mkdir(exist_ok=True)
    spec = workdir / f"{name}.vol"
    spec.write_text(text or brick_spec(directory, port, spec_for_clients))
    with (workdir / f"{name}.log").open("ab") as log:
        process = start_process(
            [sys.executable, "-m", "volgraph", "serve", spec],
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        )
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        if not line.startswith("serving"):
            raise RuntimeError((workdir / f"{name}.log").read_text())
        yield OurServer(workdir, directory, process, int(line.rpartition(":")[2]))
    finally:
        process.terminate()
        try:
            process.wait(HANG_SECONDS)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait(HANG_SECONDS)
        assert process.stdout is not None
        process.stdout.close()


@attrs.define(eq=False)
class VolfileServerMount(Mount):
    """A GlusterFS mount that fetches its volfile from a server."""

    port: int

    def start(self) -> None:
        self.path.mkdir(exist_ok=True)
        with self.workdir.joinpath(f"{self.name}.out").open("ab") as output:
            self.process = subprocess.Popen(
                [
                    *("glusterfs", "-N", "--volfile-server=127.0.0.1", f"--volfile-server-port={self.port}"),
                    *("--volfile-id=brick", "-l", self.log, self.path),
                ],
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=output,
                start_new_session=True,
            )
        wait_until(self.responds, f"the mount at {self.path}")
