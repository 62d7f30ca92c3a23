"""Base classes for writing translators."""

from typing import TYPE_CHECKING

from .block_transform import BlockTransform
from .changes import Change, ChangeHook
from .files import Files
from .paths import PathTracker

if TYPE_CHECKING:
    from .path_store import PathStore

__all__ = ["BlockTransform", "Change", "ChangeHook", "Files", "PathStore", "PathTracker"]


if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        """Import `PathStore` on first use: it loads storage/memory, which the other classes do not need."""
        if name != "PathStore":
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from .path_store import PathStore

        return PathStore
