"""An operator replaces a dead disk, and runs only the commands that volgraph prints."""

import re
import shutil
import socket
import subprocess
import sys
import time
from contextlib import ExitStack
from itertools import product
from pathlib import Path

import pytest

import volgraph
from tests.support.cases import soak_except
from tests.support.commands import command, shell, shell_environment
from tests.support.forked.process import start_python
from tests.support.waiting import HANG_SECONDS, wait_until

SHAPES = {
    "mirror": ([], "ab"),
    "recommended": (["--recommended"], "abc"),
    "tree": (["--tree"], "abcd"),
    "blame-tree": (["--tree", "--glusterfs-rules"], "abcd"),
}
FILES = {f"dir{number % 2}/file{number}": f"contents {number}" for number in range(6)}
HINT = re.compile(r"^ *hint: (.*?)(?:, run(?: on \S+)?: (.*))?$", re.MULTILINE)
FALSE_CONDITION = re.compile(r"not mounted|is back|to start the server|out of band|is found again")
"""Matches the purposes of the hints that do not apply to a disk that has died."""


def start_line(line, **options):
    """Start a printed command line. Only a plain `volgraph` command does without a shell."""
    if re.fullmatch(r"volgraph [\w ./:=-]+", line):
        return start_python([sys.executable, "-m", *line.split()], **options)
    script = re.sub("volgraph (serve|keep)", r"exec \g<0>", line)
    return subprocess.Popen(script, shell=True, env=shell_environment(), **options)


class Site:
    """A volume that `init` has created in the current directory, with its servers and its keeper."""

    def __init__(self):
        self.processes = {}

    def create(self, shape, disks, served):
        with ExitStack() as stack:
            ports = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in disks]
        remote = [f"127.0.0.1:{port}:{Path(disk).absolute()}" for port, disk in zip(ports, disks, strict=True)]
        done = command("init", *shape, "v.vol", *(remote if served else disks))
        if served:
            for line in re.findall(r"^    (.*volgraph serve.*)", done.stdout, re.MULTILINE):
                self.start(line)
            done = command("init", "--resume", "v.vol")
        assert done.returncode == 0, done.stdout + done.stderr
        with volgraph.open_sync("v.vol") as volume:
            for name, text in FILES.items():
                volume.makedirs(f"/{Path(name).parent}", exist_ok=True)
                volume.write_bytes(f"/{name}", text.encode())

    def start(self, line):
        log = Path(f"{Path(line.split()[-1]).name}.log")
        with log.open("w") as output:
            preparation, _, service = line.rpartition("&& ")
            shell(preparation, Path.cwd())
            process = start_line(service, stdout=output, stderr=output)
        self.processes[line] = process
        wait_until(lambda: re.search("serving |keeping ", log.read_text()) or process.poll() is not None, line)
        assert process.poll() is None, log.read_text()

    def stop(self, word=""):
        """Stop the processes that have `word` in their command line. Return the commands that start them again."""
        lines = [line for line in self.processes if word in line]
        for line in reversed(lines):
            with self.processes.pop(line) as process:
                process.terminate()
        return [line.rpartition("&& ")[2] for line in lines]


