"""No-op stubs for performance translators and other GlusterFS types, so that stock volfiles load."""

from __future__ import annotations

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class PassThrough(Translator):
    """Forward every fop unchanged. The type is accepted so that a stock volfile loads.

        volume threads
          type performance/io-threads
          option thread-count 16
          subvolumes brick
        end-volume

    In GlusterFS most of these types speed a volume up without changing any result. Here they do nothing, and add no
    overhead.
    """

    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    warning: ClassVar[str] = "forwards every fop unchanged"
