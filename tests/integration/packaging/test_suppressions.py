"""A suppression names its errnos. Cleanup that may ignore any error uses `best_effort`."""

import ast
from collections.abc import Iterator

import pytest

from tests.support.paths import ROOT

TOP_LEVEL = ("volspec", "graph", "translators", "volgraph")
EVERY_ERRNO = {"OSError", "IOError", "EnvironmentError", "Exception", "BaseException"}


def name_of(node: ast.expr) -> str:
    return ast.unparse(node).rpartition(".")[2]


def catches_every_errno(classes: ast.expr | None) -> bool:
    if isinstance(classes, ast.Starred):
        return catches_every_errno(classes.value)
    if isinstance(classes, ast.Tuple):
        return any(map(catches_every_errno, classes.elts))
    return classes is None or name_of(classes) in EVERY_ERRNO


def does_nothing(body: list[ast.stmt]) -> bool:
    return all(ast.unparse(statement) in ("pass", "...") for statement in body)


def blanket_suppressions(source: str | bytes) -> Iterator[tuple[int, str]]:
    """Yield the line and a description of each suppression that names no errnos."""
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Call):
            function = name_of(node.func)
            if function == "suppress" and any(map(catches_every_errno, node.args)):
                yield node.lineno, ast.unparse(node)
            elif function == "ignoring" and len(node.args) < 2:
                yield node.lineno, f"{ast.unparse(node)} names no errnos"
        elif isinstance(node, ast.ExceptHandler) and catches_every_errno(node.type) and does_nothing(node.body):
            yield node.lineno, "the handler drops every OSError"


def test_source_has_no_blanket_suppression():
    files = sorted({path.resolve() for top in TOP_LEVEL for path in (ROOT / top).rglob("*.py")})
    found = [
        f"{file.relative_to(ROOT.resolve())}:{line}: {what}"
        for file in files
        for line, what in sorted(blanket_suppressions(file.read_bytes()))
    ]

    assert len(files) > 300
    if found:
        advice = "name the errnos with ignoring(log, ...), or use best_effort(log) for cleanup"
        pytest.fail("\n".join([f"{advice}:", *found]), pytrace=False)


@pytest.mark.parametrize(
    ("source", "is_refused"),
    [
        ("with suppress(OSError): f()", True),
        ("with lock, contextlib.suppress(ValueError, Exception): f()", True),
        ("with ignoring(log): f()", True),
        ("try: f()\nexcept (ValueError, OSError): pass", True),
        ("try: f()\nexcept: ...", True),
        ("with suppress(FileNotFoundError): f()", False),
        ("with ignoring(log, *ABSENT): f()", False),
        ("with best_effort(log): f()", False),
        ("try: f()\nexcept FileExistsError: pass", False),
        ("try: f()\nexcept OSError as error: failures.append(error)", False),
    ],
)
def test_check_recognizes_blanket_suppressions(source, is_refused):
    assert bool([*blanket_suppressions(source)]) == is_refused
