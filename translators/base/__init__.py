"""Base classes for writing translators."""

from .block_transform import BlockTransform
from .changes import Change, ChangeHook
from .files import Files
from .paths import PathTracker
lazy from .path_store import PathStore

__all__ = ["BlockTransform", "Change", "ChangeHook", "Files", "PathStore", "PathTracker"]
