"""The code in README and docs does what they say, as it is printed there, and every link leads somewhere."""

import os
import re
import subprocess
import sys
import tomllib
from pathlib import Path

import pytest

from tests.support.paths import ROOT
from volgraph.command import main

FENCE = re.compile(r"^```(\w*)\n(.*?)^```$", re.MULTILINE | re.DOTALL)
BLOCKS: list[tuple[str, str]] = FENCE.findall((ROOT / "README.md").read_text())
PAGES = sorted([*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("[be]*/README.md")])


def run(command: str, folder: Path) -> str:
    """Run one shell block where the files of the README lie, with this Python's programs in front."""
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "PYTHONPATH": str(ROOT)}
    done = subprocess.run(["sh", "-ec", command], cwd=folder, env=environment, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout


def test_the_examples_run_exactly_as_printed(tmp_path: Path) -> None:
    output = ""
    for kind, text in BLOCKS:
        if name := re.match(r"# (\S+\.\w+)\n", text):
            (tmp_path / name[1]).write_text(text)
        elif kind == "sh":
            output += run(text, tmp_path)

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


def test_the_program_that_loses_its_notes_fails_as_shown(tmp_path: Path) -> None:
    page = dict(FENCE.findall((ROOT / "docs/survives.md").read_text())[:2])
    (tmp_path / "test_notes.py").write_text(page["python"])
    without_others = "PYTEST_DISABLE_PLUGIN_AUTOLOAD=1 pytest -p volgraph.testing.plugin"  # they take seconds to load
    told = run(f"{without_others} test_notes.py || true", tmp_path)

    assert page["text"] in told


def test_the_page_on_python_prints_what_it_says(tmp_path: Path) -> None:
    blocks = FENCE.findall((ROOT / "docs/python.md").read_text())
    (tmp_path / "page.py").write_text("\n".join(text for kind, text in blocks if kind == "python"))

    assert run("python page.py", tmp_path) == "".join(text for kind, text in blocks if kind == "text")


def test_every_command_is_named(capsys: pytest.CaptureFixture[str]) -> None:
    text = (ROOT / "README.md").read_text()
    main(["--help"])
    commands = re.findall(r"^    ([a-z]+) ", capsys.readouterr().out, re.MULTILINE)

    assert [name for name in commands if f"`{name}`" not in text] == []


def test_a_lost_reply_does_what_the_page_on_architecture_says(tmp_path: Path) -> None:
    blocks = dict(FENCE.findall((ROOT / "docs/architecture.md").read_text()))
    (tmp_path / "lost_reply.py").write_text(blocks["python"])

    assert run("python lost_reply.py", tmp_path) == blocks["text"]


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


def test_every_folder_that_is_named_is_there() -> None:
    text = (ROOT / "docs/architecture.md").read_text()
    named = re.findall(r"`([a-z/]+/)`", text)

    assert "volgraph/" in named
    assert [name for name in named if not any((above / name).is_dir() for above in (ROOT, ROOT / "translators"))] == []
