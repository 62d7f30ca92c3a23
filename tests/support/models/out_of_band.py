"""Change and inspect the directory of a posix brick out of band."""

import os
import re
from pathlib import Path

RANDOM = re.compile("[0-9a-f]{32}")
"""The random part of the name that the healer gives to a displaced entry."""


def link_to_moved(brick: Path, path: str, target: str) -> None:
    """Move a directory, and leave a symlink in its place."""
    (brick / path).rename(brick / target)
    (brick / path).symlink_to(os.path.relpath(target, Path(path).parent))


def tree(brick: Path) -> dict[str, object]:
    """Return the contents of a brick, by path."""
    found: dict[str, object] = {}
    for parent, subdirectories, files in os.walk(brick):
        if parent == str(brick):
            subdirectories.remove(".glusterfs")
        for name in (*subdirectories, *files):
            path = Path(parent, name)
            kind: object = (
                os.readlink(path) if path.is_symlink() else path.read_bytes() if path.is_file() else "directory"
            )
            found[RANDOM.sub("*", str(path.relative_to(brick)))] = kind
    return found
