"""Random histories against real `volgraph serve` processes on loopback, which are killed and frozen."""

import os
import random
import stat
from collections import Counter
from collections.abc import Iterator
from contextlib import AbstractAsyncContextManager, ExitStack, contextmanager
from pathlib import Path

import anyio
import anyio.to_thread
import attrs
import pytest

import volgraph
from tests.support.cases import nightly, soak
from tests.support.histories.model import Snapshot, snapshot_of
from tests.support.histories.plans import draw_plan
from tests.support.histories.runner import KINDS, PING_TIMEOUT, RECONNECT_INTERVAL, Runner
from tests.support.histories.stacks import STACKS
from tests.support.rules import BLAME, BLAME_PAIR
from tests.support.scenarios.serving import ServerProcess
from volgraph.testing import Tree
from volgraph.testing._common import innermost_error


def block(name: str, kind: str, options: dict[str, object], *children: str) -> str:
    lines = [f"volume {name}", f"  type {kind}", *(f"  option {key} {value}" for key, value in options.items())]
    return "\n".join([*lines, *([f"  subvolumes {' '.join(children)}"] if children else []), "end-volume\n"])


@attrs.define
class Processes:
    """One `volgraph serve` for each brick and each inner node."""

    directory: Path
    servers: dict[str, ServerProcess] = attrs.field(factory=dict)

    def spec(self, node: Tree, **options: object) -> str:
        """The spec of a brick, or of a mirror whose children are being served."""
        if not node.children:
            return block(node.name, "storage/posix", {"directory": self.directory / node.name})
        children = [child.name for child in node.children]
        rules = BLAME_PAIR if len(children) == 2 else BLAME
        options = {key.replace("_", "-"): value for key, value in options.items()} | rules
        return "".join([*map(self._link, children), block(node.name, "cluster/afr", options, *children)])

    def _link(self, name: str) -> str:
        address = {"remote-host": "127.0.0.1", "remote-port": self.servers[name].port, "remote-subvolume": name}
        timeouts = {"ping-timeout": PING_TIMEOUT, "reconnect-interval": RECONNECT_INTERVAL}
        return block(name, "protocol/client", address | timeouts)

    async def restart(self, name: str) -> None:
        if self.servers[name].process is None:
            await anyio.to_thread.run_sync(self.servers[name].start)

    async def kill(self, name: str) -> None:
        self.servers[name].kill()

    async def freeze(self, name: str, seconds: float) -> None:
        self.servers[name].freeze()
        try:
            await anyio.sleep(seconds)
        finally:
            self.servers[name].thaw()

    def connect(self, name: str) -> AbstractAsyncContextManager[volgraph.Volume]:
        return volgraph.open(self._link(name), wait=60)

    def snapshot(self, brick: str) -> Snapshot:
        found: dict[str, tuple[str, bytes, object]] = {}
        root = self.directory / brick
        paths = [root]
        for path in paths:
            status = path.lstat()
            kind, content = KINDS[stat.S_IFMT(status.st_mode)], b""
            if kind == "directory":
                paths += [each for each in path.iterdir() if each != root / ".glusterfs"]
            else:
                content = path.read_bytes() if kind == "file" else os.readlink(bytes(path))
            found[str("/" / path.relative_to(root))] = (kind, content, status.st_ino)
        return snapshot_of(found)


@contextmanager
def serving(tree: Tree, directory: Path) -> Iterator[Processes]:
    processes = Processes(directory)
    with ExitStack() as running:
        for name, node in tree.servers().items():
            if not node.children:
                (directory / name).mkdir()
            options = {"bind-address": "127.0.0.1", "listen-port": "{port}", f"auth.addr.{name}.allow": "127.0.0.1"}
            spec = processes.spec(node) + block("server", "protocol/server", options, name)
            server = processes.servers[name] = ServerProcess(directory, name, spec)
            running.callback(server.kill)
            server.start()
        yield processes


def run_on_processes(tree: Tree, seed: int, rounds: int, healer: str, directory: Path) -> Counter[str]:
    """The seed determines the plan, but not the timing. `healer` is the client's `self-heal-daemon`."""
    log: list[str] = []

    async def main(processes: Processes) -> Counter[str]:
        async with volgraph.open(processes.spec(tree, self_heal_daemon=healer), wait=60) as volume:
            return await Runner(tree, processes, volume, log).run(draw_plan(seed, tree, rounds))

    with serving(tree, directory) as processes:
        try:
            return anyio.run(main, processes)
        except Exception as raised:
            error = innermost_error(raised)
            heading = f"seed {seed}, healer {healer}, {tree}; bricks and server logs are in {directory}"
            error.add_note("\n".join([heading, *log]))
            raise error from error.__cause__


@pytest.mark.parametrize(
    ("stack", "seed", "rounds", "healer"),
    [("two", 6, 5, "on"), soak("three", 6, 5, "on"), nightly("tiered", 3, 3, "off")],
)
def test_history_on_server_processes_matches_model(
    stack: str, seed: int, rounds: int, healer: str, tmp_path: Path
) -> None:
    """Each of these plans removes or replaces a file while a frozen server has an append to it queued."""
    counts = run_on_processes(STACKS[stack], seed, rounds, healer, tmp_path)

    assert counts["kill"]
    assert counts["freeze"]
    assert counts["failed"] <= counts["operation"] / 4  # errors are allowed, but a run of errors proves nothing


@pytest.mark.soak
@pytest.mark.parametrize("stack", ["two", "three", "tiered", "depth-3"])
@pytest.mark.parametrize("healer", ["on", "off"])
@pytest.mark.parametrize("run", range(2))
def test_long_history_on_server_processes_matches_model(stack: str, healer: str, run: int, tmp_path: Path) -> None:
    counts = run_on_processes(STACKS[stack], random.randrange(10**6), 40, healer, tmp_path)

    assert counts["failed"] <= counts["operation"] / 4
