"""docs/reference/options.md lists every option type, and its program prints the documented output."""

import re
import subprocess
import sys
from inspect import signature
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from volgraph.graph import options
from volgraph.graph.options import OptionType

PAGE = (ROOT / "docs/reference/options.md").read_text()
TYPES = {
    name
    for name, value in vars(options).items()
    if not name.startswith("_")
    and (isinstance(value, OptionType) or getattr(value, "__annotations__", {}).get("return") is OptionType)
}
ROWS = dict(re.findall(r"^\| `(\w+)(?:\([^`]*\))?` \| (.*?) \|", PAGE, re.MULTILINE))
READ_ALIKE = ("integer", "boolean", "size", "percent", "share", "duration")


def test_options_page_lists_every_option_type() -> None:
    assert {name for name in ROWS if hasattr(options, name)} == TYPES


@pytest.mark.parametrize("name", READ_ALIKE)
def test_documented_option_values_parse(name: str) -> None:
    kind = getattr(options, name)
    kind = kind if isinstance(kind, OptionType) else kind(*[None] * len(signature(kind).parameters))

    values = " ".join(re.findall(r"`([^`]+)`", ROWS[name])).split()
    assert [value for value in values if value != "PB" and kind.read(value) is None] == []


def test_options_example_prints_documented_output_and_supports_explain(tmp_path: Path) -> None:
    program, printed = re.search(r"```python\n(.*?)```.*?```text\n(.*?)```", PAGE, re.DOTALL).groups()  # type: ignore[union-attr]
    (tmp_path / "retry.py").write_text(program)
    (command,) = re.findall(r"`volgraph (explain .*?)`", PAGE)

    def run(*words: str) -> str:
        return subprocess.run(
            [sys.executable, *words],
            cwd=tmp_path,
            capture_output=True,
            text=True,
            check=True,
            env={"PYTHONPATH": str(ROOT)},
        ).stdout

    assert run("retry.py") == printed
    assert re.search(r"retry-delay +pause +time +0.5 +seconds between", run("-m", "volgraph", *command.split()))
