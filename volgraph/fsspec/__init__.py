"""The fsspec protocols `volgraph://` and `gluster://`."""

from .filesystem import VolumeFileSystem

__all__ = ["VolumeFileSystem"]
