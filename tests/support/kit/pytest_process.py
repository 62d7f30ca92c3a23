"""Run pytest in a child process, with only the plugin of volgraph."""

import os
import subprocess
import sys
from importlib.metadata import entry_points


def run_pytest(directory, *arguments):
    (plugin,) = entry_points(group="pytest11", name="volgraph")
    command = [sys.executable, "-m", "pytest", "-q", "-p", plugin.value, *arguments]
    env = {**os.environ, "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}  # others take seconds to load
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True).stdout
