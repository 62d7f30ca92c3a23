import shlex
import sys
import tomllib
from pathlib import Path

import pytest

from volgraph.graph import extras

pytestmark = pytest.mark.linux


def command(package):
    return shlex.split(extras.install_hint(package).partition("run: ")[2])


@pytest.mark.parametrize(("package", "extra"), extras.EXTRAS.items())
def test_hint_names_the_extra_that_has_the_package(package, extra):
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]

    assert any(each.startswith(f"{package}>=") for each in project["optional-dependencies"][extra])
    assert f"'{extra}'" in extras.install_hint(package)


def test_command_installs_only_the_package_for_this_interpreter(monkeypatch):
    monkeypatch.setattr(sys, "executable", "/opt/my env/bin/python")

    assert command("obstore") == ["/opt/my env/bin/python", "-m", "pip", "install", "obstore"]


def test_hint_for_the_package_of_a_plugin_names_no_extra():
    assert extras.install_hint("zstandard").startswith("run: ")
    assert command("zstandard")[-1] == "zstandard"


def test_command_needs_no_pip_in_the_environment(monkeypatch):
    monkeypatch.setitem(sys.modules, "pip", None)

    assert command("obstore") == ["uv", "pip", "install", "--python", sys.executable, "obstore"]
