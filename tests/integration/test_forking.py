"""A fork while another thread imports."""

import os
import sys
import threading
import warnings
from pathlib import Path

import pytest

SLOW = "import time\ntime.sleep(0.1)\nwhole = True\n"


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
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # Python 3.12 warns of any fork beside threads
        pid = os.fork()
    if not pid:
        os._exit(not hasattr(sys.modules[module], "whole"))
    thread.join()

    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 0
