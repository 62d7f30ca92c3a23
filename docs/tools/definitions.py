"""Definitions of volgraph as its source spells them.

Nothing is imported or evaluated, so the results do not depend on the platform, the user or the installed extras.
"""

import ast
import inspect
import re
import textwrap
from collections.abc import Iterator
from functools import cache
from importlib.util import resolve_name
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[2]
FUNCTIONS = ast.FunctionDef | ast.AsyncFunctionDef


class Definition(NamedTuple):
    module: str
    node: ast.AST
    doc: str = ""

    def text(self, node: ast.AST) -> str:
        """Return the source of a node in the same module."""
        lines = [line.encode() for line in lines_of(self.module)[node.lineno - 1 : node.end_lineno]]
        lines[-1] = lines[-1][: node.end_col_offset]
        return b"\n".join(lines)[node.col_offset :].decode()

    def header(self) -> str:
        """Return a function's source from `def` to the return type, without comments."""
        lines = lines_of(self.module)[self.node.lineno - 1 : self.node.body[0].lineno]
        source = re.sub(r" +# .*", "", textwrap.dedent("\n".join(lines)))
        return re.match(r"(?s).*?\)( -> .*?)?(?=:( \.\.\.)?(\n|$))", source)[0]

    def decorators(self) -> list[str]:
        return [re.match(r"[\w.]+", ast.unparse(each))[0] for each in getattr(self.node, "decorator_list", ())]


def file_of(module: str) -> Path:
    parts = module.split(".")
    is_top_level = parts[1:2] in (["graph"], ["translators"], ["volspec"])  # the symlinks may be missing
    path = ROOT.joinpath(*parts[is_top_level:])
    return path / "__init__.py" if path.is_dir() else path.with_suffix(".py")


@cache
def lines_of(module: str) -> list[str]:
    return file_of(module).read_text("utf-8").split("\n")


@cache
def tree_of(module: str) -> ast.Module:
    return ast.parse("\n".join(lines_of(module)))


def defined_in(module: str, body: list[ast.stmt], prefix: str = "") -> Iterator[tuple[str, Definition]]:
    """Yield what the statements define, by name. With the prefix `self.`, yield the attributes that they assign."""
    for node, following in pairwise([*body, None]):
        match node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                names, doc = [name], ast.get_docstring(node) or ""
            case ast.Assign(targets=[target, *_]) | ast.AnnAssign(target=target) | ast.TypeAlias(name=target):
                names = [ast.unparse(each) for each in getattr(target, "elts", [target])]
                is_documented = isinstance(following, ast.Expr) and isinstance(following.value, ast.Constant)
                doc = inspect.cleandoc(following.value.value).strip() if is_documented else ""
            case _:
                continue
        for name in names:
            if found := re.fullmatch(rf"{re.escape(prefix)}(\w+)", name):
                yield found[1], Definition(module, node, doc)


@cache
def find(module: str, name: str) -> Definition | None:
    """Return what a name means in a module, following imports. Return None if it is defined outside volgraph."""
    if module.partition(".")[0] != "volgraph":
        return None
    tree = tree_of(module)
    if own := dict(defined_in(module, tree.body)).get(name):
        return own
    package = module if file_of(module).name == "__init__.py" else module.rpartition(".")[0]
    for node in (each for each in tree.body if isinstance(each, ast.ImportFrom)):
        source = resolve_name("." * node.level + (node.module or ""), package)
        for alias in node.names:
            if (alias.asname or alias.name) == name and source != module:
                return find(source, alias.name)
    if file_of(submodule := f"{module}.{name}").is_file():
        return Definition(submodule, tree_of(submodule), ast.get_docstring(tree_of(submodule)))
    return None


def bases(cls: Definition) -> list[Definition]:
    named = (find(cls.module, ast.unparse(base).partition("[")[0]) for base in cls.node.bases)
    return [base for base in named if base is not None]


def lineage(cls: Definition) -> list[Definition]:
    """Return a class after its ancestors in volgraph, so that a later member overrides an earlier one."""
    return list(dict.fromkeys([*(each for base in reversed(bases(cls)) for each in lineage(base)), cls]))


def members(*classes: Definition) -> dict[str, Definition]:
    """Return the members of the classes, including the attributes that `__init__` assigns."""
    found: dict[str, Definition] = {}
    for cls in classes:
        for name, member in defined_in(cls.module, cls.node.body):
            if f"{name}.setter" not in member.decorators():
                found[name] = member  # the last of several overloads is the implementation
            if name == "__init__":
                found = dict(defined_in(cls.module, member.node.body, "self.")) | found
    return found
