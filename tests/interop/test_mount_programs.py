"""Real applications run correctly on a mounted mirror while one replica flaps, and the replicas converge."""

import filecmp
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from itertools import product
from pathlib import Path

import pytest

from tests.support import commands
from tests.support.cases import soak_except
from tests.support.gluster.mounts import (
    STACKS,
    TIMEOUT_SECONDS,
    Mounted,
    flapping_replica,
    python,
    stack_mounted,
)

pytestmark = pytest.mark.usefixtures("on_tmpfs")

SQLITE = """
import os, sqlite3, sys
os.chdir(sys.argv[1])
for mode in ("delete", "wal"):
    connection = sqlite3.connect(f"{mode}.db", timeout=60)
    connection.execute(f"pragma journal_mode={mode}")
    connection.execute("create table t(n integer)")
    connection.close()
    child = os.fork()
    connection = sqlite3.connect(f"{mode}.db", timeout=60)
    for number in range(bool(child), 40, 2):
        with connection:
            connection.execute("insert into t values(?)", (number,))
    if not child:
        connection.close()
        os._exit(0)
    assert os.waitpid(child, 0)[1] == 0
    counted = connection.execute("select count(*), sum(n) from t").fetchone()
    print(counted, connection.execute("pragma integrity_check").fetchone(), flush=True)
    connection.close()
"""
"""Two processes write to one database at the same time."""


def run(*command: str | Path, where: Path) -> str:
    environment = {**os.environ, "GIT_CONFIG_GLOBAL": os.devnull, "GIT_CONFIG_SYSTEM": os.devnull}
    done = subprocess.run(command, cwd=where, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, env=environment)
    assert (done.returncode, done.stderr) == (0, ""), command
    return done.stdout


def make_tree(top: Path) -> None:
    for number in range(8):
        path = top / f"directory{number % 2}" / f"file{number}"
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"line of file {number}\n" * 4**number)


def git(where: Path) -> None:
    who = ("-c", "user.name=n", "-c", "user.email=e@localhost")
    run("git", "init", "-q", "--template=", "-b", "main", "first", where=where)
    make_tree(where / "first/tree")
    run("git", "add", ".", where=where / "first")
    run("git", *who, "commit", "-qm", "one", where=where / "first")
    run("git", "clone", "-q", "--template=", "first", "second", where=where)
    (where / "second/new").write_text("new")
    run("git", "add", "new", where=where / "second")
    run("git", *who, "commit", "-qam", "two", where=where / "second")
    run("git", "gc", "-q", where=where / "second")
    run("git", "fsck", "--no-progress", where=where / "second")
    assert run("git", "status", "--short", where=where / "second") == ""


def archives(where: Path) -> None:
    make_tree(where / "source")
    run("cp", "-a", "source", "tree", where=where)
    # A failover or a heal changes ctimes, and tar then exits with 1. The diff below finds anything that it has missed.
    run("sh", "-c", "tar cf tree.tar --warning=no-file-changed tree || [ $? = 1 ]", where=where)
    (where / "unpacked").mkdir()
    run("tar", "xf", "tree.tar", "-C", "unpacked", where=where)
    run("diff", "-r", "tree", "unpacked/tree", where=where)


def databases(where: Path) -> None:
    done = python(SQLITE, where)
    assert (done.stdout, done.stderr) == ("(40, 780) ('ok',)\n" * 2, "")


def editor(where: Path) -> None:
    """Save like an editor: write a temporary file, then rename it."""
    for number in range(100):
        with open(where / "text~", "w") as file:
            file.write(f"version {number}\n" * 100)
            file.flush()
            os.fsync(file.fileno())
        os.rename(where / "text~", where / "text")
        assert (where / "text").read_text().startswith(f"version {number}\n")


MAKEFILE = """
all.a: 1.o 2.o 3.o 4.o 5.o 6.o 7.o 8.o
	ar rc $@ $^
%.o: %.c common.h
	cc -c -o $@ $<
"""


def build(where: Path) -> None:
    """A second run has nothing to do: the times of all files are right."""
    (where / "Makefile").write_text(MAKEFILE)
    (where / "common.h").write_text("#define N 7\n")
    for number in range(1, 9):
        (where / f"{number}.c").write_text(f'#include "common.h"\nint f{number}(void) {{ return N; }}\n')
    run("make", "-j2", where=where)
    assert "up to date" in run("make", "-j2", where=where)
    assert run("ar", "t", "all.a", where=where).split() == [f"{number}.o" for number in range(1, 9)]


@pytest.fixture
def mount(stack: str, tmp_path: Path) -> Iterator[Mounted]:
    """After the test, check that both replicas have ended up equal."""
    with stack_mounted(stack, tmp_path) as running:
        yield running
        assert running.interrupt() == 0
        healed = commands.command("scrub", str(running.spec))
        assert healed.returncode == 0, healed.stdout + healed.stderr
        assert differences(filecmp.dircmp(running.workdir / "a", running.workdir / "b", ignore=[".glusterfs"])) == []


PROGRAMS = soak_except(
    product(STACKS, [git, archives, databases, editor, build]),
    ci=[
        ("disks", build),
        ("a disk and a server", databases),
        ("recommended servers", archives),
    ],
    nightly=[
        ("recommended disks", git),
        ("a unify of mirrors", archives),
        ("a unify of mirrors", editor),
        ("recommended disks", databases),
        ("recommended servers", editor),
    ],
)


@pytest.mark.parametrize(("stack", "program"), PROGRAMS)
def test_application_works_while_replica_flaps(mount: Mounted, program: Callable[[Path], None]) -> None:
    where = mount.path / program.__name__
    where.mkdir()
    with flapping_replica(mount):
        program(where)


PYTHON_TESTS = soak_except(
    product(STACKS, ["test_shutil", "test_tempfile", "test_mmap", "test_zipfile", "test_fcntl"]),
    ci=[("recommended servers", "test_fcntl")],
    nightly=[("disks", "test_tempfile"), ("disks", "test_mmap")],
)


@pytest.fixture(scope="module")
def suite_python() -> str:
    """An interpreter that has Python's test suite. Many builds omit it, and any version will do as a workload."""
    for program in filter(os.path.exists, (sys.executable, "/usr/bin/python3")):
        if subprocess.run([program, "-c", "import test.test_shutil"], capture_output=True).returncode == 0:
            return program
    pytest.skip("NOT RUN: the test suite of Python (on Debian 12: apt install libpython3.11-testsuite)")


@pytest.mark.parametrize(("stack", "module"), PYTHON_TESTS)
def test_cpython_test_modules_pass_on_mount(suite_python: str, mount: Mounted, module: str) -> None:
    where = mount.path / module
    where.mkdir()
    command = [suite_python, "-u", "-m", "test", "-v", module]
    environment = {**os.environ, "TMPDIR": str(where)}
    output, log = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "errors": "replace"}, ""
    with flapping_replica(mount), subprocess.Popen(command, cwd=where, env=environment, **output) as tests:
        for line in tests.stdout:  # one for each of hundreds of tests
            mount.steps += 1
            log += line
    assert (tests.returncode, mount.aborted_in) == (0, ""), log[-6000:]


def differences(compared: filecmp.dircmp[str]) -> list[str]:
    found = [*compared.left_only, *compared.right_only, *compared.diff_files, *compared.funny_files]
    return found + [each for below in compared.subdirs.values() for each in differences(below)]
