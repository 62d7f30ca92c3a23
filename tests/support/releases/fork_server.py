"""Import the volgraph of the working directory once, and fork a process for each request. Runs on every release.

A new interpreter would spend half a second on imports, which is more than most commands take.

Requests and replies are JSON lines on stdin and stdout:

    ["start", code, arguments, stdout path, stderr path]   replies with the pid
    ["poll", pid]                                          replies with the exit status, or null while the process runs
"""

import atexit
import contextlib
import errno
import gc
import io
import json
import os
import signal
import sys
from importlib import import_module
from importlib.util import find_spec

import anyio

import volgraph
lazy from volgraph.graph import Types

TYPES = ("storage/posix", "cluster/afr", "cluster/unify", "protocol/client", "protocol/server")
OPTIONAL_MODULES = ("concurrent.futures.thread", "ctypes", "runpy", "uvloop", "volgraph.sharing.acquire")


def command_line():
    """Return the module with `main`, which 0.7.0 has moved."""
    return import_module("volgraph.command" if find_spec("volgraph.command") else "volgraph.cli.main")


def provide_missing_os_names():
    """The first release needs two names that some builds of Python lack. Imitate a kernel without those features."""

    def not_implemented(*arguments):
        raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))

    if volgraph.__version__ == "0.1.0":
        vars(os).setdefault("copy_file_range", not_implemented)
        vars(os).setdefault("RWF_NOWAIT", 0)


def preload():
    """Trigger the common lazy imports, without starting a thread."""
    anyio.run(anyio.sleep, 0)
    for name in volgraph.__all__:
        getattr(volgraph, name)
    for name in TYPES:
        Types()[name]
    for name in OPTIONAL_MODULES:
        with contextlib.suppress(ModuleNotFoundError):
            import_module(name)
    with contextlib.redirect_stdout(io.StringIO()):
        for command in ("cat", "heal", "serve", "status"):
            command_line().main([command, "--help"])
    for cls in object.__subclasses__():
        hasattr(cls, "__attrs_attrs__")  # a record generates its methods on first use
    gc.freeze()


def skip_disk_syncs():
    """As in `tests/conftest.py`. A syncfs would wait for the writes of all concurrent tests."""
    module = "disk" if os.path.exists("graph/disk.py") else "runtime.syscalls"  # moved in the third release
    disk = import_module(f"volgraph.graph.{module}").Disk
    disk.fsync = disk.fdatasync = disk.syncfs = staticmethod(os.fstat)


def serve():
    """Reply to requests, and exit after the last. Only a child returns, with the fields of its request."""
    # An interrupted test run signals its whole process group, and its teardowns still need this process.
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGINT, signal.SIGTERM])
    for line in sys.stdin:
        match json.loads(line):
            case "start", *fields:
                reply = os.fork()
                if reply == 0:
                    signal.pthread_sigmask(signal.SIG_SETMASK, mask)
                    return fields
            case "poll", pid:
                has_exited, status = os.waitpid(pid, os.WNOHANG)
                reply = os.waitstatus_to_exitcode(status) if has_exited else None
        print(json.dumps(reply), flush=True)
    sys.exit()


def run(code, arguments, stdout, stderr):
    """Run the code and the exit handlers. Skip the interpreter's teardown, which would copy every shared page."""
    for descriptor, path in enumerate([os.devnull, stdout, stderr]):
        with open(path, "r+b") as file:
            os.dup2(file.fileno(), descriptor)
    sys.argv[1:] = arguments
    status = 0
    try:
        exec(code, {"__name__": "__main__"})
    except SystemExit as stop:
        status = stop.code or 0
    atexit._run_exitfuncs()
    sys.stdout.flush()
    os._exit(status)


if __name__ == "__main__":
    provide_missing_os_names()
    preload()
    skip_disk_syncs()
    run(*serve())
