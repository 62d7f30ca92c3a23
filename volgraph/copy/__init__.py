"""Copy files and trees into a volume, out of it, or between volumes, like `cp -a`.

    copy         `Copy`, the algorithm
    replacement  atomic replacement of a local file
    trees        `Tree`, the interface of a source or target, implemented by `LocalTree` and `VolumeTree`

The names are imported lazily: every `Volume` can copy trees, but few do.
"""

lazy from .copy import Choose, Copy, CopyCount, OnError, Progress
lazy from .trees import LocalTree, Tree, VolumeTree

__all__ = ["Choose", "Copy", "CopyCount", "LocalTree", "OnError", "Progress", "Tree", "VolumeTree"]
