"""pyproject.toml, the package directories, the symlinks and the pins agree."""

import os
import re
import shutil
import subprocess
import sys
import tomllib
from importlib.metadata import PackageNotFoundError, entry_points, requires
from pathlib import Path
from typing import Any

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.paths import ROOT
from volgraph.graph.linking.registry import BUILT_IN

PYPROJECT: dict[str, Any] = tomllib.loads((ROOT / "pyproject.toml").read_text())
PACKAGE_DIR: dict[str, str] = PYPROJECT["tool"]["setuptools"]["package-dir"]
LINKED = sorted(package for package in PACKAGE_DIR if "." in package)
ENTRY_POINTS = PYPROJECT["project"]["entry-points"]["volgraph.translators"]
EXTRAS = set(PYPROJECT["project"]["optional-dependencies"])


def packages_below(package: str, directory: Path) -> list[str]:
    """The package and all below it, by installed name. os.walk stays out of the links, as setuptools does."""
    found = []
    for path, subdirectories, files in os.walk(directory):
        subdirectories[:] = [name for name in subdirectories if name != "__pycache__"]
        if any(name.endswith(".py") for name in files):
            assert "__init__.py" in files, f"{path}: modules but no __init__.py"
            found.append(".".join((package, *Path(path).relative_to(directory).parts)))
    return found


def test_pyproject_lists_every_package_once_in_order() -> None:
    found = sorted(name for top, directory in PACKAGE_DIR.items() for name in packages_below(top, ROOT / directory))

    assert PYPROJECT["tool"]["setuptools"]["packages"] == found


@pytest.mark.parametrize("package", LINKED)
def test_package_symlinks_point_to_their_directories(package: str) -> None:
    link = ROOT / package.replace(".", "/")

    assert link.is_symlink()
    assert os.readlink(link) == f"../{PACKAGE_DIR[package]}"


def test_checkout_with_text_files_for_symlinks_imports(tmp_path: Path) -> None:
    (tmp_path / "volgraph").mkdir()
    shutil.copy(ROOT / "volgraph/__init__.py", tmp_path / "volgraph")
    for directory in map(PACKAGE_DIR.get, LINKED):
        (tmp_path / directory).symlink_to(ROOT / directory)
        (tmp_path / "volgraph" / directory).write_text(f"../{directory}")

    program = f"import {', '.join(LINKED)}; print(volgraph.__file__)"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True)

    assert (done.stdout, done.stderr) == (f"{tmp_path}/volgraph/__init__.py\n", "")


def test_every_file_name_can_be_checked_out_on_windows_and_macos() -> None:
    tops = (*PACKAGE_DIR.values(), "benchmarks", "docs", "examples", "tests")
    paths = [path.relative_to(ROOT).as_posix().lower() for top in tops for path in (ROOT / top).rglob("*")]
    reserved = re.compile(r'[:*?"<>|\\]|[. ]$|/(con|prn|aux|nul|com\d|lpt\d)(\.|$)')

    assert list(filter(reserved.search, paths)) == []
    assert len(set(paths)) == len(paths)


def test_installed_entry_points_match_pyproject() -> None:
    installed = {point.name: point.value for point in entry_points(group="volgraph.translators")}

    for name, value in ENTRY_POINTS.items():
        assert installed.get(name) == value, f"{name}: install the project again"


def test_builtin_type_registry_matches_entry_points() -> None:
    assert {name: f"volgraph.translators.{place}" for name, place in BUILT_IN.items()} == ENTRY_POINTS


def test_every_entry_point_names_a_class_that_loads() -> None:
    for point in entry_points(group="volgraph.translators"):
        if point.name in ENTRY_POINTS:
            assert isinstance(point.load(), type), point


def test_package_ships_py_typed_marker() -> None:
    assert (ROOT / "volgraph" / "py.typed").is_file()
    assert "py.typed" in PYPROJECT["tool"]["setuptools"]["package-data"]["volgraph"]


def test_pins_contain_only_exact_versions() -> None:
    lines = (ROOT / "pins.txt").read_text().splitlines()

    assert lines
    assert [line for line in lines if not re.fullmatch(r"[\w.-]+==[\w.!+]+", line)] == []


