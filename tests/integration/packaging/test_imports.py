"""Modules can be read one after the other: no two import each other, and no lower folder imports a higher one.

    python tests/integration/packaging/test_imports.py translators/cluster/afr

prints the circles of that folder, import by import, the shortest first. Imports for annotations and inside functions
count like all others. A package's `__init__.py` counts only where a name is imported from it.
"""

import ast
import sys
from collections.abc import Iterator
from functools import cache
from importlib.util import resolve_name
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.support.paths import ROOT

FOLDERS = ("volspec", "graph", "translators", "volgraph")
"""The top-level folders, the lowest first."""
WITHOUT_CIRCLE = ("graph", "volspec", "translators", "volgraph/testing")


class Import(NamedTuple):
    importer: Path
    line: int
    dots: int
    imported: Path

    def __str__(self) -> str:
        return f"{self.importer}:{self.line} imports {self.imported}"


@cache
def modules() -> dict[str, Path]:
    """Every file by the name under which it is imported."""
    files = (path.relative_to(ROOT) for folder in FOLDERS for path in sorted((ROOT / folder).rglob("*.py")))
    return {installed_name(file): file for file in files}


def installed_name(file: Path) -> str:
    parts = file.parts if file.parts[0] == "volgraph" else ("volgraph", *file.parts)
    return ".".join(parts).removesuffix(".py").removesuffix(".__init__")


def imports_of(file: Path) -> Iterator[Import]:
    """What a file imports of this project. An imported name that is a module stands for that module."""
    name = installed_name(file)
    package = name if file.name == "__init__.py" else name.rpartition(".")[0]
    for node in ast.walk(ast.parse((ROOT / file).read_bytes())):
        if isinstance(node, ast.Import):
            dots, wanted = 0, [(alias.name, alias.name) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            dots, source = node.level, resolve_name("." * node.level + (node.module or ""), package)
            wanted = [(f"{source}.{alias.name}", source) for alias in node.names]
        else:
            continue
        found = {modules().get(module) or modules().get(source) for module, source in wanted}
        yield from (Import(file, node.lineno, dots, imported) for imported in sorted(found - {None}))


@cache
def all_imports() -> list[Import]:
    return [found for file in modules().values() for found in imports_of(file)]


def circles(folder: str) -> list[list[Import]]:
    """For each import that is part of a circle inside the folder: the shortest such circle. The shortest come first."""
    inside: dict[Path, list[Import]] = {file: [] for file in modules().values() if file.is_relative_to(folder)}
    for found in all_imports():
        if found.importer in inside and found.imported in inside:
            inside[found.importer].append(found)
    ways = (shortest_circle(inside, first) for imports in inside.values() for first in imports)
    return sorted(filter(None, ways), key=len)


def shortest_circle(inside: dict[Path, list[Import]], first: Import) -> list[Import]:
    """From an import back to the file that it stands in; empty if no way leads there."""
    ways = [[first]]
    seen = {first.imported}
    for way in ways:  # grows meanwhile: shorter ways stand before longer ones
        if way[-1].imported == first.importer:
            return way
        following = [found for found in inside[way[-1].imported] if found.imported not in seen]
        seen.update(found.imported for found in following)
        ways += [[*way, found] for found in following]
    return []


def described(folder: str) -> str:
    """The shortest circle, and every import that is part of one."""
    found = circles(folder)
    if not found:
        return f"{folder}: no circle"
    files = {circle[0].importer for circle in found}
    return "\n  ".join(
        [
            f"{folder}: {len(files)} files import each other. The shortest circle:",
            *(f"  {each}" for each in found[0]),
            "All imports that are part of a circle:",
            *(f"  {circle[0]}" for circle in sorted(found)),
        ]
    )


@pytest.mark.parametrize("folder", WITHOUT_CIRCLE)
def test_no_files_of_a_folder_import_each_other_in_a_circle(folder):
    assert not circles(folder), described(folder)


@pytest.mark.parametrize("folder", ["volspec", "graph"])
def test_a_lower_folder_imports_nothing_from_a_higher_one(folder):
    higher = FOLDERS[FOLDERS.index(folder) + 1 :]
    upwards = [
        str(each) for each in all_imports() if each.importer.parts[0] == folder and each.imported.parts[0] in higher
    ]

    assert upwards == []


def test_imports_across_the_top_level_folders_are_absolute_and_others_have_two_dots_at_most():
    """But for `volgraph/__init__.py`, whose own parts the other folders are once they are installed."""
    relative = [each for each in all_imports() if each.dots and each.importer != Path("volgraph/__init__.py")]

    assert [str(each) for each in relative if each.importer.parts[0] != each.imported.parts[0]] == []
    assert [str(each) for each in relative if each.dots > 2] == []


if __name__ == "__main__":
    print("\n".join(map(described, sys.argv[1:] or WITHOUT_CIRCLE)))
