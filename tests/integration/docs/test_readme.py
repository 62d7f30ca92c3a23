"""The README's examples run as printed."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.support.commands import shell
from tests.support.docs import code_blocks
from tests.support.paths import ROOT


def test_readme_examples_run_exactly_as_printed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # the other plugins take a second to load
    monkeypatch.setenv("PYTEST_PLUGINS", "volgraph.testing.plugin")
    output = ""
    for kind, text in code_blocks("README.md"):
        if name := re.match(r"# (\S+\.\w+)\n", text):
            (tmp_path / name[1]).write_text(text)
        elif kind == "sh":
            output += shell(text, tmp_path)

    assert output.startswith("healthy\nhello, world\n")
    assert re.search(r"^2 passed in ", output, re.MULTILINE)


def test_install_commands_name_existing_extras_and_targets() -> None:
    """The tests run in an installed environment, so they check these commands instead of running them."""
    text = (ROOT / "README.md").read_text()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = ",".join(re.findall(r'pip install "\.\[(.+?)\]"', text)).split(",")
    targets = re.findall(r"^make (\S+)", text, re.MULTILINE)

    assert "test" in extras
    assert set(extras) <= set(project["optional-dependencies"])
    assert "test" in targets
    assert set(targets) <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))
