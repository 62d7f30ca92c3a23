"""Take a strict mirror through an outage, in the current directory: `python -m tests.support.core_tour KIND`.

KIND is `local` or `served`. The commands run in this process, and each server in one of its own. The output is the id
of each of these processes.
"""

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import volgraph
from tests.support.commands import VOLGRAPH, command
from tests.support.init import files_in, remote, succeeds

BEFORE = {"kept": "first", "replaced": "old"}
DURING = {"replaced": "newer", "added": "second"}
AFTER = BEFORE | DURING


@contextmanager
def unplugged(name: str) -> Iterator[None]:
    os.rename(name, "unplugged")
    yield
    os.rename("unplugged", name)


class Servers(ExitStack):
    def __init__(self) -> None:
        super().__init__()
        self._processes = dict[str, subprocess.Popen[str]]()

    def start(self, *names: str) -> None:
        for name in names:
            os.makedirs(name, exist_ok=True)
            process = subprocess.Popen([*VOLGRAPH, "serve", f"m.{name}.vol"], stdout=subprocess.PIPE, text=True)
            self._processes[name] = self.enter_context(process)
            self.callback(process.kill)
            print(process.pid)
        for name in names:
            line = self._processes[name].stdout.readline()
            assert line.startswith(f"serving {name} on 127.0.0.1:"), line

    @contextmanager
    def killed(self, name: str) -> Iterator[None]:
        self._processes[name].kill()
        self._processes[name].wait()
        yield
        self.start(name)


def put(files: dict[str, str]) -> None:
    with volgraph.open_sync("m.vol") as volume:
        for name, text in files.items():
            volume.put(name, text.encode())


def require_verdict(expected: str) -> None:
    done = command("status", "--format", "json", "m.vol")
    assert json.loads(done.stdout)["verdict"] == expected, done.stdout


def require_files(**expected: dict[str, str]) -> None:
    found = {brick: files_in(brick) for brick in expected}
    assert found == expected, found


def corrupt(path: Path) -> None:
    """Change a file's contents, but not its size or mtime, so that only a scrub notices."""
    before = path.stat()
    path.write_bytes(bytes(before.st_size))
    os.utime(path, ns=(before.st_atime_ns, before.st_mtime_ns))


def survive(outage_of_c) -> None:
    put(BEFORE)
    require_verdict("healthy")

    with outage_of_c:
        put(DURING)
        require_verdict("degraded")
    require_files(a=AFTER, b=AFTER, c=BEFORE)

    succeeds("heal", "m.vol")
    require_files(a=AFTER, b=AFTER, c=AFTER)

    corrupt(Path("b/kept"))
    succeeds("scrub", "m.vol")
    (outvoted,) = Path("b").glob(".glusterfs/volgraph.set-aside/*/*")
    assert outvoted.read_text() == "\0" * len(AFTER["kept"])
    require_files(a=AFTER, b=AFTER, c=AFTER)
    require_verdict("healthy")


def local() -> None:
    succeeds("init", "--recommended", "m.vol", *"abc")
    survive(unplugged("c"))


def served() -> None:
    succeeds("init", "--recommended", "m.vol", *remote(*"abc"))
    with Servers() as servers:
        servers.start(*"abc")
        succeeds("init", "--resume", "m.vol")
        survive(servers.killed("c"))


if __name__ == "__main__":
    print(os.getpid())
    {"local": local, "served": served}[sys.argv[1]]()
