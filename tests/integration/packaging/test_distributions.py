"""The sdist has the manual and the examples. The wheel has neither, so no message may refer to them.

Type checkers understand the installed wheel.
"""

import ast
import inspect
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph import translators

UNTRACKED = shutil.ignore_patterns(".*", "__pycache__", "*.egg-info", "build", "dist", "*.log", "*.pid")
REPOSITORY_FILE = re.compile(r"\b(?:docs|examples|benchmarks)/|[\w-]+\.md\b|\bREADME\b")
WRITE_A_README = {"volgraph/cli/new.py", "volgraph/cli/new_program.py", "volgraph/cli/pages.py"}


def build(kind: str, project: Path) -> Path:
    program = f"from setuptools import build_meta; build_meta.build_{kind}('dist')"
    done = subprocess.run([sys.executable, "-c", program], cwd=project, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    (built,) = (project / "dist").iterdir()
    return built


def messages(source: bytes) -> Iterator[str]:
    """Yield the string constants of a module, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = (node.value for node in nodes if isinstance(node, ast.Constant) and node not in docstrings)
    return (value for value in constants if isinstance(value, str))


def test_sdist_includes_manual_and_wheel_never_refers_to_it(tmp_path: Path) -> None:
    project = tmp_path / "checkout"
    shutil.copytree(ROOT, project, symlinks=True, ignore=UNTRACKED)
    files = [path for top in ("docs", "examples") for path in (project / top).rglob("*") if path.is_file()]
    wanted = {str(path.relative_to(project)) for path in files}
    wanted |= {"mkdocs.yml", "CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"}

    sdist = build("sdist", project)
    with tarfile.open(sdist) as archive:
        assert wanted - {name.partition("/")[2] for name in archive.getnames()} == set()

    subprocess.run(["tar", "-xf", sdist, "-C", tmp_path], check=True)
    with zipfile.ZipFile(build("wheel", tmp_path / sdist.name.removesuffix(".tar.gz"))) as wheel:
        installed = {name: wheel.read(name) for name in wheel.namelist() if ".dist-info/" not in name}
    assert {name.partition("/")[0] for name in installed} == {"volgraph"}
    assert {"volgraph/graph/fops.py", "volgraph/daemon/browser/index.html"} <= installed.keys()

    mentions = []
    for name, content in installed.items():
        for text in messages(content) if name.endswith(".py") else [content.decode()]:
            text = text.replace("README.md", "") if name in WRITE_A_README else text
            mentions += [(name, found) for found in REPOSITORY_FILE.findall(text)]
    assert mentions == []


MISSPELLED = [
    "from volgraph import opne_sync",
    "from volgraph.graph import Tranlsator",
    "from volgraph.translators import Possix",
    "from volgraph.testing import chekc_translator",
    "from volgraph.translators.base import PathStroe",
]


@pytest.mark.nightly
def test_mypy_on_wheel_accepts_readme_and_rejects_misspelled_imports(tmp_path: Path) -> None:
    shutil.copytree(ROOT, tmp_path / "checkout", symlinks=True, ignore=UNTRACKED)
    venv.create(tmp_path / "venv", symlinks=True)
    (packages,) = (tmp_path / "venv").glob("lib/*/site-packages")
    shutil.unpack_archive(build("wheel", tmp_path / "checkout"), packages, "zip")
    (packages / "dependencies.pth").write_text(sysconfig.get_path("purelib"))  # its own .pth files are not read
    project = tmp_path / "project"
    project.mkdir()
    examples = [text for language, text in code_blocks("README.md") if language == "python"]
    for text in examples:
        (project / re.match(r"# (\w+\.py)", text)[1]).write_text(text)
    (project / "misspelled.py").write_text("\n".join(MISSPELLED))

    options = ["--strict", "--allow-untyped-defs", "--allow-untyped-calls", "--cache-dir=/dev/null"]
    command = [sys.executable, "-m", "mypy", *options, "--python-executable", tmp_path / "venv/bin/python", "."]
    done = subprocess.run(command, cwd=project, capture_output=True, text=True)

    errors = re.findall(r"^(\S+): error: .*\[(\S+)\]$", done.stdout, re.MULTILINE)
    assert examples
    assert errors == [(f"misspelled.py:{n}", "attr-defined") for n, _ in enumerate(MISSPELLED, 1)], done


@pytest.mark.parametrize("name", translators.__all__)
def test_translator_docstrings_refer_to_no_repository_file(name: str) -> None:
    assert REPOSITORY_FILE.findall(inspect.getdoc(getattr(translators, name))) == []
