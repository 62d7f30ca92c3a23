"""Fingerprints of plugin code. They hash source text, because bytecode differs between Python versions."""

from __future__ import annotations

import ast
import hashlib
import os
from functools import lru_cache

from volgraph.graph.origins import plugin_classes, source_of


def code_of(cls: type) -> str:
    """Return a hash of the source of a class and its bases, or "" for volgraph's own classes."""
    texts = [_text_of(each) for each in plugin_classes(cls)]
    if not texts:
        return ""
    # A class typed at a prompt has no source, so it must never match a class in another process.
    text = "\n".join(each or f"process {os.getpid()}" for each in texts)
    return hashlib.sha256(text.encode(errors="replace")).hexdigest()


@lru_cache(maxsize=64)
def _text_of(cls: type) -> str:
    """Return the source of a class and of the module-level definitions it uses, or "" if unavailable.

    The rest of the module may differ between processes.
    """
    lines = source_of(cls)
    try:
        module = ast.parse("".join(lines))
    except (SyntaxError, ValueError):
        return ""
    used: list[ast.stmt] = [
        each for each in ast.walk(module) if isinstance(each, ast.ClassDef) and each.name == cls.__name__
    ]
    for statement in used:  # the list grows during iteration
        names = _taken_from_outside(statement)
        used += [each for each in module.body if each not in used and names & _defined_by(each)]
    return "".join(line for each in used for line in lines[_first_line(each) - 1 : each.end_lineno])


def _taken_from_outside(statement: ast.stmt) -> set[str]:
    parts = list(ast.walk(statement))
    read = {part.id for part in parts if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Load)}
    return read - _assigned_in(statement) - {part.arg for part in parts if isinstance(part, ast.arg)}


def _defined_by(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
        return {statement.name}
    return _assigned_in(statement) if isinstance(statement, ast.Assign | ast.AnnAssign | ast.AugAssign) else set()


def _assigned_in(statement: ast.stmt) -> set[str]:
    return {part.id for part in ast.walk(statement) if isinstance(part, ast.Name) and isinstance(part.ctx, ast.Store)}


def _first_line(statement: ast.stmt) -> int:
    decorators: list[ast.expr] = getattr(statement, "decorator_list", [])
    return decorators[0].lineno if decorators else statement.lineno
