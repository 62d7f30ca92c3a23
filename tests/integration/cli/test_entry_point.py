"""Once a package with a translator is installed, a spec finds the translator by its type name."""

import os
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support.commands import command_process
from tests.support.paths import ROOT

PACKAGE = ROOT / "examples/plugin"
SPEC = """
volume brick
  type storage/posix
  option directory {directory}
end-volume
volume meter
  type features/meter
  option output totals
  subvolumes brick
end-volume
"""


@pytest.fixture
def installed(install: Callable[[Path], Path]) -> Path:
    return install(PACKAGE)


def volgraph(*arguments: str, site: Path | None = None) -> subprocess.CompletedProcess[str]:
    paths = [str(path) for path in (site, ROOT) if path is not None]
    return command_process(*arguments, PYTHONPATH=os.pathsep.join(paths))


def test_spec_finds_installed_plugin_by_type_name(installed: Path, tmp_path: Path) -> None:
    (tmp_path / "brick").mkdir()
    spec = tmp_path / "meter.vol"
    spec.write_text(SPEC.format(directory=tmp_path / "brick"))
    (tmp_path / "text").write_text("quiet text\n")
    copied = volgraph("cp", str(tmp_path / "text"), f"{spec}:/text", site=installed)
    shown = volgraph("cat", f"{spec}:/text", site=installed)
    explained = volgraph("explain", "features/meter", site=installed)

    assert (copied.returncode, copied.stderr) == (0, "")
    assert shown.stdout == "quiet text\n"
    assert (tmp_path / "totals").read_text() == "read 0, written 11\nread 11, written 0\n"
    assert "Count the bytes read and written" in explained.stdout
    assert "readv" in explained.stdout


def test_uninstalled_plugin_type_error_has_location_and_hints(tmp_path: Path) -> None:
    spec = tmp_path / "meter.vol"
    spec.write_text(SPEC.format(directory=tmp_path))
    refused = volgraph("check", str(spec))

    assert refused.returncode == 1
    assert f"{spec}:7:8: unknown type 'features/meter'" in refused.stderr
    assert "did you mean" not in refused.stderr
    for hint in ("--plugin MODULE:CLASS", "types={TYPE: CLASS}", "install its package"):
        assert hint in refused.stderr


def test_type_declared_by_two_packages_fails_only_when_used(installed: Path, tmp_path: Path) -> None:
    record = installed / "other-1.dist-info"
    record.mkdir()
    (record / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 1\n")
    (record / "entry_points.txt").write_text("[volgraph.translators]\nfeatures/meter = other:Meter\n")
    spec = tmp_path / "meter.vol"
    spec.write_text(SPEC.format(directory=tmp_path))
    refused = volgraph("check", str(spec), site=installed)
    listed = volgraph("explain", site=installed)

    assert refused.returncode == 1
    assert f"{spec}:7:8: several packages declare the type features/meter: " in refused.stderr
    assert (listed.returncode, listed.stderr) == (0, "")


def test_builtin_type_shadows_plugin_with_a_warning(installed: Path, tmp_path: Path) -> None:
    record = installed / "other-1.dist-info"
    record.mkdir()
    (record / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 1\n")
    (record / "entry_points.txt").write_text("[volgraph.translators]\nstorage/posix = other:Posix\n")
    spec = tmp_path / "plain.vol"
    spec.write_text(f"volume brick\n  type storage/posix\n  option directory {tmp_path}\nend-volume\n")
    checked = volgraph("check", str(spec), site=installed)

    assert checked.returncode == 0
    assert checked.stdout == f"{spec}: ok, 1 volume, top brick\n"
    assert checked.stderr == (
        f"{spec}: warning: the built-in type storage/posix hides other:Posix of an installed package:"
        " rename that type\n"
    )


@pytest.mark.parametrize("name", ["features/cipher", "features/follow", "features/trash"])
def test_plugin_shadows_newer_builtin_type_with_a_warning(name, installed, tmp_path):
    record = installed / "other-1.dist-info"
    record.mkdir()
    (record / "METADATA").write_text("Metadata-Version: 2.1\nName: other\nVersion: 1\n")
    (record / "entry_points.txt").write_text(f"[volgraph.translators]\n{name} = other:Mine\n")
    (installed / "other.py").write_text("from volgraph import Translator\nclass Mine(Translator): pass\n")
    spec = tmp_path / "mine.vol"
    spec.write_text(f"volume a\n type storage/memory\nend-volume\nvolume b\n type {name}\n subvolumes a\nend-volume\n")
    checked = volgraph("check", str(spec), site=installed)

    assert checked.returncode == 0
    assert f"{name} is other:Mine of an installed package, not the built-in type" in checked.stderr
