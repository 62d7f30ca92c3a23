"""No-op stubs for performance translators and other GlusterFS types, so that stock volfiles load."""

from typing import ClassVar

import attrs

from volgraph.graph import Translator, option
from volgraph.graph.options import boolean, unless

UNLESS_ACTIVE = unless("active is on", lambda node: node.active)
"""For the options of an `OptIn`."""


@attrs.define(eq=False)
class PassThrough(Translator):
    """Forward every fop unchanged. The type is accepted so that a stock volfile loads.

        volume threads
          type performance/io-threads
          subvolumes brick
        end-volume

    In GlusterFS most of these types speed a volume up without changing any result. Here they do nothing, and add no
    overhead.
    """

    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    warning: ClassVar[str] = "forwards every fop unchanged"


@attrs.define(eq=False)
class OptIn(PassThrough):
    """The base class of a type that is in stock volfiles, and so must forward every fop unless a spec activates it."""

    active: bool = option(boolean, default=False, help="off: forward every fop unchanged, as in stock volfiles")

    warning: ClassVar[str] = "forwards every fop unchanged without `option active on`"

    def __attrs_post_init__(self) -> None:
        if self.active:
            self.warning = ""  # type: ignore[misc]
