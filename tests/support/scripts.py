"""Run a short application in a process of its own."""

import subprocess
import sys
from textwrap import dedent

from tests.support.forked.process import start_python
from tests.support.waiting import HANG_SECONDS


def run_script(directory, *parts):
    """Run the dedented parts as one script, which must succeed. Return its stdout followed by its stderr."""
    quiet = "import warnings; warnings.filterwarnings('ignore', 'This process')"  # of a fork beside threads
    argv = [sys.executable, "-c", "\n".join([quiet, *map(dedent, parts)])]
    with start_python(argv, cwd=directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            output = b"".join(process.communicate(timeout=HANG_SECONDS)).decode()
        finally:
            process.kill()
    assert process.returncode == 0, output
    return output
