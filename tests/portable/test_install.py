"""What `pip install` put on the other system works without the checkout."""

import volgraph

PROGRAM = """
import os, subprocess, sysconfig
from importlib.metadata import distribution

import volgraph

del os.environ["PYTHONPATH"]
print("site-packages" in volgraph.__file__)
print(all(point.load() for point in distribution("volgraph").entry_points), flush=True)
subprocess.run([os.path.join(sysconfig.get_path("scripts"), "volgraph"), "--version"], check=True)
"""


def test_installed_entry_points_load_and_command_runs(other_python):
    done = other_python.run("-I", "-c", PROGRAM)

    assert (done.stdout.split(), done.stderr) == (["True", "True", "volgraph", volgraph.__version__], "")
