"""Overload the machine, and count the timeouts that this alone causes."""

import os
import subprocess
import sys
from contextlib import ExitStack, contextmanager

SPINNERS_PER_CPU = 4
SPIN = "while True: pass"
FILL = """
import os, sys, tempfile
with tempfile.TemporaryFile(dir=sys.argv[1], buffering=0) as file:
    while True:
        file.seek(0)
        file.write(os.urandom(1 << 20) * 128)
        os.fsync(file.fileno())
"""


@contextmanager
def overloaded(directory):
    """Keep all processors busy in the block, and the disk of this directory."""
    with ExitStack() as stack:
        for program in (FILL, *[SPIN] * SPINNERS_PER_CPU * len(os.sched_getaffinity(0))):
            process = stack.enter_context(subprocess.Popen([sys.executable, "-c", program, directory]))
            stack.callback(process.kill)
        yield


def describe_timeouts(directory):
    """Return the number of ended leases and of fences in the logs of a directory."""
    logs = "".join(log.read_text() for log in directory.glob("*.log"))
    return f"{logs.count('while another client wants a lock')} leases ended, {logs.count(' is fenced: ')} fences"
