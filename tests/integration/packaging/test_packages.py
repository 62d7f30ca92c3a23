"""The list of packages in pyproject.toml, the folders, and the committed links say the same."""

import os
import re
import subprocess
import sys
import tomllib
from importlib.metadata import entry_points
from pathlib import Path
from typing import Any

import pytest

from tests.support.paths import ROOT
from volgraph.graph.registry import BUILT_IN

PYPROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGE_DIR: dict[str, str] = PYPROJECT["tool"]["setuptools"]["package-dir"]
LINKED = sorted(package for package in PACKAGE_DIR if "." in package)
ENTRY_POINTS = PYPROJECT["project"]["entry-points"]["volgraph.translators"]
DOCS_PINS = "# only for make docs"


def packages_below(package: str, folder: Path) -> list[str]:
    """The package and all below it, by installed name. os.walk stays out of the links, as setuptools does."""
    found = []
    for path, subfolders, files in os.walk(folder):
        subfolders[:] = [name for name in subfolders if name != "__pycache__"]
        if any(name.endswith(".py") for name in files):
            assert "__init__.py" in files, f"{path}: modules but no __init__.py"
            found.append(".".join((package, *Path(path).relative_to(folder).parts)))
    return found


def test_every_package_of_the_tree_is_listed_once_and_sorted() -> None:
    found = sorted(name for top, folder in PACKAGE_DIR.items() for name in packages_below(top, ROOT / folder))

    assert PYPROJECT["tool"]["setuptools"]["packages"] == found


@pytest.mark.parametrize("package", LINKED)
def test_a_link_below_volgraph_leads_to_the_folder_of_each_linked_package(package: str) -> None:
    link = ROOT / package.replace(".", "/")

    assert link.is_symlink()
    assert os.readlink(link) == f"../{PACKAGE_DIR[package]}"


def test_the_installed_entry_points_are_those_of_the_project_file() -> None:
    installed = {point.name: point.value for point in entry_points(group="volgraph.translators")}

    for name, value in ENTRY_POINTS.items():
        assert installed.get(name) == value, f"{name}: install the project again"


def test_the_types_that_the_graph_finds_itself_are_the_declared_ones() -> None:
    assert {name: f"volgraph.translators.{place}" for name, place in BUILT_IN.items()} == ENTRY_POINTS


def test_every_entry_point_names_a_class_that_loads() -> None:
    for point in entry_points(group="volgraph.translators"):
        if point.name in ENTRY_POINTS:
            assert isinstance(point.load(), type), point


def test_type_checkers_are_told_that_the_package_is_typed() -> None:
    assert (ROOT / "volgraph" / "py.typed").is_file()
    assert "py.typed" in PYPROJECT["tool"]["setuptools"]["package-data"]["volgraph"]


def test_the_pins_are_exact_versions_and_nothing_else() -> None:
    lines = (ROOT / "pins.txt").read_text().splitlines()
    lines.remove(DOCS_PINS)

    assert lines
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.!+]+", line)] == []


def test_only_make_docs_installs_the_docs_extra() -> None:
    for_tests, _, for_docs = (ROOT / "pins.txt").read_text().partition(DOCS_PINS)

    assert f"DOCS_PINS := \\{DOCS_PINS}\n" in (ROOT / "Makefile").read_text()
    assert "mkdocs" not in for_tests
    for requirement in PYPROJECT["project"]["optional-dependencies"]["docs"]:
        assert f"\n{requirement.partition('~=')[0]}==" in for_docs


@pytest.mark.parametrize(
    ("extra", "package", "first_working"),
    [
        ("fsspec", "fsspec", (2026, 6)),  # earlier ones walk a volume that is down as if it were empty
        ("programs", "universal-pathlib", (0, 3, 3)),  # earlier ones fail or misplace a write
    ],
)
def test_releases_that_are_known_not_to_work_are_excluded(extra: str, package: str, first_working: tuple) -> None:
    bounds = dict(each.split(">=") for each in PYPROJECT["project"]["optional-dependencies"][extra])

    assert tuple(map(int, bounds[package].split("."))) >= first_working


@pytest.mark.parametrize("module", ["mutants", "power_loss_mutants"])
@pytest.mark.parametrize("has_own_tests", [False, True])
def test_outside_a_checkout_the_mutant_runners_print_one_line(module: str, has_own_tests: bool, tmp_path: Path) -> None:
    if has_own_tests:
        (tmp_path / "tests").mkdir()
        (tmp_path / "tests" / "__init__.py").write_text("raise RuntimeError('the tests of another project')")

    command = [sys.executable, "-m", f"volgraph.testing.{module}"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)

    (line,) = done.stderr.splitlines()
    assert "checkout" in line
    assert (done.returncode, done.stdout) == (1, "")
