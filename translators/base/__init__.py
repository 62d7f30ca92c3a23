"""Base classes for writing translators."""

lazy from .block_transform import BlockTransform
lazy from .changes import Change, ChangeHook
lazy from .files import Files
lazy from .path_store import PathStore
lazy from .paths import PathTracker

__all__ = ["BlockTransform", "Change", "ChangeHook", "Files", "PathStore", "PathTracker"]
