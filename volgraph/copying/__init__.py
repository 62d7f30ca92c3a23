"""Copies of files and trees: into a volume, out of it, or from one volume to another, as `cp -a` makes them.

`copy` has the steps of a copy. `trees` says what each side has to offer: `local_tree` is the local file system,
`volume_tree` a volume. `attributes` has the owner, mode and extended attributes that go with a copy. `room`
tells whether a file can be replaced.

They are imported on first use: every `Volume` can copy trees, but few do.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .copy import Choose, Copy, CopyCount, OnError, Progress
    from .local_tree import LocalTree
    from .trees import Tree
    from .volume_tree import VolumeTree

_HOMES = {
    **dict.fromkeys(("Choose", "Copy", "CopyCount", "OnError", "Progress"), ".copy"),
    "LocalTree": ".local_tree",
    "Tree": ".trees",
    "VolumeTree": ".volume_tree",
}

__all__ = ["Choose", "Copy", "CopyCount", "LocalTree", "OnError", "Progress", "Tree", "VolumeTree"]


def __getattr__(name: str) -> Any:
    if name not in _HOMES:
        raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
    value = globals()[name] = getattr(import_module(_HOMES[name], __name__), name)
    return value
