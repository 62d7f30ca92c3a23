"""Start Python processes without waiting for their imports, which take longer than most tests.

Use a plain `subprocess.Popen` if the start of the process, or what it imports, is the subject of a test.
"""

import atexit
import json
import os
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager
from functools import cache

from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

PR_SET_CHILD_SUBREAPER = 36
SUPPORTED_OPTIONS = {"bufsize", "cwd", "env", "start_new_session", "stderr", "stdin", "stdout", "text"}


def _interpreter_settings(environment):
    return {key: value for key, value in environment.items() if key.startswith(("PYTHON", "LC_", "LANG", "LD_"))}


_ENVIRONMENT, _PID, _lock = dict(os.environ), os.getpid(), threading.Lock()


def start_python(command, **options):
    """Like `subprocess.Popen`, but fork `python -c` or `python -m` from a zygote that has imported volgraph.

    The result is a child of this process, with the zygote's umask and resource limits. Whatever needs a new
    interpreter, such as another `PYTHONPATH`, gets one.
    """
    can_fork = (
        sys.platform == "linux"
        and os.getpid() == _PID
        and command[:2] in ([sys.executable, "-c"], [sys.executable, "-m"])
        and options.keys() <= SUPPORTED_OPTIONS
        and _interpreter_settings(options.get("env", os.environ)) == _interpreter_settings(_ENVIRONMENT)
    )
    return (_ForkedProcess if can_fork else subprocess.Popen)(command, **options)


def forked_command(*argv, cwd="."):
    """Like `command_process`, through `start_python`."""
    command, pipes = [sys.executable, "-m", "volgraph", *argv], {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
    with start_python(command, cwd=cwd, env={**os.environ, "COLUMNS": "200"}, text=True, **pipes) as process:
        try:
            output = process.communicate(timeout=HANG_SECONDS)
        finally:
            process.kill()
    return subprocess.CompletedProcess(command, process.returncode, *output)


class _ForkedProcess(subprocess.Popen):
    def __init__(self, command, cwd=".", env=os.environ, start_new_session=False, **options):
        self._request = [[*map(os.fspath, command[1:])], os.path.abspath(cwd), dict(env), start_new_session]
        super().__init__(command, **options)

    def _get_handles(self, *streams):
        self._pipe_ends = super()._get_handles(*streams)
        return self._pipe_ends

    def _execute_child(self, *ignored):
        stdin, _, _, stdout, _, stderr = self._pipe_ends
        streams = [inherited if fd == -1 else fd for inherited, fd in enumerate([stdin, stdout, stderr])]
        with _lock:
            zygote = _zygote()
            with _adopting_orphans():
                socket.send_fds(zygote, [json.dumps(self._request).encode()], streams)
                self.pid, self._child_created = int(zygote.recv(64)), True
                assert zygote.recv(64) == b"ready"
        self._close_pipe_fds(*self._pipe_ends)


@cache
def _zygote():
    """Start the zygote, and return the connection to it."""
    ours, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
    with theirs:
        command = [sys.executable, "-m", "tests.support.forked.zygote"]
        process = subprocess.Popen(command, cwd=ROOT, env=_ENVIRONMENT, stdin=theirs, stdout=subprocess.DEVNULL)

    @atexit.register
    def stop():
        ours.close()
        if os.getpid() == _PID:
            process.kill()
            process.wait()

    assert ours.recv(64) == b"ready", "the zygote did not start"
    return ours


@contextmanager
def _adopting_orphans():
    import ctypes

    prctl = ctypes.CDLL(None).prctl
    assert prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(1)) == 0
    try:
        yield
    finally:
        prctl(PR_SET_CHILD_SUBREAPER, ctypes.c_ulong(0))
