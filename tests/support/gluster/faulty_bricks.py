"""Served volgraph bricks that inject errors, short writes or delays on demand."""

from pathlib import Path

import attrs

from tests.support.gluster.volfiles import Option, volume
from tests.support.scenarios.serving import ServerProcess

CHANGES = (
    *("writev", "truncate", "ftruncate", "fallocate", "setattr", "fsetattr", "setxattr", "removexattr", "create"),
    *("mknod", "mkdir", "symlink", "link", "unlink", "rmdir", "rename"),
)
"""The modifying fops, without those that update the changelog."""

REFUSALS = ("ENOSPC", "EIO")
SHORT = "short-write"
LATE = "late"
LATE_MICROSECONDS = 3_600_000_000
"""Long enough that the test kills the brick first."""


@attrs.define(eq=False)
class FaultyServer(ServerProcess):
    """`volgraph serve` on its own directory. A fault is active while its trigger file exists."""

    @classmethod
    def of(cls, workdir: Path, name: str) -> FaultyServer:
        workdir.joinpath(name).mkdir()
        return cls(workdir, name, _spec(workdir, name))

    @property
    def directory(self) -> Path:
        return self.workdir / self.name

    @property
    def remote(self) -> tuple[int, str]:
        return self.port, "brick"

    def set_faults(self, *faults: str) -> None:
        """Enable exactly these faults."""
        for fault in (*REFUSALS, SHORT, LATE):
            trigger = self.workdir / f"{self.name}.{fault}"
            if fault in faults:
                trigger.touch()
            else:
                trigger.unlink(missing_ok=True)


def _spec(workdir: Path, name: str) -> str:
    """Return a spec with one layer and one trigger file per fault."""
    refusing: dict[str, Option] = {"failure": 100, "enable": ",".join(CHANGES)}
    late: dict[str, Option] = {"delay-percentage": 100, "delay-duration": LATE_MICROSECONDS}
    layers: list[tuple[str, str, dict[str, Option]]] = [
        (LATE, "debug/delay-gen", {**late, "enable": ",".join(CHANGES)}),
        (SHORT, "debug/error-gen", {"failure": 100, "error-no": SHORT, "enable": "writev"}),
    ]
    layers += [(error, "debug/error-gen", {**refusing, "error-no": error}) for error in REFUSALS]
    text, below = volume("posix", "storage/posix", {"directory": workdir / name}), "posix"
    for fault, kind, options in layers:
        text += volume(fault, kind, {**options, "trigger-file": workdir / f"{name}.{fault}"}, below)
        below = fault
    server: dict[str, Option] = {
        "transport.socket.bind-address": "127.0.0.1",
        "transport.socket.listen-port": "{port}",
        "auth.addr.brick.allow": "127.0.0.1",
    }
    return text + volume("brick", "debug/io-stats", {}, below) + volume("server", "protocol/server", server, "brick")
