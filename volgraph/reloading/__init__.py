"""Replacing the nodes of a running graph with those of another spec (see `docs/design/reloading.md`).

reloadable  `ReloadableGraph`, and the steps of a reload
unlinked    the copies of open files that have no name
"""

from .reloadable import ReloadableGraph

__all__ = ["ReloadableGraph"]
