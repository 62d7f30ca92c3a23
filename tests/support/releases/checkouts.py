"""Released versions of volgraph, extracted from git and run in processes of their own."""

import json
import subprocess
import sys
import tomllib
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.support.paths import ROOT

COMMITS = {"0.1.0": "c4fd224", "0.2.0": "53cf0147", "0.2.0+1f7b6c73": "1f7b6c73", "0.3.0": "25981a08"}
"""By version. The third release also reports 0.2.0, so a local version label distinguishes it here."""
SCRIPTS = Path(__file__).parent


@dataclass(frozen=True)
class Checkout:
    """A source tree. A Python process that starts in `directory` imports its volgraph."""

    version: str
    directory: Path

    def python(self, *arguments, status=0):
        command = [sys.executable, *map(str, arguments)]
        done = subprocess.run(command, cwd=self.directory, capture_output=True, text=True, timeout=120)
        assert done.returncode == status, done.stdout + done.stderr
        return done.stdout

    def command(self, *arguments, status=0):
        return self.python("-m", "volgraph", *arguments, status=status)

    def play(self, *sessions, status=0):
        """Run sessions in one client process. `client.py` describes their format."""
        self.python("-c", (SCRIPTS / "client.py").read_text(), repr(sessions), status=status)

    def surface(self):
        """Return the public names, options, commands and flags, as `surface.py` finds them."""
        return json.loads(self.python("-c", (SCRIPTS / "surface.py").read_text()))

    @property
    def entry_points(self):
        """The entry points that `pyproject.toml` declares, by group."""
        project = tomllib.loads((self.directory / "pyproject.toml").read_text())["project"]
        return {"console_scripts": project["scripts"], **project["entry-points"]}


CURRENT = Checkout("current", ROOT)


def extract(version, directory):
    """Extract a release into `directory`. Skip the test if the git history lacks it."""
    paths = ["pyproject.toml", "volgraph", "graph", "translators", "volspec", "examples"]
    archive = ["git", "archive", COMMITS[version], *paths]
    try:
        packed = subprocess.run(archive, cwd=ROOT, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError):
        pytest.skip(f"NOT RUN: release {version}, because this checkout lacks commit {COMMITS[version]}")
    subprocess.run(["tar", "-x"], input=packed, cwd=directory, check=True)
    release = Checkout(version, directory)
    _write_metadata(release)
    location, reported = release.python(
        "-c", "import volgraph as v; print(v.__file__); print(v.__version__)"
    ).splitlines()
    assert Path(location).is_relative_to(directory)
    assert reported == version
    return release


def _write_metadata(release):
    """Shadow the installed distribution, whose entry points name modules that the release may not have."""
    info = release.directory / f"volgraph-{release.version}.dist-info"
    info.mkdir()
    (info / "METADATA").write_text(f"Metadata-Version: 2.1\nName: volgraph\nVersion: {release.version}\n")
    lines = []
    for group, entries in release.entry_points.items():
        lines += [f"[{group}]", *(f"{name} = {target}" for name, target in entries.items())]
    (info / "entry_points.txt").write_text("\n".join(lines))
