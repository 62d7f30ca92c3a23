"""Base classes for writing translators."""

from .changes import Change, ChangeHook
from .files import Files
from .paths import PathTracker

__all__ = ["Change", "ChangeHook", "Files", "PathTracker"]
