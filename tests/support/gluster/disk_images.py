"""Mount a file system image on a loop device."""

import subprocess
from contextlib import contextmanager

import pytest


@contextmanager
def mounted(image, folder):
    done = subprocess.run(["mount", "-o", "loop", image, folder], capture_output=True, text=True)
    if done.returncode:
        pytest.skip(f"cannot mount a file system here: {done.stderr.strip()}")
    try:
        yield folder
    finally:
        subprocess.run(["umount", folder], check=True)
