"""The strict mirror works without the packages that docs/architecture.md says it does not need."""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from tests.support.architecture import UNNEEDED, rows, section, unneeded_packages
from tests.support.core_tour import AFTER
from tests.support.init import files_in
from tests.support.paths import ROOT
from tests.support.waiting import HANG_SECONDS

BLOCKED = [".".join(("volgraph", *path.parts)).replace("volgraph.volgraph", "volgraph") for path in unneeded_packages()]

SITECUSTOMIZE = """
import os, sys

def record(file, line):
    with open(os.path.join(os.path.dirname(__file__), file), "a") as stream:
        stream.write(f"{line}\\n")

class Blocker:
    def find_spec(self, name, path=None, target=None):
        if name in BLOCKED:
            record("refused", name)  # the importer may swallow the error
            raise ModuleNotFoundError(f"{name} is blocked", name=name)

sys.meta_path.insert(0, Blocker())
record("guarded", os.getpid())
"""


class Sandbox:
    """Runs Python so that neither it nor its child processes can import the `BLOCKED` packages."""

    def __init__(self, directory: Path) -> None:
        self._directory, self._site = directory, directory / "site"
        self._site.mkdir()
        (self._site / "sitecustomize.py").write_text(f"BLOCKED = {BLOCKED!r}\n{SITECUSTOMIZE}")
        (self._site / "refused").touch()

    def python(self, *args: str) -> subprocess.CompletedProcess[str]:
        environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(self._site), str(ROOT)))}
        options = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, "text": True, "start_new_session": True}
        with subprocess.Popen([sys.executable, *args], cwd=self._directory, env=environment, **options) as process:
            try:
                output = process.communicate(timeout=HANG_SECONDS)
            finally:
                with suppress(ProcessLookupError):
                    os.killpg(process.pid, signal.SIGKILL)  # after a hang, its servers are still running
        return subprocess.CompletedProcess(args, process.returncode, *output)

    @property
    def refused_imports(self) -> list[str]:
        return (self._site / "refused").read_text().split()

    @property
    def guarded_pids(self) -> set[str]:
        return set((self._site / "guarded").read_text().split())


@pytest.fixture
def sandbox(tmp_path):
    return Sandbox(tmp_path)


# --- the boundary -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(("kind", "processes"), [("local", 1), ("served", 5)])
def test_mirror_heals_after_an_outage_without_the_unneeded_packages(sandbox, tmp_path, kind, processes):
    done = sandbox.python("-m", "tests.support.core_tour", kind)

    assert (done.returncode, sandbox.refused_imports) == (0, []), done.stderr
    assert AFTER.items() <= files_in(tmp_path / "c").items()
    assert len(pids := set(done.stdout.split())) == processes
    assert pids <= sandbox.guarded_pids


def test_no_unneeded_package_can_be_imported_in_the_sandbox(sandbox):
    program = (
        "import contextlib, sys\nfor name in sys.argv[1:]:\n with contextlib.suppress(ImportError): __import__(name)"
    )
    sandbox.python("-c", program, *BLOCKED)

    assert sandbox.refused_imports == BLOCKED
    assert {"blame", "unify", "distribute", "shard", "follow", "testing", "demo"} <= {
        name.rpartition(".")[2] for name in BLOCKED
    }


def test_server_in_the_sandbox_cannot_load_the_blame_rules(sandbox, tmp_path):
    (tmp_path / "s.yaml").write_text(
        "volumes:\n"
        "  a: {type: storage/memory}\n"
        "  b: {type: storage/memory}\n"
        "  pair: {type: cluster/afr, options: {strict-writes: 'off'}, subvolumes: [a, b]}\n"
        "  server:\n"
        "    type: protocol/server\n"
        "    options: {bind-address: 127.0.0.1, listen-port: 0}\n"
        "    subvolumes: [pair]\n"
    )
    done = sandbox.python("-m", "volgraph", "serve", "s.yaml")

    assert done.returncode == 1
    assert "volgraph.translators.cluster.afr.blame is blocked" in done.stderr


# --- the sizes on the page --------------------------------------------------------------------------------------------


def count_lines(path: Path) -> int:
    files = [path] if path.is_file() else path.rglob("*.py")
    return sum(file.read_bytes().count(b"\n") for file in files)


@pytest.mark.parametrize("heading", ["What to read", "What it runs on", UNNEEDED])
def test_sizes_on_the_page_are_within_a_fifth_of_the_source(heading):
    stated = [row.lines for row in rows(heading)]
    actual = [sum(count_lines(ROOT / path) for path in row.paths) for row in rows(heading)]
    (total,) = re.findall(r"about ([\d,]+)\slines", section(heading))

    assert stated == pytest.approx(actual, rel=0.2)
    assert int(total.replace(",", "")) == pytest.approx(sum(actual), rel=0.2)