@pytest.fixture
def site(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    site = Site()
    yield site
    site.stop()


def run(line):
    """Run a command line, and return its output."""
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with start_line(line, text=True, **pipes) as process:
        try:
            output, _ = process.communicate(timeout=HANG_SECONDS)
        finally:
            process.kill()
    print(f"$ {line}\n{output}")
    assert process.returncode in (0, 1)
    assert "Traceback" not in output
    assert "cannot be filled" not in output, "the hint names the wrong replica"
    return output


def first_hint(output):
    """Return the purpose and the command of the first hint that applies and can be followed, or None."""
    hints = [(purpose, line) for purpose, line in HINT.findall(output) if not FALSE_CONDITION.search(purpose)]
    return next(((purpose, line) for purpose, line in hints if line), None)


def follow(site, dead, purpose, line):
    """Do what a hint says, and return the output."""
    server_spec = f"v.{dead}.vol"
    if "stop all clients" in purpose:
        site.stop("volgraph keep")
    return run(line.replace("SPEC", server_spec) if "the server's own spec" in purpose else line)


def follow_hints(site, dead):
    """Follow the first hint of each output, or else of `status`, until the volume is healthy."""

    def conclusive_status():
        output = command("status", "v.vol").stdout  # a server may still be checking its disk
        print(output)
        return output if output.startswith("healthy") or first_hint(output) else None

    output = wait_until(conclusive_status)
    assert not output.startswith("healthy")
    deadline = time.monotonic() + 3 * HANG_SECONDS
    while not output.startswith("healthy"):
        assert time.monotonic() < deadline, "the hints do not lead to a healthy volume"
        output = follow(site, dead, *first_hint(output))
        if not first_hint(output):
            output = wait_until(conclusive_status)


def files_on(disk):
    return {str(path.relative_to(disk)): path.read_text() for path in Path(disk).glob("dir*/*")}


def replace_disk(site, disk, hot):
    """Put an empty disk in the place of one. Unless `hot`, all processes are stopped meanwhile."""
    stopped = [] if hot else site.stop()
    Path(disk).rename("dead")
    Path(disk).mkdir()
    shutil.rmtree("dead")
    if not hot and Path(f"v.{disk}.vol").exists():  # its server would not start
        assert command("init", "--new-disk", f"v.{disk}.vol").returncode == 0
    for line in stopped:
        site.start(line)


def cases(*values, in_ci, nightly):
    """Combine the values with each setup. A hot disk is swapped beneath a running keeper or server."""
    combinations = product(*values, ["local", "local-hot", "served", "served-hot"])
    return soak_except(combinations, ci=in_ci, nightly=nightly)


def prepare(site, shape, disks, setup):
    site.create(shape, disks, served="served" in setup)
    if setup == "local-hot":
        site.start("volgraph keep v.vol")


@pytest.mark.parametrize(
    ("shape", "dead", "setup"),
    cases(
        SHAPES,
        "ab",
        in_ci=[("mirror", "a", "local"), ("recommended", "b", "served-hot")],
        nightly=[
            ("mirror", "b", "served-hot"),
            ("tree", "a", "local-hot"),
            ("tree", "a", "served-hot"),
            ("blame-tree", "a", "local-hot"),
            ("blame-tree", "a", "served-hot"),
        ],
    ),
)
def test_hints_refill_a_replaced_replica(site, shape, dead, setup):
    flags, disks = SHAPES[shape]
    prepare(site, flags, disks, setup)
    replace_disk(site, dead, hot="hot" in setup)

    follow_hints(site, dead)

    assert {disk: files_on(disk) for disk in disks} == dict.fromkeys(disks, FILES)


@pytest.mark.parametrize(
    ("role", "setup"),
    cases(["data", "namespace"], in_ci=[("data", "local"), ("namespace", "local")], nightly=[("data", "served-hot")]),
)
def test_hints_discard_only_files_of_dead_pool_disk(site, role, setup):
    prepare(site, ["--pool"], "ab", setup)
    dead = "v.namespace" if role == "namespace" else max("ab", key=lambda disk: len(files_on(disk)))
    surviving = {name: text for disk in "ab" if disk != dead for name, text in files_on(disk).items()}
    replace_disk(site, dead, hot="hot" in setup)

    follow_hints(site, dead)

    assert command("cp", "-r", "v.vol:/", "out").returncode == 0
    assert files_on("out") == surviving


def test_hint_fills_an_added_replica(site):
    site.create([], "ab", served=False)
    Path("c").mkdir()
    brick = "volume c\n  type storage/posix\n  option directory c\nend-volume\n"
    Path("v.vol").write_text(brick + Path("v.vol").read_text().replace("subvolumes a b", "subvolumes a b c"))

    purpose, line = first_hint(command("status", "v.vol").stdout)
    run(line)

    assert "new replica" in purpose
    assert files_on("c") == FILES
