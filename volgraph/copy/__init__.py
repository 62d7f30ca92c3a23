"""Copy files and trees into a volume, out of it, or between volumes, like `cp -a`.

    copy   `Copy`, the algorithm
    trees  `Tree`, the interface of a source or target, implemented by `LocalTree` and `VolumeTree`

The names are imported lazily: every `Volume` can copy trees, but few do.
"""

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from .copy import Choose, Copy, CopyCount, OnError, Progress
    from .trees import LocalTree, Tree, VolumeTree

_HOMES = {
    **dict.fromkeys(("Choose", "Copy", "CopyCount", "OnError", "Progress"), ".copy"),
    "LocalTree": ".trees",
    "Tree": ".trees",
    "VolumeTree": ".trees",
}

__all__ = ["Choose", "Copy", "CopyCount", "LocalTree", "OnError", "Progress", "Tree", "VolumeTree"]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> Any:
        if name not in _HOMES:
            raise AttributeError(f"module '{__name__}' has no attribute '{name}'")
        value = globals()[name] = getattr(import_module(_HOMES[name], __name__), name)
        return value