def dependencies(name: str, extras: set[str], found: set[str]) -> set[str]:
    """Add a distribution's requirements to `found`, and recursively those of the installed ones."""
    try:
        requirements = [Requirement(text) for text in requires(name) or ()]
    except PackageNotFoundError:
        return found
    for each in requirements:
        applies = not each.marker or any(each.marker.evaluate({"extra": extra}) for extra in {"", *extras})
        if applies and (each.extras or canonicalize_name(each.name) not in found):
            found.add(canonicalize_name(each.name))
            dependencies(each.name, each.extras, found)
    return found


def test_every_dependency_is_pinned() -> None:
    """`make` uses the pins as constraints, so pip would install the newest release of a package that they lack."""
    pinned = {canonicalize_name(line.partition("==")[0]) for line in (ROOT / "pins.txt").read_text().splitlines()}
    needed = dependencies("volgraph", EXTRAS, {"setuptools"})

    assert {"anyio", "mkdocs", "pluggy"} <= needed
    assert needed - pinned == set()


@pytest.mark.parametrize(
    ("target", "extras"),
    [
        ("demo", {"cipher"}),
        ("test", EXTRAS - {"programs", "dev", "docs"}),
        *((target, EXTRAS - {"docs"}) for target in ("test-rest", "interop", "portable", "soak", "bench", "check")),
        ("docs", EXTRAS),
    ],
)
def test_make_target_installs_only_its_extras_in_pinned_versions(target: str, extras: set[str], tmp_path: Path) -> None:
    command = ["make", "--dry-run", target, f"VENV={tmp_path}"]
    environment = {"PATH": os.environ["PATH"]}  # without the variables of a make that runs this test
    printed = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=True).stdout
    installs = [line for line in printed.splitlines() if " install -qq " in line]

    assert {extra for listed in re.findall(r"'\.\[(.*)\]'", printed) for extra in listed.split(",")} == extras
    assert {" -c pins.txt " in line for line in installs} == {True}


@pytest.mark.parametrize("system", ["Darwin", "MINGW64_NT-10.0", "Linux"])
def test_make_demo_starts_to_install_only_on_linux(system: str, tmp_path: Path) -> None:
    for name, script in {"uname": f"echo {system}", "python": 'touch "$0.called"; exit 1'}.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    command = ["make", "--jobs=2", "demo", f"VENV={tmp_path}/venv", f"PYTHON={tmp_path}/python"]
    environment = {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)

    assert done.returncode != 0
    assert (tmp_path / "python.called").exists() == (system == "Linux")
    if system != "Linux":
        assert done.stderr.startswith("the demo requires Linux; run it in a Linux container")
        assert {(ROOT / page).exists() for page in re.findall(r"docs/\S+", done.stderr)} == {True}


def test_make_names_a_next_step_without_python(tmp_path: Path) -> None:
    command = ["make", "test", f"VENV={tmp_path}/venv", f"PYTHON={tmp_path}/absent"]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    assert done.returncode != 0
    assert f"Python {PYPROJECT['project']['requires-python'].removeprefix('>=')} " in done.stderr
    assert {(ROOT / page).exists() for page in re.findall(r"docs/\S+", done.stderr)} == {True}


@pytest.mark.parametrize(("version", "replaced"), [((3, 14), True), ((3, 15), False)])
def test_make_replaces_only_an_environment_with_an_older_python(version: tuple, replaced: bool, tmp_path: Path) -> None:
    scripts = {
        "venv/bin/python": f'exec {sys.executable} -c "import sys; sys.version_info = {version}; $2"',
        "python": 'echo "$@"',
    }
    (tmp_path / "venv/bin").mkdir(parents=True)
    for name, script in scripts.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    command = ["make", "test", f"VENV={tmp_path}/venv", f"PYTHON={tmp_path}/python"]
    done = subprocess.run(command, cwd=ROOT, env={"PATH": os.environ["PATH"]}, capture_output=True, text=True)

    assert (f"-m venv --clear {tmp_path}/venv" in done.stdout) == replaced
