"""Mount a file system image on a loop device."""

import subprocess
from contextlib import contextmanager

import pytest


@contextmanager
def mounted(image, directory):
    done = subprocess.run(["mount", "-o", "loop", image, directory], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"cannot mount a file system here: {done.stderr.strip()}")
    try:
        yield directory
    finally:
        subprocess.run(["umount", directory], check=True)
