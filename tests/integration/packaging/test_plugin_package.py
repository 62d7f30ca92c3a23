"""A third-party translator as its own distribution: it installs, is found by its entry point, and passes its tests."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

from tests.support.paths import ROOT


def run(*command: str | Path, directory: Path, path: Path | None = None) -> str:
    env = dict(os.environ)
    if path is not None:
        env["PYTHONPATH"] = str(path)
    done = subprocess.run([sys.executable, *map(str, command)], cwd=directory, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_example_plugin_installs_and_passes_its_own_tests(tmp_path: Path, example_stages: str) -> None:
    project, site = tmp_path / "plugin", tmp_path / "site"
    shutil.copytree(ROOT / "examples" / "plugin", project, ignore=shutil.ignore_patterns("__pycache__"))
    build = ("build", "--build-lib", site, "egg_info", "--egg-base", site)  # what an installer does, without a network
    site.mkdir()
    run("-c", "import setuptools; setuptools.setup()", "--quiet", *build, directory=project)
    (project / "meter.py").unlink()  # what is tested is what was installed

    # pytest succeeds only if it found tests.
    run("-m", "pytest", "-q", "-p", "no:cacheprovider", example_stages, "test_meter.py", directory=project, path=site)
    shown = run("-m", "volgraph", "explain", "features/meter", directory=tmp_path, path=site)

    assert "Count the bytes read and written" in shown
