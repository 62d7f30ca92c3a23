"""Import volgraph once, and fork a process for each request of `start_python`. Stdin is the connection to it."""

import gc
import json
import os
import pkgutil
import runpy
import socket
import sys
from contextlib import suppress
from importlib import import_module
from types import ModuleType

import anyio

import volgraph
from tests.support.leases import record_expiries

PACKAGES = ("daemon", "sharing", "sync", "translators.cluster.afr", "translators.protocol", "translators.storage.posix")
MODULES = ("cli.files", "cli.heal", "cli.keep", "cli.main", "cli.parser", "cli.serve", "cli.status")
REQUEST_BYTES_MAX = 1 << 18


def preload():
    """Trigger the common lazy imports, without starting a thread."""
    gc.disable()
    anyio.run(anyio.sleep, 0)
    with suppress(ModuleNotFoundError):
        import_module("uvloop")
    for name in volgraph.__all__:
        getattr(volgraph, name)
    for name in MODULES:
        import_module(f"volgraph.{name}")
    for package in (import_module(f"volgraph.{name}") for name in PACKAGES):
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    for cls in object.__subclasses__():
        hasattr(cls, "__attrs_attrs__")  # a record generates its methods on first use
    gc.freeze()
    gc.enable()


def serve():
    """Serve requests until the connection closes. Only a new process returns, with its streams and its request.

    It is forked twice, so that it becomes an orphan, which the requesting process adopts.
    """
    with socket.socket(fileno=os.dup(0)) as connection:
        while True:
            connection.send(b"ready")
            request, streams, _, _ = socket.recv_fds(connection, REQUEST_BYTES_MAX, 3)
            if not request:
                sys.exit()
            if os.fork() == 0:
                if (pid := os.fork()) == 0:
                    return streams, *json.loads(request)
                connection.send(b"%d" % pid)
                os._exit(0)
            os.wait()
            for fd in streams:
                os.close(fd)


def run(streams, arguments, cwd, environment, new_session):
    """Continue as `python` would start with these arguments."""
    for number, fd in enumerate(streams):
        os.dup2(fd, number)
        os.close(fd)
    sys.stdin = sys.__stdin__ = os.fdopen(0, errors=sys.stdin.errors, closefd=False)
    sys.stdout = sys.__stdout__ = os.fdopen(1, "w", errors=sys.stdout.errors, closefd=False)
    sys.stderr = sys.__stderr__ = os.fdopen(2, "w", buffering=1, errors=sys.stderr.errors, closefd=False)
    if new_session:
        os.setsid()
    os.chdir(cwd)
    os.environ.clear()
    os.environ.update(environment)
    flag, target, *rest = arguments
    sys.path[0], sys.argv[:] = cwd, [flag, *rest]
    if flag == "-m":
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        sys.modules["__main__"] = main = ModuleType("__main__")
        exec(target, vars(main))


if __name__ == "__main__":
    record_expiries()
    preload()
    run(*serve())
