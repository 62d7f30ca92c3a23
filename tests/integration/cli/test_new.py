"""new: once the new package is installed, its own tests pass, and volgraph finds its type."""

import os
import subprocess
import sys
import tomllib
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from volgraph.cli.main import main
from volgraph.testing import CheckFailed


def run(*arguments: str, site: Path, directory: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join((str(site), str(ROOT)))}
    return subprocess.run(
        [sys.executable, "-m", *arguments], cwd=directory, env=environment, capture_output=True, text=True
    )


def test_generated_translator_installs_and_passes_its_own_tests(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, install: Callable[[Path], Path], example_stages: str
) -> None:
    monkeypatch.chdir(tmp_path)
    assert main(["new", "my-cipher"]) == 0
    package = tmp_path / "volgraph-my-cipher"
    site = install(package)
    tested = run("pytest", "-q", "-p", "no:cacheprovider", example_stages, site=site, directory=package)
    explained = run("volgraph", "explain", "features/my-cipher", site=site, directory=tmp_path)
    checked = run("volgraph", "check", "example.vol", site=site, directory=package)

    assert tested.returncode == 0, tested.stdout  # pytest succeeds only if it found tests
    assert "largest" in explained.stdout
    assert checked.stdout == "example.vol: ok, 2 volumes, top my-cipher\n"


def test_generated_program_passes_crash_test_only_with_its_fsync(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("my-notes", "my-lost-notes"):
        assert main(["new", "--program", name]) == 0
        monkeypatch.syspath_prepend(tmp_path / name)
    module = tmp_path / "my-lost-notes/my_lost_notes.py"
    module.write_text(module.read_text().replace("os.fsync(directory)", "pass"))

    import_module("test_my_notes").test_notes_survive()
    with pytest.raises(CheckFailed, match="to keep call 4: fsync the directory after it"):
        import_module("test_my_lost_notes").test_notes_survive()


@pytest.mark.parametrize(("options", "directory"), [([], "volgraph-a1"), (["--program"], "a1")])
def test_generated_readme_lists_every_file(
    options: list[str], directory: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    main(["new", *options, "a1"])
    package = tmp_path / directory
    text = (package / "README.md").read_text()

    assert [name for name in os.listdir(package) if name != "README.md" and f"`{name}`" not in text] == []


@pytest.mark.parametrize("options", [[], ["--program"]])
def test_generated_package_does_not_ask_pypi_for_volgraph(
    options: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    main(["new", *options, "a1"])
    (path,) = tmp_path.glob("*/pyproject.toml")
    project = tomllib.loads(path.read_text())["project"]
    required = [*project.get("dependencies", ()), *project["optional-dependencies"]["test"]]

    assert [each for each in required if each.startswith("volgraph")] == []


@pytest.mark.parametrize("name", ["", "A", "1a", "a_b", "-a", "a-", "a--b", "../a", "a/b", "a b", "é", "a" * 61])
def test_new_refuses_invalid_package_name(
    name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    status = main(["new", "--", name])

    assert (status, os.listdir(tmp_path)) == (2, [])
    assert capsys.readouterr().err.startswith(f"volgraph: invalid name: {name}")


def test_new_refuses_standard_library_module_name(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["new", "--program", "json"]) == 2
    assert capsys.readouterr().err.startswith("volgraph: Python has a module named json")


def test_new_refuses_existing_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "volgraph-mine").mkdir()

    assert main(["new", "mine"]) == 1
    assert capsys.readouterr().err == "volgraph: volgraph-mine: File exists\n"
    assert os.listdir(tmp_path / "volgraph-mine") == []


@pytest.mark.parametrize("name", ["trash", "read-only", "arbiter"])
def test_generated_translator_avoids_glusterfs_type_names(name, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    assert main(["new", name]) == 0
    assert f"of the type features/my-{name}" in capsys.readouterr().out
    monkeypatch.syspath_prepend(tmp_path / f"volgraph-{name}")
    plugin = f"volgraph_{name.replace('-', '_')}:{name.title().replace('-', '')}"
    assert main(["check", "--plugin", plugin, f"volgraph-{name}/example.vol"]) == 0
