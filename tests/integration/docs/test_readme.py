"""The README's examples run as printed."""

import os
import re
import tomllib
from pathlib import Path

import pytest

from tests.support.commands import shell
from tests.support.docs import code_blocks
from tests.support.paths import ROOT
from volgraph.graph import ROOT_GFID, Call, Fd, Loc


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


def test_planted_bug_is_found_with_the_printed_events(tmp_path: Path) -> None:
    for kind, text in code_blocks("README.md"):
        if kind == "python":
            (tmp_path / text.split()[1]).write_text(text.replace("writer.put", "writer.write_bytes"))
    (timeline,) = (text for kind, text in code_blocks("README.md") if kind == "text")

    assert timeline in shell("! pytest -q test_counter.py -k put_survives", tmp_path)


async def read_hello(brick):
    """Return the contents of /hello on one brick, or None if it is missing."""
    try:
        found = await brick.lookup(Call(), Loc(parent=ROOT_GFID, name=b"hello"))
    except FileNotFoundError:
        return None
    fd = Fd(gfid=found.iatt.gfid)
    await brick.open(Call(), Loc(gfid=fd.gfid), os.O_RDONLY, fd)
    try:
        return bytes((await brick.readv(Call(), fd, 100, 0)).data)
    finally:
        brick.release(fd)


def test_first_example_puts_the_file_on_c_by_healing() -> None:
    program, seen = code_blocks("README.md")[0][1], []
    probe = r"\1seen.append([await read_hello(brick) for brick in (a, b, c)])\n"
    probed = re.sub(r"( +)await vol\.heal.*\n", rf"{probe}\g<0>{probe}", program)
    exec(probed, {"seen": seen, "read_hello": read_hello})

    hello = b"hello, world"
    assert seen == [[hello, hello, None], [hello, hello, hello]]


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
