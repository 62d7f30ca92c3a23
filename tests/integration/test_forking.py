"""A fork while another thread imports a module or computes a cached property."""

import copy
import os
import signal
import subprocess
import sys
import threading
import warnings
from pathlib import Path

import pytest

from tests.support.waiting import HANG_SECONDS
from volgraph.translators.protocol.wire import procedures

SLOW = "import time\ntime.sleep(0.1)\nwhole = True\n"


def fork():
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python warns of any fork beside threads
        return os.fork()


@pytest.mark.parametrize(
    ("importer", "module"),
    [("volgraph.opening", "imported_by_volgraph"), ("program", "volgraph.imported_by_a_program")],
)
def test_fork_waits_for_import_in_another_thread(
    importer: str, module: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the child would wait forever for the lock of a module whose importing thread no longer exists."""
    import volgraph

    (tmp_path / f"{module.rpartition('.')[2]}.py").write_text(SLOW)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(volgraph, "__path__", [*volgraph.__path__, str(tmp_path)])
    thread = threading.Thread(target=exec, args=(f"import {module}", {"__name__": importer}))
    thread.start()
    while module not in sys.modules:
        pass
    if not (pid := fork()):
        os._exit(not hasattr(sys.modules[module], "whole"))
    thread.join()

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


def test_child_compiles_a_codec_that_another_thread_was_compiling(monkeypatch):
    """The event loop of a preloading server's master may be decoding its first reply when a worker is forked."""
    began, forked = threading.Event(), threading.Event()

    def compile_slowly(*args):
        if not began.is_set():
            began.set()
            forked.wait()

    procedure = copy.copy(next(iter(procedures.PROCEDURES.values())))
    vars(procedure).pop("decode_reply", None)
    monkeypatch.setattr(procedures, "function", compile_slowly)
    thread = threading.Thread(target=lambda: procedure.decode_reply)
    thread.start()
    assert began.wait(HANG_SECONDS)
    if not (pid := fork()):
        try:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(int(HANG_SECONDS))
            os._exit(procedure.decode_reply is not None)
        finally:
            os._exit(1)
    forked.set()
    thread.join()

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0


FIRST_USE = """
import os, sys, threading, time
import volgraph

def use():
    import volgraph.slow

volgraph.__path__.append(".")
threading.Thread(target=use).start()
while not hasattr(sys.modules.get("volgraph.slow"), "logging"):
    time.sleep(0.001)
if not (pid := os.fork()):
    os._exit(not hasattr(sys.modules["volgraph.slow"], "log"))
sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_fork_waits_for_import_that_needs_the_lock_of_logging(tmp_path):
    """`logging` takes its lock before a fork. The program imports it only after volgraph."""
    (tmp_path / "slow.py").write_text("import logging, time\ntime.sleep(0.2)\nlog = logging.getLogger('slow')\n")

    subprocess.run([sys.executable, "-c", FIRST_USE], cwd=tmp_path, check=True, timeout=HANG_SECONDS)
