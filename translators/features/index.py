"""features/index: a no-op, so that stock volfiles load. The bricks keep the heal index themselves."""

from __future__ import annotations

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class Index(Translator):
    """Hand every fop to the only child: storage/posix and storage/memory keep the heal index themselves.

        volume index
          type features/index
          subvolumes brick
        end-volume

    The type is accepted so that a stock volfile loads unchanged. A volfile without it has a heal index all the same.
    The node costs nothing: its fops are the child's own.
    """

    ignored_options: ClassVar[frozenset[str]] = frozenset(
        ("index-base", "xattrop-dirty-watchlist", "xattrop-pending-watchlist", "xattrop64-watchlist")
    )
