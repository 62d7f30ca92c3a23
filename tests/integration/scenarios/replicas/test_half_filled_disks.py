"""`accept` is killed while it fills a new disk, and then the source disk goes offline."""

import re
import shutil
import signal
import sys
from pathlib import Path

import pytest

from tests.support.commands import Run
from tests.support.forked.process import start_python
from tests.support.paths import ROOT
from tests.support.scenarios.disk_mirrors import files, unmounted
from tests.support.status import printed_commands

SPEC = """
volume a
  type storage/posix
  option directory {directory}/a
  option metadata {metadata}
end-volume
volume b
  type storage/posix
  option directory {directory}/b
  option metadata {metadata}
end-volume
volume mirror
  type cluster/afr
  option strict-writes off
  option quorum-type none
  option self-heal-daemon off
  subvolumes a b
end-volume
"""
FILES = {f"trip/{number}": b"%d" % number * 300_000 for number in range(5)}


@pytest.fixture(autouse=True)
def _in_tmp_path(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.fixture(params=["xattr", "sidecar"])
def half_filled(request: pytest.FixtureRequest, tmp_path: Path, a: Path, b: Path, run: Run) -> None:
    """`m.vol`, whose disk b was replaced, and has two whole files and a part of the third."""
    (tmp_path / "m.vol").write_text(SPEC.format(directory=tmp_path, metadata=request.param))
    (tmp_path / "trip").mkdir()
    for name, data in FILES.items():
        (tmp_path / name).write_bytes(data)
    assert run("cp", "-r", "trip", "m.vol:/")[0] == 0
    shutil.rmtree(b)
    b.mkdir()
    program = [sys.executable, "-m", "tests.support.scenarios.killed_healer", str(a), str(b), request.param, "8"]
    assert start_python(program, cwd=ROOT).wait() == -signal.SIGKILL
    assert files(b).keys() == FILES.keys()
    assert sum(files(b)[name] == data for name, data in FILES.items()) == 2


@pytest.mark.usefixtures("half_filled")
def test_half_filled_disk_refuses_to_serve_alone_with_hints(a: Path, b: Path, run: Run) -> None:
    with unmounted(a):
        for command in (("ls", "m.vol:/trip"), ("heal", "m.vol"), ("accept", "m.vol", "b")):
            status, output = run(*command)
            assert status == 1
            assert re.search(r"volgraph forget \S+ a\b", output)
        assert "resync from a is unfinished" in run("ls", "m.vol:/trip")[1]
        status, output = run("status", "m.vol")
        assert status == 1
        assert printed_commands(output)[-2:] == ["volgraph heal m.vol", "volgraph forget m.vol a"]
    assert run("heal", "m.vol")[0] == 0
    assert files(b) == files(a) == FILES
    with unmounted(a):
        assert run("cat", "m.vol:/trip/4") == (0, FILES["trip/4"].decode())


@pytest.mark.usefixtures("half_filled")
def test_half_filled_disk_is_usable_after_forgetting_its_source(tmp_path: Path, a: Path, b: Path, run: Run) -> None:
    shutil.rmtree(a)
    assert run("forget", "m.vol", "a")[0] == 1, "the operator may not know that the other disk is not full"
    status, output = run("forget", "--anyway", "m.vol", "a")
    incomplete = [line.split(maxsplit=1)[1] for line in output.splitlines() if line.startswith("incomplete")]

    assert status == 0
    assert "warning: b is used as it is" in output
    # A file is recorded as complete after its data is written, so complete files may also be listed.
    assert {f"/{name}" for name, data in FILES.items() if files(b)[name] != data} <= set(incomplete)
    assert "run: volgraph heal --info" in output
    on_b = files(b)
    spec = (tmp_path / "m.vol").read_text()
    (tmp_path / "b.vol").write_text(
        "volume b" + spec.partition("volume b")[2].replace("subvolumes a b", "subvolumes b")
    )
    refused = {name for name in on_b if run("cat", f"b.vol:/{name}") != (0, on_b[name].decode())}
    assert {name for name, data in FILES.items() if on_b[name] != data} <= refused
    for name in refused:
        assert f"resolve b.vol:/{name} source=b" in run("heal", "--info", "b.vol")[1]
        assert run("resolve", f"b.vol:/{name}", "source=b")[0] == 0
        assert run("cat", f"b.vol:/{name}") == (0, on_b[name].decode())


@pytest.mark.usefixtures("half_filled")
def test_accepting_forgotten_source_restores_all_files(a: Path, b: Path, run: Run) -> None:
    with unmounted(a):
        assert run("forget", "--anyway", "m.vol", "a")[0] == 0
    status, output = run("accept", "m.vol", "a")
    assert (status, "conflict " in output) == (0, False), "a whole file wins over half of it"
    assert files(a) == files(b)
    assert {name: files(a)[name] for name in FILES} == FILES
