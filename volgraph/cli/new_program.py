"""new --program: templates for a program that saves a file, and for its power-loss test."""

PYPROJECT = """\
[build-system]
requires = ["setuptools>=84"]
build-backend = "setuptools.build_meta"

[project]
name = "{name}"
version = "0.1"
description = "Notes in a file that survive a power loss"
readme = "README.md"
requires-python = ">=3.15"

[project.optional-dependencies]
# volgraph is not on PyPI, so its bare name could fetch another project. Install it first, or name its source:
#   "volgraph @ git+https://HOST/volgraph.git@COMMIT"
test = ["pytest>=9"]

[tool.setuptools]
py-modules = ["{module}"]
"""

MODULE = '''\
"""Notes in a file that survive a crash or power loss."""

import json
import os
import sys
from pathlib import Path


class Notes:
    """A list of strings. Replace this with your program's data."""

    def __init__(self, directory: Path) -> None:
        self.path = directory / "notes.json"

    def read(self) -> list[str]:
        return json.loads(self.path.read_text()) if self.path.exists() else []

    def add(self, note: str) -> None:
        """Add a note, and return when it is durable."""
        save(self.path, json.dumps([*self.read(), note]))


def save(path: Path, text: str) -> None:
    """Replace a file's contents atomically."""
    new = path.with_name(f"{{path.name}}.new")
    with open(new, "w") as file:
        file.write(text)
        file.flush()
        os.fsync(file.fileno())
    os.replace(new, path)
    if sys.platform == "win32":  # cannot open a directory
        return
    directory = os.open(path.parent, os.O_RDONLY)
    try:
        os.fsync(directory)  # without this the new name may be lost
    finally:
        os.close(directory)
'''

TEST = '''\
"""The notes survive power loss, failing system calls and a full disk."""

import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from volgraph.testing import check_crash_safety

from {module} import Notes


def work(directory: Path) -> Iterator[str]:
    """The workload, whose system calls are recorded."""
    notes = Notes(directory)
    for note in ("one", "two", "three"):
        notes.add(note)
        yield note  # promised from here on


def check(directory: Path, promised: list[str]) -> None:
    """Check the files as a restart after a crash would find them."""
    notes = Notes(directory)
    assert notes.read()[: len(promised)] == promised
    notes.add("more")
    assert notes.read()[-1] == "more"


def test_notes_are_saved(tmp_path: Path) -> None:
    check(tmp_path, list(work(tmp_path)))


@pytest.mark.skipif(sys.platform != "linux", reason="crash testing requires Linux")
def test_notes_survive() -> None:
    check_crash_safety(work, check)
'''

README = """\
# {name}

Notes in a file that survive a power loss.

In the environment where volgraph is installed, run:

```sh
pip install -e ".[test]"
pytest
```

Remove an `os.fsync` from `{module}.py`, and `pytest` reports which call is lost.

The crash test requires Linux, and is skipped elsewhere. There, `save` needs more to survive a power loss:
`F_FULLFSYNC` on macOS, and a write-through rename on Windows.

| file | holds |
|---|---|
| `{module}.py` | the program |
| `test_{module}.py` | its tests: the workload, and the check after a crash |
| `pyproject.toml` | the package |
"""


def files_of(name: str) -> dict[str, str]:
    """Return the package's contents by file name."""
    module = name.replace("-", "_")
    texts = {"pyproject.toml": PYPROJECT, f"{module}.py": MODULE, f"test_{module}.py": TEST, "README.md": README}
    return {path: text.format(name=name, module=module) for path, text in texts.items()}
