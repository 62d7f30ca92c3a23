"""features/snapview-client: a no-op, so that volumes with snapshots load."""

from typing import ClassVar

import attrs

from volgraph.graph import Translator


@attrs.define(eq=False)
class SnapviewClient(Translator):
    """Forward every fop to the first child, which is the volume. The snapshots in the second child are not shown.

        volume photos-snapview-client
          type features/snapview-client
          subvolumes photos-md-cache photos-snapd-client
        end-volume

    The type is accepted so that the volfile of a GlusterFS volume with `features.uss on` loads unchanged. The node adds
    no overhead.
    """

    children_allowed: ClassVar[tuple[int, int | None]] = (1, 2)
    ignored_options: ClassVar[frozenset[str]] = frozenset(("*",))
    warning: ClassVar[str] = "snapshots are not shown"

    def __attrs_post_init__(self) -> None:
        self.children = self.children[:1]
