"""No-op stubs for performance translators and other GlusterFS types, so that stock volfiles load."""

from __future__ import annotations

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class PassThrough(Translator):
    """Hand every fop to the only child. The type is accepted so that a stock volfile loads unchanged.

        volume threads
          type performance/io-threads
          option thread-count 16
          subvolumes brick
        end-volume

    In GlusterFS most of these types make a volume faster, and change no result. Here they do nothing. The node costs
    nothing: its fops are the child's own.
    """

    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    warning: ClassVar[str] = "hands everything on to its child"
