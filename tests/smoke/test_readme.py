"""The README's examples run as printed, and the links and paths in all pages exist."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.support.commands import shell
from tests.support.docs import FENCE, code_blocks
from tests.support.paths import ROOT
from volgraph.command import main

PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("[be]*/README.md")])


def test_the_examples_run_exactly_as_printed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")  # the other plugins take a second to load
    monkeypatch.setenv("PYTEST_PLUGINS", "volgraph.testing.plugin")
    output = ""
    for kind, text in code_blocks("README.md"):
        if name := re.match(r"# (\S+\.\w+)\n", text):
            (tmp_path / name[1]).write_text(text)
        elif kind == "sh":
            output += shell(text, tmp_path)

    assert output.startswith("hello, world\n" * 3)
    assert re.search(r"^2 passed in ", output, re.MULTILINE)
    assert "\nmirror.vol: ok, 3 volumes, top mirror\ndegraded: " in output
    assert re.search(r"^healed +/counter.py +on right$", output, re.MULTILINE)
    assert output.endswith(" 0 pending, 0 in conflict, 0 failed\ncounter.py\nstack.py\nhello, world\n")
    for replica in ("left", "right"):
        for file in ("stack.py", "counter.py"):
            assert (tmp_path / replica / file).read_bytes() == (tmp_path / file).read_bytes()


def test_the_install_commands_name_existing_extras_and_targets() -> None:
    """The tests run in an installed environment, so they check these commands instead of running them."""
    text = (ROOT / "README.md").read_text()
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    extras = ",".join(re.findall(r"pip install -e '\.\[(.+?)\]'", text)).split(",")
    targets = re.findall(r"^make (\S+)", text, re.MULTILINE)

    assert "test" in extras
    assert set(extras) <= set(project["optional-dependencies"])
    assert "test" in targets
    assert set(targets) <= set(re.findall(r"^([\w-]+):", (ROOT / "Makefile").read_text(), re.MULTILINE))


def test_every_command_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    text = (ROOT / "README.md").read_text()
    main(["--help"])
    commands = re.findall(r"^    ([a-z]+) ", capsys.readouterr().out, re.MULTILINE)

    assert [name for name in commands if f"`{name}`" not in text] == []


def anchors_of(page: Path) -> set[str]:
    """What the headings of a page are called in links."""
    headings = re.findall(r"^#+ (.+)$", FENCE.sub("", page.read_text()), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading).lower().replace(" ", "-") for heading in headings}


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_link_leads_to_a_file_and_a_heading(page: Path) -> None:
    for link in re.findall(r"\]\(([^)\s]+)\)", FENCE.sub("", page.read_text())):
        if "://" in link:
            continue
        path, _, anchor = link.partition("#")
        target = page.parent / path if path else page

        assert target.is_file(), link
        assert not anchor or anchor in anchors_of(target), link


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_every_path_in_the_text_is_there(page: Path) -> None:
    folders = "benchmarks|docs|examples|graph|tests|translators|volgraph|volspec"
    named = re.findall(rf"`((?:{folders})/[\w/*.-]*)`", page.read_text())

    assert [path for path in named if not any(ROOT.glob(path))] == []


def test_every_page_is_in_the_readme() -> None:
    linked = re.findall(r"\]\(([^)]+)\)", (ROOT / "README.md").read_text())

    assert [page.name for page in (ROOT / "docs").glob("*.md") if f"docs/{page.name}" not in linked] == []


SOURCE = ("graph", "translators", "volgraph", "volspec")


def test_every_package_that_the_architecture_names_exists() -> None:
    text = (ROOT / "docs/architecture.md").read_text()
    named = re.findall(r"`([a-z/]+/)`", text)
    packages = [f"/{path.parent.relative_to(ROOT)}/" for top in SOURCE for path in (ROOT / top).rglob("__init__.py")]

    assert [name for name in named if not any(path.endswith(f"/{name}") for path in packages)] == []
