"""On a system other than Linux, volgraph installs harmlessly and reports why it cannot be used."""

import os
import subprocess
import sys

import pytest

import volgraph
from volgraph.cli import COMMANDS

# These run as `sitecustomize`, before any other code. They remove what the system lacks.
NOT_LINUX = """
import errno, os, select, socket, sys
# These choose C extensions by `sys.platform`, and the other systems' extensions do not exist here.
import asyncio, ctypes, shutil, ssl, subprocess, sysconfig, urllib.request, uuid, _pytest.config, _pytest.tmpdir
sysconfig.get_config_vars()

def remove(module, names):
    for name in names.split():
        vars(module).pop(name, None)

remove(errno, "EUCLEAN EBADFD ENOKEY ENOMEDIUM EREMOTEIO")
remove(os, "O_PATH O_TMPFILE O_NOATIME O_DIRECT XATTR_CREATE XATTR_REPLACE getxattr setxattr listxattr removexattr")
remove(os, "copy_file_range fdatasync posix_fallocate posix_fadvise pipe2 eventfd memfd_create sched_getaffinity")
remove(select, "epoll")
remove(socket, "SO_PEERCRED TCP_USER_TIMEOUT")
"""
SYSTEMS = {
    "macos": NOT_LINUX + "sys.platform = 'darwin'",
    "windows": NOT_LINUX
    + """
remove(errno, "ENOTBLK EMULTIHOP")
remove(os, "fork register_at_fork getuid geteuid getegid getgroups chown statvfs pread pwrite preadv pwritev uname")
remove(os, "O_CLOEXEC O_DIRECTORY O_NOFOLLOW O_NONBLOCK O_SYNC O_DSYNC O_ACCMODE")
remove(socket, "AF_UNIX")
sys.modules.update(dict.fromkeys(["fcntl", "grp", "pwd", "resource", "syslog", "termios"]))
sys.platform = "win32"
""",
}
MESSAGE = "volgraph requires Linux"
KIT_ENTRY_POINTS = ("check_conformance", "check_consistency", "simulate", "check_crash_safety", "check_faults")


@pytest.fixture(params=SYSTEMS)
def python(request, tmp_path):
    """Return a function that runs Python on the simulated system."""
    (tmp_path / "sitecustomize.py").write_text(SYSTEMS[request.param])
    environment = {**os.environ, "PYTHONPATH": str(tmp_path), "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}

    def run(*args):
        return subprocess.run([sys.executable, *args], cwd=tmp_path, env=environment, capture_output=True, text=True)

    return run


def test_package_imports_and_parses_specs_without_linux(python):
    spec = "volume a\n type storage/memory\nend-volume\n"
    done = python("-c", f"import volgraph; print(volgraph.__version__, type(volgraph.parse({spec!r})).__name__)")

    assert (done.stdout, done.stderr) == (f"{volgraph.__version__} Spec\n", "")


def test_pytest_plugin_does_not_disturb_other_tests(python, tmp_path):
    """Without capture, for which pytest needs the real Windows."""
    (tmp_path / "test_other.py").write_text("def test_passes(): pass\ndef test_fails(): assert 1 == 2\n")

    done = python("-m", "pytest", "-p", "volgraph.testing.plugin", "-p", "no:capture", "-q")

    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert "assert 1 == 2" in done.stdout
    assert "volgraph" not in done.stdout + done.stderr


def test_every_entry_point_reports_that_linux_is_required(python):
    statements = [
        *(f"volgraph.{name}('a.vol')" for name in ("open", "open_sync", "connect", "connect_sync")),
        *(f"from volgraph.translators import {name}" for name in ("Afr", "Client", "Memory", "Posix")),
        *(f"from volgraph.testing import {name}" for name in KIT_ENTRY_POINTS),
        "from volgraph import Graph",
        "from volgraph import Volume",
        "import fsspec; fsspec.open('volgraph://a.vol:/file')",
    ]
    code = f"""
import errno, volgraph
for statement in {statements!r}:
    try:
        exec(statement)
    except OSError as error:
        print(error.errno == errno.ENOSYS, error.strerror)
"""
    done = python("-c", code)

    assert (done.stdout, done.stderr) == (f"True {MESSAGE}\n" * len(statements), "")


def test_command_prints_one_line_error_without_linux(python):
    done = python("-m", "volgraph", "ls", "a.vol")

    assert (done.returncode, done.stdout, done.stderr) == (1, "", f"{MESSAGE}\n")


def test_only_help_works_without_linux(python):
    code = f"from volgraph.command import main; print([main([name]) for name in {[*COMMANDS, '--help']!r}])"
    done = python("-c", code)

    assert done.stderr == f"{MESSAGE}\n" * len(COMMANDS)
    assert done.stdout.startswith("usage: volgraph")
    assert done.stdout.endswith(f"{[1] * len(COMMANDS) + [0]}\n")


def test_python_without_errnos_of_linux_is_refused():
    code = "import errno; del errno.EUCLEAN; from volgraph.translators import Memory"
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True)

    assert done.stderr.endswith(f"{MESSAGE}\n")
