"""features/index: a no-op, so that stock volfiles load. The bricks keep the heal index themselves."""

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class Index(Translator):
    """Forward every fop unchanged: storage/posix and storage/memory maintain the heal index themselves.

        volume index
          type features/index
          subvolumes brick
        end-volume

    The type is accepted so that a stock volfile loads unchanged. The heal index works without it. The node adds no
    overhead.
    """

    ignored_options: ClassVar[frozenset[str]] = frozenset(
        ("index-base", "xattrop-dirty-watchlist", "xattrop-pending-watchlist", "xattrop64-watchlist")
    )
