"""debug/io-stats: keeps a profile of its subtree."""

from typing import ClassVar

import attrs

from volgraph.graph import Translator, option
from volgraph.graph.options import boolean
lazy from volgraph.graph.profile import Profile

type OptionalProfile = Profile | None  # an alias is not evaluated with the class, so the import stays lazy


@attrs.define(eq=False)
class IoStats(Translator):
    """Count the calls, bytes, errors and latency of each fop, at this node and at every node below it.

        volume stats
          type debug/io-stats
          subvolumes brick
        end-volume

    `print(vol.graph.node("stats").profile)` shows the counts since the node started, as `Volume.profile` does for a
    block. A reload that replaces the node resets them. Fops are forwarded unchanged, and fast paths stay on.

    With `count-fop-hits off`, as in stock GlusterFS volfiles, the node costs nothing and `profile` is None.
    """

    count_fop_hits: bool = option(boolean, default=True, help="off: count nothing")

    profile: OptionalProfile = attrs.field(init=False, default=None, repr=False)

    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))

    async def start(self) -> None:
        if self.count_fop_hits:
            self.profile = Profile(self)
            self.profile.start()

    async def stop(self) -> None:
        if self.profile is not None:
            self.profile.stop()
