"""volgraph on an imitation of macOS, which lacks the names, /proc and the abstract sockets of Linux.

The errnos and the system calls are still those of Linux. `tests/portable` runs the interpreters of other systems.
"""

import os
import subprocess
import sys

import pytest

from tests.support.command_specs import TOUR, served_specs

SITECUSTOMIZE = r"""
import errno, fcntl, os, resource, select, signal, socket, sys, time
# These choose C extensions by `sys.platform`, and those of macOS do not exist here.
import asyncio, ctypes, selectors, shutil, ssl, subprocess, sysconfig, tempfile, urllib.request, uuid
sysconfig.get_config_vars()

def remove(module, names):
    for name in names.split():
        vars(module).pop(name, None)

remove(errno, "EUCLEAN EBADFD EDEADLOCK EKEYREJECTED ENOKEY ENOMEDIUM ENONET EREMOTEIO")
remove(fcntl, "F_GETPIPE_SZ F_SETPIPE_SZ F_OFD_GETLK F_OFD_SETLK F_OFD_SETLKW")
remove(os, "O_PATH O_TMPFILE O_NOATIME O_DIRECT O_LARGEFILE O_RSYNC")
remove(os, "XATTR_CREATE XATTR_REPLACE getxattr setxattr listxattr removexattr getresuid getresgid pidfd_open")
remove(os, "copy_file_range fdatasync posix_fallocate posix_fadvise pipe2 eventfd memfd_create sched_getaffinity")
os.process_cpu_count = os.cpu_count  # as on every system without sched_getaffinity
remove(resource, "prlimit")
remove(select, "epoll")
remove(signal, "SIGRTMIN SIGRTMAX SIGPWR sigtimedwait sigwaitinfo")
remove(socket, "SO_PEERCRED SOCK_CLOEXEC SOCK_NONBLOCK TCP_CORK TCP_INFO TCP_KEEPIDLE TCP_QUICKACK TCP_USER_TIMEOUT")
remove(time, "CLOCK_BOOTTIME")
selectors.DefaultSelector = selectors.PollSelector
tempfile._O_TMPFILE_WORKS = False
shutil._copyxattr = lambda *args, **kwargs: None
sys.platform = "darwin"

def hide_linux(event, args):
    if event in ("open", "os.listdir", "os.scandir", "socket.bind", "socket.connect"):
        name = args[event.startswith("socket")]
        if isinstance(name, str | bytes | os.PathLike) and os.fsdecode(name).startswith(("/proc", "/sys", "\0")):
            raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), name)

sys.addaudithook(hide_linux)
"""


@pytest.fixture
def python(tmp_path):
    """Return a function that runs Python on the imitation. Its child processes run on it too."""
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(SITECUSTOMIZE)
    path = os.pathsep.join(filter(None, [str(site), os.environ.get("PYTHONPATH")]))

    def run(*args, **environment):
        env = {**os.environ, "PYTHONPATH": path, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", **environment}
        line = [sys.executable, *args]
        return subprocess.run(line, cwd=tmp_path, env=env, capture_output=True, text=True, timeout=600)

    return run


def test_every_command_works_or_reports_that_it_requires_linux(python, tmp_path):
    with served_specs(tmp_path) as environment:
        done = python("-P", TOUR, **environment)

    assert (done.returncode, done.stderr) == (0, ""), done.stdout + done.stderr


def test_pytest_plugin_does_not_disturb_other_tests(python, tmp_path):
    (tmp_path / "test_other.py").write_text("def test_passes(): pass\ndef test_fails(): assert 1 == 2\n")

    done = python("-m", "pytest", "-p", "volgraph.testing.plugin", "-q")

    assert "1 failed, 1 passed" in done.stdout, done.stdout + done.stderr
    assert "assert 1 == 2" in done.stdout
    assert "volgraph" not in done.stdout + done.stderr
